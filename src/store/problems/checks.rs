//! The queries that look for problems. Each starts from a partial index or a small table, so a queue without a backlog,
//! dead letters or a pause costs nothing.

use chrono::{DateTime, Utc};
use uuid::Uuid;

use crate::ids::{QueueId, TenantId};
use crate::store::Store;
use crate::store::error::{StoreResult, Timed};
use crate::store::statement::sql_file;

/// A queue's new dead letters are counted up to this number.
pub const LETTERS_MAX: i64 = 100;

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
        sqlx::query_as(sql_file!("take_backlogs")).fetch_all(&self.claims).timed("problems").await
    }

    pub async fn symptoms(&self) -> StoreResult<Vec<Symptom>> {
        sqlx::query_as(sql_file!("symptoms")).bind(LETTERS_MAX).fetch_all(&self.pool).timed("problems").await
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
