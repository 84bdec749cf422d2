//! The pop's side of a hand-over (`ready/hand_over.rs`): when a parked pop accepts a lease from a push, and how it takes it.

use std::sync::Arc;

use super::claim::{Budget, ClaimedSpan, Claims, claim_for};
use super::meter::meter;
use super::{PopRequest, Sizes};
use crate::broker::ack::undelivered::{LeaseReturns, Undelivered};
use crate::broker::catalog::queues::{self, Queue};
use crate::broker::ready::hand_over::LeaseTerms;
use crate::broker::ready::parking::Parked;
use crate::store::catalog::groups::GroupRow;

/// The lease that a push may take for this pop. Like a guarded claim, it covers one partition, and no option affects its messages.
pub(super) fn terms(request: &PopRequest, queue: &Queue, group: &GroupRow, sizes: Sizes) -> Option<LeaseTerms> {
    let budget = Budget { messages: sizes.batch, partitions: sizes.width(group.conflation) };
    let seconds = queues::lease_seconds(request.lease_seconds, &queue.options);
    let is_plain = claim_for(queue, group.id, budget, seconds, group.conflation).request().has_plain_options();
    let wants_one_lease =
        request.wait && !request.auto_ack && budget.partitions == 1 && queue.options.min_pop_wait_time <= 0;
    (is_plain && wants_one_lease).then(|| LeaseTerms {
        queue: queue.clone(),
        group: group.id,
        messages_max: sizes.batch,
        seconds,
    })
}

/// A lease from a push. Dropping it gives it back.
#[derive(Debug)]
pub(super) struct HandedLease {
    span: ClaimedSpan,
    lease: Undelivered,
}

impl HandedLease {
    /// The lease as the pop's only claim, unless the queue or the group has changed since the pop was parked.
    pub(super) fn into_claims<'a>(self, queue: &Queue, group: &GroupRow) -> Option<Claims<'a>> {
        if !Arc::ptr_eq(&self.span.queue, queue) || self.span.group != group.id || group.conflation {
            return None;
        }
        meter().handed_over();
        let mut claims = Claims::default();
        claims.spans.push(self.span);
        claims.leases = self.lease;
        Some(claims)
    }
}

/// A parked pop. If it is dropped with a lease that it has not taken, it gives that back.
#[derive(Debug)]
pub(super) struct ParkedPop {
    pub(super) parked: Parked,
    returns: LeaseReturns,
}

impl ParkedPop {
    pub(super) fn new(parked: Parked, returns: &LeaseReturns) -> ParkedPop {
        ParkedPop { parked, returns: returns.clone() }
    }

    /// Takes the pop off every list, and returns the lease that it has been given.
    pub(super) fn leave(&mut self) -> Option<Box<HandedLease>> {
        self.parked.leave();
        let (LeaseTerms { queue, group, .. }, claimed) = self.parked.take_lease()?;
        let lease = Undelivered::new(vec![(claimed.partition, group, claimed.worker)], &self.returns);
        Some(Box::new(HandedLease { span: ClaimedSpan { queue, group, claimed, conflating: false }, lease }))
    }
}

impl Drop for ParkedPop {
    fn drop(&mut self) {
        drop(self.leave());
    }
}
