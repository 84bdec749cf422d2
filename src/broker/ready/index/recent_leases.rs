//! Tells whether a group has just had another lease on a partition. The next message of such a *busy* partition would
//! probably wait for this lease's ack.

use std::hash::BuildHasher;
use std::sync::atomic::{AtomicU64, Ordering};

use foldhash::quality::FixedState;

use crate::ids::{GroupId, PartitionId};

/// A partition is busy if two of its leases are less than this apart.
const BUSY_MILLIS: u32 = 100;
const SLOTS: usize = 1 << 14;

/// When recent leases were delivered. Each slot has 32 bits of a cursor's hash, and 32 bits of the time. A cursor that
/// another has evicted counts as quiet, which at worst delays one ack.
#[derive(Debug)]
pub struct RecentLeases(Box<[AtomicU64]>);

impl Default for RecentLeases {
    fn default() -> RecentLeases {
        RecentLeases(std::iter::repeat_with(AtomicU64::default).take(SLOTS).collect())
    }
}

impl RecentLeases {
    /// Records a lease, and returns whether the cursor has had another just before.
    pub fn record(&self, group: GroupId, partition: PartitionId, now_millis: u32) -> bool {
        let hash = FixedState::default().hash_one((group, partition));
        let Some(slot) = self.0.get(hash as usize % SLOTS) else { return false };
        let former = slot.swap((hash >> 32 << 32) | u64::from(now_millis), Ordering::Relaxed);
        former >> 32 == hash >> 32 && now_millis.wrapping_sub(former as u32) < BUSY_MILLIS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_same_cursor_within_the_busy_time_is_recent() {
        let recent = RecentLeases::default();
        let record = |group, partition, now| recent.record(GroupId(group), PartitionId(partition), now);
        assert!(!record(1, 7, u32::MAX));
        assert!(record(1, 7, 5));
        assert!(!record(2, 7, 5) && !record(1, 8, 5));
        assert!(!record(1, 7, 5 + BUSY_MILLIS));
    }
}
