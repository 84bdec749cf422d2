//! Timers that come again.

use std::str::FromStr;

use chrono::{DateTime, SubsecRound, TimeDelta, Utc};
use chrono_tz::Tz;
use croner::Cron;
use serde::{Deserialize, Serialize};

use crate::broker::concurrency::long_work;

/// How late a message may be before it counts as missed.
const LATE_MAX: TimeDelta = TimeDelta::seconds(60);
/// Longest expression: it is read again for every message.
const CRON_BYTES_MAX: usize = 512;
/// More times than lie in the hours by which any clock is set back.
const NAMED_MAX: usize = 3 * 3600;
/// Longest pause between two times: a year.
const SECONDS_MAX: u32 = 366 * 86_400;

/// When a timer comes again, as it is sent and stored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Repeat {
    /// So many seconds after the time before.
    #[serde(skip_serializing_if = "Option::is_none")]
    every_seconds: Option<u32>,
    /// At the times of this expression: minute, hour, day, month, weekday; with a field for seconds before them if there are six.
    #[serde(skip_serializing_if = "Option::is_none")]
    cron: Option<String>,
    /// Whose clock that is; UTC if nothing is said.
    #[serde(skip_serializing_if = "Option::is_none")]
    time_zone: Option<String>,
    /// What becomes of times at which no broker could store the message.
    #[serde(default)]
    missed: Missed,
}

/// What becomes of missed times.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Missed {
    /// One message stands for all of them.
    #[default]
    Once,
    /// A message for each.
    All,
    /// None.
    None,
}

impl std::fmt::Display for Repeat {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.cron {
            Some(cron) => write!(f, "{cron} ({})", self.time_zone.as_deref().unwrap_or("UTC")),
            None => write!(f, "every {} s", self.every_seconds.unwrap_or_default()),
        }
    }
}

impl Repeat {
    /// Reads what was stored.
    pub fn parse(text: &str) -> Option<Repeat> {
        serde_json::from_str(text).ok()
    }

    /// What is wrong with it.
    pub fn fault(&self) -> Option<String> {
        match (self.every_seconds, &self.cron) {
            (Some(seconds), None) if self.time_zone.is_none() => {
                (!(1..=SECONDS_MAX).contains(&seconds)).then(|| format!("everySeconds must be 1 to {SECONDS_MAX}"))
            }
            (None, Some(cron)) if cron.len() > CRON_BYTES_MAX => {
                Some(format!("cron has at most {CRON_BYTES_MAX} bytes"))
            }
            (None, Some(cron)) => match (Cron::from_str(cron), self.zone()) {
                (Err(error), _) => Some(format!("cron: {error}")),
                (_, None) => Some("timeZone must be a name like Europe/Berlin".to_owned()),
                _ => self.next(Utc::now()).is_none().then(|| "cron: it never comes".to_owned()),
            },
            _ => Some("repeat has either everySeconds, or cron and perhaps timeZone".to_owned()),
        }
    }

    /// The first time behind `at`.
    pub fn next(&self, at: DateTime<Utc>) -> Option<DateTime<Utc>> {
        if let Some(seconds) = self.every_seconds {
            return at.checked_add_signed(TimeDelta::seconds(i64::from(seconds)));
        }
        // A rare day takes milliseconds to find, and a call has hundreds of timers.
        long_work::run(|| self.next_named(at))
    }

    fn next_named(&self, at: DateTime<Utc>) -> Option<DateTime<Utc>> {
        let cron = Cron::from_str(self.cron.as_ref()?).ok()?;
        let zone = self.zone()?;
        let from = at.trunc_subsecs(0).with_timezone(&zone);
        // Of an hour that comes twice, because the clock is set back, croner names the first pass only, even when that is over.
        let mut named =
            std::iter::successors(Some(from), |last| cron.find_next_occurrence(last, false).ok()).take(NAMED_MAX);
        let next = named.find(|next| *next > at)?;
        // What comes in every hour comes in the second pass, too.
        let is_hourly = (0..24).all(|hour| matches!(cron.pattern.hour_match(hour), Ok(true)));
        let steady = is_hourly.then(|| cron.find_next_occurrence(&from.fixed_offset(), false).ok()).flatten();
        let steady =
            steady.map(|at| at.with_timezone(&zone)).filter(|at| matches!(cron.is_time_matching(at), Ok(true)));
        Some(steady.map_or(next, |steady| steady.min(next)).to_utc())
    }

    /// The time behind `due`, of which the message is being stored at `now`.
    pub fn follow(&self, due: DateTime<Utc>, now: DateTime<Utc>) -> Option<DateTime<Utc>> {
        let next = self.next(due)?;
        if self.missed == Missed::All || next > now {
            return Some(next);
        }
        match self.every_seconds {
            // In step with the times before.
            Some(seconds) => {
                let pause = i64::from(seconds).max(1);
                let passed = now.signed_duration_since(due).num_seconds() / pause + 1;
                due.checked_add_signed(TimeDelta::seconds(passed.checked_mul(pause)?))
            }
            None => self.next(now),
        }
    }

    /// Whether the message of a time is left out: it comes too late.
    pub fn skips(&self, due: DateTime<Utc>, now: DateTime<Utc>) -> bool {
        self.missed == Missed::None && now.signed_duration_since(due) > LATE_MAX
    }

    fn zone(&self) -> Option<Tz> {
        self.time_zone.as_ref().map_or(Some(Tz::UTC), |name| name.parse().ok())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn repeat(text: &str) -> Repeat {
        Repeat::parse(text).unwrap()
    }

    fn at(text: &str) -> DateTime<Utc> {
        text.parse().unwrap()
    }

    #[test]
    fn a_zone_keeps_its_hour_when_the_clock_changes() {
        let nightly = repeat(r#"{"cron":"30 6 * * *","timeZone":"Europe/Berlin"}"#);
        assert_eq!(nightly.fault(), None);
        assert_eq!(nightly.next(at("2027-03-27T05:30:00Z")), Some(at("2027-03-28T04:30:00Z")));
        assert_eq!(nightly.next(at("2027-03-28T04:30:00Z")), Some(at("2027-03-29T04:30:00Z")));
    }

    #[test]
    fn times_are_whole_and_grow_through_the_hour_that_comes_twice() {
        for (cron, minutes_max) in [("*/20 * * * *", 20), ("30 2 * * *", 25 * 60)] {
            let repeat = repeat(&format!(r#"{{"cron":"{cron}","timeZone":"Europe/Berlin"}}"#));
            for minutes in (0..240).step_by(5) {
                let from = at("2027-10-30T23:00:00.25Z") + TimeDelta::minutes(minutes);
                let next = repeat.next(from).unwrap();
                assert!(next - from <= TimeDelta::minutes(minutes_max), "{cron}: {from}, then {next}");
                assert!(next > from && next.timestamp_subsec_nanos() == 0, "{cron}: {from}, then {next}");
            }
        }
    }

    #[test]
    fn missed_times_come_once_all_or_not_at_all() {
        let (due, now) = (at("2027-01-01T00:00:00Z"), at("2027-01-01T00:05:03Z"));
        for (missed, next, skips) in [
            ("once", "2027-01-01T00:05:10Z", false),
            ("all", "2027-01-01T00:00:10Z", false),
            ("none", "2027-01-01T00:05:10Z", true),
        ] {
            let repeat = repeat(&format!(r#"{{"everySeconds":10,"missed":"{missed}"}}"#));
            assert_eq!((repeat.follow(due, now), repeat.skips(due, now)), (Some(at(next)), skips), "{missed}");
            assert_eq!((repeat.follow(due, due), repeat.skips(due, due)), (Some(at("2027-01-01T00:00:10Z")), false));
        }
    }

    #[test]
    fn what_never_comes_is_refused() {
        for text in [
            "{}",
            r#"{"everySeconds":0}"#,
            r#"{"everySeconds":1,"cron":"* * * * *"}"#,
            r#"{"cron":"x"}"#,
            r#"{"cron":"* * * * *","timeZone":"Nowhere"}"#,
            r#"{"cron":"0 0 30 2 *"}"#,
        ] {
            assert!(repeat(text).fault().is_some(), "{text}");
        }
    }
}
