//! Values of arguments: times, durations, positions and headers. The parsers themselves are in [`crate::input`].

use std::time::Duration;

use chrono::{DateTime, SecondsFormat, SubsecRound, Utc};
use clap::builder::{NonEmptyStringValueParser, StringValueParser, TypedValueParser};
use uuid::Uuid;

use super::output::{CliResult, Failure};
use crate::broker::reports::problems::DEFAULT_GROUP_LABEL;
use crate::ids::{QUEUE_MODE_GROUP, TenantId};
use crate::input::duration::{self, DurationError, Unit};
pub use crate::input::position::Position;
use crate::input::{time, unquoted};

pub fn tenant(text: &str) -> Result<Uuid, &'static str> {
    match unquoted(text) {
        word if word.eq_ignore_ascii_case("default") => Ok(TenantId::DEFAULT.0),
        id => id.parse().map_err(|_| "expected a UUID, or the word default"),
    }
}

/// Parses the name of a consumer group, which may be the label that the commands print for the default group.
pub fn group() -> impl TypedValueParser<Value = String> {
    StringValueParser::new().map(stored_group_name)
}

/// Like [`group`], for a pop, which would take an empty name for the default group.
pub fn non_empty_group() -> impl TypedValueParser<Value = String> {
    NonEmptyStringValueParser::new().map(stored_group_name)
}

fn stored_group_name(name: String) -> String {
    if name == DEFAULT_GROUP_LABEL { QUEUE_MODE_GROUP.to_owned() } else { name }
}

/// Parses a timestamp, a date or an age. A time without a zone is in UTC, like all times that the commands print.
pub fn instant(text: &str) -> CliResult<DateTime<Utc>> {
    time::parse(text).map_err(|error| Failure::Usage(format!("{text:?} is not a valid time: {error}")))
}

/// Formats a time as RFC 3339, with at least millisecond precision.
pub fn timestamp(at: DateTime<Utc>) -> String {
    at.to_rfc3339_opts(if at == at.trunc_subsecs(3) { SecondsFormat::Millis } else { SecondsFormat::AutoSi }, true)
}

/// Parses a duration, which must have a unit.
pub fn duration(text: &str) -> Result<Duration, DurationError> {
    duration::parse(text, None)
}

/// Parses a duration into whole seconds. The unit is optional.
pub fn seconds(text: &str) -> Result<u64, DurationError> {
    duration::count(text, Unit::Seconds)
}

/// Parses the length of a lease into whole seconds.
pub fn lease_seconds(text: &str) -> Result<u64, String> {
    match seconds(text).map_err(|error| error.to_string())? {
        0 => Err("a lease lasts at least 1s".to_owned()),
        seconds if i32::try_from(seconds).is_err() => Err(DurationError::TooLong.to_string()),
        seconds => Ok(seconds),
    }
}

pub fn milliseconds(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Parses `NAME=VALUE`.
pub fn assignment(text: &str) -> Result<(String, String), &'static str> {
    let (name, value) = text.split_once('=').ok_or("expected NAME=VALUE")?;
    Ok((name.to_owned(), value.to_owned()))
}

/// Parses a header as `NAME=VALUE`, or as `NAME: VALUE` like curl. A valid name contains neither separator.
pub fn header(text: &str) -> Result<(String, String), &'static str> {
    match text.split_once(':').filter(|(name, _)| !name.contains('=')) {
        Some((name, value)) => Ok((name.to_owned(), value.trim_start().to_owned())),
        None => assignment(text),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_keep_their_precision_in_requests() {
        let sent = |text| instant(text).map(timestamp).ok();
        assert_eq!(sent("2026-12-17T14:32:00+01:00").as_deref(), Some("2026-12-17T13:32:00.000Z"));
        assert_eq!(sent("2026-12-17 14:32:00.123456+00").as_deref(), Some("2026-12-17T14:32:00.123456Z"));
        assert!(matches!(instant("01/02/2026"), Err(Failure::Usage(why)) if why.contains("day and month")));
    }

    #[test]
    fn a_header_ends_its_name_at_the_first_separator() {
        for (text, name, value) in [("url=http://a", "url", "http://a"), ("type: a=b", "type", "a=b"), ("n=", "n", "")]
        {
            assert_eq!(header(text), Ok((name.to_owned(), value.to_owned())));
        }
    }
}
