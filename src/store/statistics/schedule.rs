//! Records in `queen.censuses` which queues are due for a census. A queue without a row there counts as small.

use std::collections::BTreeSet;
use std::time::Duration;

use chrono::{DateTime, Utc};

use crate::ids::{GroupId, QueueId, TenantId};
use crate::store::Store;
use crate::store::error::{StoreResult, Timed};
use crate::store::statement::sql_file;

const DURING: &str = "paging queues";
/// A queue of at most this cost is small. Small queues share their statements, and have no mark.
pub const SMALL_COST_MAX: i64 = 200;
/// One sweep visits this many queues, and returns small ones of this cost in sum.
const SWEEP_QUEUES_MAX: i64 = 1_000;
const SWEEP_COST_MAX: i64 = 8_000;

/// A queue, and what its census is expected to cost. The unit is one pair of partition and group.
#[derive(Clone, Copy, Debug, sqlx::FromRow)]
pub struct Due {
    #[sqlx(rename = "queue_id", try_from = "i32")]
    pub queue: QueueId,
    pub cost: i64,
}

#[derive(Debug)]
pub struct DueQueues {
    /// Longest due first, but those that only await their full pass come last.
    pub due: Vec<Due>,
    /// Whether any queue, due or not, costs more than the given cost, and when such a queue was last counted.
    pub has_costlier: bool,
    pub costlier_counted_at: Option<DateTime<Utc>>,
}

#[derive(Clone, Copy, Debug, sqlx::FromRow)]
pub struct QueueWithGroups {
    #[sqlx(flatten)]
    pub due: Due,
    /// Whether every group has a stored result.
    pub has_results: bool,
}

#[derive(Debug, Default)]
pub struct Changes {
    pub queues: BTreeSet<QueueId>,
    /// These stand for their queues.
    pub groups: BTreeSet<GroupId>,
    /// The queues whose jobs or dead letters an operator has changed. No earlier count of their dead letters is reused.
    pub edited: BTreeSet<QueueId>,
}

impl Changes {
    pub fn is_empty(&self) -> bool {
        self.queues.is_empty() && self.groups.is_empty() && self.edited.is_empty()
    }
}

impl Store {
    /// Marks queues as due. None of the changes is more than `age` old.
    pub async fn mark_due(&self, changes: &Changes, age: Duration) -> StoreResult<()> {
        let query = sqlx::query(
            "INSERT INTO queen.censuses AS m (queue_id, changes, edits, due_at) \
             SELECT id, 1, max(edits), now() - make_interval(secs => $4) FROM ( \
               SELECT unnest($1::int[]) AS id, 0 AS edits UNION ALL SELECT unnest($2::int[]), 1 \
               UNION ALL SELECT queue_id, 0 FROM queen.consumer_groups WHERE id = ANY ($3::int[])) u \
             WHERE (SELECT id FROM queen.queues WHERE id = u.id) IS NOT NULL GROUP BY id ORDER BY id \
             ON CONFLICT (queue_id) DO UPDATE SET changes = m.changes + 1, edits = m.edits + excluded.edits, \
               due_at = least(nullif(m.due_at, m.full_pass_at), excluded.due_at), \
               reuse_until = CASE WHEN excluded.edits = 0 THEN m.reuse_until END",
        );
        let ids = |queues: &BTreeSet<QueueId>| queues.iter().map(|queue| queue.0).collect::<Vec<_>>();
        let query = query.bind(ids(&changes.queues)).bind(ids(&changes.edited));
        let query = query.bind(changes.groups.iter().map(|group| group.0).collect::<Vec<_>>()).bind(age.as_secs_f64());
        query.execute(&self.claims).timed(DURING).await.map(drop)
    }

    /// Records the cost of queues that were not counted, and puts them behind the other due queues. Their stored
    /// results no longer count as current.
    pub async fn defer_queues(&self, queues: &[Due]) -> StoreResult<()> {
        let query = sqlx::query(
            "INSERT INTO queen.censuses AS m (queue_id, cost, due_at) \
             SELECT id, cost, now() FROM unnest($1::int[], $2::bigint[]) AS u (id, cost) ORDER BY id \
             ON CONFLICT (queue_id) DO UPDATE SET cost = excluded.cost, due_at = now(), is_deferred = true",
        );
        let (ids, costs): (Vec<i32>, Vec<i64>) = queues.iter().map(|due| (due.queue.0, due.cost)).unzip();
        query.bind(ids).bind(costs).execute(&self.claims).timed(DURING).await.map(drop)
    }

    pub async fn due_queues_up_to(&self, cost_max: i64) -> StoreResult<DueQueues> {
        self.due_censuses(cost_max, false).await
    }

    pub async fn due_queues_above(&self, cost: i64) -> StoreResult<DueQueues> {
        self.due_censuses(cost, true).await
    }

    async fn due_censuses(&self, cost: i64, is_above: bool) -> StoreResult<DueQueues> {
        let query = sqlx::query_as(sql_file!("due_queues")).bind(cost).bind(is_above);
        let (ids, costs, has_costlier, costlier_counted_at): (Vec<i32>, Vec<i64>, _, _) =
            query.fetch_one(&self.pool).timed(DURING).await?;
        let due = ids.into_iter().zip(costs).map(|(id, cost)| Due { queue: QueueId(id), cost }).collect();
        Ok(DueQueues { due, has_costlier, costlier_counted_at })
    }

    /// Continues the sweep of the turn `name` after this queue id.
    pub async fn sweep_queues(&self, name: &str, after: i32) -> StoreResult<Vec<Due>> {
        let query =
            sqlx::query_as(sql_file!("sweep")).bind(name).bind(after).bind(SWEEP_QUEUES_MAX).bind(SWEEP_COST_MAX);
        query.bind(SMALL_COST_MAX).fetch_all(&self.claims).timed(DURING).await
    }

    /// Returns the next queues in id order, except those that are write-protected for a tenant move.
    pub async fn queues_after(&self, after: i32) -> StoreResult<Vec<Due>> {
        let sql = "SELECT id AS queue_id, coalesce((SELECT cost FROM queen.censuses WHERE queue_id = id), 0) AS cost \
                   FROM queen.queues WHERE id > $1 AND NOT fenced ORDER BY id LIMIT 1000";
        sqlx::query_as(sql).bind(after).fetch_all(&self.pool).timed(DURING).await
    }

    /// Returns the queues with a backlog that cost at most `cost_max`, those with the oldest statistics first.
    pub async fn queues_with_backlog(&self, cost_max: i64) -> StoreResult<Vec<Due>> {
        let sql = "SELECT queue_id, cost FROM (SELECT queue_id, computed_at AS recounted_at, \
                     coalesce((SELECT cost FROM queen.censuses m WHERE m.queue_id = s.queue_id), 0) AS cost \
                   FROM queen.stats s WHERE pending > 0) s \
                   WHERE cost <= $1 AND (SELECT NOT fenced FROM queen.queues WHERE id = queue_id) ORDER BY recounted_at LIMIT 1000";
        sqlx::query_as(sql).bind(cost_max).fetch_all(&self.pool).timed(DURING).await
    }

    /// Returns the tenant's queues that have groups: the due ones first, and then the cheapest.
    pub async fn queues_with_groups(&self, tenant: TenantId) -> StoreResult<Vec<QueueWithGroups>> {
        let sql = "SELECT q.id AS queue_id, coalesce(m.cost, 0) AS cost, g.has_results FROM queen.queues q \
                   CROSS JOIN LATERAL (SELECT bool_and((SELECT true FROM queen.group_stats WHERE group_id = g.id) IS TRUE) AS has_results \
                     FROM (SELECT id FROM queen.consumer_groups g WHERE g.queue_id = ANY (ARRAY[q.id]) ORDER BY g.queue_id, g.name OFFSET 0) g \
                     HAVING count(*) > 0) g \
                   LEFT JOIN LATERAL (SELECT cost, due_at FROM queen.censuses WHERE queue_id = q.id OFFSET 0) m ON true \
                   WHERE q.tenant = $1 ORDER BY (m.due_at <= now()) IS NOT TRUE, m.cost";
        sqlx::query_as(sql).bind(tenant.0).fetch_all(&self.pool).timed("listing groups").await
    }
}
