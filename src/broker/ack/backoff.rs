//! How long a partition waits after a failed message: the queue options `retryDelay`, `retryBackoff` and `retryDelayMax`.
//!
//! The SQL function `queen.retry_wait` applies the same rule to acks from SQL.

use std::time::Duration;

use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::store::ack::cursors::CursorRow;

/// The largest share of a growing delay that jitter takes off. Jitter only shortens, so `retryDelayMax` is never exceeded.
const JITTER_MAX: f64 = 0.2;

/// The wait after a charged failure of a message that had failed `failures_before` times. `None` if the queue has no retry delay.
pub(super) fn wait(row: &CursorRow, failures_before: i32) -> Option<Duration> {
    if row.retry_delay_ms <= 0 {
        return None;
    }
    let factor = row.retry_backoff.0;
    let cap_ms = if row.retry_delay_max_ms > 0 { row.retry_delay_max_ms } else { i32::MAX };
    let full_ms = (f64::from(row.retry_delay_ms) * factor.powi(failures_before)).min(f64::from(cap_ms));
    let share = if factor > 1.0 { 1.0 - JITTER_MAX * draw(row) } else { 1.0 };
    Some(Duration::from_micros((full_ms * share * 1000.0) as u64))
}

/// A number from 0 to 1 that differs from lease to lease. It depends on the row alone, so the wait that is stored equals the wait
/// that is announced to consumers.
fn draw(row: &CursorRow) -> f64 {
    let lease = row.lease.map(|lease| lease.worker.0).unwrap_or_default();
    let seed = row.committed.0.wrapping_add(i64::from(row.retry_count)).cast_unsigned();
    xxh3_64_with_seed(lease.as_bytes(), seed) as f64 / u64::MAX as f64
}
