//! First contact of a group with many queues at once (discovery).

use sqlx::{FromRow, Row};

use crate::ids::{GroupId, QueueId};
use crate::store::Store;
use crate::store::catalog::groups::{GroupRow, Registration};
use crate::store::error::{During, StoreResult, Timed};
use crate::store::messages::partition_pages::PartitionCandidate;

// Groups are found by (queue, name) as a row: there is an index by name alone, too, and while statistics call the table small
// the planner would read every queue's group of the name for each queue.
impl Store {
    /// The groups of this name on those of the queues that have one.
    pub async fn find_groups(&self, queues: &[QueueId], name: &str) -> StoreResult<Vec<(QueueId, GroupRow)>> {
        let rows = sqlx::query(
            "SELECT g.queue_id, g.id, g.mode IS NOT NULL AS registered, g.conflation, g.conflation_open \
             FROM unnest($1::int[]) AS u (id) \
             JOIN queen.consumer_groups g ON (g.queue_id, g.name) >= (u.id, $2) AND (g.queue_id, g.name) <= (u.id, $2)",
        )
        .bind(ids(queues))
        .bind(name)
        .fetch_all(&self.pool)
        .timed("finding groups")
        .await?;
        rows.iter().map(contact_of).collect::<Result<_, _>>().during("finding groups")
    }

    /// Fixes where the groups of this name on many queues start, once: the first caller's word stands. The boundary of
    /// mode `new` is exact and lazy: the row keeps the registering snapshot, and a partition met later skips exactly
    /// what that snapshot could see. An instant in the future means from now on. Conflation
    /// is fixed by the first caller that gives it. Queues that are gone have no answer. `queues` come sorted: whoever registers several locks them
    /// in the same order, and groups that are there already after them, by id, as their deletion does.
    pub async fn register_groups(
        &self,
        queues: &[QueueId],
        name: &str,
        wanted: Registration,
    ) -> StoreResult<Vec<(QueueId, GroupRow)>> {
        let (mode, at) = wanted.start.columns();
        // An existing group proposes its own id, because the column's default would use one up.
        let rows = sqlx::query(
            "WITH kept AS MATERIALIZED ( \
               SELECT id, $2::text AS name FROM queen.queues WHERE id = ANY($1) ORDER BY id FOR KEY SHARE), \
             unregistered AS MATERIALIZED ( \
               SELECT g.queue_id, g.id FROM kept k JOIN queen.consumer_groups g \
                 ON g.queue_id = ANY (ARRAY[k.id]) AND g.name = ANY (ARRAY[k.name]) \
               ORDER BY g.id + 0 FOR NO KEY UPDATE OF g) \
             INSERT INTO queen.consumer_groups AS g \
               (id, queue_id, name, mode, subscribed_at, snapshot, registered_at, conflation, conflation_open) \
             OVERRIDING SYSTEM VALUE \
             SELECT coalesce(max(id), nextval('queen.consumer_groups_id_seq')), queue_id, $2, $3, \
               least($4, clock_timestamp()), pg_current_snapshot(), clock_timestamp(), \
               coalesce($5::boolean, false), $5 IS NULL \
             FROM (SELECT id, NULL::int FROM kept UNION ALL SELECT queue_id, id FROM unregistered) AS u (queue_id, id) \
             GROUP BY queue_id ORDER BY queue_id \
             ON CONFLICT (queue_id, name) DO UPDATE SET mode = coalesce(g.mode, excluded.mode), \
               subscribed_at = CASE WHEN g.mode IS NULL THEN excluded.subscribed_at ELSE g.subscribed_at END, \
               snapshot = CASE WHEN g.mode IS NULL THEN excluded.snapshot ELSE g.snapshot END, \
               registered_at = CASE WHEN g.mode IS NULL THEN excluded.registered_at ELSE g.registered_at END, \
               conflation = CASE WHEN g.mode IS NULL OR g.conflation_open THEN excluded.conflation ELSE g.conflation END, \
               conflation_open = (g.mode IS NULL OR g.conflation_open) AND excluded.conflation_open \
             RETURNING queue_id, id, true AS registered, conflation, conflation_open",
        )
        .bind(ids(queues))
        .bind(name)
        .bind(mode)
        .bind(at)
        .bind(wanted.conflation)
        .fetch_all(&self.pool)
        .timed("registering groups")
        .await?;
        rows.iter().map(contact_of).collect::<Result<_, _>>().during("registering groups")
    }

    /// The first `each` partitions of many queues, in name order, each with whether the group may find something in it,
    /// as [`Store::page_partitions`] says of one queue.
    pub async fn first_partitions(
        &self,
        groups: &[(QueueId, GroupId)],
        each: i64,
    ) -> StoreResult<Vec<(GroupId, PartitionCandidate)>> {
        let (queues, groups): (Vec<i32>, Vec<i32>) = groups.iter().map(|(queue, group)| (queue.0, group.0)).unzip();
        let rows = sqlx::query(concat!(
            "SELECT u.group_id, p.id, p.name, ",
            crate::store::messages::partition_pages::pending!(),
            " AS pending \
             FROM unnest($1::int[], $2::int[]) AS u (queue_id, group_id) \
             CROSS JOIN LATERAL ( \
               SELECT *, u.group_id FROM queen.log_partitions WHERE queue_id = u.queue_id ORDER BY name LIMIT $3) p \
             JOIN queen.consumer_groups g ON g.id = ANY (ARRAY[u.group_id]) \
             LEFT JOIN queen.log_consumers c ON c.partition_id = ANY (ARRAY[p.id]) AND c.group_id = p.group_id"
        ))
        .bind(queues)
        .bind(groups)
        .bind(each)
        .fetch_all(&self.pool)
        .timed("paging partitions")
        .await?;
        rows.iter()
            .map(|row| Ok((GroupId(row.try_get("group_id")?), PartitionCandidate::from_row(row)?)))
            .collect::<Result<_, _>>()
            .during("paging partitions")
    }
}

fn ids(queues: &[QueueId]) -> Vec<i32> {
    queues.iter().map(|queue| queue.0).collect()
}

fn contact_of(row: &sqlx::postgres::PgRow) -> Result<(QueueId, GroupRow), sqlx::Error> {
    Ok((QueueId(row.try_get("queue_id")?), GroupRow::from_row(row)?))
}
