//! Decides from two readings of the database's clock whether it has stepped back, and when to repair stored times.

use chrono::{DateTime, TimeDelta, Utc};

use crate::store::clock::readings::Readings;
use crate::store::clock::{Repair, TOLERANCE};

/// For this long, only a longer gap replaces the recorded one, so that a restart does not hide a jump.
const GAP_KEPT: TimeDelta = TimeDelta::days(1);
/// The time between the first two repairs. It then doubles with each repair.
const REPAIR_INTERVAL_MIN: TimeDelta = TimeDelta::seconds(2);

/// Whether the last step back has undone a jump forward. After any other step, the clock may as well be wrong now.
pub(super) fn is_correction(clock: &Readings) -> bool {
    let gap = clock.gap_from.zip(clock.gap_until);
    gap.zip(clock.back_to).is_some_and(|((from, until), to)| (from - TOLERANCE..until).contains(&to))
}

/// Whether a reading is earlier than the time from which the clock last stepped back.
pub(super) fn is_catching_up(clock: &Readings, reading: DateTime<Utc>) -> bool {
    clock.back_from.is_some_and(|from| reading < from)
}

/// Records the step or the gap between the saved reading and the current one, if there is any.
pub(super) fn observe(mut clock: Readings) -> Readings {
    let (now, seen_at) = (clock.now, clock.seen_at.unwrap_or(clock.now));
    if seen_at - now > TOLERANCE {
        (clock.back_from, clock.back_to, clock.repair_at) = (Some(seen_at), Some(now), Some(now));
    } else if now - seen_at > TOLERANCE {
        let mut from = seen_at;
        if is_catching_up(&clock, seen_at) && !is_correction(&clock) {
            // The clock was probably behind. Its return is no jump.
            from = clock.back_from.unwrap_or(from);
        }
        let recent = clock.gap_from.zip(clock.gap_until).filter(|(_, until)| seen_at - *until < GAP_KEPT);
        if now - from > recent.map_or(TOLERANCE, |(from, until)| until - from) {
            (clock.gap_from, clock.gap_until) = (Some(from), Some(now));
        }
    }
    clock
}

/// Returns the repair that is due, and schedules the next one, which finds the rows that this one skips.
pub(super) fn take_repair(clock: &mut Readings) -> Option<Repair> {
    let now = clock.now;
    clock.repair_at.take_if(|at| *at <= now)?;
    let Some((from, to)) = clock.back_from.zip(clock.back_to).filter(|(from, _)| now < *from) else {
        // The clock has caught up, or an operator has asked for this repair.
        return Some(Repair { stepped_to: now, step: TimeDelta::zero(), horizon: None });
    };
    let interval = REPAIR_INTERVAL_MIN.max(now - to);
    clock.repair_at = Some(from.min(now + interval));
    // If the clock is behind now, every moved wait ends when it is corrected. So move only those that are nearly over.
    let horizon = (!is_correction(clock)).then(|| now + interval + TOLERANCE);
    Some(Repair { stepped_to: to, step: from - to, horizon })
}
