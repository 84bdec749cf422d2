//! One pop from its arrival to its answer, whoever holds it meanwhile.

use std::time::{Duration, Instant};

use tokio_util::sync::CancellationToken;

use super::hand_over::ParkedPop;
use super::request::{PopRequest, TIMEOUT_MAX};
use crate::broker::catalog::groups::Policy;
use crate::broker::limits::ParkingPlace;
use crate::ids::QueueId;

/// A pop under way. Between two looks it is plain data that can be moved to wherever waiting costs least.
#[derive(Debug)]
pub struct PopCall {
    /// What it asks for.
    pub request: PopRequest,
    /// When it is answered at the latest.
    pub(super) deadline: Instant,
    /// Among the waiting pops of a tenant with limits.
    pub(super) place: Option<ParkingPlace>,
    /// The queue on which it last found its group registered.
    pub(super) registered_on: Option<QueueId>,
    looked_before: bool,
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
    /// A pop that arrives now.
    pub fn new(request: PopRequest) -> PopCall {
        let deadline = Instant::now() + request.timeout.min(TIMEOUT_MAX);
        PopCall { request, deadline, place: None, registered_on: None, looked_before: false, waiting: None }
    }

    /// Resolves when another look is worthwhile: something may be there, the deadline has come, or the broker stops.
    /// At once if it is not parked. Cancel safe: a wake-up is used by the look that follows, or passed on when the call drops.
    pub async fn due(&self) {
        let Some(waiting) = &self.waiting else { return };
        tokio::select! {
            () = waiting.pop.parked.woken() => {}
            () = tokio::time::sleep_until(waiting.until.into()) => {}
            () = waiting.stop.cancelled() => {}
        }
    }

    /// A look begins. Returns whether it is the first, and where the pop was parked. The caller makes it leave that place, and keeps
    /// the value until the look is over.
    pub(super) fn begin_look(&mut self) -> (bool, Option<ParkedPop>) {
        let parked = self.waiting.take().map(|waiting| waiting.pop);
        (!std::mem::replace(&mut self.looked_before, true), parked)
    }

    /// Notes where it is parked, and that it must look again after so long even if nobody wakes it.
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

    /// Waits no longer if it is parked and the broker stops. Answers the policy that it waited under.
    pub(super) fn give_up(&mut self) -> Option<Policy> {
        self.waiting.take_if(|waiting| waiting.stop.is_cancelled()).map(|waiting| waiting.policy)
    }
}
