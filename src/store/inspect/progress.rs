//! Reads whether a consumer group has finished or unfinished messages. Each statement reads a bounded part of a queue.

use std::time::Duration;

use super::groups::TEST_GROUP;
use crate::ids::{GroupId, PartitionId, QUEUE_MODE_GROUP, QueueId, TenantId};
use crate::store::catalog::labels::Labels;
use crate::store::catalog::positions::position_of;
use crate::store::error::{StoreResult, Timed};
use crate::store::{Store, newest};

const DURING: &str = "reading a group's progress";
/// The number of partitions, or of timers, that a statement reads for each queue.
pub const SAMPLE: i64 = 1000;

/// An SQL condition: partition `p` has a message that is unfinished at the position `c`, which may be NULL.
macro_rules! is_unfinished {
    () => {
        "p.last_offset >= p.log_start AND (c.committed >= p.last_offset) IS NOT TRUE"
    };
}

/// A recursive query `$name` for the distinct queue names of tenant `$1` in a table, with one index lookup for each.
macro_rules! queues_in {
    ($name:literal, $table:literal) => {
        concat!(
            $name,
            " (queue) AS ((SELECT queue::text COLLATE \"C\" FROM ",
            $table,
            " t WHERE t.tenant = $1 ORDER BY t.queue LIMIT 1) UNION ALL SELECT n.queue::text COLLATE \"C\" FROM ",
            $name,
            " d, LATERAL (SELECT queue FROM ",
            $table,
            " WHERE tenant = $1 AND queue > d.queue ORDER BY queue LIMIT 1) n)"
        )
    };
}

/// A queue that does not exist yet will get its labels from its name.
const AWAITED_QUEUES: &str = concat!(
    "WITH RECURSIVE ",
    queues_in!("staged", "queen.staged_messages"),
    ", ",
    queues_in!("timed", "queen.timers"),
    ", ",
    queues_in!("changed", "queen.staged_timers"),
    " SELECT u.queue FROM (SELECT queue FROM staged UNION SELECT queue FROM timed UNION SELECT queue FROM changed) u \
       LEFT JOIN LATERAL (SELECT namespace, task FROM queen.queues WHERE tenant = $1 AND name = u.queue LIMIT 1) q ON true \
     WHERE ($2::text IS NULL OR coalesce(q.namespace, split_part(u.queue, '.', 1)) = $2) \
       AND ($3::text IS NULL OR coalesce(q.task, split_part(u.queue, '.', 2)) = $3)"
);

const HAS_STAGED: &str = "SELECT EXISTS (SELECT FROM unnest($2::text[]) AS u (queue) \
     WHERE (SELECT true FROM queen.staged_messages WHERE tenant = $1 AND queue = u.queue LIMIT 1) \
       OR (SELECT true FROM queen.staged_timers WHERE tenant = $1 AND queue = u.queue LIMIT 1))";

/// A schedule never ends, so it does not count. More timers than the sample may hide one that does.
const HAS_DELAYED: &str = "SELECT EXISTS (SELECT FROM unnest($2::text[]) AS u (queue), \
       LATERAL (SELECT count(*) > $3 OR bool_or(repeat IS NULL) AS is_delayed FROM ( \
         SELECT repeat FROM queen.timers WHERE tenant = $1 AND queue = u.queue LIMIT $3 + 1) t) s WHERE s.is_delayed)";

const SAMPLE_QUEUES: &str = concat!(
    "SELECT u.id AS queue, r.id AS \"group\", s.* FROM unnest($1::int[]) AS u (id) \
     LEFT JOIN LATERAL (SELECT id FROM queen.consumer_groups WHERE queue_id = u.id AND name = $2 OFFSET 0) r ON true \
     CROSS JOIN LATERAL (SELECT count(*) < $3 AS is_whole, bool_or(",
    is_unfinished!(),
    ") IS TRUE AS has_unfinished \
       FROM (SELECT * FROM queen.log_partitions WHERE queue_id = u.id ORDER BY name LIMIT $3) p LEFT JOIN LATERAL ",
    position_of!("r.id"),
    " c ON true) s"
);

const HAS_UNFINISHED: &str = concat!(
    "SELECT EXISTS (SELECT FROM unnest($2::bigint[]) AS u (id) CROSS JOIN LATERAL (SELECT * FROM queen.log_partitions WHERE",
    newest!("id", "u.id"),
    ") p LEFT JOIN LATERAL ",
    position_of!("$1"),
    " c ON true WHERE ",
    is_unfinished!(),
    ")"
);

/// In a queue with more partitions than the sample, a group counts as soon as it has popped. Only a queue's 100 oldest
/// groups are read.
const WOULD_REPEAT: &str = concat!(
    "SELECT q.name, r.name FROM unnest($1::int[]) AS u (id), \
       LATERAL (SELECT name, ordered FROM queen.queues WHERE id = u.id \
         AND (SELECT mode FROM queen.consumer_groups WHERE queue_id = u.id AND name = $2) IS NULL OFFSET 0) q, \
       LATERAL (SELECT * FROM (SELECT id, name, coalesce(registered_at, created_at) AS began_at FROM queen.consumer_groups \
           WHERE queue_id + 0 = u.id AND mode IS NOT NULL AND name <> $6 OFFSET 0) known \
         WHERE coalesce(date_part('epoch', statement_timestamp() - began_at) > $5, NOT q.ordered AND name = $3) \
         ORDER BY began_at LIMIT 100) r, \
       LATERAL (SELECT count(*) > $4 OR bool_or(p.last_offset >= p.log_start AND greatest(c.net_position, c.committed) >= p.log_start \
           AND c.total_consumed IS DISTINCT FROM 0) AS has_finished \
         FROM (SELECT * FROM queen.log_partitions WHERE queue_id = u.id ORDER BY name LIMIT $4 + 1) p LEFT JOIN LATERAL ",
    position_of!("r.id"),
    " c ON true WHERE r.id IS NOT NULL) s WHERE s.has_finished LIMIT 1"
);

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
        let query = sqlx::query_scalar(AWAITED_QUEUES).bind(labels.tenant.0).bind(&labels.namespace).bind(&labels.task);
        query.fetch_all(&self.pool).timed(DURING).await
    }

    /// Whether SQL has committed a message or a change of a timer for one of the queues, which no broker has stored yet.
    pub async fn has_staged(&self, tenant: TenantId, queues: &[String]) -> StoreResult<bool> {
        sqlx::query_scalar(HAS_STAGED).bind(tenant.0).bind(queues).fetch_one(&self.pool).timed(DURING).await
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
        let query = sqlx::query_as(WOULD_REPEAT).bind(ids(queues)).bind(group).bind(QUEUE_MODE_GROUP).bind(SAMPLE);
        let query = query.bind(age.map(|age| age.as_secs_f64())).bind(TEST_GROUP);
        query.fetch_optional(&self.pool).timed(DURING).await
    }
}
