//! Decides from two readings of the database's clock whether it has stepped, and which stored times to repair.

use chrono::TimeDelta;

use crate::store::clock::readings::Readings;
use crate::store::clock::{Repair, TOLERANCE};

/// A clock that has run this long without a step counts as right, unless its next step undoes the earlier ones.
const SETTLED_AFTER: TimeDelta = TimeDelta::days(1);
/// How far a correction may end behind the time that the clock would show without any step.
const OVERSHOOT_MAX: TimeDelta = TimeDelta::minutes(1);

/// Records the step since the saved reading, if there is one. `gained` is how far the clock has outrun this broker's
/// monotonic clock, which tells a jump forward from an outage.
pub(super) fn observe(mut clock: Readings, gained: TimeDelta) -> Readings {
    let passed = clock.now - clock.seen_at.unwrap_or(clock.now);
    let step = passed.min(gained.max(TimeDelta::zero()));
    if step.abs() <= TOLERANCE {
        return clock;
    }
    let ahead = TimeDelta::seconds(clock.ahead_seconds) + step;
    // The margin covers a rough correction, and a restart during which the clock was corrected.
    let is_undone = ahead.abs() <= TOLERANCE.max(step.abs() / 10);
    let had_settled = clock.stepped_at.zip(clock.seen_at).is_some_and(|(at, seen_at)| seen_at - at > SETTLED_AFTER);
    let ahead = if had_settled && !is_undone { step } else { ahead };
    clock.ahead_seconds = if ahead.abs() > TOLERANCE { ahead.num_seconds() } else { 0 };
    clock.stepped_at = Some(clock.now);
    if step < TimeDelta::zero() {
        (clock.back_from, clock.back_to, clock.repair_at) = (clock.seen_at, Some(clock.now), None);
        clock.is_trusted = is_undone && ahead >= -OVERSHOOT_MAX;
    }
    clock
}

/// Returns the repair that is due. A repair skips locked rows, so it repeats whenever the time since the step has doubled.
pub(super) fn take_repair(clock: &mut Readings) -> Option<Repair> {
    let now = clock.now;
    let is_requested = clock.repair_at.take_if(|at| *at <= now).is_some();
    if is_requested {
        (clock.is_trusted, clock.ahead_seconds) = (true, 0);
    }
    let (from, to) = clock.step_back_at(now).or(is_requested.then_some((now, now)))?;
    let doublings = |since: TimeDelta| since.num_seconds().checked_ilog2();
    let is_due = is_requested || doublings(now - to) != doublings(clock.seen_at? - to);
    is_due.then_some(Repair { stepped_to: to, step: from - now, started_at: now, is_trusted: clock.is_trusted })
}
