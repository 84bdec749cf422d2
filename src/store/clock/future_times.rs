//! Finds rows that claim to have been written in the future, for `regent doctor`.

use chrono::{DateTime, Utc};
use sqlx::AssertSqlSafe;

use super::pages::IN_PAGES;
use super::repair::STORED_TIMES;
use super::{is_future, keys, timers};
use crate::store::Store;
use crate::store::error::{StoreResult, Timed};

/// A table with more ranges of pages than this is only sampled.
const RANGES_MAX: usize = 32;

#[derive(Clone, Copy, Debug)]
pub struct FutureTimes {
    pub what: &'static str,
    pub rows: i64,
    pub latest: DateTime<Utc>,
}

impl Store {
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
