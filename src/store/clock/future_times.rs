//! Finds rows that claim to have been written in the future, for `regent doctor` and for the brokers' own checks.

use chrono::{DateTime, Utc};
use sqlx::AssertSqlSafe;

use super::pages::{IN_PAGES, in_nth_range};
use super::repair::STORED_TIMES;
use super::{TOLERANCE, is_future, keys, timers};
use crate::store::Store;
use crate::store::error::{StoreResult, Timed};
use crate::store::tenant_states::tenant_works;

/// A table with more ranges of pages than this is only sampled.
const RANGES_MAX: usize = 32;
/// The number of pages that [`Store::sample_has_future_times`] reads of each table.
const SAMPLE_PAGES: u32 = 128;

#[derive(Clone, Copy, Debug)]
pub struct FutureTimes {
    pub what: &'static str,
    pub rows: i64,
    pub latest: DateTime<Utc>,
}

impl Store {
    /// Whether a repair would change a row in sample number `nth`. Consecutive samples cover all rows.
    ///
    /// Rows are also compared with the checked reading `now`, because the clock may have fallen behind since.
    pub async fn sample_has_future_times(&self, nth: i64, now: DateTime<Utc>) -> StoreResult<bool> {
        let mut sources =
            vec![("timers", timers::WRITTEN_AT, tenant_works!()), ("kv", keys::WRITTEN_AT, tenant_works!())];
        let reported = STORED_TIMES.iter().filter(|times| times.reported_as.is_some());
        sources.extend(reported.map(|times| (times.table, times.written_at, times.condition)));
        let exists = |(table, time, condition): (&str, &str, &str)| {
            format!(
                "EXISTS (SELECT FROM (SELECT * FROM queen.{table} t WHERE {} AND {time} > $2 OFFSET 0) t, r WHERE {} AND {condition})",
                in_nth_range(table, SAMPLE_PAGES),
                is_future(time)
            )
        };
        let sql = format!(
            "WITH r AS (SELECT timestamptz 'infinity' AS horizon, interval '0' AS shift) SELECT {} AS has_future_times",
            sources.into_iter().map(exists).collect::<Vec<_>>().join(" OR ")
        );
        let query = sqlx::query_scalar(AssertSqlSafe(sql)).bind(nth).bind(now + TOLERANCE);
        query.fetch_one(&self.claims).timed("watching the clock").await
    }

    pub async fn future_times(&self) -> StoreResult<Vec<FutureTimes>> {
        let mut sources = vec![
            ("partitions", "log_partitions", "last_write_at"),
            ("timers", "timers", timers::WRITTEN_AT),
            ("keys and locks", "kv", keys::WRITTEN_AT),
        ];
        sources
            .extend(STORED_TIMES.iter().filter_map(|times| Some((times.reported_as?, times.table, times.written_at))));
        let mut all = Vec::new();
        for (what, table, time) in sources {
            let sql =
                format!("SELECT count(*), max({time}) FROM queen.{table} t WHERE {IN_PAGES} AND {}", is_future(time));
            let (ranges, mut rows, mut latest) = (self.pages_of(table).await?, 0, None);
            for pages in ranges.iter().rev().step_by(ranges.len().div_ceil(RANGES_MAX).max(1)) {
                let query = sqlx::query_as(AssertSqlSafe(sql.clone())).bind(pages.start()).bind(pages.end());
                let (count, max): (i64, Option<DateTime<Utc>>) =
                    query.fetch_one(&self.pool).timed("database report").await?;
                rows += count;
                latest = latest.max(max);
            }
            all.extend(latest.map(|latest| FutureTimes { what, rows, latest }));
        }
        Ok(all)
    }
}
