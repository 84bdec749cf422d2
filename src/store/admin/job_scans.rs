//! Finds jobs across a tenant's queues. No index knows a job's state or id, so each scan reads a limited number of rows
//! in the order of an existing index, and returns the position at which it stopped.

use chrono::{DateTime, Utc};
use serde::{Deserialize, Serialize};
use sqlx::postgres::{PgArguments, PgRow};
use sqlx::query::Query;
use sqlx::{FromRow, Postgres, Row};
use uuid::Uuid;

use super::jobs::{JobRow, JobState};
use crate::ids::{PartitionId, TenantId, TransactionHash};
use crate::store::Store;
use crate::store::error::{During, StoreResult, Timed};
use crate::store::statement::sql_file;

/// Only this much of a timer's or dead letter's stored payload is read.
pub const PAYLOAD_BYTES_MAX: usize = 32 << 10;

/// The row at which a scan starts. The default is the beginning.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Deserialize, Serialize, FromRow)]
pub struct ScanPosition {
    #[sqlx(rename = "at_queue")]
    pub queue: String,
    #[sqlx(rename = "at_group", default)]
    pub group: String,
    /// A partition's name, a timer's key or a dead letter's id.
    #[sqlx(rename = "at_key")]
    pub key: String,
    /// An offset, or the time of a dead letter in microseconds.
    #[sqlx(rename = "at_number", default)]
    pub number: i64,
}

impl ScanPosition {
    pub fn after_queue(queue: &str) -> ScanPosition {
        ScanPosition { queue: format!("{queue}\u{1}"), ..ScanPosition::default() }
    }
}

/// Names and the transaction id must match exactly.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct JobSearch {
    pub tenant: TenantId,
    pub queue: Option<String>,
    pub group: Option<String>,
    pub partition: Option<String>,
    pub id: Option<String>,
    pub from: ScanPosition,
    pub limit: usize,
    /// The scan stops after this many rows, whether or not they match.
    pub rows_max: i64,
}

#[derive(Debug)]
pub struct Scanned<T> {
    pub found: Vec<T>,
    /// `None` if the scan has reached the end.
    pub next: Option<ScanPosition>,
}

#[derive(Debug, FromRow)]
pub struct QueueJob {
    #[sqlx(rename = "at_queue")]
    pub queue: String,
    #[sqlx(flatten)]
    pub row: JobRow,
}

/// What timers and dead letters have in common.
#[derive(Debug, FromRow)]
pub struct StoredCopy {
    #[sqlx(rename = "at_queue")]
    pub queue: String,
    pub partition_name: String,
    pub transaction_id: String,
    /// The producer's id, if this is the dead letter of a replay.
    #[sqlx(default)]
    pub original_id: Option<String>,
    pub payload: Vec<u8>,
    pub is_encrypted: bool,
    pub is_zstd: bool,
    pub created_at: DateTime<Utc>,
    pub error: Option<String>,
}

#[derive(Debug, FromRow)]
pub struct DelayedJob {
    #[sqlx(rename = "at_key")]
    pub key: String,
    pub deliver_at: DateTime<Utc>,
    pub repeats: bool,
}

#[derive(Debug, FromRow)]
pub struct DeadJob {
    pub id: Uuid,
    #[sqlx(rename = "partition_id", try_from = "i64")]
    pub partition: PartitionId,
    pub log_offset: i64,
    pub group_name: String,
    pub failed_at: DateTime<Utc>,
}

type Statement = Query<'static, Postgres, PgArguments>;

impl JobSearch {
    fn query(&self, sql: &'static str) -> Statement {
        let query = sqlx::query(sql).bind(self.tenant.0).bind(&self.queue).bind(&self.partition);
        query.bind(self.rows_max).bind(self.limit as i64 + 1)
    }
}

fn with_copy<T: for<'r> FromRow<'r, PgRow>>(row: &PgRow) -> sqlx::Result<(StoredCopy, T)> {
    Ok((StoredCopy::from_row(row)?, T::from_row(row)?))
}

impl Store {
    /// Scans by queue, group, partition and offset. The caller must check the transaction ids.
    pub async fn scan_unfinished(&self, search: &JobSearch, states: &[JobState]) -> StoreResult<Scanned<QueueJob>> {
        let ScanPosition { queue, group, key, number } = &search.from;
        let states: Vec<&'static str> = states.iter().map(|state| state.into_str()).collect();
        let hash = search.id.as_deref().map(|id| TransactionHash::of(id).to_bytes().to_vec());
        let query = search
            .query(sql_file!("scan_unfinished"))
            .bind(&search.group)
            .bind(queue)
            .bind(group)
            .bind(key)
            .bind(number);
        self.scan_jobs(query.bind(states).bind(hash), search.limit, "reading cursors", |row| QueueJob::from_row(row))
            .await
    }

    /// Scans timers by queue and key. They belong to no group yet, so that filter does not apply.
    pub async fn scan_delayed(&self, search: &JobSearch) -> StoreResult<Scanned<(StoredCopy, DelayedJob)>> {
        let query = search.query(sql_file!("scan_delayed")).bind(&search.id).bind(PAYLOAD_BYTES_MAX as i32);
        self.scan_jobs(query.bind(&search.from.queue).bind(&search.from.key), search.limit, "listing timers", with_copy)
            .await
    }

    /// Scans dead letters, newest first. An id also matches the replays of its message.
    pub async fn scan_dead(&self, search: &JobSearch) -> StoreResult<Scanned<(StoredCopy, DeadJob)>> {
        let id = Uuid::try_parse(&search.from.key).ok();
        let failed_at = id.and(DateTime::from_timestamp_micros(search.from.number.max(0)));
        let query = search.query(sql_file!("scan_dead")).bind(&search.id).bind(PAYLOAD_BYTES_MAX as i32);
        let query = query.bind(failed_at).bind(id.unwrap_or_default()).bind(&search.group);
        self.scan_jobs(query, search.limit, "listing dead letters", with_copy).await
    }

    async fn scan_jobs<T>(
        &self,
        query: Statement,
        limit: usize,
        during: &'static str,
        decode: fn(&PgRow) -> sqlx::Result<T>,
    ) -> StoreResult<Scanned<T>> {
        let mut rows = query.fetch_all(&self.pool).timed(during).await?;
        let is_full = rows.len() > limit;
        let next = rows.pop_if(|row| is_full || matches!(row.try_get("is_last"), Ok(true)));
        let next = next.as_ref().map(ScanPosition::from_row).transpose().during(during)?;
        Ok(Scanned { found: rows.iter().map(decode).collect::<sqlx::Result<_>>().during(during)?, next })
    }
}
