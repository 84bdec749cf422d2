//! The state of one pop request, from its arrival to its response.

use std::time::{Duration, Instant};

use tokio_util::sync::CancellationToken;

use super::hand_over::ParkedPop;
use super::request::{PopRequest, TIMEOUT_MAX};
use super::unfinished::Unfinished;
use crate::broker::catalog::groups::Policy;
use crate::broker::limits::LongPollSlot;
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
    has_polled: bool,
    waiting: Option<Waiting>,
}

#[derive(Debug)]
struct Waiting {
    pop: ParkedPop,
    policy: Policy,
    until: Instant,
    stop: CancellationToken,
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
            () = waiting.pop.parked.woken() => {}
            () = tokio::time::sleep_until(waiting.until.into()) => {}
            () = waiting.stop.cancelled() => {}
        }
    }

    /// Starts a check for messages. Returns `true` for the pop's first check. If the pop was waiting, this also returns
    /// its wait-list entry. The caller must call `leave` on that entry, and keep it until the check has ended.
    pub(super) fn begin_poll(&mut self) -> (bool, Option<ParkedPop>) {
        let parked = self.waiting.take().map(|waiting| waiting.pop);
        (!std::mem::replace(&mut self.has_polled, true), parked)
    }

    /// Records that the pop is waiting. It polls again after `again_after` even if nothing wakes it.
    pub(super) fn park(
        &mut self,
        pop: ParkedPop,
        policy: Policy,
        again_after: Option<Duration>,
        stop: CancellationToken,
    ) {
        let until = again_after.map_or(self.deadline, |wait| self.deadline.min(Instant::now() + wait));
        self.waiting = Some(Waiting { pop, policy, until, stop });
    }

    /// Ends a long poll if the broker is stopping. Returns the group's settings to report in the empty response.
    pub(super) fn end_wait_if_stopping(&mut self) -> Option<Policy> {
        self.waiting.take_if(|waiting| waiting.stop.is_cancelled()).map(|waiting| waiting.policy)
    }
}
