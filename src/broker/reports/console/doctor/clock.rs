//! Reports the times that were stored while the database's clock was ahead.

use chrono::SecondsFormat;

use super::{Finding, Severity};
use crate::store::clock::future_times::FutureTimes;

const ADVICE: &str = "Check the clock of the database host, and correct it if it is behind. If it is right, it was ahead earlier, \
    and leases, delays, pauses and timers from then end late. Only in that case, run UPDATE queen.clock SET repair_at = now() in PostgreSQL. \
    Messages keep their createdAt, and the affected partitions deliver without delayedProcessing and windowBuffer until about that time.";

pub(super) fn finding(times: &[FutureTimes]) -> Finding {
    let what = "stored times";
    if times.is_empty() {
        return Finding {
            what,
            verdict: Severity::Good,
            found: "none in the future".to_owned(),
            advice: String::new(),
        };
    }
    let describe = |FutureTimes { what, rows, latest }: &FutureTimes| {
        format!("{what} ({rows} found, up to {})", latest.to_rfc3339_opts(SecondsFormat::Secs, true))
    };
    let list = times.iter().map(describe).collect::<Vec<_>>().join(", ");
    let found = format!("written in the future, by the database's clock: {list}");
    Finding { what, verdict: Severity::Doubtful, found, advice: ADVICE.to_owned() }
}
