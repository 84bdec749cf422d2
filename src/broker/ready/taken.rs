//! The partitions that one pop is trying to lease.

use std::sync::Arc;

use super::index::ReadyGroup;
use super::index::holds::Readiness;
use super::index::state::GroupState;
use super::peers::PeerBrokers;
use crate::broker::catalog::queues::{Queue, QueueDirectory};
use crate::ids::PartitionId;

/// The partitions that a pop is trying to lease, which are hidden from other pops meanwhile. On drop, any partition
/// without a reported result is offered to pops again, for example after the client disconnects.
#[derive(Debug)]
pub struct Taken<'a> {
    pub(super) peers: &'a PeerBrokers,
    pub(super) queues: &'a QueueDirectory,
    /// The queue, with its options as the pop read them.
    pub(super) queue: Queue,
    pub(super) group: Arc<ReadyGroup>,
    pub(super) partitions: Vec<PartitionId>,
}

impl Taken<'_> {
    pub fn partitions(&self) -> &[PartitionId] {
        &self.partitions
    }

    /// Records the result of trying to lease one partition. `verdict` determines when pops may try the partition again.
    pub fn settle(&mut self, partition: PartitionId, verdict: Readiness) {
        self.partitions.retain(|p| *p != partition);
        if self.peers.has_any() {
            self.peers.watch_hold(&self.group, partition, verdict);
            self.peers.offering(&self.group, partition, |state| self.settle_in(state, partition, verdict));
        } else {
            self.settle_in(&mut self.group.state(), partition, verdict);
        }
    }

    fn settle_in(&self, state: &mut GroupState, partition: PartitionId, verdict: Readiness) {
        // A hold is valid only with the options that the pop has read. They are checked under the group's lock, which a
        // later change takes in `options_changed`.
        let is_outdated =
            matches!(verdict, Readiness::Hold(_) | Readiness::Blocked(_)) && !self.queues.is_current(&self.queue);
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
