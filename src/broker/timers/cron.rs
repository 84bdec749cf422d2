//! The instants at which a cron expression fires in a time zone.
//!
//! `croner` only searches the calendar, as if clocks never changed. This module maps the local times that it finds to instants:
//!
//! | expression | local time skipped (clocks go forward) | local time repeated (clocks go back) |
//! |---|---|---|
//! | matches every hour | does not fire | fires in both passes |
//! | names its hours | fires once, when the clocks change | fires in the first pass |

use chrono::{DateTime, LocalResult, NaiveDateTime, Offset, SubsecRound, TimeDelta, TimeZone, Utc};
use chrono_tz::{GapInfo, Tz};
use croner::Cron;
use thiserror::Error;

const SECOND: TimeDelta = TimeDelta::seconds(1);

/// A parsed cron expression with its time zone.
#[derive(Clone, Debug)]
pub struct ZonedCron {
    cron: Cron,
    zone: Tz,
    matches_every_hour: bool,
}

/// Why an expression or its time zone is not accepted.
#[derive(Debug, Error)]
pub enum CronError {
    /// The expression cannot be parsed.
    #[error("cron: {0}")]
    Expression(#[from] croner::errors::CronError),
    /// The time zone is unknown.
    #[error("timeZone must be an IANA time zone name, such as Europe/Berlin")]
    Zone,
}

impl ZonedCron {
    /// Parses an expression and the name of an IANA time zone.
    pub fn parse(expression: &str, zone: &str) -> Result<ZonedCron, CronError> {
        let cron: Cron = expression.parse()?;
        let zone = zone.parse().map_err(|_| CronError::Zone)?;
        let matches_every_hour = (0..24).all(|hour| matches!(cron.pattern.hour_match(hour), Ok(true)));
        Ok(ZonedCron { cron, zone, matches_every_hour })
    }

    /// The first firing strictly after `at`, or `None` if there is no further one.
    pub fn next(&self, at: DateTime<Utc>) -> Option<DateTime<Utc>> {
        let at = at.trunc_subsecs(0);
        let mut after = self.local(at);
        if let LocalResult::Ambiguous(first, second) = self.zone.from_local_datetime(&after) {
            // The local times in `start..end` occur twice: once before `change`, and once from then on.
            let change = self.change_between(first.to_utc(), second.to_utc());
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
            if let Some(instant) = self.zone.from_local_datetime(&found).earliest() {
                return Some(instant.to_utc());
            }
            let gap_end = GapInfo::new(&found, &self.zone)?.end?;
            if !self.matches_every_hour {
                return Some(gap_end.to_utc());
            }
            after = gap_end.naive_local() - SECOND;
        }
    }

    fn local(&self, at: DateTime<Utc>) -> NaiveDateTime {
        at.with_timezone(&self.zone).naive_local()
    }

    /// The first local time after `local` that matches, whether or not it exists in the zone.
    fn match_after(&self, local: NaiveDateTime) -> Option<NaiveDateTime> {
        self.cron.find_next_occurrence(&local.and_utc(), false).ok().map(|found| found.naive_utc())
    }

    /// The instant at which the zone changes from the UTC offset of `before` to that of `after`.
    fn change_between(&self, mut before: DateTime<Utc>, mut after: DateTime<Utc>) -> DateTime<Utc> {
        let offset = |at: DateTime<Utc>| at.with_timezone(&self.zone).offset().fix();
        while after - before > SECOND {
            let middle = before + TimeDelta::seconds((after - before).num_seconds() / 2);
            if offset(middle) == offset(before) { before = middle } else { after = middle }
        }
        after
    }
}
