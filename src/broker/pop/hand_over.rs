//! Lets a waiting pop receive a lease that a push took for it while storing the messages (`ready/hand_over.rs`).
//!
//! The pop wakes up with the lease, and repeats its usual checks before it delivers. If the pop has been cancelled or
//! the queue's options have changed, the lease is released.

use std::sync::Arc;

use super::claim::{Budget, Claims, claim_for};
use super::meter::meter;
use super::span::ClaimedSpan;
use super::{PopRequest, Sizes};
use crate::broker::ack::undelivered::{LeaseReturns, Undelivered};
use crate::broker::catalog::queues::Queue;
use crate::broker::ready::parking::Parked;
use crate::broker::ready::waiter::LeaseTerms;
use crate::store::catalog::groups::GroupRow;

/// Describes the lease that a push may take on behalf of this waiting pop. Returns `None` unless the pop is a long poll
/// for one partition, without `autoAck`, on a queue with no option that affects delivery.
pub(super) fn terms(
    request: &PopRequest,
    queue: &Queue,
    group: &GroupRow,
    sizes: Sizes,
    is_paced: bool,
) -> Option<LeaseTerms> {
    let budget = Budget { messages: sizes.batch, partitions: sizes.width(group.conflation) };
    let seconds = request.lease_seconds_on(&queue.options);
    let is_plain = claim_for(queue, group.id, budget, seconds, group.conflation).has_plain_options();
    let wants_one_lease =
        request.wait && !request.auto_ack && budget.partitions == 1 && queue.options.min_pop_wait_time <= 0;
    (is_plain && wants_one_lease && queue.is_plain_for(&request.group)).then(|| LeaseTerms {
        is_paced,
        is_detailed: request.wants_details,
        queue: queue.clone(),
        group: group.id,
        messages_max: sizes.batch,
        seconds,
    })
}

/// A lease that a push has taken for a pop. Dropping this value releases the lease.
#[derive(Debug)]
pub(super) struct HandedLease {
    span: ClaimedSpan,
    lease: Undelivered,
}

impl HandedLease {
    /// Converts the lease into the form that the pop delivers from. Returns `None`, which releases the lease, if the
    /// queue or consumer group has changed while the pop waited.
    pub(super) fn into_claims(self, queue: &Queue, group: &GroupRow) -> Option<Claims> {
        if !Arc::ptr_eq(&self.span.queue, queue) || self.span.group != group.id || group.conflation {
            return None;
        }
        meter().handed_over();
        Some(Claims { spans: vec![self.span], leases: self.lease, ..Claims::default() })
    }
}

/// A waiting pop. If it is dropped before it has collected a lease from a push, that lease is released.
#[derive(Debug)]
pub(super) struct ParkedPop {
    pub(super) parked: Parked,
    returns: LeaseReturns,
}

impl ParkedPop {
    pub(super) fn new(parked: Parked, returns: &LeaseReturns) -> ParkedPop {
        ParkedPop { parked, returns: returns.clone() }
    }

    /// Ends the wait. Returns the lease that a push has taken on this pop's behalf, if any.
    pub(super) fn leave(&mut self) -> Option<Box<HandedLease>> {
        self.parked.leave();
        let (LeaseTerms { queue, group, .. }, claimed) = self.parked.take_lease()?;
        let lease = Undelivered::new(vec![(claimed.partition, group, claimed.lease_id)], &self.returns);
        Some(Box::new(HandedLease {
            span: ClaimedSpan { queue, group, claimed, conflating: false, times: Default::default() },
            lease,
        }))
    }
}

impl Drop for ParkedPop {
    fn drop(&mut self) {
        drop(self.leave());
    }
}
