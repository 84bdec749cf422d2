//! Reads whether a consumer group has finished or unfinished messages. Each statement reads a bounded part of a queue.

use std::time::Duration;

use super::groups::TEST_GROUP;
use crate::ids::{GroupId, PartitionId, QUEUE_MODE_GROUP, QueueId, TenantId};
use crate::store::Store;
use crate::store::catalog::labels::Labels;
use crate::store::error::{StoreResult, Timed};
use crate::store::statement::sql_file;

const DURING: &str = "reading a group's progress";
/// The number of partitions, or of timers, that a statement reads for each queue.
pub const SAMPLE: i64 = 1000;

const HAS_STAGED: &str = "SELECT EXISTS (SELECT FROM unnest($2::text[]) AS u (queue) \
     WHERE (SELECT true FROM queen.staged_messages WHERE tenant = $1 AND queue = u.queue LIMIT 1) \
       OR (SELECT true FROM queen.staged_timers WHERE tenant = $1 AND queue = u.queue LIMIT 1))";

/// Reads only the rows of the last 10,000 transactions, because deleted ones pile up beside an old snapshot.
const HAS_STAGED_ACKS: &str = "SELECT (SELECT true FROM queen.staged_acks WHERE group_id = ANY (ARRAY( \
       SELECT (SELECT id FROM queen.consumer_groups WHERE queue_id = u.id AND name = $2) FROM unnest($1::int[]) AS u (id))) \
       AND writer > greatest(pg_snapshot_xmax(pg_current_snapshot())::text::bigint - 10000, 0)::text::xid8 \
     ORDER BY writer DESC, id DESC LIMIT 1) IS NOT NULL";

/// A schedule never ends, so it does not count. More timers than the sample may hide one that does.
const HAS_DELAYED: &str = "SELECT EXISTS (SELECT FROM unnest($2::text[]) AS u (queue), \
       LATERAL (SELECT count(*) > $3 OR bool_or(repeat IS NULL) AS is_delayed FROM ( \
         SELECT repeat FROM queen.timers WHERE tenant = $1 AND queue = u.queue LIMIT $3 + 1) t) s WHERE s.is_delayed)";

const SAMPLE_QUEUES: &str = "SELECT u.id AS queue, r.id AS \"group\", s.* FROM unnest($1::int[]) AS u (id) \
     LEFT JOIN LATERAL (SELECT id FROM queen.consumer_groups WHERE queue_id = u.id AND name = $2 OFFSET 0) r ON true \
     CROSS JOIN LATERAL (SELECT count(*) < $3 AS is_whole, \
         bool_or(p.last_offset >= p.log_start AND (c.committed >= p.last_offset) IS NOT TRUE) IS TRUE AS has_unfinished \
       FROM (SELECT * FROM queen.log_partitions WHERE queue_id = u.id ORDER BY name LIMIT $3) p \
       LEFT JOIN queen.position_of(r.id, p.id, p.log_start, p.last_offset, p.last_write_at) c ON true) s";

const HAS_UNFINISHED: &str = "SELECT EXISTS (SELECT FROM unnest($2::bigint[]) AS u (id) CROSS JOIN queen.partition_by_id(u.id) p \
     LEFT JOIN queen.position_of($1, p.id, p.log_start, p.last_offset, p.last_write_at) c ON true \
     WHERE p.last_offset >= p.log_start AND (c.committed >= p.last_offset) IS NOT TRUE)";

/// What the first partitions of a queue show about a group.
#[derive(Debug, sqlx::FromRow)]
pub struct QueueSample {
    #[sqlx(try_from = "i32")]
    pub queue: QueueId,
    group: Option<i32>,
    /// Whether the queue has no further partitions.
    pub is_whole: bool,
    pub has_unfinished: bool,
}

impl QueueSample {
    pub fn group(&self) -> Option<GroupId> {
        self.group.map(GroupId)
    }
}

fn ids(queues: &[QueueId]) -> Vec<i32> {
    queues.iter().map(|queue| queue.0).collect()
}

impl Store {
    /// Returns the names of the queues with these labels that have staged messages or timers, whether or not they exist.
    pub async fn awaited_queues(&self, labels: &Labels) -> StoreResult<Vec<String>> {
        let query = sqlx::query_scalar(sql_file!("awaited_queues"))
            .bind(labels.tenant.0)
            .bind(&labels.namespace)
            .bind(&labels.task);
        query.fetch_all(&self.pool).timed(DURING).await
    }

    /// Whether SQL has committed a message or a change of a timer for one of the queues, which no broker has stored yet.
    pub async fn has_staged(&self, tenant: TenantId, queues: &[String]) -> StoreResult<bool> {
        sqlx::query_scalar(HAS_STAGED).bind(tenant.0).bind(queues).fetch_one(&self.pool).timed(DURING).await
    }

    /// Whether the group has committed a `queen.ack` on one of the queues, of which no broker has learned yet.
    pub async fn has_staged_acks(&self, queues: &[QueueId], group: &str) -> StoreResult<bool> {
        sqlx::query_scalar(HAS_STAGED_ACKS).bind(ids(queues)).bind(group).fetch_one(&self.pool).timed(DURING).await
    }

    pub async fn has_delayed(&self, tenant: TenantId, queues: &[String]) -> StoreResult<bool> {
        let query = sqlx::query_scalar(HAS_DELAYED).bind(tenant.0).bind(queues).bind(SAMPLE);
        query.fetch_one(&self.pool).timed(DURING).await
    }

    pub async fn sample_queues(&self, queues: &[QueueId], group: &str) -> StoreResult<Vec<QueueSample>> {
        let query = sqlx::query_as(SAMPLE_QUEUES).bind(ids(queues)).bind(group).bind(SAMPLE);
        query.fetch_all(&self.pool).timed(DURING).await
    }

    pub async fn has_unfinished(&self, group: GroupId, partitions: &[PartitionId]) -> StoreResult<bool> {
        let partitions: Vec<i64> = partitions.iter().map(|partition| partition.0).collect();
        sqlx::query_scalar(HAS_UNFINISHED).bind(group.0).bind(partitions).fetch_one(&self.pool).timed(DURING).await
    }

    /// Finds a queue on which `group` is new, and another group that has finished messages which the queue still holds. That
    /// group must be older than `age`. Without an age, it must be the default group of an unordered queue.
    pub async fn queue_with_finished_jobs(
        &self,
        queues: &[QueueId],
        group: &str,
        age: Option<Duration>,
    ) -> StoreResult<Option<(String, String)>> {
        let query = sqlx::query_as(sql_file!("finished_jobs"))
            .bind(ids(queues))
            .bind(group)
            .bind(QUEUE_MODE_GROUP)
            .bind(SAMPLE);
        let query = query.bind(age.map(|age| age.as_secs_f64())).bind(TEST_GROUP);
        query.fetch_optional(&self.pool).timed(DURING).await
    }
}
