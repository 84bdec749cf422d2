//! Reads whether a consumer group exists and has consumers, before an operator changes it.

use std::time::Duration;

use crate::ids::{GroupId, QueueId, TenantId};
use crate::store::Store;
use crate::store::error::{StoreResult, Timed};

const DURING: &str = "finding a group";

/// A consumer group on one queue, with the names by which a pop can reach that queue.
#[derive(Debug, sqlx::FromRow)]
pub struct GroupOnQueue {
    #[sqlx(try_from = "i32")]
    pub id: GroupId,
    #[sqlx(try_from = "i32")]
    pub queue_id: QueueId,
    pub queue: String,
    pub namespace: String,
    pub task: String,
}

/// What the brokers have reported about the groups and pop keys that were asked for.
#[derive(Debug, sqlx::FromRow)]
pub struct ReportedUse {
    /// The groups that have a waiting long poll.
    pub waiting: Vec<i32>,
    pub pop_keys: Vec<i64>,
    pub brokers: i64,
}

#[derive(Debug, sqlx::FromRow)]
pub struct RecentDelivery {
    pub queue: String,
    pub is_leased: bool,
}

const GROUPS: &str = "SELECT g.id, g.queue_id, q.name AS queue, coalesce(q.namespace, '') AS namespace, coalesce(q.task, '') AS task \
     FROM unnest((SELECT * FROM queen.queues_of_group($1, $2, $3))) AS u (id), \
       LATERAL (SELECT name, namespace, task FROM queen.queues WHERE id = u.id AND (tenant = $1) IS TRUE OFFSET 0) q, \
       LATERAL (SELECT id, queue_id FROM queen.consumer_groups WHERE queue_id = u.id AND name = $2 OFFSET 0) g";

/// A broker that has just died still counts, because its consumers may be on their way to another.
const REPORTED: &str = "WITH live AS MATERIALIZED (SELECT r.* FROM queen.brokers b LEFT JOIN queen.consumer_reports r ON r.broker_id = b.id \
       WHERE b.last_seen BETWEEN clock_timestamp() - make_interval(secs => $3) AND clock_timestamp() + interval '10 seconds') \
     SELECT ARRAY (SELECT u.id FROM live, unnest(group_ids, waiting) AS u (id, pops) WHERE u.pops > 0 INTERSECT SELECT unnest($1::int[])) AS waiting, \
       ARRAY (SELECT unnest(pop_keys) FROM live INTERSECT SELECT unnest($2::bigint[])) AS pop_keys, (SELECT count(*) FROM live) AS brokers";

const RECENT_DELIVERY: &str = "SELECT g.queue, c.is_leased FROM unnest($1::int[], $2::int[], $3::text[]) AS g (id, queue_id, queue), \
       LATERAL (SELECT id FROM queen.log_partitions WHERE queue_id = g.queue_id OFFSET 0) p, \
       LATERAL (SELECT greatest(c.lease_acquired_at, c.handed_at) AS delivered_at, \
           (c.worker_id IS NOT NULL AND c.lease_expires_at > statement_timestamp() OR ( \
             SELECT true FROM queen.deliveries WHERE c.handed_out IS NOT NULL AND queen.index_key(group_id) = c.group_id \
               AND queen.index_key(partition_id) = c.partition_id AND queen.index_key(due_at) > statement_timestamp() \
               AND num_nonnulls(lease_id) = 1 LIMIT 1)) IS TRUE AS is_leased \
         FROM queen.cursor_by_key(p.id, g.id) c OFFSET 0) c \
     WHERE c.is_leased OR c.delivered_at BETWEEN statement_timestamp() - make_interval(secs => $4) AND clock_timestamp() LIMIT 1";

impl Store {
    /// Finds the group on one queue, or on all of the tenant's queues.
    pub async fn group_on_queues(
        &self,
        tenant: TenantId,
        group: &str,
        queue: Option<&str>,
    ) -> StoreResult<Vec<GroupOnQueue>> {
        sqlx::query_as(GROUPS).bind(tenant.0).bind(group).bind(queue).fetch_all(&self.pool).timed(DURING).await
    }

    pub async fn reported_use(&self, groups: &[i32], pop_keys: &[i64], within: Duration) -> StoreResult<ReportedUse> {
        let query = sqlx::query_as(REPORTED).bind(groups).bind(pop_keys).bind(within.as_secs_f64());
        query.fetch_one(&self.pool).timed(DURING).await
    }

    /// Finds a queue on which one of the groups holds a lease, or has received a message within this time.
    pub async fn recent_delivery(
        &self,
        groups: &[GroupOnQueue],
        within: Duration,
    ) -> StoreResult<Option<RecentDelivery>> {
        let (ids, queues): (Vec<i32>, Vec<i32>) = groups.iter().map(|group| (group.id.0, group.queue_id.0)).unzip();
        let names: Vec<&str> = groups.iter().map(|group| group.queue.as_str()).collect();
        let query = sqlx::query_as(RECENT_DELIVERY).bind(ids).bind(queues).bind(names).bind(within.as_secs_f64());
        query.fetch_optional(&self.pool).timed(DURING).await
    }
}
