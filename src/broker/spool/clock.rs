//! Measures the offset between the database's clock and the broker's.
//!
//! The broker must know whether a spooled push was accepted before its queue was deleted. The deletion has a timestamp
//! from the database's clock, so the push needs one too. The database may be unavailable during the push, so the offset
//! is measured in advance.
//!
//! A timestamp is corrected when its record is written, or when it is read if there was no measurement yet.

use std::time::{Duration, Instant};

use chrono::Utc;
use parking_lot::Mutex;

use crate::store::{Store, StoreResult};

const MEASURE_EVERY: Duration = Duration::from_secs(10);

/// Converts times from the broker's clock to the database's, using a periodically measured offset.
#[derive(Debug, Default)]
pub struct DatabaseClock {
    /// Microseconds by which the database's clock is ahead, and when that was last measured.
    measured: Mutex<Option<(i64, Instant)>>,
}

impl DatabaseClock {
    /// Converts microseconds since the epoch from the broker's clock to the database's. `None` before the first measurement.
    pub fn convert(&self, own_us: i64) -> Option<i64> {
        self.measured.lock().map(|(ahead_us, _)| own_us.saturating_add(ahead_us))
    }

    /// Measures the clock offset, at most once per `MEASURE_EVERY`. If the query fails, the previous offset is kept,
    /// and the error is returned only if there is none.
    pub async fn measure_if_due(&self, store: &Store) -> StoreResult<()> {
        let previous = *self.measured.lock();
        if previous.is_some_and(|(_, at)| at.elapsed() < MEASURE_EVERY) {
            return Ok(());
        }
        let (estimate, sent) = (previous.map(|(ahead_us, _)| ahead_us), Utc::now().timestamp_micros());
        let ahead_us = match store.clock().await {
            Ok(at) => corrected(estimate.unwrap_or(0), sent, at.timestamp_micros(), Utc::now().timestamp_micros()),
            Err(error) => estimate.ok_or(error)?,
        };
        *self.measured.lock() = Some((ahead_us, Instant::now()));
        Ok(())
    }
}

/// Returns how far the database's clock is ahead of the broker's. `database` is the result of a clock query, and `sent`
/// and `received` are the broker's times before and after that query.
///
/// These times give a range of possible offsets. If the previous `estimate` is in that range, it is kept, so
/// synchronized clocks keep an offset of zero. Otherwise the largest offset is used, so that a push that follows a
/// queue's deletion never appears to precede it.
fn corrected(estimate: i64, sent: i64, database: i64, received: i64) -> i64 {
    if (database - received..=database - sent).contains(&estimate) { estimate } else { database - sent }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_estimate_changes_only_when_a_round_trip_contradicts_it() {
        assert_eq!(corrected(0, 100, 900, 1000), 0, "a slow query, and equal clocks");
        assert_eq!(corrected(0, 100, 5150, 200), 5050, "the database is 5000 ahead");
        assert_eq!(corrected(5050, 300, 5310, 320), 5010, "a faster query narrows it down");
        assert_eq!(corrected(5010, 400, 5900, 1400), 5010, "a slower one does not widen it");
        assert_eq!(corrected(0, 5000, 110, 5020), -4890, "the database is 4900 behind");
    }
}
