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
use crate::broker::ready::LeaseTerms;
use crate::broker::ready::Parked;
use crate::store::catalog::groups::GroupRow;

/// Describes the lease that a push may take on behalf of this waiting pop. Returns `None` unless the pop is a long poll
/// without `autoAck`, on a queue with no option that affects delivery.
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
    let wants_lease = request.wait && !request.auto_ack && queue.options.min_pop_wait_time <= 0;
    // Autopilot divides the partitions among the consumers when the messages arrive, so its earlier choice is outdated.
    let is_width_fixed = budget.partitions == 1 || !request.delegated.partitions;
    (is_plain && wants_lease && is_width_fixed && queue.is_plain_for(&request.group)).then(|| LeaseTerms {
        is_paced,
        is_detailed: request.wants_details,
        queue: queue.clone(),
        group: group.id,
        messages_max: budget.messages,
        partitions_max: budget.partitions,
        seconds,
    })
}

/// A lease that a push has taken for a pop. Dropping this value releases the lease.
#[derive(Debug)]
pub(super) struct HandedLease {
    spans: Vec<ClaimedSpan>,
    lease: Undelivered,
}

impl HandedLease {
    /// Converts the lease into the form that the pop delivers from. Returns `None`, which releases the lease, if the
    /// queue or consumer group has changed while the pop waited.
    pub(super) fn into_claims(self, queue: &Queue, group: &GroupRow) -> Option<Claims> {
        let first = self.spans.first()?;
        if !Arc::ptr_eq(&first.queue, queue) || first.group != group.id || group.conflation {
            return None;
        }
        meter().handed_over();
        Some(Claims { spans: self.spans, leases: self.lease, ..Claims::default() })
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
        let (LeaseTerms { queue, group, .. }, ranges) = self.parked.take_lease()?;
        let held = ranges.iter().map(|claimed| (claimed.partition, group, claimed.lease_id)).collect();
        let span = |claimed| ClaimedSpan {
            queue: queue.clone(),
            group,
            claimed,
            conflating: false,
            times: Default::default(),
        };
        Some(Box::new(HandedLease {
            spans: ranges.into_iter().map(span).collect(),
            lease: Undelivered::new(held, &self.returns),
        }))
    }
}

impl Drop for ParkedPop {
    fn drop(&mut self) {
        drop(self.leave());
    }
}
