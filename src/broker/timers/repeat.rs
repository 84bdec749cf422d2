//! The schedules of repeating timers.

use chrono::{DateTime, TimeDelta, Utc};
use serde::{Deserialize, Serialize};

use super::cron::ZonedCron;
use crate::broker::concurrency::long_work;

/// A scheduled time counts as missed if the timer fires more than this long after it.
const LATE_MAX: TimeDelta = TimeDelta::seconds(60);
/// [`Missed::All`] skips a scheduled time that is more than this many intervals late. Without a limit, one request or
/// one jump of the clock could store millions of messages.
const CATCH_UP_MAX: i32 = 10_000;
/// The length of a cron expression is limited because it is parsed again for every message.
const CRON_BYTES_MAX: usize = 512;
/// The longest repeat interval, which is one year.
const SECONDS_MAX: u32 = 366 * 86_400;

/// The schedule of a repeating timer, in the form that clients send and the database stores.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Repeat {
    /// Fires this many seconds after the previous scheduled time.
    #[serde(skip_serializing_if = "Option::is_none")]
    every_seconds: Option<u32>,
    /// A cron expression with five fields, or with six if the first one is seconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    cron: Option<String>,
    /// The time zone of the cron expression. The default is UTC.
    #[serde(skip_serializing_if = "Option::is_none")]
    time_zone: Option<String>,
    #[serde(default)]
    missed: Missed,
}

/// The policy for scheduled times that passed while no broker could fire the timer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Missed {
    /// Stores one message for all missed times together.
    #[default]
    Once,
    /// Stores one message per missed time, up to a limit.
    All,
    /// Stores no message for missed times.
    None,
}

impl std::fmt::Display for Repeat {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.cron {
            Some(cron) => write!(f, "{cron} ({})", self.zone()),
            None => write!(f, "every {} s", self.every_seconds.unwrap_or_default()),
        }
    }
}

impl Repeat {
    /// Parses the stored JSON form.
    pub fn parse(text: &str) -> Option<Repeat> {
        serde_json::from_str(text).ok()
    }

    /// Describes the stored JSON form for a listing. `None` is a timer that does not repeat.
    pub fn describe(stored: Option<&str>) -> String {
        let Some(text) = stored else { return "once".to_owned() };
        let readable = Repeat::parse(text).filter(|repeat| repeat.syntax_error().is_none());
        readable.map_or_else(|| "unreadable".to_owned(), |repeat| repeat.to_string())
    }

    /// Returns the fixed interval, or `None` for a cron schedule.
    pub fn interval(&self) -> Option<TimeDelta> {
        self.every_seconds.map(|seconds| TimeDelta::seconds(seconds.into()))
    }

    /// Returns an error message if the stored JSON form is not a schedule that this broker can follow.
    pub fn stored_error(text: &str) -> Option<String> {
        Repeat::parse(text).map_or_else(|| Some("repeat is not a schedule".to_owned()), |repeat| repeat.syntax_error())
    }

    /// Returns an error message if a new schedule is invalid, or would never fire.
    pub fn validation_error(&self) -> Option<String> {
        let never_fires = || self.next(Utc::now()).is_none();
        let refusal = || ZonedCron::check_new(self.cron.as_ref()?).err().map(|error| error.to_string());
        self.syntax_error()
            .or_else(refusal)
            .or_else(|| never_fires().then(|| "cron: the expression matches no future time".to_owned()))
    }

    fn syntax_error(&self) -> Option<String> {
        match (self.every_seconds, &self.cron) {
            (Some(seconds), None) if self.time_zone.is_none() => (!(1..=SECONDS_MAX).contains(&seconds))
                .then(|| format!("everySeconds must be between 1 and {SECONDS_MAX}")),
            (None, Some(cron)) if cron.len() > CRON_BYTES_MAX => {
                Some(format!("cron must not be longer than {CRON_BYTES_MAX} bytes"))
            }
            (None, Some(cron)) => ZonedCron::parse(cron, self.zone()).err().map(|error| error.to_string()),
            _ => Some("repeat needs either everySeconds, or cron with an optional timeZone".to_owned()),
        }
    }

    /// Returns the first scheduled time after `at`.
    pub fn next(&self, at: DateTime<Utc>) -> Option<DateTime<Utc>> {
        if let Some(seconds) = self.every_seconds {
            return at.checked_add_signed(TimeDelta::seconds(i64::from(seconds)));
        }
        // Do not block the async runtime: a cron search can take milliseconds, and a request can have hundreds of
        // timers.
        long_work::run(|| ZonedCron::parse(self.cron.as_ref()?, self.zone()).ok()?.next(at))
    }

    /// Returns the next due time of a timer that was due at `due` and fires at `now`. If `due` is skipped, this is the
    /// first time that is recent enough to fire. Otherwise the message for `due` also stands for the times that have
    /// passed since, unless the policy is [`Missed::All`].
    pub fn follow(&self, due: DateTime<Utc>, now: DateTime<Utc>) -> Option<DateTime<Utc>> {
        match self.skipped_until(due, now) {
            Some(until) => self.first_after(due, until),
            None if self.missed == Missed::All => self.next(due),
            None => self.first_after(due, now.max(due)),
        }
    }

    /// Returns the first time after `at` in the schedule that includes `due`.
    fn first_after(&self, due: DateTime<Utc>, at: DateTime<Utc>) -> Option<DateTime<Utc>> {
        match self.every_seconds {
            // Advance by a whole number of intervals, so that the schedule does not drift.
            Some(seconds) => {
                let pause = i64::from(seconds).max(1);
                let passed = at.signed_duration_since(due).num_seconds() / pause + 1;
                due.checked_add_signed(TimeDelta::seconds(passed.checked_mul(pause)?))
            }
            None => self.next(at),
        }
    }

    /// Whether the message for `due` is dropped because it is too late.
    pub fn skips(&self, due: DateTime<Utc>, now: DateTime<Utc>) -> bool {
        self.skipped_until(due, now).is_some()
    }

    /// If `due` is too late to fire, returns the time up to which the schedule is skipped.
    fn skipped_until(&self, due: DateTime<Utc>, now: DateTime<Utc>) -> Option<DateTime<Utc>> {
        let late_max = match self.missed {
            Missed::None => LATE_MAX,
            // No interval is shorter than a second, so a recent time needs no parsing of the schedule.
            Missed::All if now.signed_duration_since(due).num_seconds() >= CATCH_UP_MAX.into() => {
                let interval = match &self.cron {
                    Some(cron) => ZonedCron::parse(cron, self.zone()).ok()?.average_interval()?,
                    None => self.interval()?,
                };
                interval.checked_mul(CATCH_UP_MAX)?
            }
            Missed::All | Missed::Once => return None,
        };
        now.checked_sub_signed(late_max).filter(|until| due < *until)
    }

    /// Whether both schedules fire at the same times. Their policies for missed times may differ.
    pub(super) fn has_schedule_of(&self, other: &Repeat) -> bool {
        self.every_seconds == other.every_seconds
            && self.zone() == other.zone()
            && self.cron_fields().eq(other.cron_fields())
    }

    fn cron_fields(&self) -> impl Iterator<Item = &str> {
        self.cron.as_deref().unwrap_or_default().split_whitespace()
    }

    fn zone(&self) -> &str {
        self.time_zone.as_deref().unwrap_or("UTC")
    }
}

#[cfg(test)]
mod tests {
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
        assert_eq!(nightly.validation_error(), None);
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
            ("none", "2027-01-01T00:04:10Z", true),
        ] {
            let repeat = repeat(&format!(r#"{{"everySeconds":10,"missed":"{missed}"}}"#));
            assert_eq!((repeat.follow(due, now), repeat.skips(due, now)), (Some(at(next)), skips), "{missed}");
            assert_eq!((repeat.follow(due, due), repeat.skips(due, due)), (Some(at("2027-01-01T00:00:10Z")), false));
        }
    }

    #[test]
    fn the_catch_up_limit_of_a_cron_schedule_uses_its_average_interval() {
        for (cron, hours_max) in [("0,1 9 * * *", 120_000), ("* 0 9 * * *", 4_000), ("0 * * * *", 10_000)] {
            let repeat = repeat(&format!(r#"{{"cron":"{cron}","missed":"all"}}"#));
            for due in [at("2027-01-01T09:00:00Z"), at("2027-01-01T09:01:00Z")] {
                let skips = [hours_max, hours_max + 1].map(|late| repeat.skips(due, due + TimeDelta::hours(late)));
                assert_eq!(skips, [false, true], "{cron}, due at {due}");
            }
        }
    }

    /// The times are those of release 0.7.0, from Friday, 1 January 2027.
    #[test]
    fn stored_expressions_keep_their_times() {
        for (cron, expected) in [
            ("0/15 * * * *", ["2027-01-01T00:15", "2027-01-01T00:30"]),
            ("0 0 5, * *", ["2027-01-05T00:00", "2027-02-05T00:00"]),
            ("0 0 * * jan", ["2027-01-04T00:00", "2027-01-11T00:00"]),
            ("0 0 * * 5/2", ["2027-01-03T00:00", "2027-01-08T00:00"]),
            ("0 0 0 1 1 * */2", ["2029-01-01T00:00", "2031-01-01T00:00"]),
            ("0 0 * * SUN-SUN", ["2027-01-02T00:00", "2027-01-03T00:00"]),
            ("0 0 * * */FRI", ["2027-01-03T00:00", "2027-01-08T00:00"]),
            ("0 0 ? * 1,L", ["2027-01-04T00:00", "2027-01-11T00:00"]),
            ("0 0 2 * 7L", ["2027-01-02T00:00", "2027-02-02T00:00"]),
            ("0 0 * * sat-sun#L", ["2027-01-30T00:00", "2027-02-27T00:00"]),
            ("0 0 * * 5#2L", ["2027-01-29T00:00", "2027-02-26T00:00"]),
            ("0 0 * * 7#2", ["2027-01-10T00:00", "2027-02-14T00:00"]),
            ("0 0 16W5,L * *", ["2027-01-15T00:00", "2027-01-31T00:00"]),
            ("0 0 13 * +FRI", ["2027-08-13T00:00", "2028-10-13T00:00"]),
            ("@weekly", ["2027-01-03T00:00", "2027-01-10T00:00"]),
        ] {
            let repeat = repeat(&format!(r#"{{"cron":"{cron}"}}"#));
            let first = repeat.next(at("2027-01-01T00:00:00Z"));
            let times = [first, first.and_then(|first| repeat.next(first))];
            assert_eq!(times, expected.map(|time| Some(at(&format!("{time}:00Z")))), "{cron}");
        }
    }

    #[test]
    fn a_new_expression_fires_on_the_days_that_it_names() {
        for (cron, expected) in [
            ("@midnight", "2027-01-02T00:00"),
            ("0/15 * * * *", "2027-01-01T00:15"),
            ("0 0 LW * *", "2027-01-29T00:00"),
            ("0 0 * * 1-5L", "2027-01-25T00:00"),
            ("0 0 * * SUN#L", "2027-01-31T00:00"),
            ("0 0 * * 6L,0L", "2027-01-30T00:00"),
            ("0 0 * * SAT-SUN", "2027-01-02T00:00"),
        ] {
            let repeat = repeat(&format!(r#"{{"cron":"{cron}"}}"#));
            assert_eq!(repeat.validation_error(), None, "{cron}");
            assert_eq!(repeat.next(at("2027-01-01T00:00:00Z")), Some(at(&format!("{expected}:00Z"))), "{cron}");
        }
    }

    #[test]
    fn an_expression_that_would_fire_on_other_days_is_readable_but_cannot_be_set() {
        for days in
            ["* * sun-sun", "* * SAT-SUN#L", "15 * 7L", "* * 1,7#L", "* JANFEB *", "* * SUN6", "* * JAN", "5, * *"]
        {
            let text = format!(r#"{{"cron":"0 9 {days}"}}"#);
            assert_eq!(Repeat::stored_error(&text), None, "{days}");
            assert!(repeat(&text).validation_error().is_some(), "{days}");
        }
    }

    /// An import must accept a timer whose last message is overdue.
    #[test]
    fn a_schedule_that_has_ended_is_readable_but_cannot_be_set() {
        let ended = r#"{"cron":"0 0 0 1 1 * 2020"}"#;
        assert_eq!(Repeat::stored_error(ended), None);
        assert!(repeat(ended).validation_error().is_some());
    }

    #[test]
    fn a_listing_names_an_unreadable_schedule() {
        let stored = [None, Some(r#"{"everySeconds":5}"#), Some(r#"{"rule":1}"#), Some(r#"{"cron":"x"}"#)];
        assert_eq!(stored.map(Repeat::describe), ["once", "every 5 s", "unreadable", "unreadable"]);
    }

    #[test]
    fn a_schedule_that_never_fires_is_refused() {
        for text in [
            "{}",
            r#"{"everySeconds":0}"#,
            r#"{"everySeconds":1,"cron":"* * * * *"}"#,
            r#"{"cron":"x"}"#,
            r#"{"cron":"* * * * *","timeZone":"Nowhere"}"#,
            r#"{"cron":"0 0 30 2 *"}"#,
            r#"{"cron":"0 0 * * L"}"#,
            r#"{"cron":"0 0 1 * +"}"#,
        ] {
            assert!(repeat(text).validation_error().is_some(), "{text}");
        }
    }
}
