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
use crate::store::dead_letters::original_id;
use crate::store::dead_letters::reasons::reason_start;
use crate::store::error::{During, StoreResult, Timed};
use crate::store::timers::pending::pending_timers;
use crate::store::{Store, optional_name};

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

/// Selects `$columns` of those `$rows` that satisfy `$matches`, and of the last row that the scan may read. All scans
/// start with these parameters: `$1` tenant, `$2` queue, `$3` partition, `$4` rows_max and `$5` limit.
macro_rules! scan {
    ($columns:expr, $rows:expr, $matches:literal) => {
        concat!(
            "SELECT nth = $4::bigint AS is_last, ",
            $columns,
            " FROM (SELECT *, row_number() OVER (ROWS UNBOUNDED PRECEDING) AS nth FROM (",
            $rows,
            " LIMIT $4::bigint) r) r WHERE nth = $4 OR ",
            $matches,
            " LIMIT $5::bigint"
        )
    };
}

/// The outer joins make a queue, group or partition without jobs count as a row. A job whose id hash has expired matches
/// every id.
const UNFINISHED: &str = scan!(
    "r.*",
    concat!(
        "SELECT q.name AS at_queue, coalesce(g.name, '') AS at_group, coalesce(p.name, '') AS at_key, \
           coalesce(j.log_offset, 0) AS at_number, p.id AS partition_id, p.name AS partition_name, g.id AS group_id, \
           g.name AS group_name, j.* \
         FROM (SELECT id, name FROM queen.queues WHERE tenant = $1 AND name >= $7::text AND ",
        optional_name!("name", "$2"),
        " ORDER BY name) q \
         LEFT JOIN LATERAL (SELECT id, name, conflation FROM queen.consumer_groups WHERE queue_id = q.id \
           AND (queue_id, name) >= (q.id, coalesce($6::text, CASE WHEN q.name = $7 THEN $8::text ELSE '' END)) \
           ORDER BY queue_id, name LIMIT CASE WHEN $6 IS NOT NULL THEN 1 END) g ON g.name = coalesce($6, g.name) \
         LEFT JOIN LATERAL (SELECT id, name, log_start, last_offset FROM queen.log_partitions WHERE g.id IS NOT NULL AND queue_id = q.id \
           AND name >= coalesce($3::text, CASE WHEN (q.name, g.name) = ($7, $8) THEN $9::text ELSE '' END) \
           ORDER BY name LIMIT CASE WHEN $3 IS NOT NULL THEN 1 END) p ON p.name = coalesce($3, p.name) \
         LEFT JOIN LATERAL queen.jobs_of_cursor(p.id, p.log_start, p.last_offset, g.id, g.name, g.conflation, \
           CASE WHEN (q.name, g.name, p.name) = ($7, $8, $9) THEN $10::bigint ELSE 0 END, p.last_offset) j ON true"
    ),
    "state = ANY ($11::text[]) AND ($12::bytea IS NULL \
       OR (SELECT hash IN ($12, '') FROM queen.hash_at(r.partition_id, r.log_offset) hash) IS NOT FALSE)"
);

macro_rules! delayed {
    ($which:literal) => {
        scan!(
            "queue AS at_queue, key AS at_key, partition AS partition_name, txn AS transaction_id, is_encrypted, is_zstd, created_at, \
             substring(payload FOR $7::int) AS payload, left(last_error, 1000) AS error, deliver_at, repeat IS NOT NULL AS repeats",
            concat!("SELECT * FROM", pending_timers!("queen.timers", $which, "ORDER BY queue, key LIMIT $4"), "t ORDER BY queue, key"),
            "partition = coalesce($3::text, partition) AND txn = coalesce($6::text, txn)"
        )
    };
}

/// The dead letters of a deleted queue remain until the background removal reaches them.
macro_rules! dead {
    ($which:literal) => {
        scan!(
            concat!("queue_name AS at_queue, id::text AS at_key, (extract(epoch FROM failed_at) * 1000000)::bigint AS at_number, id, partition_id, \
             partition_name, log_offset, group_name, transaction_id, substring(payload FOR $7::int) AS payload, failed_at, \
             coalesce(is_encrypted, true) AS is_encrypted, false AS is_zstd, message_created_at AS created_at, ",
                reason_start!("reason", "1000"), " AS error, ", original_id!()),
            concat!(
                "SELECT * FROM queen.dead_letters WHERE ", $which,
                " AND (failed_at, id) <= (coalesce($8::timestamptz, 'infinity'), $9::uuid) ORDER BY failed_at DESC, id DESC"
            ),
            "partition_name = coalesce($3::text, partition_name) AND group_name = coalesce($10::text, group_name) \
             AND queen.is_letter_of($6::text, transaction_id, headers) AND (SELECT 1 FROM queen.queues q WHERE q.id = r.queue_id) IS NOT NULL"
        )
    };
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
        let query = search.query(UNFINISHED).bind(&search.group).bind(queue).bind(group).bind(key).bind(number);
        self.scan_jobs(query.bind(states).bind(hash), search.limit, "reading cursors", |row| QueueJob::from_row(row))
            .await
    }

    /// Scans timers by queue and key. They belong to no group yet, so that filter does not apply.
    pub async fn scan_delayed(&self, search: &JobSearch) -> StoreResult<Scanned<(StoredCopy, DelayedJob)>> {
        let sql = match search.queue {
            Some(_) => {
                delayed!("tenant = $1 AND queue = $2::text AND $8::text <= $2 COLLATE \"C\" AND key >= $9::text")
            }
            None => delayed!("tenant = $1 AND $2::text IS NULL AND (queue, key) >= ($8::text, $9::text)"),
        };
        let query = search.query(sql).bind(&search.id).bind(PAYLOAD_BYTES_MAX as i32);
        self.scan_jobs(query.bind(&search.from.queue).bind(&search.from.key), search.limit, "listing timers", with_copy)
            .await
    }

    /// Scans dead letters, newest first. An id also matches the replays of its message.
    pub async fn scan_dead(&self, search: &JobSearch) -> StoreResult<Scanned<(StoredCopy, DeadJob)>> {
        let sql = match search.queue {
            Some(_) => dead!("queue_id = (SELECT id FROM queen.queues WHERE tenant = $1 AND name = $2::text)"),
            None => dead!("tenant = $1 AND $2::text IS NULL"),
        };
        let id = Uuid::try_parse(&search.from.key).ok();
        let failed_at = id.and(DateTime::from_timestamp_micros(search.from.number.max(0)));
        let query = search.query(sql).bind(&search.id).bind(PAYLOAD_BYTES_MAX as i32);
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
