//! Computes the instants at which a cron expression fires in a time zone.
//!
//! The `croner` crate finds matching local times, but ignores clock changes such as daylight saving time. This module
//! converts those local times to instants, with these rules for clock changes:
//!
//! | expression | local time skipped (clocks go forward) | local time repeated (clocks go back) |
//! |---|---|---|
//! | matches every hour | does not fire | fires both times |
//! | matches only some hours | fires once, when the clocks change | fires only the first time |

use chrono::{DateTime, NaiveDateTime, SubsecRound, TimeDelta, Utc};
use croner::Cron;
use croner::parser::CronParser;
use jiff::tz::{AmbiguousOffset, Offset};
use thiserror::Error;

use super::stored_cron;
use crate::input::time::named_zone::NamedZone;

const SECOND: TimeDelta = TimeDelta::seconds(1);

/// A parsed cron expression with its time zone.
#[derive(Clone, Debug)]
pub struct ZonedCron {
    cron: Cron,
    zone: NamedZone,
    matches_every_hour: bool,
}

/// Why an expression or its time zone is not accepted.
#[derive(Debug, Error)]
pub enum CronError {
    #[error("cron: {0}")]
    Expression(#[from] croner::CronError),
    #[error(
        "cron: in a range of one day or before L, write Sunday as 0, such as 0, 0L or 6L,0L. Timers of earlier \
         releases keep another meaning of this spelling"
    )]
    Sunday,
    #[error("timeZone must be an IANA time zone name, such as Europe/Berlin")]
    Zone,
}

impl ZonedCron {
    /// Checks an expression that a user wants to schedule. Stored expressions may have forms that this refuses.
    pub fn check_new(expression: &str) -> Result<(), CronError> {
        read(expression)?;
        if stored_cron::misreads_sunday(expression) { Err(CronError::Sunday) } else { Ok(()) }
    }

    /// Parses a stored or checked expression, and the name of an IANA time zone.
    pub fn parse(expression: &str, zone: &str) -> Result<ZonedCron, CronError> {
        let cron = read(stored_cron::rewrite(expression).as_deref().unwrap_or(expression))?;
        // The zone name must be spelled exactly, because release 0.8.0 also reads it, and rejects any other spelling.
        let zone = NamedZone::find(zone).filter(|found| found.name() == Some(zone)).ok_or(CronError::Zone)?;
        let matches_every_hour = (0..24).all(|hour| matches!(cron.pattern.hour_match(hour), Ok(true)));
        Ok(ZonedCron { cron, zone, matches_every_hour })
    }

    /// The first firing strictly after `at`, or `None` if there is no further one.
    pub fn next(&self, at: DateTime<Utc>) -> Option<DateTime<Utc>> {
        let at = at.trunc_subsecs(0);
        let mut after = self.local(at);
        if let AmbiguousOffset::Fold { before: old, after: new } = self.zone.offset_of(after) {
            let (first, second) = (instant(after, old), instant(after, new));
            // The local times in `start..end` occur twice: once before `change`, and once from then on.
            let change = self.change_between(first, second);
            let start = self.local(change);
            let end = start + (second - first);
            let repeated_after = |local| self.match_after(local).filter(|found| *found < end);
            if (at < change || self.matches_every_hour)
                && let Some(found) = repeated_after(after)
            {
                return Some(at + (found - after));
            }
            if at < change
                && self.matches_every_hour
                && let Some(found) = repeated_after(start - SECOND)
            {
                return Some(change + (found - start));
            }
            after = end - SECOND;
        }
        loop {
            let found = self.match_after(after)?;
            let gap_end = match self.zone.offset_of(found) {
                AmbiguousOffset::Unambiguous { offset } | AmbiguousOffset::Fold { before: offset, .. } => {
                    return Some(instant(found, offset));
                }
                AmbiguousOffset::Gap { before: old, after: new } => {
                    self.change_between(instant(found, new), instant(found, old))
                }
            };
            if !self.matches_every_hour {
                return Some(gap_end);
            }
            after = self.local(gap_end) - SECOND;
        }
    }

    /// The average time between firings on a day that the expression matches.
    pub(super) fn average_interval(&self) -> Option<TimeDelta> {
        let pattern = &self.cron.pattern;
        let hours = (0..24).filter(|hour| matches!(pattern.hour_match(*hour), Ok(true))).count();
        let minutes = (0..60).filter(|minute| matches!(pattern.minute_match(*minute), Ok(true))).count();
        let seconds = (0..60).filter(|second| matches!(pattern.second_match(*second), Ok(true))).count();
        TimeDelta::days(1).checked_div(i32::try_from(hours * minutes * seconds).ok()?)
    }

    fn local(&self, at: DateTime<Utc>) -> NaiveDateTime {
        at.naive_utc() + TimeDelta::seconds(self.zone.offset_at(at).seconds().into())
    }

    /// The first local time after `local` that matches, whether or not it exists in the zone.
    fn match_after(&self, local: NaiveDateTime) -> Option<NaiveDateTime> {
        self.cron.find_next_occurrence(&local.and_utc(), false).ok().map(|found| found.naive_utc())
    }

    /// The instant at which the zone changes from the UTC offset of `before` to that of `after`.
    fn change_between(&self, mut before: DateTime<Utc>, mut after: DateTime<Utc>) -> DateTime<Utc> {
        while after - before > SECOND {
            let middle = before + TimeDelta::seconds((after - before).num_seconds() / 2);
            if self.zone.offset_at(middle) == self.zone.offset_at(before) { before = middle } else { after = middle }
        }
        after
    }
}

fn read(expression: &str) -> Result<Cron, croner::CronError> {
    // This allows steps that start at a single value, such as `0/15`.
    CronParser::builder().sloppy_ranges(true).build().parse(expression)
}

fn instant(local: NaiveDateTime, offset: Offset) -> DateTime<Utc> {
    local.and_utc() - TimeDelta::seconds(offset.seconds().into())
}
