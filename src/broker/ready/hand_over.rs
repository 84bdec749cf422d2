//! Hand-over: a push leases its messages to a parked pop in the statement that stores them, so that the pop needs no claim.
//!
//! The push reserves the pop that has waited longest, and gives it the lease after the commit. The pop keeps its own deadline
//! meanwhile. If it has left by then, the push must give the lease back (`push/hand_over.rs`).

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::group::Readiness;
use super::waking::Waiter;
use super::{ReadyGroup, ReadyIndex, Taken};
use crate::broker::catalog::queues::Queue;
use crate::ids::{GroupId, PartitionId, QueueId};
use crate::store::pop::claims::Claimed;

/// The lease that a parked pop would ask for.
#[derive(Clone, Debug)]
pub struct LeaseTerms {
    /// The queue, with options that allow delivery at once.
    pub queue: Queue,
    /// The consumer group.
    pub group: GroupId,
    /// Most messages.
    pub messages_max: i64,
    /// Lease length.
    pub seconds: i64,
}

/// A parked pop that other partitions do not wake for the moment. Dropping this returns the pop to its place in the list.
#[derive(Debug)]
pub struct Reservation<'a> {
    index: &'a ReadyIndex,
    group: Arc<ReadyGroup>,
    waiter: Arc<Waiter>,
    terms: LeaseTerms,
}

impl ReadyIndex {
    /// Reserves a pop for messages that are about to be stored in this partition, in a group that has no backlog.
    pub fn reserve(&self, queue: QueueId, partition: PartitionId) -> Option<Reservation<'_>> {
        self.inner.groups.find_in_queue(queue, |group| {
            let usable = |waiter: &Waiter| waiter.terms().filter(|terms| self.goes_by(&terms.queue)).cloned();
            let (waiter, terms) = group.state().reserve(partition, usable)?;
            Some(Reservation { index: self, group: group.clone(), waiter, terms })
        })
    }
}

impl Reservation<'_> {
    /// The lease that the pop wants.
    pub fn terms(&self) -> &LeaseTerms {
        &self.terms
    }

    /// Gives the pop a committed lease and wakes it. `more` says whether messages follow the leased ones. Returns false if the pop is
    /// no longer reserved. Otherwise the group needs no other news of these messages.
    pub fn hand_over(self, claimed: Claimed, more: bool) -> bool {
        let (partition, lease) = (claimed.partition, Some(claimed.worker.mark()));
        let mut state = self.group.state();
        if !state.end_reservation(&self.waiter) {
            return false;
        }
        // Under the group's lock, because a pop looks for a lease after it has left the group.
        self.waiter.give(claimed);
        if state.take_unlisted(partition) {
            drop(state);
            let until = Instant::now() + Duration::from_secs(self.terms.seconds.unsigned_abs());
            let (queue, group) = (self.terms.queue.clone(), self.group.clone());
            let mut taken = Taken { index: self.index, queue, group, partitions: vec![partition] };
            taken.settle(partition, Readiness::Hold { until, more, eager: false, lease });
        } else {
            let change = state.mark(partition);
            drop(state);
            self.index.apply(&self.group, partition, change);
        }
        self.waiter.wake();
        true
    }
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        let mut state = self.group.state();
        if state.end_reservation(&self.waiter) {
            state.park(&self.waiter);
        }
    }
}
