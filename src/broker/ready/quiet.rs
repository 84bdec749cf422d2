//! Tells whether a leased partition of an ordered queue is *quiet*: no message waits behind the lease, and the group has
//! had no other lease there just before. The next message of a busy partition would probably wait for this lease's ack.

use std::hash::BuildHasher;
use std::sync::atomic::{AtomicU64, Ordering};

use foldhash::quality::FixedState;

use super::ReadyIndex;
use crate::ids::{GroupId, PartitionId};

/// A partition is busy if two of its leases are less than this apart.
const BUSY_MILLIS: u32 = 100;
const SLOTS: usize = 1 << 14;

/// When recent leases were delivered. Each slot has 32 bits of a cursor's hash, and 32 bits of the time. A cursor that
/// another has evicted counts as quiet, which at worst delays one ack.
#[derive(Debug)]
pub(super) struct RecentLeases(Box<[AtomicU64]>);

impl Default for RecentLeases {
    fn default() -> RecentLeases {
        RecentLeases(std::iter::repeat_with(AtomicU64::default).take(SLOTS).collect())
    }
}

impl RecentLeases {
    /// Records a lease, and returns whether the cursor has had another just before.
    fn record(&self, group: GroupId, partition: PartitionId, now_millis: u32) -> bool {
        let hash = FixedState::default().hash_one((group, partition));
        let Some(slot) = self.0.get(hash as usize % SLOTS) else { return false };
        let former = slot.swap((hash >> 32 << 32) | u64::from(now_millis), Ordering::Relaxed);
        former >> 32 == hash >> 32 && now_millis.wrapping_sub(former as u32) < BUSY_MILLIS
    }
}

impl ReadyIndex {
    /// Records that a pop delivers its lease on this partition, and returns whether the partition is quiet.
    pub fn record_delivery(&self, group: GroupId, partition: PartitionId) -> bool {
        let now_millis = self.inner.epoch.elapsed().as_millis() as u32;
        !self.inner.recent_leases.record(group, partition, now_millis)
            && self.inner.groups.get(group).is_some_and(|group| group.state().is_leased_to_its_end(partition))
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
