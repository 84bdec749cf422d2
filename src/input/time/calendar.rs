//! Parses the date and the time of day of a timestamp. All input to this module is in lower case, without commas.

use chrono::{NaiveDate, NaiveDateTime, NaiveTime, TimeDelta};
use jiff::civil::Time;
use jiff::fmt::strtime::BrokenDownTime;

use super::TimeError;
use crate::input::quantity::digits;

/// A date that fits two of these formats with different results is ambiguous.
const DATES: [&str; 11] = [
    "%Y-%m-%d", "%Y/%m/%d", "%Y%m%d", "%d %b %Y", "%d %B %Y", "%b %d %Y", "%B %d %Y", "%m/%d/%Y", "%d/%m/%Y",
    "%m.%d.%Y", "%d.%m.%Y",
];
/// The first format that fits is used, so the longer ones come first.
const CLOCKS: [&str; 6] = ["%I:%M:%S%.f %p", "%I:%M %p", "%H:%M:%S%.f", "%H:%M", "t%H%M%S%.f", "t%H%M"];

/// Splits a timestamp into its local time and the text that names its zone.
pub(super) fn split(text: &str, today: NaiveDate) -> Result<(NaiveDateTime, String), TimeError> {
    let is_weekday = |word: &str| ["%a", "%A"].iter().any(|format| BrokenDownTime::parse(format, word).is_ok());
    let mut words: Vec<&str> = text.split_whitespace().filter(|word| *word != "at" && !is_weekday(word)).collect();
    // `date` and Git print the year after the time. A number from 1900 on is too large for a UTC offset.
    if words.iter().position(|word| word.contains(':')) == Some(2)
        && let Some(year @ 3..) = words.iter().position(|word| matches!(word.parse(), Ok(1900..=9999)))
    {
        words[2..=year].rotate_right(1);
    }
    let text = words.join(" ");
    let (date, rest) = date(&text, today)?;
    let rest = if rest.contains(':') { rest.trim_prefix('t') } else { rest };
    // jiff would read a leap second as the second before it, and `t131` as 13:01.
    let is_unclear = rest.contains(":60") || rest.starts_with('t') && digits(&rest[1..]) % 2 == 1;
    let (time, zone) = match CLOCKS.iter().find_map(|format| prefix(format, rest)).filter(|_| !is_unclear) {
        Some((time, zone)) => (time.to_time().map_err(|_| TimeError::Clock)?, zone),
        // A number after a date could be a time of day or a UTC offset.
        None if rest.contains(char::is_numeric) && !rest.trim().starts_with('+') => return Err(TimeError::Clock),
        None => (Time::MIN, rest),
    };
    Ok((date.and_time(NaiveTime::MIN) + time.duration_since(Time::MIN).unsigned_abs(), zone.trim().to_owned()))
}

/// Parses the date at the start of `text`, and returns it with the remaining text.
fn date(text: &str, today: NaiveDate) -> Result<(NaiveDate, &str), TimeError> {
    for (name, days) in [("yesterday", -1), ("today", 0), ("tomorrow", 1)] {
        if let Some(rest) = text.strip_prefix(name) {
            return Ok((today + TimeDelta::days(days), rest));
        }
    }
    // jiff also accepts a sign, a short year, and a short month or day without separators.
    let is_full = |read: &str, year: i16| read.len() >= 8 && read.contains(&format!("{year:04}")) && year >= 0;
    let found = DATES.iter().filter_map(|format| prefix(format, text));
    let mut found = found.filter(|(date, rest)| date.year().is_some_and(|year| is_full(text.trim_suffix(rest), year)));
    let cause = if text[digits(text)..].starts_with(':') { TimeError::Clock } else { TimeError::Malformed };
    let (date, rest) = found.next().ok_or(cause)?;
    if found.any(|(other, _)| other.day() != date.day()) {
        return Err(TimeError::DayOrMonth);
    }
    let date = date.to_date().map_err(|_| TimeError::Impossible)?;
    Ok((NaiveDate::from_yo_opt(date.year().into(), date.day_of_year() as u32).ok_or(TimeError::OutOfRange)?, rest))
}

/// Parses the start of `text`, unless the format would end in the middle of a number.
fn prefix<'a>(format: &str, text: &'a str) -> Option<(BrokenDownTime, &'a str)> {
    let (fields, length) = BrokenDownTime::parse_prefix(format, text).ok()?;
    Some((fields, text.get(length..).filter(|rest| digits(rest) == 0 && !rest.starts_with(':'))?))
}
