//! Reads the time range of an analytics request, and divides it into time buckets.

use chrono::{DateTime, Datelike, Duration, Utc};

use crate::broker::reports::inspect::analytics::Window;
use crate::http::error::ApiResult;
use crate::http::request::extract::{Query, instant_of};
use crate::http::schema::models::{Time, models};

/// Reads a report's time range (by default the last hour), and picks longer time buckets for longer ranges.
pub fn window(query: &Query) -> ApiResult<Window> {
    let (from, to) = range(query, Duration::hours(1))?;
    Ok(Window { from, to, minutes: bucket_minutes(to - from) })
}

/// Returns the time range in the query parameters `from` and `to`. `to` defaults to now, and `from` to `to - back`.
pub fn range(query: &Query, back: Duration) -> ApiResult<(DateTime<Utc>, DateTime<Utc>)> {
    let to = instant_of(query, "to")?.unwrap_or_else(Utc::now);
    // The default `from` must not have a negative year, because the response includes it and RFC 3339 cannot express
    // one.
    let earlier = to.checked_sub_signed(back).filter(|from| from.year() >= 0);
    let from = instant_of(query, "from")?.or(earlier).unwrap_or(to);
    Ok((from, to))
}

fn bucket_minutes(span: Duration) -> i32 {
    match span.num_seconds() {
        ..=3_600 => 1,
        3_601..=21_600 => 5,
        21_601..=86_400 => 15,
        86_401..=604_800 => 60,
        _ => 360,
    }
}

models! {
    Serialize, "camelCase";

    /// The time range of a report, and the length of its buckets.
    pub struct Period {
        time_range: TimeRange,
        bucket_minutes: i32,
    }

    /// A range of time.
    struct TimeRange {
        from: Time,
        to: Time,
    }

    /// The time from push to delivery.
    pub struct Lag {
        /// Mean time from push to delivery; null if nothing was delivered.
        avg_lag_ms: Option<i64>,
        /// Longest time from push to delivery; null if nothing was delivered.
        max_lag_ms: Option<i64>,
    }
}

pub fn period(window: &Window) -> Period {
    Period {
        time_range: TimeRange { from: Time::millis(window.from), to: Time::millis(window.to) },
        bucket_minutes: window.minutes,
    }
}

/// Returns the mean and maximum time from push to delivery, given the `sum` and `max` (in ms) over `count` deliveries.
pub fn lag(sum: i64, count: i64, max: i64) -> Lag {
    Lag { avg_lag_ms: mean(sum, count), max_lag_ms: (count > 0).then_some(max) }
}

/// Returns the start time of each time bucket in `window`, oldest first. Only the latest `max` buckets are included.
pub fn buckets(window: &Window, max: usize) -> Vec<DateTime<Utc>> {
    let length = i64::from(window.minutes) * 60;
    let floor = |at: DateTime<Utc>| at.timestamp().div_euclid(length);
    let (first, last) = (floor(window.from), floor(window.to));
    let buckets = (first..=last).rev().take(max);
    let mut buckets: Vec<_> = buckets.filter_map(|nth| DateTime::from_timestamp(nth * length, 0)).collect();
    buckets.reverse();
    buckets
}

pub fn round2(value: f64) -> f64 {
    (value * 100.0).round() / 100.0
}

/// Converts the count of one time bucket to a rate per second.
pub fn per_second(count: i64, window: &Window) -> f64 {
    round2(count as f64 / (f64::from(window.minutes) * 60.0))
}

/// The rounded mean, or `None` if there are no samples.
pub fn mean(sum: i64, count: i64) -> Option<i64> {
    (count > 0).then(|| (sum as f64 / count as f64).round() as i64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_bucket_follows_the_span() {
        for (minutes, bucket) in
            [(1, 1), (60, 1), (61, 5), (360, 5), (361, 15), (1440, 15), (1441, 60), (10_080, 60), (10_081, 360)]
        {
            assert_eq!(bucket_minutes(Duration::minutes(minutes)), bucket, "{minutes}");
        }
    }

    #[test]
    fn the_default_start_is_never_in_a_negative_year() {
        let query = Query::parse(Some("to=0000-01-01T00:10:00Z")).unwrap_or_default();
        assert_eq!(window(&query).ok().map(|window| window.from.year()), Some(0));
    }

    #[test]
    fn every_bucket_of_the_window_is_named() {
        let at = |seconds| DateTime::from_timestamp(seconds, 0).unwrap_or_default();
        let window = Window { from: at(59), to: at(301), minutes: 1 };
        let seconds: Vec<i64> = buckets(&window, 100).iter().map(DateTime::timestamp).collect();
        assert_eq!(seconds, [0, 60, 120, 180, 240, 300]);
        assert_eq!(buckets(&window, 2).len(), 2);
        assert_eq!((mean(10, 4), mean(0, 0)), (Some(3), None));
    }
}
