//! Records readings of the database's clock, and repairs the times that were stored while it was ahead
//! (`docs/internals/decisions/failures.md`).

pub mod future_times;
pub mod keys;
pub mod pages;
pub mod readings;
pub mod repair;
pub mod timers;

use chrono::{DateTime, TimeDelta, Utc};

const REPAIRING: &str = "repairing times";

/// Smaller changes of the clock are ignored. The SQL function `queen.start_time` uses the same value.
pub const TOLERANCE: TimeDelta = TimeDelta::seconds(5);
/// A row can be written this long after the last reading before a step. Such rows move by the same amount as all
/// others, which keeps timers in order.
const UNOBSERVED: TimeDelta = TimeDelta::seconds(2);

/// One search for the times that were stored before the clock stepped back.
#[derive(Clone, Copy, Debug)]
pub struct Repair {
    /// The first reading after the step.
    pub stepped_to: DateTime<Utc>,
    /// How far the clock is behind its last reading before the step.
    pub step: TimeDelta,
    /// The repair changes nothing once the clock shows an earlier time, because it has then stepped back again.
    pub started_at: DateTime<Utc>,
    /// Whether the clock is known to be right. Otherwise no wait may be shortened.
    pub is_trusted: bool,
}

impl Repair {
    /// Returns the true due time of a row that claims to have been written at `written_at`.
    pub fn true_time(&self, due_at: DateTime<Utc>, written_at: DateTime<Utc>, now: DateTime<Utc>) -> DateTime<Utc> {
        if written_at <= now + TOLERANCE {
            return due_at;
        }
        // Imported times can be so far apart that the result would be out of PostgreSQL's range.
        let shifted = due_at.checked_sub_signed(self.step.max(written_at - now - UNOBSERVED));
        shifted.unwrap_or_default().max(DateTime::UNIX_EPOCH)
    }
}

/// An SQL condition that `time` is in the future. `infinity` means "never", and does not come from a clock.
fn is_future(time: &str) -> String {
    format!("nullif({time}, 'infinity') > clock_timestamp() + interval '{} seconds'", TOLERANCE.num_seconds())
}
