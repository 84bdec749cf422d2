//! Parses durations such as `500ms`, `90s`, `1h30m`, `1.5 hours`, `24 min 10 s`, `PT15M` and `01:30:00`.

use std::time::Duration;

use jiff::{Span, SpanRelativeTo};

use super::quantity::{digits, is_number, with_decimal_point};
use super::unquoted;

/// The unit of a number that is written without one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case", const_into_str)]
pub enum Unit {
    Microseconds,
    Milliseconds,
    Seconds,
    Minutes,
    Hours,
    Days,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DurationError {
    #[error("expected a duration such as 500ms, 1h30m or 2d, with a unit after each number and the largest first")]
    Malformed,
    #[error("the number needs a unit: ms, s, m, h, d or w")]
    NoUnit,
    #[error("{0:?} is not a unit of time; use ms, s, m, h, d or w")]
    UnknownUnit(String),
    #[error("months and years have no fixed length; use days, such as 30d (minutes are written m)")]
    Calendar,
    #[error("two numbers with a colon can mean hours and minutes or minutes and seconds; write 1h30m or 1m30s")]
    Colon,
    /// The number is ambiguous, such as `1,500`, or `1.500` without a unit.
    #[error("the comma or point can separate thousands or decimals; write 1500 or 1.5")]
    Comma,
    #[error("a duration cannot be negative")]
    Negative,
    #[error("the duration is too long")]
    TooLong,
    /// The duration is not a whole multiple of the unit that the caller needs.
    #[error("expected a whole number of {}", .0.into_str())]
    Fraction(Unit),
}

/// Parses a duration. A number without a unit is read in the unit `bare`. If that is `None`, only 0 may omit its unit.
pub fn parse(text: &str, bare: Option<Unit>) -> Result<Duration, DurationError> {
    let text = with_decimal_point(unquoted(text)).ok_or(DurationError::Comma)?;
    let text = match bare {
        _ if text.starts_with(['-', '−']) => return Err(DurationError::Negative),
        _ if !is_number(&text) => text,
        Some(unit) => format!("{text} {}", unit.into_str()),
        None if text.parse() == Ok(0.0) => return Ok(Duration::ZERO),
        None => return Err(DurationError::NoUnit),
    };
    let lower = text.to_lowercase();
    // jiff accepts a fraction only of hours and smaller units.
    for (unit, hours) in [("d", 24), ("day", 24), ("days", 24), ("w", 168), ("week", 168), ("weeks", 168)] {
        if let Some(number) = lower.strip_suffix(unit).map(str::trim_end).filter(|number| is_number(number)) {
            return Ok(parse(&format!("{number}h"), None)? * hours);
        }
    }
    let span: Span = lower.parse().map_err(|_| cause(&text))?;
    // Outside ISO 8601, a capital M means months in systemd, Grafana and Elasticsearch.
    let has_capital_m =
        !text.starts_with(['P', 'p']) && text.split(|c: char| !c.is_alphabetic()).any(|unit| unit == "M");
    if has_capital_m || span.get_months() != 0 || span.get_years() != 0 {
        return Err(DurationError::Calendar);
    }
    let signed = span.to_duration(SpanRelativeTo::days_are_24_hours()).map_err(|_| DurationError::TooLong)?;
    signed.try_into().map_err(|_| DurationError::Negative)
}

/// Names the reason why jiff has rejected a duration. Its own errors are untyped, and suggest years as a unit.
fn cause(text: &str) -> DurationError {
    let is_unknown = |unit: &&str| !unit.is_empty() && format!("1{}", unit.to_lowercase()).parse::<Span>().is_err();
    match text.split(|c: char| !c.is_alphabetic()).find(is_unknown) {
        Some(unit) if digits(text) > 0 => DurationError::UnknownUnit(unit.chars().take(20).collect()),
        _ if text.split_once(':').is_some_and(|(left, right)| is_number(left) && is_number(right)) => {
            DurationError::Colon
        }
        // jiff's smallest limit is about a million weeks.
        _ if digits(text) > 6 => DurationError::TooLong,
        _ => DurationError::Malformed,
    }
}

/// Parses a duration into a whole number of `unit`s. With milliseconds, both `30s` and `30000` give 30000.
pub fn count(text: &str, unit: Unit) -> Result<u64, DurationError> {
    let (nanos, step) = (parse(text, Some(unit))?.as_nanos(), parse("1", Some(unit))?.as_nanos());
    if !nanos.is_multiple_of(step) {
        return Err(DurationError::Fraction(unit));
    }
    u64::try_from(nanos / step).map_err(|_| DurationError::TooLong)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_spelling_gives_the_same_duration() {
        let spellings = "5400s|90m|1h30m|1h 30m|1.5h|1,5 h|1 h 30 min|1 hour, 30 minutes|1 Hour 30 Minutes|0.0625d|PT1H30M|\
                         P0DT90M|01:30:00|5_400_000ms| \"90m\"\r|5400|5400.0|+5400";
        for text in spellings.split('|') {
            assert_eq!(parse(text, Some(Unit::Seconds)), Ok(Duration::from_secs(5_400)), "{text}");
        }
        assert_eq!(parse("0", None), Ok(Duration::ZERO));
        assert_eq!(count("30s", Unit::Milliseconds), Ok(30_000));
        assert_eq!(count("2w", Unit::Days), Ok(14));
        assert_eq!(count("1.5 weeks", Unit::Hours), Ok(252));
        assert_eq!(count("1w1d", Unit::Days), Ok(8));
    }

    #[test]
    fn an_unclear_duration_is_rejected_with_its_cause() {
        use DurationError::*;
        for (text, error) in [
            ("", Malformed),
            ("h", Malformed),
            ("1 2", Malformed),
            ("1h30", Malformed),
            ("30m1h", Malformed),
            ("3 fortnights", UnknownUnit("fortnights".into())),
            ("1M", Calendar),
            ("P1M", Calendar),
            ("1y", Calendar),
            ("1:30", Colon),
            ("1,500s", Comma),
            ("1.500", Comma),
            ("-1h", Negative),
            ("1h ago", Negative),
            ("99999999999999999999999d", TooLong),
            ("1500ms", Fraction(Unit::Seconds)),
        ] {
            assert_eq!(count(text, Unit::Seconds), Err(error), "{text}");
        }
        assert_eq!(parse("30", None), Err(NoUnit));
    }
}
