//! Records in `queen.censuses` which queues are due for a census. A queue without a row there counts as small.

use std::collections::BTreeSet;
use std::time::Duration;

use chrono::{DateTime, Utc};

use crate::ids::{GroupId, QueueId, TenantId};
use crate::store::Store;
use crate::store::error::{StoreResult, Timed};

const DURING: &str = "paging queues";
/// A queue of at most this cost is small. Small queues share their statements, and have no mark.
pub const SMALL_COST_MAX: i64 = 200;
/// One sweep visits this many queues, and returns small ones of this cost in sum.
const SWEEP_QUEUES_MAX: i64 = 1_000;
const SWEEP_COST_MAX: i64 = 8_000;

/// Finds the changes that no broker has marked. It returns the next small queues in id order, and marks the others if their
/// basis has changed. A broker that has died may have changed any queue, so all that are not small are marked unless
/// they were counted since.
const SWEEP: &str = concat!(
    "WITH page AS MATERIALIZED (SELECT * FROM ( \
         SELECT *, sum(CASE WHEN cost <= $5 THEN greatest(cost, 8) ELSE 0 END) OVER (ORDER BY id + 0) AS total, count(*) OVER () AS visited \
         FROM (SELECT id, fenced, q AS queue FROM queen.queues q WHERE id > $2 ORDER BY id LIMIT $3) q, \
           LATERAL (SELECT coalesce(min(cost), 0) AS cost, min(basis) AS counted_basis, min(counted_at) AS counted_at \
             FROM queen.censuses WHERE queue_id = q.id) m) q WHERE total <= $4), \
     reached AS (UPDATE queen.turns SET reached = coalesce((SELECT max(id) FROM page HAVING max(visited) = $3 OR count(*) < max(visited)), 0) \
       WHERE name = $1), \
     death AS MATERIALIZED (SELECT max(last_seen) + interval '10 seconds' AS at FROM queen.brokers WHERE last_seen < now() - interval '10 seconds'), \
     outdated AS (SELECT id FROM page q WHERE cost > $5 AND (counted_at > clock_timestamp() OR counted_basis <> (SELECT basis FROM queen.census_basis(queue))) UNION SELECT queue_id FROM queen.censuses WHERE due_at > now() AND cost > $5 AND (SELECT at FROM death) IS NOT NULL \
         AND (counted_at < (SELECT at FROM death)) IS TRUE), \
     marked AS (UPDATE queen.censuses SET due_at = now() WHERE queue_id = ANY (ARRAY ( \
       SELECT m.queue_id FROM outdated o, LATERAL (SELECT queue_id FROM queen.censuses \
         WHERE queue_id = o.id AND (due_at <= now()) IS NOT TRUE FOR UPDATE SKIP LOCKED) m))), \
     orphans AS (DELETE FROM queen.censuses WHERE queue_id = ANY (ARRAY (SELECT queue_id FROM queen.censuses m \
       WHERE due_at < now() - interval '1 hour' AND (SELECT id FROM queen.queues WHERE id = m.queue_id) IS NULL FOR UPDATE SKIP LOCKED))) \
     SELECT id AS queue_id, cost FROM page WHERE cost <= $5 AND NOT fenced"
);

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
    /// Whether any queue, due or not, costs more than was asked for.
    pub has_costlier: bool,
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

/// SQL for the [`DueColumns`] of the due queues that meet `$condition`. Queues that are write-protected for a tenant move are left
/// out, because the data of an unfinished import has not been validated yet.
macro_rules! due_queues {
    ($condition:literal) => {
        concat!(
            " FROM (SELECT coalesce(array_agg(queue_id), '{}') AS ids, coalesce(array_agg(cost), '{}') AS costs, \
                 coalesce(array_agg(is_unchanged), '{}') AS unchanged FROM ( \
               SELECT queue_id, cost, (due_at = full_pass_at) IS TRUE AS is_unchanged FROM queen.censuses m WHERE due_at <= now() AND ",
            $condition,
            " AND (SELECT NOT fenced FROM queen.queues WHERE id = m.queue_id) ORDER BY due_at LIMIT 20000) d) due"
        )
    };
}

/// The ids and costs of due queues, whether each only awaits its full pass, and one further column.
type DueColumns<T> = (Vec<i32>, Vec<i64>, Vec<bool>, T);

/// Puts the unchanged queues last, so that thousands of idle ones cannot delay a busy one.
fn in_order<T>((ids, costs, unchanged, further): DueColumns<T>) -> (Vec<Due>, T) {
    let queues = ids.into_iter().zip(costs).map(|(id, cost)| Due { queue: QueueId(id), cost });
    let mut queues: Vec<_> = queues.zip(unchanged).collect();
    queues.sort_by_key(|(_, is_unchanged)| *is_unchanged);
    (queues.into_iter().map(|(due, _)| due).collect(), further)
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
        let sql = concat!(
            "SELECT due.*, EXISTS (SELECT FROM queen.censuses WHERE due_at > '-infinity' AND cost > $1)",
            due_queues!("cost <= $1")
        );
        let (due, has_costlier) =
            in_order(sqlx::query_as(sql).bind(cost_max).fetch_one(&self.pool).timed(DURING).await?);
        Ok(DueQueues { due, has_costlier })
    }

    /// Returns the due queues that cost more than `cost`, and when a queue of such a cost was last counted.
    pub async fn due_queues_above(&self, cost: i64) -> StoreResult<(Vec<Due>, Option<DateTime<Utc>>)> {
        let sql = concat!(
            "SELECT due.*, (SELECT max(counted_at) FROM queen.censuses WHERE due_at > '-infinity' AND cost > $1)",
            due_queues!("cost > $1")
        );
        Ok(in_order(sqlx::query_as(sql).bind(cost).fetch_one(&self.pool).timed(DURING).await?))
    }

    /// Continues the sweep of the turn `name` after this queue id.
    pub async fn sweep_queues(&self, name: &str, after: i32) -> StoreResult<Vec<Due>> {
        let query = sqlx::query_as(SWEEP).bind(name).bind(after).bind(SWEEP_QUEUES_MAX).bind(SWEEP_COST_MAX);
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
