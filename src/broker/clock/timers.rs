//! Computes the true due time of a timer that was scheduled or fired while the clock was ahead.

use chrono::{DateTime, TimeDelta, Utc};

use crate::broker::timers::id_due_at;
use crate::broker::timers::repeat::Repeat;
use crate::store::clock::Repair;
use crate::store::clock::timers::FutureTimer;

/// Returns the timer with its true due time, or `None` if this repair must leave it alone.
pub(super) fn corrected(mut timer: FutureTimer, repair: &Repair) -> Option<FutureTimer> {
    let repeat = timer.repeat.as_deref().and_then(Repeat::parse);
    let due_at = match repeat.as_ref().filter(|repeat| follows_schedule(&timer, repeat)) {
        Some(repeat) => next_run(&timer, repeat).unwrap_or(timer.deliver_at),
        None if timer.is_absolute => timer.deliver_at,
        None => repair.true_time(timer.deliver_at, timer.updated_at, timer.now),
    };
    // The producer knows the id of a timer's first message, so only later ids follow the due time.
    if repeat.is_some() && timer.has_fired {
        timer.message_id = id_due_at(due_at);
    }
    timer.deliver_at = due_at;
    (timer.now >= repair.started_at).then_some(timer)
}

/// Whether the due time is a point of the schedule, as opposed to a delay after the timer was set.
fn follows_schedule(timer: &FutureTimer, repeat: &Repeat) -> bool {
    timer.has_fired || repeat.interval().is_none() && repeat.next(timer.updated_at) == Some(timer.deliver_at)
}

fn next_run(timer: &FutureTimer, repeat: &Repeat) -> Option<DateTime<Utc>> {
    let next = match repeat.interval().map(|interval| interval.num_seconds()) {
        Some(seconds) => {
            let runs = (timer.deliver_at - timer.now).num_seconds().checked_div(seconds)?;
            timer.deliver_at - TimeDelta::seconds(runs * seconds)
        }
        None => repeat.next(timer.now)?,
    };
    // A nightly job must not run twice because the clock was a minute ahead.
    let is_only_early_run = timer.has_fired && repeat.next(next)? >= timer.deliver_at;
    Some(if is_only_early_run { timer.deliver_at } else { next.min(timer.deliver_at) })
}
