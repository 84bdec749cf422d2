//! Computes how long a partition waits after a failed message, from the queue options `retryDelay`, `retryBackoff` and
//! `retryDelayMax`.
//!
//! The SQL function `queen.retry_wait` applies the same rule to acks from SQL.

use std::time::Duration;

use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::store::ack::cursors::CursorRow;

/// The largest fraction by which jitter shortens an exponential retry delay. Jitter never lengthens the delay, so
/// `retryDelayMax` is never exceeded.
const JITTER_MAX: f64 = 0.2;

/// Returns the retry delay for a message that has just failed, and had failed `failures_before` times already. Returns
/// `None` if the queue has no retry delay.
pub(super) fn wait(row: &CursorRow, failures_before: i32) -> Option<Duration> {
    delay(row.retry_delay_ms, row.retry_backoff.0, row.retry_delay_max_ms, failures_before, draw(row))
}

/// Like [`wait`], for the given options. `jitter` is a number from 0 to 1.
pub fn delay(delay_ms: i32, factor: f64, max_ms: i32, failures_before: i32, jitter: f64) -> Option<Duration> {
    if delay_ms <= 0 {
        return None;
    }
    let cap_ms = if max_ms > 0 { max_ms } else { i32::MAX };
    let full_ms = (f64::from(delay_ms) * factor.powi(failures_before)).min(f64::from(cap_ms));
    let share = if factor > 1.0 { 1.0 - JITTER_MAX * jitter } else { 1.0 };
    Some(Duration::from_micros((full_ms * share * 1000.0) as u64))
}

/// Returns a pseudo-random number from 0 to 1 for the jitter. It is derived from the cursor row alone, so that the
/// delay stored in the database equals the delay announced to waiting consumers.
fn draw(row: &CursorRow) -> f64 {
    let lease = row.lease.map(|lease| lease.lease_id.0).unwrap_or_default();
    let seed = row.committed.0.wrapping_add(i64::from(row.retry_count)).cast_unsigned();
    xxh3_64_with_seed(lease.as_bytes(), seed) as f64 / u64::MAX as f64
}
