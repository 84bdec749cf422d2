//! Queries on queues for the admin routes. Listings of many queues read the precomputed statistics in `queen.stats`.
//! The details of a single queue are computed on request.

use chrono::{DateTime, Utc};

use crate::ids::{PartitionId, QueueId, TenantId};
use crate::store::Store;
use crate::store::catalog::queues::QueueFilter;
use crate::store::error::{StoreResult, Timed};
use crate::store::statement::sql_file;

/// A queue with its periodically computed statistics. The counts are zero until they have first been computed.
#[derive(Clone, Debug, sqlx::FromRow)]
pub struct QueueSummary {
    #[sqlx(try_from = "i32")]
    pub id: QueueId,
    pub name: String,
    /// The queue's `namespace` option, a tag for grouping queues. Empty if it is not set.
    pub namespace: String,
    /// The queue's `task` option, a second tag for grouping queues. Empty if it is not set.
    pub task: String,
    pub created_at: DateTime<Utc>,
    pub partitions: i64,
    /// The number of retained messages.
    pub total: i64,
    /// Messages that the slowest group has not completed.
    pub pending: i64,
    /// Pending messages that are under a live lease.
    pub processing: i64,
    /// Consumed messages, summed over all groups.
    pub consumed: i64,
    pub dead_letters: i64,
    /// The number of segments when the queue's size was last measured in the background.
    pub segments: i64,
    /// The number of messages in the segments counted by `segments`.
    pub segment_messages: i64,
    /// The stored size in bytes of the queue's segments.
    pub retained_bytes: i64,
    /// The age of the oldest pending message, or 0 if there is none.
    pub lag_seconds: i64,
}

/// The message counts summed over all queues with the same `namespace` option, or with the same `task` option.
#[derive(Clone, Debug, sqlx::FromRow)]
pub struct LabelSummary {
    /// The value of the queue option (`namespace` or `task`) that these queues share. Empty if they do not set it.
    pub label: String,
    pub queues: i64,
    pub partitions: i64,
    /// The number of retained messages.
    pub total: i64,
    /// Messages that the slowest group of each queue has not completed.
    pub pending: i64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Label {
    Namespace,
    Task,
}

/// The average, median, minimum and maximum of one metric across queues.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Spread {
    pub avg: i64,
    pub median: i64,
    pub min: i64,
    pub max: i64,
}

impl From<Vec<Option<f64>>> for Spread {
    /// Converts the SQL array `[avg, median, min, max]`. NULL becomes 0.
    fn from(values: Vec<Option<f64>>) -> Spread {
        let nth = |n: usize| values.get(n).copied().flatten().unwrap_or_default().round_ties_even() as i64;
        Spread { avg: nth(0), median: nth(1), min: nth(2), max: nth(3) }
    }
}

/// The totals of a set of queues.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, sqlx::FromRow)]
pub struct Overview {
    pub queues: i64,
    pub partitions: i64,
    /// The number of distinct values of the queues' `namespace` option.
    pub namespaces: i64,
    /// The number of distinct values of the queues' `task` option.
    pub tasks: i64,
    /// The number of retained messages.
    pub total: i64,
    /// Messages that the slowest group of each queue has not completed.
    pub pending: i64,
    /// Pending messages that are under a live lease.
    pub processing: i64,
    /// Retained messages that are neither pending nor dead letters.
    pub completed: i64,
    pub dead_letters: i64,
    pub leases: i64,
    /// The number of partitions with a live lease.
    pub leased_partitions: i64,
    /// The number of queues that have dead letters.
    pub dead_letter_queues: i64,
    /// The distribution of the oldest pending message's age in seconds, over the queues that have a backlog.
    #[sqlx(try_from = "Vec<Option<f64>>")]
    pub time_lag: Spread,
    /// The distribution of the number of pending messages, over the queues that have a backlog.
    #[sqlx(try_from = "Vec<Option<f64>>")]
    pub offset_lag: Spread,
    /// Seconds since the statistics of any of these queues were last computed, or -1 if they never were.
    pub stats_age: i64,
}

/// The current counts of one partition.
#[derive(Clone, Debug, sqlx::FromRow)]
pub struct PartitionDetail {
    #[sqlx(try_from = "i64")]
    pub id: PartitionId,
    pub name: String,
    pub created_at: DateTime<Utc>,
    /// The number of retained messages.
    pub total: i64,
    /// Messages that the slowest group has not completed.
    pub pending: i64,
    /// Pending messages that are under a live lease.
    pub processing: i64,
    pub dead_letters: i64,
    /// Consumed messages, summed over all groups.
    pub consumed: i64,
    /// When any consumer group last took a lease on the partition.
    pub last_lease_at: Option<DateTime<Utc>>,
    /// Commit time of the first retained segment.
    pub oldest_at: Option<DateTime<Utc>>,
    /// Commit time of the last retained segment.
    pub newest_at: Option<DateTime<Utc>>,
}

/// The backlog of one partition.
#[derive(Clone, Debug, PartialEq, Eq, sqlx::FromRow)]
pub struct PartitionDepth {
    pub name: String,
    /// Messages after the cursor.
    pub pending: i64,
    /// Pending messages that are under a live lease.
    pub processing: i64,
    /// Pending messages without a lease. On an unordered queue, this excludes those that wait for a retry.
    pub ready: i64,
}

const DEPTHS: &str = "SELECT name, sum(pending)::bigint AS pending, sum(processing)::bigint AS processing, sum(ready)::bigint AS ready FROM ( \
       SELECT p.name, w.pending, w.processing, w.ready FROM queen.ascending_page($1, $2, $3) p, \
         queen.partition_backlog(CASE WHEN $5 THEN p.queue_id END, $4, p.id, p.log_start, p.last_offset, p.last_write_at) w \
       UNION ALL SELECT s.* FROM queen.queues q, LATERAL (SELECT partition::text, count(*), 0, count(*) AS ready FROM queen.staged_messages \
         WHERE tenant = q.tenant AND queue = q.name AND partition >= coalesce($2, '') AND partition IS DISTINCT FROM $2 \
         GROUP BY partition ORDER BY staged_messages.partition LIMIT $3) s WHERE q.id = $1) d \
     GROUP BY name ORDER BY name LIMIT $3";

impl Store {
    /// Lists one page of queues in name order, with their precomputed statistics.
    pub async fn queue_summaries(
        &self,
        filter: &QueueFilter,
        limit: i64,
        offset: i64,
    ) -> StoreResult<Vec<QueueSummary>> {
        sqlx::query_as(sql_file!("queue_summaries"))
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

    /// Returns the tenant's message counts grouped by the queue option that `label` selects (`namespace` or `task`),
    /// sorted by the option's value.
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

    /// Sums the precomputed statistics of the selected queues. The cost grows with the number of queues.
    pub async fn overview(&self, filter: &QueueFilter) -> StoreResult<Overview> {
        sqlx::query_as(sql_file!("overview"))
            .bind(&filter.queue)
            .bind(&filter.namespace)
            .bind(&filter.task)
            .bind(filter.tenant.0)
            .fetch_one(&self.pool)
            .timed("overview")
            .await
    }

    /// Reads the current counts of one page of a queue's partitions, in name order.
    pub async fn partition_details(
        &self,
        queue: QueueId,
        after: Option<&str>,
        limit: i64,
    ) -> StoreResult<Vec<PartitionDetail>> {
        sqlx::query_as(
            "SELECT p.id, p.name, queen.partition_created_at(p) AS created_at, p.last_offset - p.log_start + 1 AS total, \
               w.pending, w.processing, w.consumed, w.last_lease_at, \
               (SELECT count(*) FROM queen.dead_letters d WHERE d.partition_id = p.id) AS dead_letters, \
               (SELECT s.created_at FROM queen.log_segments s WHERE s.partition_id = p.id AND s.base_offset >= p.log_start \
                ORDER BY s.base_offset LIMIT 1) AS oldest_at, \
               (SELECT s.created_at FROM queen.log_segments s WHERE s.partition_id = p.id AND s.base_offset >= p.log_start \
                ORDER BY s.base_offset DESC LIMIT 1) AS newest_at \
             FROM (SELECT * FROM queen.ascending_page($1, $2, $3)) p, \
               queen.partition_backlog(p.queue_id, NULL, p.id, p.log_start, p.last_offset, p.last_write_at) w ORDER BY p.name",
        )
        .bind(queue.0)
        .bind(after)
        .bind(limit)
        .fetch_all(&self.pool)
        .timed("listing partitions")
        .await
    }

    /// Counts a queue's segments, and stops at `limit`.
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

    /// Reads a consumer group's backlog in one page of a queue's partitions. If `group` is `None`, the slowest group is
    /// used. `Some(None)` means a group that does not exist, for which every retained message is pending.
    ///
    /// Messages from `queen.push` are pending too. The same statement counts them, so none is missed or counted twice.
    pub async fn partition_depths(
        &self,
        queue: QueueId,
        group: Option<Option<i32>>,
        after: Option<&str>,
        limit: i64,
    ) -> StoreResult<Vec<PartitionDepth>> {
        sqlx::query_as(DEPTHS)
            .bind(queue.0)
            .bind(after)
            .bind(limit)
            .bind(group.flatten())
            .bind(group.is_none())
            .fetch_all(&self.pool)
            .timed("depth")
            .await
    }

    /// Returns a consumer group's id, and whether the group reads only the newest message of each partition.
    pub async fn group_policy(&self, queue: QueueId, name: &str) -> StoreResult<Option<(i32, bool)>> {
        sqlx::query_as("SELECT id, conflation FROM queen.consumer_groups WHERE queue_id = $1 AND name = $2")
            .bind(queue.0)
            .bind(name)
            .fetch_optional(&self.pool)
            .timed("finding a group")
            .await
    }
}
