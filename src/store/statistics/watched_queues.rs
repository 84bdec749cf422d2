//! Reads the data for the watched queues, which are the queues that have their own metric series. Reading one queue
//! costs a few index lookups, however many other queues exist.

use crate::ids::{GroupId, QueueId, TenantId};
use crate::store::Store;
use crate::store::error::{StoreResult, Timed};
use crate::store::statement::sql_file;
use crate::store::statistics::group_stats::PartitionStates;

/// Per-minute counters that are older than this many minutes are no longer exported as metrics.
pub const MINUTES_MAX: i32 = 5;
/// The maximum number of consumer groups per queue that are read for the metrics.
const GROUPS_MAX: i64 = 1_000;

/// A queue's statistics from `queen.stats`, or zeros if not computed yet. Ages are seconds by the database's clock.
#[derive(Clone, Debug, Default, PartialEq, sqlx::FromRow)]
pub struct WatchedSnapshot {
    pub queue_id: i32,
    pub name: String,
    pub retained: i64,
    pub pending: i64,
    pub leased: i64,
    pub dead_letters: i64,
    pub oldest_pending_age: f64,
    /// Seconds since these statistics were computed, or `None` if they never were.
    pub age: Option<f64>,
}

/// A consumer group of a queue for which per-queue metrics are exported.
#[derive(Clone, Debug, sqlx::FromRow)]
pub struct WatchedGroup {
    #[sqlx(try_from = "i32")]
    pub id: GroupId,
    #[sqlx(try_from = "i32")]
    pub queue_id: QueueId,
    pub queue: String,
    #[sqlx(rename = "group_name")]
    pub group: String,
    /// Seconds since the figures were last known to be current. If this is `None`, the group has not been counted yet.
    pub age: Option<f64>,
    /// The number of messages that the group has not completed, and the age of the oldest, or 0.
    pub lag: i64,
    pub lag_seconds: f64,
    /// The messages that wait only for a consumer, and their longest wait.
    pub deliverable: i64,
    pub deliverable_seconds: f64,
    pub running: i64,
    #[sqlx(flatten)]
    pub partitions: PartitionStates,
}

/// The activity of one queue on all brokers during one minute.
#[derive(Clone, Debug, Default, PartialEq, sqlx::FromRow)]
pub struct WatchedMinute {
    pub queue_id: i32,
    /// Seconds since this minute began.
    pub age: f64,
    pub push_requests: i64,
    pub push_messages: i64,
    pub pop_messages: i64,
    pub pop_empty: i64,
    pub ack_success: i64,
    pub ack_failed: i64,
    pub transactions: i64,
    pub conflated: i64,
    pub lag_ms_avg: f64,
    pub lag_ms_max: i64,
    pub parked: f64,
}

impl Store {
    /// Reads the precomputed statistics of the named queues. Names that do not exist are skipped.
    pub async fn watched_snapshots(&self, tenant: TenantId, names: &[String]) -> StoreResult<Vec<WatchedSnapshot>> {
        sqlx::query_as(
            "SELECT q.id AS queue_id, u.name, coalesce(s.appended - s.evicted, 0) AS retained, \
               coalesce(s.pending, 0) AS pending, coalesce(s.processing, 0) AS leased, \
               coalesce(s.dead_letters, 0) AS dead_letters, \
               coalesce(greatest(extract(epoch FROM clock_timestamp() - s.oldest_pending_at), 0), 0)::float8 \
                 AS oldest_pending_age, \
               extract(epoch FROM clock_timestamp() - s.computed_at)::float8 AS age \
             FROM unnest($1::text[]) AS u (name) \
             CROSS JOIN LATERAL (SELECT q.id FROM queen.queues q \
               WHERE q.tenant = $2 AND q.name = u.name LIMIT 1) q \
             LEFT JOIN LATERAL (SELECT * FROM queen.stats s WHERE s.queue_id = ANY (ARRAY[q.id]) LIMIT 1) s ON true",
        )
        .bind(names)
        .bind(tenant.0)
        .fetch_all(&self.pool)
        .timed("watched queues")
        .await
    }

    /// Returns each queue's counters for the latest completed minute within the last [`MINUTES_MAX`] minutes. If a
    /// queue has no such row, its row for the current minute is used. A broker saves that row early when it shuts down.
    pub async fn watched_minutes(&self, queues: &[QueueId]) -> StoreResult<Vec<WatchedMinute>> {
        sqlx::query_as(sql_file!("watched_minutes"))
            .bind(queues.iter().map(|queue| queue.0).collect::<Vec<_>>())
            .bind(MINUTES_MAX - 1)
            .bind(crate::store::statistics::minutes::WRITTEN_WITHIN_SECONDS)
            .fetch_all(&self.pool)
            .timed("watched queues")
            .await
    }

    /// Lists the consumer groups of these queues with their stored figures, up to [`GROUPS_MAX`] per queue.
    pub async fn watched_groups(&self, queues: &[QueueId]) -> StoreResult<Vec<WatchedGroup>> {
        sqlx::query_as(
            "SELECT g.id, u.queue_id, q.name AS queue, g.name AS group_name, coalesce(s.lag, 0) AS lag, \
               coalesce(s.running, 0) AS running, states.*, date_part('epoch', statement_timestamp() - v.at) AS age, \
               greatest(date_part('epoch', v.at - s.oldest_at), 0) AS lag_seconds, \
               greatest(date_part('epoch', v.at - CASE WHEN states.deliverable > 0 THEN s.deliverable_at END), 0) AS deliverable_seconds \
             FROM unnest($1::int[]) AS u (queue_id) CROSS JOIN LATERAL (SELECT * FROM queen.queues WHERE id = u.queue_id OFFSET 0) q \
             CROSS JOIN LATERAL (SELECT * FROM queen.consumer_groups g WHERE g.queue_id = ANY (ARRAY[u.queue_id]) \
               ORDER BY g.queue_id, g.name LIMIT $2) g \
             LEFT JOIN LATERAL (SELECT * FROM queen.group_stats WHERE group_id = g.id OFFSET 0) s ON true \
             CROSS JOIN LATERAL (SELECT * FROM queen.valid_at(u.queue_id, s.counted_at) OFFSET 0) v CROSS JOIN queen.group_states(q, g, s) states",
        )
        .bind(queues.iter().map(|queue| queue.0).collect::<Vec<_>>())
        .bind(GROUPS_MAX)
        .fetch_all(&self.pool)
        .timed("watched queues")
        .await
    }

    /// Returns the tenant's `limit` queues with the largest backlogs, plus its `limit` queues with the oldest backlogs,
    /// according to `queen.stats`. Only the top thousand queues across all tenants are considered.
    pub async fn queues_furthest_behind(&self, tenant: TenantId, limit: usize) -> StoreResult<Vec<QueueId>> {
        let ids: Vec<i32> = sqlx::query_scalar(
            "(SELECT id AS furthest_behind \
               FROM (SELECT queue_id AS id FROM queen.stats WHERE pending > 0 ORDER BY pending DESC LIMIT 1000) s \
               WHERE (SELECT q.tenant FROM queen.queues q WHERE q.id = s.id) = $2 LIMIT $1) \
             UNION (SELECT id FROM (SELECT queue_id AS id FROM queen.stats WHERE pending > 0 ORDER BY oldest_pending_at LIMIT 1000) s \
               WHERE (SELECT q.tenant FROM queen.queues q WHERE q.id = s.id) = $2 LIMIT $1)",
        )
        .bind(limit as i64)
        .bind(tenant.0)
        .fetch_all(&self.pool)
        .timed("watched queues")
        .await?;
        Ok(ids.into_iter().map(QueueId).collect())
    }

    pub async fn queue_names(&self, tenant: TenantId, queues: &[QueueId]) -> StoreResult<Vec<String>> {
        sqlx::query_scalar("SELECT name FROM queen.queues WHERE id = ANY($1) AND (tenant = $2) IS TRUE")
            .bind(queues.iter().map(|queue| queue.0).collect::<Vec<_>>())
            .bind(tenant.0)
            .fetch_all(&self.pool)
            .timed("watched queues")
            .await
    }

    /// Returns the number of dead letters in all queues, from the precomputed counts in `queen.stats`.
    pub async fn dead_letter_depth(&self) -> StoreResult<i64> {
        sqlx::query_scalar("SELECT coalesce(sum(dead_letters), 0)::bigint FROM queen.stats WHERE dead_letters > 0")
            .fetch_one(&self.pool)
            .timed("watched queues")
            .await
    }
}
