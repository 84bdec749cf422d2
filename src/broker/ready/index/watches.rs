//! Which broker serves each of a group's active partitions, while other brokers are running (`peers/mod.rs`).
//!
//! A watched partition can be *deferred*: left out of the list, because another broker is expected to serve it. It then
//! waits about half a second for a check, which finds its messages if that broker has not.

use std::time::{Duration, Instant};

use foldhash::HashMap;

use super::uptime::uptime;
use crate::ids::{LeaseMark, PartitionId};

/// Further partitions of the group are listed on every broker.
const WATCHED_MAX: usize = 2048;
/// A deferred partition is not checked for this long, so that the assigned broker can lease it first.
const HEAD_START: Duration = Duration::from_millis(100);
/// The checks of all deferred partitions are due at multiples of this time, so that they share a statement.
const DEFERRAL_MILLIS: u128 = 500;

#[derive(Debug, Default)]
pub struct Watch {
    /// Whether something has happened since the last tick.
    pub is_touched: bool,
    /// Whether the other brokers expect this one to serve the partition.
    pub is_assigned: bool,
    /// The latest lease that this broker has granted.
    pub lease: Option<LeaseMark>,
    /// How often messages were announced since a lease last ended.
    pub arrivals: u8,
}

pub fn end_of_deferral() -> Instant {
    let earliest = Instant::now() + HEAD_START;
    let since_start = uptime(earliest);
    let due = Duration::from_millis(since_start.as_millis().next_multiple_of(DEFERRAL_MILLIS) as u64);
    earliest + due - since_start
}

#[derive(Debug, Default)]
pub struct Watches(HashMap<PartitionId, Watch>);

impl Watches {
    /// Records an event in the partition, and returns its watch unless there are too many.
    pub fn touch(&mut self, partition: PartitionId) -> Option<&mut Watch> {
        if self.0.len() >= WATCHED_MAX && !self.0.contains_key(&partition) {
            return None;
        }
        let watch = self.0.entry(partition).or_default();
        watch.is_touched = true;
        Some(watch)
    }

    pub fn get(&mut self, partition: PartitionId) -> Option<&mut Watch> {
        self.0.get_mut(&partition)
    }

    /// Forgets the partitions without a recent event, except those that this broker `serves`.
    pub fn end_idle(&mut self, serves: impl Fn(PartitionId, &Watch) -> bool) {
        self.0.retain(|partition, watch| std::mem::take(&mut watch.is_touched) || serves(*partition, watch));
    }

    pub fn has_granted(&self, partition: PartitionId, lease: LeaseMark) -> bool {
        self.0.get(&partition).is_some_and(|watch| watch.lease == Some(lease))
    }

    /// Records that a lease has ended, and that its messages or others may be delivered next.
    pub fn note_returned(&mut self, partition: PartitionId, is_assigned: bool) {
        if let Some(watch) = self.touch(partition) {
            (watch.arrivals, watch.is_assigned, watch.lease) = (1, is_assigned, None);
        }
    }

    /// Records that a pop has found the partition held, or has taken `lease`.
    pub fn note_hold(&mut self, partition: PartitionId, lease: Option<LeaseMark>) {
        if let Some(watch) = self.touch(partition) {
            watch.lease = lease.or(watch.lease);
            watch.is_assigned |= lease.is_some();
        }
    }
}
