//! Measures the offset between the database's clock and the broker's.
//!
//! The broker must know whether a spooled push was accepted before its queue was deleted. The deletion has a timestamp
//! from the database's clock, so the push needs one too. The database may be unavailable during the push, so the offset
//! is measured in advance.
//!
//! A timestamp is corrected when its record is written, or when it is read if there was no measurement yet.

use std::time::{Duration, Instant};

use chrono::{DateTime, Utc};
use parking_lot::Mutex;

use crate::store::{Store, StoreResult};

/// The maintenance modes are read twice a second, together with the clock. An older offset needs a query of its own.
const OFFSET_AGE_MAX: Duration = Duration::from_millis(700);

/// Converts times from the broker's clock to the database's, using a periodically measured offset.
#[derive(Debug, Default)]
pub struct DatabaseClock {
    /// Microseconds by which the database's clock is ahead, and when that was measured.
    ahead_us: Mutex<Option<(i64, Instant)>>,
}

impl DatabaseClock {
    /// Converts microseconds since the epoch from the broker's clock to the database's. `None` before the first measurement.
    pub fn convert(&self, own_us: i64) -> Option<i64> {
        self.ahead_us.lock().map(|(ahead_us, _)| own_us.saturating_add(ahead_us))
    }

    /// Measures the clock offset, unless it is recent. If the query fails, the previous offset is kept.
    pub(in crate::broker) async fn measure(&self, store: &Store) -> StoreResult<()> {
        if self.ahead_us.lock().is_none_or(|(_, asked_at)| asked_at.elapsed() >= OFFSET_AGE_MAX) {
            let (asked_at, sent) = (Instant::now(), Utc::now());
            self.observe(asked_at, sent, store.clock().await?);
        }
        Ok(())
    }

    /// Takes the `database` time from a query that has just ended. `asked_at` and `sent` are the broker's times before it.
    pub(in crate::broker) fn observe(&self, asked_at: Instant, sent: DateTime<Utc>, database: DateTime<Utc>) {
        let [sent, database, received] = [sent, database, Utc::now()].map(|time| time.timestamp_micros());
        let mut ahead_us = self.ahead_us.lock();
        let estimate = ahead_us.map_or(0, |(estimate, _)| estimate);
        *ahead_us = Some((corrected(estimate, sent, database, received), asked_at));
    }

    /// Takes the first measurement, which the drain needs for records that were written without one.
    pub(in crate::broker) async fn measure_if_unknown(&self, store: &Store) -> StoreResult<()> {
        if self.ahead_us.lock().is_none() {
            self.measure(store).await?;
        }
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
    // The broker's clock stepped back during the query, so the times say nothing about the offset.
    if received < sent {
        return estimate;
    }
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
        assert_eq!(corrected(0, 5000, 110, 120), 0, "a shared clock steps back during the query");
    }
}
