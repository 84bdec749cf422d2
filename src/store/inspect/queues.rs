//! What the admin routes read: snapshots of all queues, live rows of one.

use chrono::{DateTime, Utc};

use crate::ids::{PartitionId, QueueId, TenantId};
use crate::store::Store;
use crate::store::error::{StoreResult, Timed};
use crate::store::messages::partition_pages::page_of_partitions;
use crate::store::messages::partitions::made_at;
use crate::store::pop::auto_ack::consumed;
use crate::store::statistics::backlog::owed_by_partition;

/// Which queues; every given value must match exactly.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct QueueFilter {
    /// Whose queues.
    pub tenant: TenantId,
    /// Name.
    pub queue: Option<String>,
    /// Namespace.
    pub namespace: Option<String>,
    /// Task.
    pub task: Option<String>,
}

/// A queue with its snapshot; zeros before the first one.
#[derive(Clone, Debug, sqlx::FromRow)]
pub struct QueueSummary {
    /// Key.
    #[sqlx(try_from = "i32")]
    pub id: QueueId,
    /// Name.
    pub name: String,
    /// Namespace, `""` for none.
    pub namespace: String,
    /// Task, `""` for none.
    pub task: String,
    /// When the queue was made.
    pub created_at: DateTime<Utc>,
    /// Partitions.
    pub partitions: i64,
    /// Retained messages.
    pub total: i64,
    /// Messages above the slowest cursor.
    pub pending: i64,
    /// Of those, under a live lease.
    pub processing: i64,
    /// Log positions retired by cursors.
    pub consumed: i64,
    /// Dead letters.
    pub dead_letters: i64,
    /// Segments, as of the last pass over sizes.
    pub segments: i64,
    /// Messages in them.
    pub segment_messages: i64,
    /// Stored payload bytes in them.
    pub retained_bytes: i64,
}

/// A namespace or task with its sums.
#[derive(Clone, Debug, sqlx::FromRow)]
pub struct LabelSummary {
    /// The label, `""` for queues without one.
    pub label: String,
    /// Queues.
    pub queues: i64,
    /// Partitions.
    pub partitions: i64,
    /// Retained messages.
    pub total: i64,
    /// Messages above the slowest cursors.
    pub pending: i64,
}

/// Which label of a queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Label {
    /// Namespace.
    Namespace,
    /// Task.
    Task,
}

/// Average, median, least and most of something over the queues that have it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Spread {
    /// Mean.
    pub avg: i64,
    /// Median.
    pub median: i64,
    /// Least.
    pub min: i64,
    /// Most.
    pub max: i64,
}

impl From<Vec<Option<f64>>> for Spread {
    /// In the order of the fields; nothing counts as 0.
    fn from(values: Vec<Option<f64>>) -> Spread {
        let nth = |n: usize| values.get(n).copied().flatten().unwrap_or_default().round_ties_even() as i64;
        Spread { avg: nth(0), median: nth(1), min: nth(2), max: nth(3) }
    }
}

/// Totals over queues.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, sqlx::FromRow)]
pub struct Overview {
    /// Queues.
    pub queues: i64,
    /// Partitions.
    pub partitions: i64,
    /// Distinct namespaces.
    pub namespaces: i64,
    /// Distinct tasks.
    pub tasks: i64,
    /// Retained messages.
    pub total: i64,
    /// Messages above the slowest cursors.
    pub pending: i64,
    /// Of those, under a live lease.
    pub processing: i64,
    /// Messages that are neither pending nor dead.
    pub completed: i64,
    /// Dead letters.
    pub dead_letters: i64,
    /// Live leases.
    pub leases: i64,
    /// Partitions with a live lease.
    pub leased_partitions: i64,
    /// Queues with dead letters.
    pub dead_letter_queues: i64,
    /// Age in seconds of the oldest pending message, over queues with one.
    #[sqlx(try_from = "Vec<Option<f64>>")]
    pub time_lag: Spread,
    /// Pending messages, over queues with some.
    #[sqlx(try_from = "Vec<Option<f64>>")]
    pub offset_lag: Spread,
    /// Seconds since a snapshot was last written, -1 = never.
    pub stats_age: i64,
}

/// One partition, live.
#[derive(Clone, Debug, sqlx::FromRow)]
pub struct PartitionDetail {
    /// Key.
    #[sqlx(try_from = "i64")]
    pub id: PartitionId,
    /// Name.
    pub name: String,
    /// When it was made.
    pub created_at: DateTime<Utc>,
    /// Retained messages.
    pub total: i64,
    /// Messages above the slowest cursor.
    pub pending: i64,
    /// Of those, under a live lease.
    pub processing: i64,
    /// Dead letters.
    pub dead_letters: i64,
    /// Log positions retired by cursors.
    pub consumed: i64,
    /// Last claim of any group.
    pub last_lease_at: Option<DateTime<Utc>>,
    /// Commit time of the first retained segment.
    pub oldest_at: Option<DateTime<Utc>>,
    /// Commit time of the last retained segment.
    pub newest_at: Option<DateTime<Utc>>,
}

/// What one partition owes.
#[derive(Clone, Debug, PartialEq, Eq, sqlx::FromRow)]
pub struct PartitionDepth {
    /// Name.
    pub name: String,
    /// Messages above the cursor.
    pub pending: i64,
    /// Of those, under a live lease.
    pub processing: i64,
}

impl Store {
    /// Queues in name order, with their snapshots.
    pub async fn queue_summaries(
        &self,
        filter: &QueueFilter,
        limit: i64,
        offset: i64,
    ) -> StoreResult<Vec<QueueSummary>> {
        sqlx::query_as(
            "SELECT q.id, q.name, q.namespace, q.task, q.created_at, coalesce(s.partitions, 0) AS partitions, \
               coalesce(s.appended - s.evicted, 0) AS total, coalesce(s.pending, 0) AS pending, \
               coalesce(s.processing, 0) AS processing, coalesce(s.consumed, 0) AS consumed, \
               coalesce(s.dead_letters, 0) AS dead_letters, coalesce(s.segments, 0) AS segments, \
               coalesce(s.segment_messages, 0) AS segment_messages, coalesce(s.retained_bytes, 0) AS retained_bytes \
             FROM (SELECT id, name, namespace, task, created_at FROM queen.queues \
                   WHERE tenant = $6 AND ($1::text IS NULL OR name = $1) \
                     AND ($2::text IS NULL OR namespace = $2) AND ($3::text IS NULL OR task = $3) \
                   ORDER BY name LIMIT $4 OFFSET $5) q \
             LEFT JOIN LATERAL (SELECT * FROM queen.stats s WHERE s.queue_id = q.id LIMIT 1) s ON true ORDER BY q.name",
        )
        .bind(&filter.queue)
        .bind(&filter.namespace)
        .bind(&filter.task)
        .bind(limit)
        .bind(offset)
        .bind(filter.tenant.0)
        .fetch_all(&self.pool)
        .timed("listing queues")
        .await
    }

    /// Namespaces or tasks of all queues, in order.
    pub async fn label_summaries(&self, tenant: TenantId, label: Label) -> StoreResult<Vec<LabelSummary>> {
        sqlx::query_as(
            "SELECT CASE WHEN $1 THEN q.namespace ELSE q.task END AS label, count(*) AS queues, \
               coalesce(sum(s.partitions), 0)::bigint AS partitions, \
               coalesce(sum(s.appended - s.evicted), 0)::bigint AS total, coalesce(sum(s.pending), 0)::bigint AS pending \
             FROM queen.queues q LEFT JOIN LATERAL (SELECT * FROM queen.stats s WHERE s.queue_id = q.id LIMIT 1) s ON true \
             WHERE q.tenant = $2 GROUP BY 1 ORDER BY 1",
        )
        .bind(label == Label::Namespace)
        .bind(tenant.0)
        .fetch_all(&self.pool)
        .timed("listing labels")
        .await
    }

    /// Totals over the snapshots of these queues. Costs as much as there are queues.
    pub async fn overview(&self, filter: &QueueFilter) -> StoreResult<Overview> {
        sqlx::query_as(
            "SELECT count(*) AS queues, coalesce(sum(s.partitions), 0)::bigint AS partitions, \
               count(DISTINCT q.namespace) AS namespaces, count(DISTINCT q.task) AS tasks, \
               coalesce(sum(s.appended - s.evicted), 0)::bigint AS total, \
               coalesce(sum(s.pending), 0)::bigint AS pending, coalesce(sum(s.processing), 0)::bigint AS processing, \
               coalesce(sum(greatest(s.appended - s.evicted - s.pending - s.dead_letters, 0)), 0)::bigint AS completed, \
               coalesce(sum(s.dead_letters), 0)::bigint AS dead_letters, coalesce(sum(s.leases), 0)::bigint AS leases, \
               coalesce(sum(s.leased_partitions), 0)::bigint AS leased_partitions, \
               count(*) FILTER (WHERE s.dead_letters > 0) AS dead_letter_queues, \
               ARRAY[avg(l.age), percentile_cont(0.5) WITHIN GROUP (ORDER BY l.age), min(l.age), max(l.age)] AS time_lag, \
               ARRAY[avg(s.pending) FILTER (WHERE s.pending > 0), \
                 percentile_cont(0.5) WITHIN GROUP (ORDER BY s.pending) FILTER (WHERE s.pending > 0), \
                 min(s.pending) FILTER (WHERE s.pending > 0), max(s.pending)]::float8[] AS offset_lag, \
               coalesce(floor(extract(epoch FROM statement_timestamp() - max(s.computed_at))), -1)::bigint AS stats_age \
             FROM queen.queues q LEFT JOIN LATERAL (SELECT * FROM queen.stats s WHERE s.queue_id = q.id LIMIT 1) s ON true \
             LEFT JOIN LATERAL (SELECT greatest(extract(epoch FROM statement_timestamp() - s.oldest_pending_at), 0)::float8 \
               AS age WHERE s.oldest_pending_at IS NOT NULL) l ON true \
             WHERE q.tenant = $4 AND ($1::text IS NULL OR q.name = $1) \
               AND ($2::text IS NULL OR q.namespace = $2) AND ($3::text IS NULL OR q.task = $3)",
        )
        .bind(&filter.queue)
        .bind(&filter.namespace)
        .bind(&filter.task)
        .bind(filter.tenant.0)
        .fetch_one(&self.pool)
        .timed("overview")
        .await
    }

    /// One page of a queue's partitions in name order after `after`, live.
    pub async fn partition_details(
        &self,
        queue: QueueId,
        after: Option<&str>,
        limit: i64,
    ) -> StoreResult<Vec<PartitionDetail>> {
        sqlx::query_as(concat!(
            "SELECT p.id, p.name, ", made_at!(), " AS created_at, p.last_offset - p.log_start + 1 AS total, w.pending, \
               least(c.leased, w.pending)::bigint AS processing, c.consumed, c.last_lease_at, \
               (SELECT count(*) FROM queen.dead_letters d WHERE d.partition_id = p.id) AS dead_letters, \
               (SELECT s.created_at FROM queen.log_segments s WHERE s.partition_id = p.id AND s.base_offset >= p.log_start \
                ORDER BY s.base_offset LIMIT 1) AS oldest_at, \
               (SELECT s.created_at FROM queen.log_segments s WHERE s.partition_id = p.id AND s.base_offset >= p.log_start \
                ORDER BY s.base_offset DESC LIMIT 1) AS newest_at \
             FROM ",
            page_of_partitions!(),
            owed_by_partition!(
                concat!(
                    ", max(c.lease_acquired_at) AS last_lease_at, coalesce(sum(",
                    consumed!(),
                    "), 0)::bigint AS consumed"
                ),
                ""
            ),
            "ORDER BY p.name",
        ))
        .bind(queue.0)
        .bind(after)
        .bind(limit)
        .fetch_all(&self.pool)
        .timed("listing partitions")
        .await
    }

    /// Segments of a queue, counted up to `limit`.
    pub async fn count_segments(&self, queue: QueueId, limit: i64) -> StoreResult<i64> {
        sqlx::query_scalar(
            "SELECT count(*) FROM (SELECT 1 FROM queen.log_partitions p CROSS JOIN LATERAL (SELECT 1 FROM queen.log_segments s \
               WHERE s.partition_id = p.id AND s.base_offset >= p.log_start OFFSET 0) s \
               WHERE p.queue_id = $1 LIMIT $2) s",
        )
        .bind(queue.0)
        .bind(limit)
        .fetch_one(&self.pool)
        .timed("counting segments")
        .await
    }

    /// What one page of a queue's partitions owes: to the slowest of all groups, or to one group (`Some(None)`: a group
    /// that the queue does not know owes everything).
    pub async fn partition_depths(
        &self,
        queue: QueueId,
        group: Option<Option<i32>>,
        after: Option<&str>,
        limit: i64,
    ) -> StoreResult<Vec<PartitionDepth>> {
        sqlx::query_as(concat!(
            "SELECT p.name, w.pending, least(c.leased, w.pending)::bigint AS processing FROM ",
            page_of_partitions!(),
            owed_by_partition!("", " WHERE $4 OR c.group_id = $5"),
            "ORDER BY p.name",
        ))
        .bind(queue.0)
        .bind(after)
        .bind(limit)
        .bind(group.is_none())
        .bind(group.flatten())
        .fetch_all(&self.pool)
        .timed("depth")
        .await
    }

    /// Key and delivery policy of a group of a queue.
    pub async fn group_policy(&self, queue: QueueId, name: &str) -> StoreResult<Option<(i32, bool)>> {
        sqlx::query_as("SELECT id, conflation FROM queen.consumer_groups WHERE queue_id = $1 AND name = $2")
            .bind(queue.0)
            .bind(name)
            .fetch_optional(&self.pool)
            .timed("finding a group")
            .await
    }
}
