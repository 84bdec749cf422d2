//! The partitions that one pop is trying to lease.

use std::sync::Arc;

use super::group::{GroupState, Readiness};
use super::{ReadyGroup, ReadyIndex};
use crate::broker::catalog::queues::Queue;
use crate::ids::PartitionId;

/// After this many pops in a row that one partition has filled, the next is expected to need only one too.
const FILLED_BY_ONE_MIN: u8 = 8;

/// The partitions that a pop is trying to lease, which are hidden from other pops meanwhile. On drop, any partition
/// without a reported result is offered to pops again, for example after the client disconnects.
#[derive(Debug)]
pub struct Taken<'a> {
    pub(super) index: &'a ReadyIndex,
    /// The queue, with its options as the pop read them.
    pub(super) queue: Queue,
    pub(super) group: Arc<ReadyGroup>,
    pub(super) partitions: Vec<PartitionId>,
}

impl ReadyIndex {
    /// Like [`ReadyIndex::take`], but never waits for the initial search.
    pub fn take_listed(&self, queue: &Queue, group: &Arc<ReadyGroup>, count: usize) -> Taken<'_> {
        let partitions = group.state().take(count);
        Taken { index: self, queue: queue.clone(), group: group.clone(), partitions }
    }
}

impl ReadyGroup {
    /// Whether the first scan has ended, and no partition is waiting for a pop.
    pub fn is_drained(&self) -> bool {
        self.is_scanned() && !self.state().has_ready()
    }

    /// Whether a pop that may take several partitions will probably be filled by the first.
    pub fn is_one_partition_enough(&self) -> bool {
        self.state().filled_by_one >= FILLED_BY_ONE_MIN
    }

    /// Records whether such a pop was filled by its first lease.
    pub fn record_first_lease(&self, has_filled: bool) {
        let mut state = self.state();
        state.filled_by_one = if has_filled { state.filled_by_one.saturating_add(1) } else { 0 };
    }
}

impl Taken<'_> {
    pub fn partitions(&self) -> &[PartitionId] {
        &self.partitions
    }

    /// Records the result of trying to lease one partition. `verdict` determines when pops may try the partition again.
    pub fn settle(&mut self, partition: PartitionId, verdict: Readiness) {
        self.partitions.retain(|p| *p != partition);
        if self.index.has_peers() {
            self.index.watch_hold(&self.group, partition, verdict);
            self.index.offering(&self.group, partition, |state| self.settle_in(state, partition, verdict));
        } else {
            self.settle_in(&mut self.group.state(), partition, verdict);
        }
    }

    fn settle_in(&self, state: &mut GroupState, partition: PartitionId, verdict: Readiness) {
        // A hold is valid only with the options that the pop has read. They are checked under the group's lock, which a
        // later change takes in `options_changed`.
        let is_outdated = matches!(verdict, Readiness::Hold(_) | Readiness::Blocked(_))
            && !self.index.has_current_options(&self.queue);
        state.settle(partition, if is_outdated { Readiness::Again } else { verdict });
    }

    /// Offers the partitions without a reported result to the next pop, ahead of all others.
    pub fn put_first(&mut self) {
        if self.partitions.is_empty() {
            return;
        }
        let mut state = self.group.state();
        self.partitions.drain(..).rev().for_each(|partition| state.put_first(partition));
    }
}

impl Drop for Taken<'_> {
    fn drop(&mut self) {
        for partition in std::mem::take(&mut self.partitions) {
            self.group.state().settle(partition, Readiness::Again);
        }
    }
}
