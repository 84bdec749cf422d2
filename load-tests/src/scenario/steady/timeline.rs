//! The figures of each interval of the run, and their summary.

use std::collections::BTreeMap;
use std::fmt;

use serde::Serialize;

use crate::figures::Counts;
use crate::run::Run;
use crate::sample::Resources;

pub(super) const HEADING: &str =
    "minute  messages/s    p99 ms  broker cores  PostgreSQL cores  broker MiB  database MiB";
pub(super) const MIB: f64 = 1_048_576.0;

/// One interval. Sizes are those at its end, and a figure that cannot be measured is `None`.
#[derive(Debug, Default, Serialize)]
pub(super) struct Interval {
    pub minute: f64,
    pub acked_per_second: f64,
    /// From the scheduled time of the push to the delivery.
    pub p50_ms: f64,
    pub p99_ms: f64,
    pub broker_cores: Option<f64>,
    pub postgres_cores: Option<f64>,
    pub broker_mib: Option<f64>,
    pub database_mib: Option<f64>,
    pub wal_bytes_per_second: Option<f64>,
    /// Shows which table grows. It leaves out tables below one MiB.
    pub table_bytes: BTreeMap<String, i64>,
}

impl Interval {
    /// Ends the interval, and resets the run's histogram of delivery times.
    pub fn close(run: &Run, minute: f64, counts: Counts, used: Resources) -> Self {
        let delivery = run.figures.delivery.take();
        Self {
            minute,
            acked_per_second: counts.acked as f64 / used.seconds,
            p50_ms: delivery.p50_us as f64 / 1e3,
            p99_ms: delivery.p99_us as f64 / 1e3,
            broker_cores: used.broker_cpu_seconds.map(|cpu| cpu / used.seconds),
            postgres_cores: used.postgres_cpu_seconds.map(|cpu| cpu / used.seconds),
            broker_mib: used.broker_rss_bytes.map(|bytes| bytes as f64 / MIB),
            database_mib: used.table_bytes.zip(used.index_bytes).map(|(table, index)| (table + index) as f64 / MIB),
            wal_bytes_per_second: used.wal_bytes.map(|bytes| bytes as f64 / used.seconds),
            table_bytes: used.tables.into_iter().filter(|(_, bytes)| *bytes as f64 >= MIB).collect(),
        }
    }
}

impl fmt::Display for Interval {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let cell = |value: Option<f64>, digits: usize| value.map_or("-".to_owned(), |v| format!("{v:.digits$}"));
        write!(out, "{:6.1} {:11.0} {:9.1}", self.minute, self.acked_per_second, self.p99_ms)?;
        write!(out, " {:>13} {:>17}", cell(self.broker_cores, 2), cell(self.postgres_cores, 2))?;
        write!(out, " {:>11} {:>13}", cell(self.broker_mib, 0), cell(self.database_mib, 0))
    }
}

/// The rate and the growth in the last third of the run, when caches and tables should have reached their size.
pub(super) fn last_third(intervals: &[Interval]) -> [(&'static str, Option<f64>); 3] {
    let (earlier, last) = intervals.split_at(intervals.len() * 2 / 3);
    let growth = |size: fn(&Interval) -> Option<f64>| Some(size(last.last()?)? / size(earlier.last()?)? - 1.0);
    let rates = last.iter().map(|interval| interval.acked_per_second);
    [
        ("last_third_per_second", (!last.is_empty()).then(|| rates.sum::<f64>() / last.len() as f64)),
        ("last_third_memory_growth", growth(|interval| interval.broker_mib)),
        ("last_third_database_growth", growth(|interval| interval.database_mib)),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn growth_compares_minute_30_with_minute_20() {
        let at =
            |minute| Interval { minute, acked_per_second: minute, database_mib: Some(minute), ..Default::default() };
        let intervals: Vec<_> = (1..=30).map(f64::from).map(at).collect();
        assert_eq!(last_third(&intervals).map(|(_, value)| value), [Some(25.5), None, Some(0.5)]);
        assert_eq!(last_third(&[]).map(|(_, value)| value), [None; 3]);
    }
}
