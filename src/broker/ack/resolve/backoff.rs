//! Computes how long a partition waits after a failed message, from the queue options `retryDelay`, `retryBackoff` and
//! `retryDelayMax`, and from the nack's own delay.
//!
//! The SQL function `queen.decide_nack` applies the same rule to acks from SQL.

use std::time::Duration;

use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::broker::ack::retries::Charge;
use crate::broker::ack::status::AckDelay;
use crate::store::cursors::acks::held_jobs::QUICK_RETRIES;
use crate::store::cursors::acks::settlements::CursorRow;

/// The largest fraction by which jitter shortens an exponential retry delay. Jitter never lengthens the delay, so
/// `retryDelayMax` is never exceeded.
const JITTER_MAX: f64 = 0.2;
/// The longest fallback delay on an ordered queue, where the rest of the partition waits too.
const ORDERED_FALLBACK_MS_MAX: u32 = 60_000;
/// After its quick retries, a held job waits at least this long. The wait doubles with each failure.
const HELD_WAIT_MIN: Duration = Duration::from_mins(1);
const HELD_WAIT_MAX: Duration = Duration::from_mins(10);

/// The options of a queue that decide how long a retry waits.
#[derive(Clone, Copy, Debug)]
pub struct RetryDelays {
    pub delay_ms: i32,
    pub factor: f64,
    /// 0 means no limit.
    pub max_ms: i32,
    pub is_ordered: bool,
}

impl RetryDelays {
    /// Returns the wait after a nack, or `None` if nothing asks for one. `jitter` is a number from 0 to 1.
    pub fn wait(self, asked: Option<AckDelay>, charge: Charge, failures_before: i32, jitter: f64) -> Option<Duration> {
        let is_held = self.is_ordered && charge == Charge::Unlimited && failures_before >= QUICK_RETRIES;
        let chosen = self.chosen_wait(asked, charge.is_failure().then_some(failures_before), jitter);
        chosen.max(is_held.then(|| self.held_wait(failures_before, jitter)))
    }

    fn held_wait(self, failures_before: i32, jitter: f64) -> Duration {
        let grown = HELD_WAIT_MIN * (1 << (failures_before - QUICK_RETRIES).min(16));
        let wait = grown.min(HELD_WAIT_MAX).mul_f64(1.0 - JITTER_MAX * jitter).max(HELD_WAIT_MIN);
        if self.max_ms > 0 { wait.min(Duration::from_millis(self.max_ms.unsigned_abs().into())) } else { wait }
    }

    /// The wait that the nack or the queue asks for. `failures_before` is `None` for a `retry` ack.
    fn chosen_wait(self, asked: Option<AckDelay>, failures_before: Option<i32>, jitter: f64) -> Option<Duration> {
        let (full_ms, has_jitter) = match (asked, failures_before) {
            (Some(AckDelay::Exact(ms)), _) => return Some(Duration::from_millis(ms.into())),
            (_, Some(failures)) if self.delay_ms > 0 => {
                (f64::from(self.delay_ms) * self.factor.powi(failures), self.factor > 1.0)
            }
            (Some(AckDelay::Fallback(ms)), Some(_)) => {
                (f64::from(if self.is_ordered { ms.min(ORDERED_FALLBACK_MS_MAX) } else { ms }), true)
            }
            _ => return None,
        };
        let cap_ms = if self.max_ms > 0 { self.max_ms } else { i32::MAX };
        let share = if has_jitter { 1.0 - JITTER_MAX * jitter } else { 1.0 };
        Some(Duration::from_micros((full_ms.min(f64::from(cap_ms)) * share * 1000.0) as u64))
    }
}

/// Applies [`RetryDelays::wait`] to a cursor of an ordered queue.
pub(super) fn wait(row: &CursorRow, asked: Option<AckDelay>, charge: Charge, failures_before: i32) -> Option<Duration> {
    let (delay_ms, factor, max_ms) = (row.retry_delay_ms, row.retry_backoff.0, row.retry_delay_max_ms);
    RetryDelays { delay_ms, factor, max_ms, is_ordered: true }.wait(asked, charge, failures_before, draw(row))
}

/// Returns a pseudo-random number from 0 to 1 for the jitter. It is derived from the cursor row alone, so that the
/// delay stored in the database equals the delay announced to waiting consumers.
fn draw(row: &CursorRow) -> f64 {
    let lease = row.lease.map(|lease| lease.lease_id.0).unwrap_or_default();
    let seed = row.committed.0.wrapping_add(i64::from(row.retry_count)).cast_unsigned();
    xxh3_64_with_seed(lease.as_bytes(), seed) as f64 / u64::MAX as f64
}
