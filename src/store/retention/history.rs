//! Reads and purges `queen.retention_history`, which records what retention has deleted.
//!
//! It has one row per transaction, queue and rule. With a row per partition, it could grow as fast as retention
//! deletes.

use chrono::{DateTime, Utc};
use sqlx::Row;
use sqlx::postgres::PgRow;

use crate::ids::TenantId;
use crate::store::Store;
use crate::store::error::{During, StoreResult, Timed};
use crate::store::statement::sql_file;

/// How the retention history is grouped: not at all, by queue, or by the queue option `namespace` or `task`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HistoryKey {
    /// No grouping. The totals also include queues that have since been deleted.
    All,
    Queue,
    Namespace,
    Task,
}

/// A query for what retention deleted from a tenant's queues within a time range.
#[derive(Clone, Debug)]
pub struct HistoryQuery {
    pub tenant: TenantId,
    /// The start of the range, inclusive.
    pub from: DateTime<Utc>,
    /// The end of the range, exclusive.
    pub to: DateTime<Utc>,
    /// The length of a bucket in minutes.
    pub minutes: i32,
    /// Restricts the history to this queue.
    pub queue: Option<String>,
}

/// How much retention deleted in one time bucket, one queue, or all queues with the same `namespace` or `task` option.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HistorySums {
    /// The number of messages deleted by `completedRetentionSeconds`, `retentionSeconds` and `maxWaitTimeSeconds`.
    pub messages: [i64; 3],
    /// The number of deletions. A statement that deletes from several partitions counts once for each.
    pub events: i64,
}

impl Store {
    /// Returns how much retention deleted per time bucket, oldest first. Buckets without a deletion are left out.
    pub async fn retention_buckets(&self, query: &HistoryQuery) -> StoreResult<Vec<(DateTime<Utc>, HistorySums)>> {
        let rows = self.retention_sums(query, None).await?;
        let read = |row: &PgRow| Ok((row.try_get("bucket")?, sums_of(row)?));
        rows.iter().map(read).collect::<Result<_, _>>().during("deletion history")
    }

    /// Returns how much retention deleted, grouped by queue or by the queue option `namespace` or `task`. The entry
    /// with the most messages comes first, and each entry includes its number of queues. Deleted queues are left out.
    pub async fn retention_by_key(
        &self,
        query: &HistoryQuery,
        key: HistoryKey,
    ) -> StoreResult<Vec<(String, i64, HistorySums)>> {
        let key = match key {
            HistoryKey::All => return Ok(Vec::new()),
            HistoryKey::Queue => "queue",
            HistoryKey::Namespace => "namespace",
            HistoryKey::Task => "task",
        };
        let rows = self.retention_sums(query, Some(key)).await?;
        let read = |row: &PgRow| Ok((row.try_get("key")?, row.try_get("queues")?, sums_of(row)?));
        rows.iter().map(read).collect::<Result<_, _>>().during("deletion history")
    }

    async fn retention_sums(&self, query: &HistoryQuery, key: Option<&str>) -> StoreResult<Vec<PgRow>> {
        sqlx::query(sql_file!("history"))
            .bind(query.from)
            .bind(query.to)
            .bind(&query.queue)
            .bind(query.minutes)
            .bind(query.tenant.0)
            .bind(key)
            .fetch_all(&self.pool)
            .timed("deletion history")
            .await
    }

    /// Deletes up to `rows_max` history rows that are older than `days`, and returns their number.
    pub async fn purge_retention_history(&self, days: u32, rows_max: i64) -> StoreResult<u64> {
        let done = sqlx::query(
            "DELETE FROM queen.retention_history h USING ( \
               SELECT ctid AS row FROM queen.retention_history WHERE at < statement_timestamp() - make_interval(days => $1) LIMIT $2) old WHERE h.ctid = old.row",
        )
        .bind(i32::try_from(days).unwrap_or(i32::MAX))
        .bind(rows_max)
        .execute(&self.claims)
        .timed("deletion history")
        .await?;
        Ok(done.rows_affected())
    }
}

fn sums_of(row: &PgRow) -> Result<HistorySums, sqlx::Error> {
    Ok(HistorySums {
        messages: [row.try_get("completed")?, row.try_get("aged")?, row.try_get("evicted")?],
        events: row.try_get("events")?,
    })
}
