//! Hand-over: a push leases its messages to a waiting pop, in the same statement that stores them. The pop then needs
//! no statement of its own to take the lease.
//!
//! The push reserves the pop that has waited longest, and gives it the lease after the commit. The statement leases a
//! partition only if its cursor is plain (`queen.is_plain_cursor`) and unlocked, and has no earlier messages to deliver.
//! A reserved pop can still time out or be cancelled. The push must then release the lease (`push/hand_over.rs`).

use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::broker::catalog::queues::QueueDirectory;
use crate::broker::ready::index::ReadyGroup;
use crate::broker::ready::index::holds::{Hold, Readiness};
use crate::broker::ready::index::waiter::{LeaseTerms, Waiter};
use crate::broker::ready::peers::PeerBrokers;
use crate::broker::ready::taken::Taken;
use crate::ids::{PartitionId, QueueId};
use crate::store::cursors::claims::general::Claimed;

/// A waiting pop that a push has reserved in order to lease new messages to it. Other partitions cannot wake the pop
/// meanwhile. Dropping this value returns the pop to its position in the wait list.
#[derive(Debug)]
pub struct Reservation<'a> {
    peers: &'a PeerBrokers,
    queues: &'a QueueDirectory,
    group: Arc<ReadyGroup>,
    waiter: Arc<Waiter>,
    terms: LeaseTerms,
}

impl<'a> Reservation<'a> {
    /// Reserves the group's longest-waiting pop, if a push may lease this partition to it.
    pub(in crate::broker::ready) fn new(
        peers: &'a PeerBrokers,
        queues: &'a QueueDirectory,
        group: &Arc<ReadyGroup>,
        partition: PartitionId,
    ) -> Option<Reservation<'a>> {
        let mut state = Some(group.state()).filter(|state| state.may_hand_over(partition))?;
        let (waiter, terms) = state.pops.reserve(|terms| queues.is_current(&terms.queue))?;
        Some(Reservation { peers, queues, group: group.clone(), waiter, terms })
    }

    pub fn terms(&self) -> &LeaseTerms {
        &self.terms
    }

    /// Whether the push may add this partition to the pop's lease.
    pub fn may_add(&self, queue: QueueId, partition: PartitionId) -> bool {
        self.terms.queue.id == queue && self.group.state().may_hand_over(partition)
    }

    /// Gives a committed lease to the waiting pop and wakes it. `cut` is the partition, if any, in which messages follow
    /// the leased ones.
    ///
    /// Returns false if the lease is empty, or the pop has stopped waiting for this push. On success, the caller need
    /// not announce the new messages to this consumer group.
    pub fn hand_over(self, lease: Vec<Claimed>, cut: Option<PartitionId>) -> bool {
        let Some(mark) = lease.first().map(|claimed| claimed.lease_id.mark()) else { return false };
        let mut partitions = Vec::with_capacity(lease.len());
        let mut state = self.group.state();
        if !state.pops.end_reservation(&self.waiter) {
            return false;
        }
        for claimed in &lease {
            if state.take_unlisted(claimed.partition) {
                partitions.push(claimed.partition);
            } else {
                state.mark(claimed.partition);
            }
        }
        // Give the lease to the pop while holding the group's lock. A pop that stops waiting takes the same lock and
        // then checks whether it was given a lease, so it cannot miss this one.
        self.waiter.give(lease);
        drop(state);
        let until = Instant::now() + Duration::from_secs(self.terms.seconds.unsigned_abs());
        let (queue, group) = (self.terms.queue.clone(), self.group.clone());
        let mut taken = Taken { peers: self.peers, queues: self.queues, queue, group, partitions };
        while let Some(&partition) = taken.partitions().last() {
            taken.settle(partition, Readiness::Hold(Hold::leased(until, cut == Some(partition), mark)));
        }
        self.waiter.wake();
        true
    }
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        let mut state = self.group.state();
        if state.pops.end_reservation(&self.waiter) {
            state.park(&self.waiter);
        }
    }
}
