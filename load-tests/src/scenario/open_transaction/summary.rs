//! What the open transaction changed, and whether the space that it cost is reused.

use std::fmt;

use serde::Serialize;

use super::timeline::{Interval, MIB, Phase};
use crate::figures::median;

/// The medians cover this many seconds at the end of each phase.
const WINDOW_SECONDS: f64 = 300.0;
/// Space counts as reused if growth falls to this share of the growth beside the transaction.
const REUSED_GROWTH_MAX: f64 = 0.1;

/// The result of one run.
#[derive(Debug, Serialize)]
pub struct Summary {
    offered: f64,
    alone: Medians,
    open: Medians,
    after: Medians,
    rate_to_offered: f64,
    cpu_to_alone: f64,
    p50_to_alone: f64,
    p99_to_alone: f64,
    hot_tables: Space,
    all_tables: Space,
}

/// The medians of the last intervals of a phase.
#[derive(Debug, Clone, Copy, Serialize)]
struct Medians {
    rate: f64,
    cpu_us: f64,
    broker_cpu_us: f64,
    postgres_cpu_us: f64,
    p50_ms: f64,
    p99_ms: f64,
}

/// The size of some tables at the end of each phase, and their growth in bytes per second.
#[derive(Debug, Clone, Copy, Default, Serialize)]
struct Space {
    bytes: [i64; 3],
    growth_open: f64,
    /// In the second half of the last phase, which leaves the first half to autovacuum.
    growth_after: f64,
    reused: bool,
}

impl Summary {
    pub fn of(series: &[Interval], offered: f64) -> Summary {
        let phases = [Phase::Alone, Phase::Open, Phase::After]
            .map(|phase| series.iter().filter(|interval| interval.phase == phase).collect::<Vec<_>>());
        let [alone, open, after] = phases.each_ref().map(|intervals| Medians::of(intervals));
        // The same tables in every interval: one that became hot on the way must not look like growth.
        let is_hot = |name: &str| series.last().and_then(|last| last.tables.get(name)).is_some_and(|table| table.hot);
        Summary {
            offered,
            alone,
            open,
            after,
            rate_to_offered: open.rate / offered,
            cpu_to_alone: open.cpu_us / alone.cpu_us,
            p50_to_alone: open.p50_ms / alone.p50_ms,
            p99_to_alone: open.p99_ms / alone.p99_ms,
            hot_tables: Space::of(&phases, &is_hot).unwrap_or_default(),
            all_tables: Space::of(&phases, &|_| true).unwrap_or_default(),
        }
    }
}

impl Medians {
    fn of(intervals: &[&Interval]) -> Medians {
        let from = intervals.last().map_or(0.0, |last| last.at_s - WINDOW_SECONDS);
        let of = |read: fn(&Interval) -> f64| {
            let last = intervals.iter().filter(|interval| interval.at_s - interval.seconds / 2.0 > from);
            median(last.map(|interval| read(interval)).collect()).unwrap_or(f64::NAN)
        };
        Medians {
            rate: of(|interval| interval.rate),
            cpu_us: of(|interval| interval.broker_cpu_us + interval.postgres_cpu_us),
            broker_cpu_us: of(|interval| interval.broker_cpu_us),
            postgres_cpu_us: of(|interval| interval.postgres_cpu_us),
            p50_ms: of(|interval| interval.p50_ms),
            p99_ms: of(|interval| interval.p99_ms),
        }
    }
}

impl Space {
    fn of([alone, open, after]: &[Vec<&Interval>; 3], counts: &dyn Fn(&str) -> bool) -> Option<Space> {
        let bytes = |interval: &Interval| -> i64 {
            interval.tables.iter().filter(|(name, _)| counts(name)).map(|(_, table)| table.bytes).sum()
        };
        let growth = |from: &Interval, to: &Interval| (bytes(to) - bytes(from)) as f64 / (to.at_s - from.at_s);
        let ends = [*alone.last()?, *open.last()?, *after.last()?];
        let growth_open = growth(ends[0], ends[1]);
        let growth_after = growth(after.get((after.len() / 2).checked_sub(1)?)?, ends[2]);
        let reused = growth_after <= growth_open.max(0.0) * REUSED_GROWTH_MAX;
        Some(Space { bytes: ends.map(bytes), growth_open, growth_after, reused })
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "offered           {} messages/s; medians of the last five minutes of each phase", self.offered)?;
        for (name, medians) in [("alone", self.alone), ("open", self.open), ("after", self.after)] {
            let Medians { rate, cpu_us, broker_cpu_us, postgres_cpu_us, p50_ms, p99_ms } = medians;
            writeln!(
                f,
                "{name:<17} {rate:.0} messages/s   CPU us/message {cpu_us:.1} (broker {broker_cpu_us:.1}, postgres \
                 {postgres_cpu_us:.1})   delivery p50 {p50_ms:.2}   p99 {p99_ms:.2} ms"
            )?;
        }
        write!(
            f,
            "open / alone      CPU {:.2}   p50 {:.2}   p99 {:.2}   carried {:.1}% of the offered rate",
            self.cpu_to_alone,
            self.p50_to_alone,
            self.p99_to_alone,
            self.rate_to_offered * 100.0
        )?;
        for (name, space) in [("hot tables", self.hot_tables), ("all tables", self.all_tables)] {
            let [alone, open, after] = space.bytes.map(|bytes| bytes as f64 / MIB);
            write!(
                f,
                "\n{name:<17} MiB alone {alone:.1}   open {open:.1}   after {after:.1}   MiB/minute open {:+.2}   after {:+.2}   {}",
                space.growth_open * 60.0 / MIB,
                space.growth_after * 60.0 / MIB,
                if space.reused { "space is reused" } else { "still growing" }
            )?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::super::database::TableSize;
    use super::*;

    /// One interval per minute: 5 alone, 30 open and 4 afterwards.
    fn series(fill: impl Fn(i64, &mut Interval)) -> Vec<Interval> {
        let interval = |minute: i64| {
            let phase = match minute {
                ..=5 => Phase::Alone,
                6..=35 => Phase::Open,
                _ => Phase::After,
            };
            let mut interval = Interval { phase, at_s: minute as f64 * 60.0, seconds: 60.0, ..Interval::default() };
            fill(minute, &mut interval);
            interval
        };
        (1..=39).map(interval).collect()
    }

    #[test]
    fn ratios_come_from_the_last_five_minutes() {
        let series = series(|minute, interval| {
            (interval.rate, interval.broker_cpu_us) = (if minute > 30 { 4_000.0 } else { 8_000.0 }, 7.0);
            interval.postgres_cpu_us = minute as f64;
            // An interval without deliveries counts as the slowest.
            interval.p99_ms = if minute == 31 { f64::INFINITY } else { minute as f64 * 3.0 };
        });
        let summary = Summary::of(&series, 8_000.0);
        assert_eq!((summary.rate_to_offered, summary.cpu_to_alone), (0.5, 4.0));
        assert_eq!((summary.alone.p99_ms, summary.open.p99_ms), (9.0, 102.0));
    }

    #[test]
    fn space_is_reused_if_growth_stops_after_the_transaction() {
        let reused = |grows_until: i64| {
            let series = series(|minute, interval| {
                let cursors = TableSize { bytes: minute.clamp(5, grows_until) * 600, dead_rows: 0, hot: minute > 37 };
                let messages = TableSize { bytes: minute * 60_000, dead_rows: 0, hot: false };
                interval.tables = [("cursors".to_owned(), cursors), ("messages".to_owned(), messages)].into();
            });
            let summary = Summary::of(&series, 1.0);
            assert_eq!(summary.hot_tables.growth_open, 10.0);
            (summary.hot_tables.reused, summary.all_tables.reused)
        };
        assert_eq!([reused(37), reused(39)], [(true, false), (false, false)]);
    }
}
