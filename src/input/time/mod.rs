//! Parses points in time: RFC 3339, dates, Unix times, ages such as `15m`, and timestamps as psql, `date` and
//! JavaScript print them.

mod calendar;
pub(crate) mod named_zone;
#[cfg(test)]
mod tests;
mod zone;

use chrono::{DateTime, Datelike, FixedOffset, Offset, SubsecRound, TimeDelta, Utc};

use super::duration::{self, DurationError, Unit};
use super::quantity::is_number;
use super::unquoted;

/// The maximum length of the text of a time. Longer input is rejected without parsing.
const TEXT_BYTES_MAX: usize = 128;

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TimeError {
    #[error("expected a timestamp such as 2030-01-31T14:00:00Z, a date such as 2030-01-31, or an age such as 15m")]
    Malformed,
    /// The date is ambiguous, such as `12/01/2026`.
    #[error("the order of day and month is ambiguous; write the date as YYYY-MM-DD")]
    DayOrMonth,
    #[error("that date does not exist")]
    Impossible,
    #[error("the time of day needs a date, such as 2030-01-31 14:00, and must be from 00:00 to 23:59:59")]
    Clock,
    /// The time zone is unknown, or its abbreviation has several meanings.
    #[error("the time zone {0:?} is unknown or ambiguous; use an offset such as +01:00 or a name such as Europe/Paris")]
    Zone(String),
    /// Words follow the UTC offset, as in `05:00 -15 minutes`.
    #[error(
        "{0:?} is not a time zone, and a timestamp cannot be shifted; write the resulting time, or an age such as 15m"
    )]
    LeftOver(String),
    /// The local time is skipped or repeated when daylight saving time starts or ends.
    #[error("the clocks change at that local time; use an offset such as +01:00 instead of the zone's name")]
    ClockChange,
    /// The text is a number that is not a plausible Unix time.
    #[error("the number is ambiguous; use a timestamp such as 2030-01-31T14:00:00Z, or an age with a unit such as 15m")]
    Number,
    #[error("the year must be between 0 and 9999")]
    OutOfRange,
    /// The text is an age, but its duration is too long or is given in months or years.
    #[error(transparent)]
    Age(DurationError),
}

/// The current time and the default time zone for parsing a time.
#[derive(Clone, Copy, Debug)]
pub struct Context {
    /// The time that `now`, `today` and ages refer to.
    pub now: DateTime<Utc>,
    /// The time zone to assume for a timestamp that does not specify one.
    pub zone: FixedOffset,
}

impl Default for Context {
    fn default() -> Context {
        Context { now: Utc::now().trunc_subsecs(3), zone: Utc.fix() }
    }
}

/// Parses a point in time in the default [`Context`]. A duration such as `15m` means that long ago.
pub fn parse(text: &str) -> Result<DateTime<Utc>, TimeError> {
    parse_in(text, Context::default())
}

/// Parses a point in time. The result always satisfies [`is_storable`].
pub fn parse_in(text: &str, context: Context) -> Result<DateTime<Utc>, TimeError> {
    let text = unquoted(text);
    let at = match DateTime::parse_from_rfc3339(text) {
        _ if text.len() > TEXT_BYTES_MAX => return Err(TimeError::Malformed),
        Ok(at) => at.to_utc(),
        Err(_) => informal(text, context)?,
    };
    Some(at).filter(is_storable).ok_or(TimeError::OutOfRange)
}

/// Whether the text is a date, a timestamp or a Unix time, even an ambiguous one. Ages and words such as `today` are not.
pub fn is_timestamp(text: &str) -> bool {
    if text.len() > TEXT_BYTES_MAX || !text.contains(|c: char| c.is_ascii_digit()) {
        return false;
    }
    match absolute(&text.to_ascii_lowercase(), Context::default()) {
        Ok(_) | Err(TimeError::DayOrMonth | TimeError::ClockChange) => true,
        Err(TimeError::Zone(_)) => text.contains(':'),
        Err(_) => is_number(text) && unix(text).is_some(),
    }
}

/// Whether the year has four digits. PostgreSQL accepts such a time, and arithmetic on it does not overflow.
pub fn is_storable(at: &DateTime<Utc>) -> bool {
    (0..=9999).contains(&at.year())
}

/// Parses a Unix time between 1973 and 2286. The number of digits determines whether it is in seconds, milli-, micro-
/// or nanoseconds.
fn unix(text: &str) -> Option<DateTime<Utc>> {
    let unit = match text.split('.').next()?.len() {
        9 | 10 => Unit::Seconds,
        12 | 13 => Unit::Milliseconds,
        15 | 16 => Unit::Microseconds,
        18 | 19 => return text.parse().ok().map(DateTime::from_timestamp_nanos),
        _ => return None,
    };
    Some(DateTime::UNIX_EPOCH + duration::parse(text, Some(unit)).ok()?)
}

/// Parses all supported forms other than strict RFC 3339.
fn informal(typed: &str, context: Context) -> Result<DateTime<Utc>, TimeError> {
    let text = &*typed.to_ascii_lowercase();
    match text {
        "now" | "now()" => return Ok(context.now),
        "epoch" | "@0" => return Ok(DateTime::UNIX_EPOCH),
        _ if !is_number(text.trim_prefix('@')) => {}
        _ if text.len() == 8 => return absolute(text, context).map_err(|_| TimeError::Number),
        // 203001311400 is more likely `YYYYMMDDhhmm` than a Unix time in 1976.
        _ if text.len() == 12 && text.starts_with("20") => return Err(TimeError::Number),
        _ => return unix(text.trim_prefix('@')).ok_or(TimeError::Number),
    }
    // Parse an age from the original text, because case matters: `1M` is not `1m`.
    let age = typed.trim_prefix("now").trim_start().strip_prefix('-').or(typed.strip_suffix(" ago")).unwrap_or(typed);
    match duration::parse(age, None) {
        // Text with a colon is not an age, or `14:00:00` would mean 14 hours ago.
        Ok(age) if !text.contains(':') => TimeDelta::from_std(age)
            .ok()
            .and_then(|age| context.now.checked_sub_signed(age))
            .ok_or(TimeError::OutOfRange),
        Err(error @ (DurationError::Calendar | DurationError::TooLong)) => Err(TimeError::Age(error)),
        _ => absolute(text, context),
    }
}

/// Parses a date, followed by an optional time of day and an optional zone.
fn absolute(text: &str, context: Context) -> Result<DateTime<Utc>, TimeError> {
    // JavaScript appends the zone's long name in brackets.
    let text = text.split_once(" (").filter(|_| text.ends_with(')')).map_or(text, |(before, _)| before);
    let today = context.now.with_timezone(&context.zone).date_naive();
    let (local, zone) = calendar::split(&text.replace(", ", " ").replace(',', "."), today)?;
    let east = if zone.is_empty() { context.zone.local_minus_utc() } else { zone::seconds_east(&zone, local)? };
    Ok(local.and_utc() - TimeDelta::seconds(east.into()))
}
