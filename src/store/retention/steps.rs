//! Finds the queues that are due for retention, and deletes their expired data in short statements, called steps.
//!
//! `queen.retention_queues` stores the earliest time at which each queue can have expired data, and
//! `queen.log_age_lists` names the affected partitions (`docs/internals/decisions/storage.md`).
//!
//! Pushes must wait while a step has their partition locked, so a step locks only after it has found the expired rows,
//! and commits asynchronously in the same round trip. A deletion that is lost in a database crash is simply repeated.

use std::sync::LazyLock;
use std::time::Duration;

use sqlx::Row;

use crate::ids::{PartitionId, QueueId};
use crate::store::Store;
use crate::store::catalog::positions::positions;
use crate::store::error::{During, StoreResult, Timed};
use crate::store::retention::age_lists::{AgeList, Aged, DueQueue, Keys, LIST_MAX};
use crate::store::retention::windows::{completed_seconds, max_wait_seconds, retention_seconds, window_seconds};
use crate::store::statement::{compact, sql_file};

/// The most stored bytes that one step deletes. Its last row may exceed the limit. Large rows are slow to delete, because
/// they have many TOAST chunks.
const STEP_BYTES_MAX: i64 = 4 << 20;
/// A step visits no further partition after this time, or after a quarter of the statement timeout.
const STEP_READING_MAX: Duration = Duration::from_millis(500);

/// The result of one statement that deletes expired data.
#[derive(Clone, Debug, sqlx::FromRow)]
pub struct Step {
    /// The number of rows that each rule deleted, in the order of [`RULES`].
    pub rows: [i64; 3],
    /// The number of messages in those rows.
    pub messages: [i64; 3],
    /// The ids of the queues that lost rows.
    pub queues: Vec<i32>,
    /// The ids of the age lists that still name unvisited partitions, because the step reached a limit.
    pub unfinished: Vec<i64>,
    /// The number of visited partitions, without those that were skipped because they were locked.
    pub checked: i64,
    /// The number of visited partitions that still hold data.
    pub relisted: i64,
    unread_queues: Vec<i32>,
    unread_partitions: Vec<i64>,
    seconds: f64,
}

impl Step {
    /// How long the step took in PostgreSQL, which excludes the network.
    pub fn duration(&self) -> Duration {
        Duration::try_from_secs_f64(self.seconds).unwrap_or_default()
    }

    /// Whether the step deleted messages because of `maxWaitTimeSeconds`.
    pub fn has_evicted(&self) -> bool {
        self.rows[2] > 0
    }

    /// The partitions that lost messages which some group had not finished. Messages that waited behind those may be
    /// deliverable now.
    pub fn unread(&self) -> impl Iterator<Item = (QueueId, PartitionId)> {
        let ids = self.unread_queues.iter().zip(&self.unread_partitions);
        ids.map(|(queue, partition)| (QueueId(*queue), PartitionId(*partition)))
    }
}

/// The names of the three retention rules in `queen.retention_history`, in the order of the arrays in [`Step`].
pub const RULES: [&str; 3] = ["completed_retention", "retention", "max_wait_time_eviction"];

/// Selects the queues that retention should check now, most overdue first. `token` is `check_at` in microseconds.
/// `RESCHEDULE` compares it with the current value to detect a concurrent change.
const DUE_QUEUES: &str = "SELECT queue_id, (extract(epoch FROM check_at) * 1000000)::bigint AS token, \
      extract(epoch FROM statement_timestamp() - check_at)::float8 AS overdue \
    FROM queen.retention_queues WHERE kind = $1 AND check_at <= statement_timestamp() \
      AND (SELECT fenced FROM queen.queues WHERE id = queue_id) IS NOT TRUE ORDER BY check_at LIMIT $2";

/// A subquery for the rows of partition `p`, each with the number of the first rule that deletes it. A row's age counts
/// from its commit time, unless that comes from a wrong clock.
const ROWS: &str = "(SELECT *, CASE WHEN created_at < p.completed_before AND base_offset + messages - 1 <= p.slowest THEN 1 \
         WHEN created_at < p.aged_before THEN 2 WHEN created_at < p.waited_before THEN 3 END AS rule \
       FROM (SELECT base_offset, CASE WHEN created_at > now() THEN queen.aged_from(created_at, xmin) \
           WHEN created_at < (SELECT queen.misdated_before(now())) THEN queen.corrected_time(created_at, xmin, now()) \
           ELSE created_at END AS created_at, \
         {sizes} FROM {table} WHERE partition_id = p.id AND base_offset >= p.low) r)";

static DELETE_SEGMENTS: LazyLock<String> = LazyLock::new(|| {
    step_statement(Aged::Segments)
        .replace("{table}", "queen.log_segments")
        .replace("{start}", "log_start")
        .replace("{sizes}", "message_count AS messages, octet_length(frames) AS bytes")
        .replace("{periods}", concat!(completed_seconds!(), ", ", retention_seconds!(), ", ", max_wait_seconds!()))
});

static DELETE_HASHES: LazyLock<String> = LazyLock::new(|| {
    step_statement(Aged::Hashes)
        .replace("{table}", "queen.log_txns")
        .replace("{start}", "txns_start")
        .replace("{sizes}", "octet_length(hashes) / 16 AS messages, octet_length(hashes) AS bytes")
        .replace("{periods}", concat!(window_seconds!("1"), ", NULL::float8, NULL::float8"))
});

fn step_statement(what: Aged) -> String {
    compact(include_str!("sql/step.sql"))
        .replace("{kind}", &what.kind().to_string())
        .replace("{positions}", positions!())
        .replace("{rows}", ROWS)
}

impl Store {
    /// Finds the queues that may hold expired data of this kind, most overdue first.
    pub async fn due_queues(&self, what: Aged, queues_max: i64) -> StoreResult<Vec<DueQueue>> {
        let rows = sqlx::query(DUE_QUEUES)
            .bind(what.kind())
            .bind(queues_max)
            .fetch_all(&self.claims)
            .timed("finding due work")
            .await?;
        let due = |row: &sqlx::postgres::PgRow| {
            let overdue: Option<f64> = row.try_get("overdue")?;
            let overdue = Duration::try_from_secs_f64(overdue.unwrap_or(0.0)).unwrap_or_default();
            Ok(DueQueue { queue: QueueId(row.try_get("queue_id")?), overdue, token: row.try_get("token")? })
        };
        rows.iter().map(due).collect::<Result<_, _>>().during("finding due work")
    }

    /// Schedules each queue's next retention check, unless the queue's options have changed since `due_queues` returned
    /// it. If nothing is left to delete, the check is at least `interval` away. For a queue with `maxWaitTimeSeconds`,
    /// `interval` is capped at 2 seconds.
    pub async fn reschedule_queues(&self, what: Aged, queues: &[DueQueue], interval: Duration) -> StoreResult<()> {
        let (ids, tokens): (Vec<i32>, Vec<i64>) = queues.iter().map(|due| (due.queue.0, due.token)).unzip();
        sqlx::query(sql_file!("reschedule"))
            .bind(what.kind())
            .bind(ids)
            .bind(tokens)
            .bind(interval.as_secs_f64())
            .execute(&self.claims)
            .timed("rescheduling queues")
            .await?;
        Ok(())
    }

    /// Deletes up to `rows_max` expired rows from the partitions in `lists`, in one round trip. Locked partitions stay
    /// due. It ignores lists that are gone or locked, and those of a tenant that is moving or has moved to another cell.
    pub async fn delete_aged(&self, what: Aged, lists: &[AgeList], rows_max: u32) -> StoreResult<Step> {
        let keys: Keys = lists.iter().collect();
        let step = |sql: &'static str| {
            sqlx::query_as::<_, Step>(sql)
                .bind(keys.queues)
                .bind(keys.oldest_at)
                .bind(keys.ids)
                .bind(i64::from(rows_max.max(1)))
                .bind(STEP_BYTES_MAX)
                .bind(LIST_MAX as i64)
                .bind(RULES.as_slice())
                .bind(STEP_READING_MAX.min(self.statement_max() / 4).as_secs_f64())
        };
        match what {
            Aged::Segments => step(DELETE_SEGMENTS.as_str()).fetch_one(&self.claims).timed("deleting segments").await,
            Aged::Hashes => step(DELETE_HASHES.as_str()).fetch_one(&self.claims).timed("purging hashes").await,
        }
    }
}
