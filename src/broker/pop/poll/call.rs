//! The state of one pop request, from its arrival to its response.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio_util::sync::CancellationToken;

use crate::broker::ack::undelivered::{LeaseReturns, Undelivered};
use crate::broker::catalog::groups::Policy;
use crate::broker::limits::LongPollSlot;
use crate::broker::pop::claim::Claims;
use crate::broker::pop::delivery::ClaimedSpan;
use crate::broker::pop::request::{PopRequest, TIMEOUT_MAX};
use crate::broker::pop::response::Unfinished;
use crate::broker::ready::{Feed, LeaseTerms, Parked, ReadyGroup, WakeKey};
use crate::ids::QueueId;

/// A pop in progress. It is a plain struct, not a future, so that a long poll can wait outside its HTTP handler and use
/// less memory.
#[derive(Debug)]
pub struct PopCall {
    pub request: PopRequest,
    /// The time at which the pop returns even without messages.
    pub(super) deadline: Instant,
    /// Counts this pop against its tenant's limit on concurrent long polls, if the tenant has limits.
    pub(super) tenant_slot: Option<LongPollSlot>,
    /// The id that the queue had in this pop's previous attempt. If it changes, the queue was deleted and re-created.
    pub(super) registered_on: Option<QueueId>,
    /// Whether an attempt of this pop has found that its queue does not exist.
    pub(super) has_missed_queue: bool,
    /// What the pop's first poll has found outside the partitions, if it reports unfinished messages.
    pub(super) unstored: Option<Unfinished>,
    /// Whether that poll has found an ack from SQL that was not processed yet, and which may release waiting messages.
    pub(super) has_staged_acks: bool,
    pub(super) has_polled: bool,
    pub(super) waiting: Option<Waiting>,
}

impl PopCall {
    /// Starts a pop. Its timeout runs from now.
    pub fn new(request: PopRequest) -> PopCall {
        let deadline = Instant::now() + request.timeout.min(TIMEOUT_MAX);
        PopCall {
            request,
            deadline,
            tenant_slot: None,
            registered_on: None,
            has_missed_queue: false,
            unstored: None,
            has_staged_acks: false,
            has_polled: false,
            waiting: None,
        }
    }

    /// Waits until the pop should poll again: it was woken, its deadline has passed, or the broker is stopping. Returns
    /// immediately if the pop is not waiting.
    ///
    /// This is cancel safe. A wake-up is either used by the next poll, or passed to another pop when this one is
    /// dropped.
    pub async fn due(&self) {
        let Some(waiting) = &self.waiting else { return };
        tokio::select! {
            () = waiting.parked.woken() => {}
            () = tokio::time::sleep_until(waiting.until.into()) => {}
            () = waiting.stop.cancelled() => {}
        }
    }

    /// When the pop times out, if it is a long poll.
    pub(super) fn timeout(&self) -> Option<Instant> {
        self.request.wait.then_some(self.deadline)
    }

    /// Whether the pop must respond now even if it has found nothing.
    pub(super) fn is_last_poll(&self) -> bool {
        !self.request.wait || Instant::now() >= self.deadline
    }
}

/// Describes a poll that found no messages, and the events that should wake the pop if it waits.
#[derive(Default)]
pub(super) struct EmptyPoll {
    pub policy: Policy,
    pub groups: Vec<Arc<ReadyGroup>>,
    pub keys: Vec<WakeKey>,
    pub feed: Option<Arc<Feed>>,
    /// The pop polls again after this time even if nothing wakes it.
    pub again_after: Option<Duration>,
    /// The terms on which a push can lease new messages to the pop while it waits.
    pub terms: Option<LeaseTerms>,
    /// Whether the poll has stopped skipping filtered messages before it reached their end.
    pub has_unread: bool,
}

/// A waiting pop. If it is dropped before it has collected a lease from a push, that lease is released.
#[derive(Debug)]
pub(super) struct Waiting {
    pub parked: Parked,
    pub returns: LeaseReturns,
    /// The group's settings, which an empty response reports.
    pub policy: Policy,
    pub until: Instant,
    pub stop: CancellationToken,
}

impl Waiting {
    /// Ends the wait. Returns the lease that a push has handed over, if any. Dropping that releases it.
    pub fn leave(&mut self) -> Option<Box<Claims>> {
        self.parked.leave();
        let (LeaseTerms { queue, group, .. }, ranges) = self.parked.take_lease()?;
        let span = |claimed| ClaimedSpan::new(&queue, group, claimed, Default::default());
        let spans: Vec<_> = ranges.into_iter().map(span).collect();
        let leases = Undelivered::new(spans.iter().map(ClaimedSpan::lease).collect(), &self.returns);
        Some(Box::new(Claims { spans, leases, ..Claims::default() }))
    }
}

impl Drop for Waiting {
    fn drop(&mut self) {
        drop(self.leave());
    }
}
