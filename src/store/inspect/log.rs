//! Queries on the offset ranges of partitions, for readers that take no lease.

use chrono::{DateTime, Utc};

use crate::ids::{NAME_BYTES_MAX, Offset, PartitionId, QueueId, TenantId};
use crate::store::Store;
use crate::store::error::{StoreResult, Timed};
use crate::store::inspect::messages::ListedPartition;

/// The offset range of a partition. Both offsets are 0 if the partition does not exist.
#[derive(Clone, Copy, Debug)]
pub struct LogEnds {
    /// `None` if the queue does not exist.
    pub queue: Option<QueueId>,
    /// `None` if the partition does not exist.
    pub partition: Option<PartitionId>,
    /// The oldest retained offset.
    pub start: Offset,
    /// The offset that the next message will get.
    pub end: Offset,
}

/// Selects a tenant's recently written partitions, optionally by queue and partition name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct WrittenFilter {
    pub tenant: TenantId,
    pub queue: Option<String>,
    pub partition: Option<String>,
    /// Only partitions that were written at or after this time are included.
    pub since: DateTime<Utc>,
}

#[derive(Clone, Debug, sqlx::FromRow)]
pub struct WrittenPartition {
    #[sqlx(flatten)]
    pub place: ListedPartition,
    /// The offset of the partition's newest message.
    #[sqlx(try_from = "i64")]
    pub last_offset: Offset,
}

/// A partition with the backlog of the consumer group that is furthest behind in it.
#[derive(Clone, Debug, sqlx::FromRow)]
pub struct BackloggedPartition {
    #[sqlx(try_from = "i64")]
    pub id: PartitionId,
    pub queue: String,
    pub name: String,
    pub pending: i64,
    pub processing: i64,
    /// The age of the oldest pending message.
    pub lag_seconds: Option<i64>,
}

/// Turns an optional name filter into `BETWEEN` bounds; `None` covers all names. A generic plan can use an index for
/// `BETWEEN`, but not for `$1 IS NULL OR name = $1`.
fn range_of(name: Option<&str>) -> (&str, String) {
    name.map_or_else(|| ("", char::MAX.to_string().repeat(NAME_BYTES_MAX / 4)), |name| (name, name.to_owned()))
}

impl Store {
    /// Returns the offset range of each (queue, partition), in the given order. A missing partition has an empty range
    /// at the offset where it would start.
    pub async fn log_ends(&self, tenant: TenantId, names: &[(&str, &str)]) -> StoreResult<Vec<LogEnds>> {
        let (queues, partitions): (Vec<&str>, Vec<&str>) = names.iter().copied().unzip();
        let rows: Vec<(Option<i32>, Option<i64>, i64, i64)> = sqlx::query_as(
            "SELECT q.id, p.id, coalesce(p.log_start, q.initial_offset, 0), coalesce(p.last_offset + 1, q.initial_offset, 0) \
             FROM unnest($2::text[], $3::text[]) WITH ORDINALITY AS u (queue, name, nth) \
             LEFT JOIN LATERAL (SELECT id, initial_offset FROM queen.queues q WHERE q.tenant = $1 AND q.name = u.queue LIMIT 1) q ON true \
             LEFT JOIN queen.partition_by_name(q.id, u.name) p ON true ORDER BY u.nth",
        )
        .bind(tenant.0)
        .bind(queues)
        .bind(partitions)
        .fetch_all(&self.pool)
        .timed("finding a partition")
        .await?;
        let ends = rows.into_iter().map(|(queue, partition, start, end)| LogEnds {
            queue: queue.map(QueueId),
            partition: partition.map(PartitionId),
            start: Offset(start),
            end: Offset(end),
        });
        Ok(ends.collect())
    }

    /// For each partition, the offset and commit time of the first retained message that was committed at or after the
    /// given time.
    pub async fn first_offsets(
        &self,
        wanted: &[(Option<PartitionId>, DateTime<Utc>)],
    ) -> StoreResult<Vec<Option<(Offset, DateTime<Utc>)>>> {
        let (ids, instants): (Vec<_>, Vec<_>) = wanted.iter().map(|(id, at)| (id.map(|id| id.0), *at)).unzip();
        let rows: Vec<(Option<i64>, Option<DateTime<Utc>>)> = sqlx::query_as(
            "SELECT s.base_offset, s.created_at FROM unnest($1::bigint[], $2::timestamptz[]) WITH ORDINALITY AS u (id, at, nth) \
             LEFT JOIN LATERAL (SELECT queen.last_skipped(p.id, p.log_start, p.last_offset, u.at, NULL, NULL) AS skipped \
               FROM queen.log_partitions p WHERE p.id = u.id AND p.last_write_at >= u.at LIMIT 1) p ON true \
             LEFT JOIN LATERAL (SELECT s.base_offset, s.created_at FROM queen.log_segments s \
               WHERE s.partition_id = u.id AND s.base_offset > p.skipped ORDER BY s.base_offset LIMIT 1) s ON true \
             ORDER BY u.nth",
        )
        .bind(ids)
        .bind(instants)
        .fetch_all(&self.pool)
        .timed("finding a message")
        .await?;
        Ok(rows.into_iter().map(|(offset, at)| offset.map(Offset).zip(at)).collect())
    }

    /// Lists up to `limit` recently written partitions, ordered by (queue, partition) name and starting at `first`.
    /// `last_write_at` has no index, so the query also has to read the partitions that it filters out.
    pub async fn written_partitions(
        &self,
        written: &WrittenFilter,
        first: (&str, &str),
        limit: usize,
    ) -> StoreResult<Vec<WrittenPartition>> {
        let (queues, partitions) = (range_of(written.queue.as_deref()), range_of(written.partition.as_deref()));
        sqlx::query_as(
            "SELECT p.id, p.name, q.name AS queue_name, q.namespace, q.task, q.priority, p.last_write_at, p.last_offset \
             FROM (SELECT * FROM queen.queues q WHERE q.tenant = $1 AND q.name BETWEEN $2 AND $3 ORDER BY q.name OFFSET 0) q \
             CROSS JOIN LATERAL (SELECT * FROM queen.log_partitions p WHERE p.queue_id = q.id \
               AND p.name BETWEEN CASE WHEN q.name = $6 THEN $7 ELSE $4 END AND $5 \
               AND p.last_write_at >= $8 AND p.last_offset >= p.log_start ORDER BY p.name LIMIT $9) p LIMIT $9",
        )
        .bind(written.tenant.0)
        .bind(queues.0.max(first.0))
        .bind(&queues.1)
        .bind(partitions.0)
        .bind(&partitions.1)
        .bind(first.0)
        .bind(partitions.0.max(first.1))
        .bind(written.since)
        .bind(limit as i64)
        .fetch_all(&self.pool)
        .timed("finding recent partitions")
        .await
    }

    /// Returns the `limit` partitions with the largest backlogs. If `queue` is `None`, only the `limit` queues with the
    /// largest backlogs in `queen.stats` are searched.
    pub async fn lagging_partitions(
        &self,
        tenant: TenantId,
        queue: Option<&str>,
        limit: i64,
    ) -> StoreResult<Vec<BackloggedPartition>> {
        let queues = range_of(queue);
        let query = sqlx::query_as(
            "SELECT x.*, (SELECT greatest(floor(extract(epoch FROM statement_timestamp() - s.created_at)), 0)::bigint \
                 FROM queen.log_segments s WHERE x.pending > 0 AND s.partition_id = x.id AND s.base_offset <= x.done + 1 \
                 ORDER BY s.base_offset DESC LIMIT 1) AS lag_seconds \
             FROM (SELECT p.id, q.name AS queue, p.name, w.pending, w.done, w.processing \
               FROM (SELECT q.id, q.name FROM queen.queues q WHERE q.tenant = $1 AND q.name BETWEEN $2 AND $3 \
                 ORDER BY (SELECT s.pending FROM queen.stats s WHERE s.queue_id = q.id) DESC NULLS LAST LIMIT $4) q \
               CROSS JOIN LATERAL (SELECT * FROM queen.log_partitions p WHERE p.queue_id = q.id OFFSET 0) p \
               CROSS JOIN queen.partition_backlog(p.queue_id, NULL, p.id, p.log_start, p.last_offset, p.last_write_at) w \
               ORDER BY w.pending DESC, q.name, p.name LIMIT $4) x ORDER BY x.pending DESC, x.queue, x.name",
        );
        self.read_with_long_timeout(
            query.bind(tenant.0).bind(queues.0).bind(queues.1).bind(limit),
            "listing partitions",
        )
        .await
    }
}
