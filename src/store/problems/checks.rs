//! The queries that look for problems. Each starts from a partial index or a small table, so a queue without a backlog,
//! dead letters or a pause costs nothing.

use chrono::{DateTime, Utc};
use uuid::Uuid;

use crate::ids::{QueueId, TenantId};
use crate::store::Store;
use crate::store::error::{StoreResult, Timed};
use crate::store::retention::windows::{max_wait_seconds, retention_seconds};
use crate::store::statistics::consumers::live_counts;

/// A queue's new dead letters are counted up to this number.
pub const LETTERS_MAX: i64 = 100;

/// The columns of [`Expiry`] for the queue `q`.
macro_rules! expiry_columns {
    () => {
        concat!(
            "least(",
            $crate::store::retention::windows::retention_seconds!(),
            ", nullif(greatest(q.max_wait_time_seconds, 0), 0)) AS expiry_seconds, q.max_wait_time_seconds BETWEEN 1 AND coalesce(",
            $crate::store::retention::windows::retention_seconds!(),
            ", 'infinity') AS is_max_wait"
        )
    };
}
pub(in crate::store) use expiry_columns;

/// Takes the queues with a backlog whose last check is longest ago: up to 1,000, with about 10,000 groups.
const TAKE_BACKLOGS: &str = "WITH due AS MATERIALIZED (SELECT s.*, g.groups, sum(g.groups) OVER (ORDER BY check_at NULLS FIRST, queue_id) - g.groups AS before \
       FROM (SELECT queue_id, pending, oldest_pending_at, last_write_at, CASE WHEN check_at <= clock_timestamp() THEN check_at END AS check_at \
             FROM queen.stats WHERE pending > 0 ORDER BY 5 NULLS FIRST LIMIT 1000) s, \
         LATERAL (SELECT count(*) AS groups FROM (SELECT FROM queen.consumer_groups g WHERE g.queue_id = ANY (ARRAY[s.queue_id]) \
           ORDER BY g.queue_id, g.name LIMIT 10000) g) g), \
     taken AS MATERIALIZED (SELECT * FROM due WHERE before < 10000), \
     postponed AS (UPDATE queen.stats s SET check_at = now() \
       FROM taken t, LATERAL (SELECT ctid AS address FROM queen.stats WHERE queue_id = t.queue_id FOR NO KEY UPDATE SKIP LOCKED) l \
       WHERE s.ctid = l.address) \
     SELECT q.id, q.tenant, q.name, t.pending, t.groups, q.paused_at IS NOT NULL AS is_paused, now() AS at, \
       CASE WHEN q.profile IS NOT NULL THEN (SELECT t.last_write_at FROM queen.queues o \
         WHERE o.profile ->> 'deadLetterQueue' = q.name COLLATE \"default\" AND (o.tenant = q.tenant) IS TRUE LIMIT 1) END AS redriven_at, \
       t.oldest_pending_at + make_interval(secs => greatest(q.delayed_processing, q.window_buffer, 0)) AS deliverable_at \
     FROM taken t, LATERAL (SELECT * FROM queen.queues WHERE id = t.queue_id OFFSET 0) q WHERE NOT q.fenced";

/// A series of dead letters ends with a gap of an hour. Expired messages are no longer listed once their queue keeps
/// messages for longer.
const SYMPTOMS: &str = concat!(
    "SELECT x.kind AS symptom, q.tenant, q.name AS queue, x.group_name, x.amount, x.since, \
       CASE WHEN q.max_wait_time_seconds = x.seconds THEN 'maxWaitTimeSeconds' ELSE 'retentionSeconds' END AS option, x.seconds FROM ( \
       SELECT 'queue_paused' AS kind, id AS queue_id, NULL::text AS group_name, paused_at AS since, NULL::bigint AS seconds, \
         coalesce((SELECT pending FROM queen.stats WHERE queue_id = id), 0) AS amount FROM queen.queues WHERE paused_at IS NOT NULL \
       UNION ALL SELECT 'dead_letters', s.queue_id, NULL, d.since, NULL, d.letters FROM queen.stats s, LATERAL ( \
           SELECT count(*) FILTER (WHERE failed_at > now() - interval '1 hour') AS letters, \
             max(failed_at) FILTER (WHERE (failed_at - earlier < interval '1 hour') IS NOT TRUE) AS since \
           FROM (SELECT failed_at, lead(failed_at) OVER (ORDER BY failed_at DESC) AS earlier \
                 FROM (SELECT failed_at FROM queen.dead_letters WHERE queue_id = s.queue_id ORDER BY failed_at DESC LIMIT $1) d) d) d \
         WHERE s.dead_letters > 0 \
           AND (SELECT failed_at FROM queen.dead_letters WHERE queue_id = s.queue_id ORDER BY failed_at DESC LIMIT 1) > now() - interval '1 hour' \
       UNION ALL SELECT 'expired_unread', queue_id, NULL, min(first_at), max(seconds), sum(messages)::bigint \
         FROM queen.unread_expiries GROUP BY queue_id \
       UNION ALL SELECT 'late_acks', g.queue_id, g.name, NULL, NULL, r.late_acks FROM (",
    live_counts!(),
    ") r, LATERAL (SELECT * FROM queen.consumer_groups WHERE id = r.group_id OFFSET 0) g WHERE r.late_acks > 0) x, \
       LATERAL (SELECT * FROM queen.queues WHERE id = x.queue_id OFFSET 0) q \
     WHERE NOT q.fenced AND (x.seconds IS NULL OR x.seconds >= least(",
    retention_seconds!(),
    ", ",
    max_wait_seconds!(),
    "))"
);

/// Merges the new rows of each queue into one, and deletes a row an hour after its last expiry.
const COUNT_EXPIRIES: &str = "WITH taken AS (DELETE FROM queen.unread_expiries WHERE ctid = ANY (ARRAY ( \
         SELECT ctid FROM queen.unread_expiries WHERE queue_id IN (SELECT queue_id FROM queen.unread_expiries WHERE NOT is_counted) \
           OR last_at NOT BETWEEN now() - interval '1 hour' AND now() + interval '1 hour' FOR UPDATE SKIP LOCKED)) RETURNING *), \
     merged AS (INSERT INTO queen.unread_expiries (queue_id, messages, seconds, first_at, last_at, is_counted) \
       SELECT queue_id, sum(messages), (array_agg(seconds ORDER BY last_at DESC))[1], min(first_at), now(), true \
       FROM taken GROUP BY queue_id HAVING NOT bool_and(is_counted)) \
     SELECT coalesce(sum(messages), 0)::bigint FROM taken WHERE NOT is_counted";

/// When a queue deletes messages that have not been consumed.
#[derive(Clone, Copy, Debug, sqlx::FromRow)]
pub struct Expiry {
    #[sqlx(rename = "expiry_seconds")]
    pub seconds: Option<f64>,
    /// Whether that age is `maxWaitTimeSeconds`, and not `retentionSeconds`.
    pub is_max_wait: bool,
}

/// A queue with pending messages.
#[derive(Debug, sqlx::FromRow)]
pub struct Backlog {
    #[sqlx(try_from = "i32")]
    pub id: QueueId,
    #[sqlx(try_from = "Uuid")]
    pub tenant: TenantId,
    pub name: String,
    pub pending: i64,
    /// The number of consumer groups, counted up to 10,000.
    pub groups: i64,
    pub is_paused: bool,
    /// When the oldest pending message could first be delivered.
    pub deliverable_at: Option<DateTime<Utc>>,
    /// If this is the dead-letter queue of an SQS queue, when it last received a message.
    pub redriven_at: Option<DateTime<Utc>>,
    /// The database's clock.
    pub at: DateTime<Utc>,
}

/// The facts behind a problem that can be found without reading cursors.
#[derive(Debug, sqlx::FromRow)]
pub struct Symptom {
    /// The kind of the problem.
    #[sqlx(rename = "symptom")]
    pub kind: String,
    #[sqlx(try_from = "Uuid")]
    pub tenant: TenantId,
    pub queue: String,
    pub group_name: Option<String>,
    pub amount: i64,
    pub since: Option<DateTime<Utc>>,
    /// For expired messages, the queue option that deleted them, and its value.
    pub option: String,
    pub seconds: Option<i64>,
}

impl Store {
    /// Returns the queues whose backlog should be checked now.
    pub async fn take_backlogs(&self) -> StoreResult<Vec<Backlog>> {
        sqlx::query_as(TAKE_BACKLOGS).fetch_all(&self.claims).timed("problems").await
    }

    pub async fn symptoms(&self) -> StoreResult<Vec<Symptom>> {
        sqlx::query_as(SYMPTOMS).bind(LETTERS_MAX).fetch_all(&self.pool).timed("problems").await
    }

    /// Returns how many messages have expired unread since any broker last called this.
    pub async fn count_unread_expiries(&self) -> StoreResult<i64> {
        sqlx::query_scalar(COUNT_EXPIRIES).fetch_one(&self.claims).timed("problems").await
    }

    /// The database errors of all brokers in the last ten minutes.
    pub async fn recent_database_errors(&self) -> StoreResult<i64> {
        let sql = "SELECT coalesce(sum(db_errors), 0)::bigint FROM queen.broker_minutes \
                   WHERE bucket BETWEEN now() - interval '11 minutes' AND now()";
        sqlx::query_scalar(sql).fetch_one(&self.pool).timed("problems").await
    }
}
