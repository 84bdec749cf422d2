//! Turns retention on for a request that sets a period, so that the period does not wait for a switch that the user has
//! never heard of.

use serde_json::{Map, Value};

use super::{ConfigureError, invalid};
use crate::store::catalog::queues::QueueOptions;

pub const SWITCH: &str = "retentionEnabled";
/// The value of the switch that lets the periods decide.
pub(super) const AUTO: &str = "auto";
const PERIODS: [&str; 2] = ["retentionSeconds", "completedRetentionSeconds"];

/// Leaves the switch to the periods, if the `changes` of a merge name a period but not the switch.
pub fn follow_periods(changes: &mut Map<String, Value>) {
    if PERIODS.iter().any(|period| changes.contains_key(*period)) {
        changes.entry(SWITCH).or_insert_with(|| AUTO.into());
    }
}

pub(super) fn periods(options: &QueueOptions) -> [i32; 2] {
    [options.retention_seconds, options.completed_retention_seconds]
}

/// Turns retention on if one of the `options` is a period above 0 that differs from the `stored` one. It fails if that
/// would also activate a period that the request does not name.
pub(super) fn switch_on(
    options: &mut QueueOptions,
    stored: [i32; 2],
    is_named: impl Fn(&str) -> bool,
) -> Result<(), ConfigureError> {
    let seconds = periods(options);
    if options.retention_enabled || !seconds.into_iter().zip(stored).any(|(new, old)| new > 0 && new != old) {
        return Ok(());
    }
    let mut named_periods = PERIODS.into_iter().zip(seconds);
    if let Some((name, seconds)) = named_periods.find(|(name, seconds)| *seconds > 0 && !is_named(name)) {
        let why = format!(
            "is off, and turning it on for the new period would also activate the stored {name} of {seconds} s; \
             set {name} to 0, or set {SWITCH} too"
        );
        return Err(invalid(SWITCH, &why));
    }
    options.retention_enabled = true;
    Ok(())
}
