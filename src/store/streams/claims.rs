//! Leases idle partitions to stream workers, without messages, so that the workers can close expired time windows.

use chrono::{DateTime, Utc};
use uuid::Uuid;

use crate::ids::{LeaseId, PartitionId, QueueId, TenantId};
use crate::store::Store;
use crate::store::error::{StoreResult, Timed};

const CLAIMING: &str = "claiming idle partitions";

/// The name and source queue of a stream query.
#[derive(Clone, Debug, sqlx::FromRow)]
pub struct QuerySource {
    pub name: String,
    queue_id: Option<i32>,
    /// The database's current time, which is comparable with the commit times of messages.
    pub now: DateTime<Utc>,
}

impl QuerySource {
    /// The source queue, if it exists.
    pub fn queue(&self) -> Option<QueueId> {
        self.queue_id.map(QueueId)
    }
}

/// A stream worker's request to lease partitions that have no unread messages, in order to close their windows.
#[derive(Clone, Copy, Debug)]
pub struct IdleClaim<'a> {
    /// The stream query's source queue. Requested partitions that belong to another queue are ignored.
    pub queue: QueueId,
    pub group: &'a str,
    /// The lease id, which all partitions leased by this request share.
    pub lease: LeaseId,
    pub seconds: i64,
}

/// The outcome of trying to lease one idle partition for a stream worker.
#[derive(Clone, Debug, sqlx::FromRow)]
pub struct IdlePartition {
    #[sqlx(try_from = "i64")]
    pub id: PartitionId,
    pub name: String,
    /// Whether the group has a cursor in the partition.
    pub has_cursor: bool,
    /// Whether the partition was already leased, or is paused.
    pub is_leased: bool,
    /// Whether the partition has unread messages for the group.
    pub has_backlog: bool,
    /// The end of the new lease, if one was granted.
    pub expires_at: Option<DateTime<Utc>>,
}

// Leases the idle partitions. As in a pop, a cursor is skipped if it is locked or has changed since it was read.
const CLAIM: &str = "WITH found AS MATERIALIZED ( \
       SELECT f.*, l.place AS locked FROM queen.stream_positions($1, $2, $3) f LEFT JOIN LATERAL (SELECT ctid AS place FROM queen.log_consumers \
         WHERE ctid = f.place AND xmin = f.version AND NOT f.is_leased AND NOT f.has_backlog \
         FOR NO KEY UPDATE SKIP LOCKED) l ON true), \
     claimed AS (UPDATE queen.log_consumers c SET worker_id = $4, batch_end = c.committed, \
         lease_acquired_at = statement_timestamp(), lease_expires_at = statement_timestamp() + make_interval(secs => $5) \
       FROM found f WHERE c.ctid = f.locked) \
     SELECT id, name, place IS NOT NULL AS has_cursor, is_leased, has_backlog, \
       CASE WHEN locked IS NOT NULL THEN statement_timestamp() + make_interval(secs => $5) END AS expires_at FROM found";

// Creates missing cursors at the end of idle partitions. Lock order, as in a pop: the partitions, then the group.
const CREATE_CURSORS: &str = "WITH idle AS MATERIALIZED ( \
       SELECT f.id, f.group_id, f.last_offset FROM queen.stream_positions($1, $2, $3) f \
       JOIN queen.log_partitions k ON k.id = ANY (ARRAY[f.id]) \
       WHERE f.place IS NULL AND NOT f.has_backlog ORDER BY f.id FOR KEY SHARE OF k), \
     kept AS MATERIALIZED ( \
       SELECT id FROM queen.consumer_groups WHERE id = ANY (ARRAY (SELECT DISTINCT group_id FROM idle)) FOR KEY SHARE), \
     placed AS MATERIALIZED (SELECT * FROM idle WHERE group_id = ANY (ARRAY (SELECT id FROM kept))) \
     INSERT INTO queen.log_consumers (partition_id, group_id, committed) SELECT DISTINCT ON (id, group_id) id, group_id, last_offset \
     FROM placed WHERE (id, group_id) NOT IN (SELECT k.* FROM (SELECT array_agg(id) AS ids, array_agg(group_id) AS groups FROM placed) a, \
       queen.lock_cursor_keys(a.ids, a.groups) k) ORDER BY id, group_id";

impl Store {
    /// Returns the name and source queue of one of the tenant's stream queries.
    pub async fn query_source(&self, tenant: TenantId, query: Uuid) -> StoreResult<Option<QuerySource>> {
        sqlx::query_as(
            "SELECT s.name, (SELECT id FROM queen.queues WHERE tenant = s.tenant AND name = s.source_queue) AS queue_id, \
               statement_timestamp() AS now \
             FROM (SELECT * FROM queen.stream_queries WHERE id = $2 OFFSET 0) s WHERE s.tenant = $1",
        )
        .bind(tenant.0)
        .bind(query)
        .fetch_optional(&self.pool)
        .timed(CLAIMING)
        .await
    }

    /// Leases each partition in which the group has no unread messages and no live lease. `partitions` must not contain
    /// duplicates. As with any lease, the commit is asynchronous.
    pub async fn claim_idle(
        &self,
        claim: IdleClaim<'_>,
        partitions: &[PartitionId],
    ) -> StoreResult<Vec<IdlePartition>> {
        sqlx::query_as(CLAIM)
            .bind(claim.queue.0)
            .bind(claim.group)
            .bind(partitions.iter().map(|partition| partition.0).collect::<Vec<_>>())
            .bind(claim.lease.0)
            .bind(claim.seconds as f64)
            .fetch_all(&self.claims)
            .timed(CLAIMING)
            .await
    }

    /// Creates a cursor at the end of each idle partition in which the group has none.
    ///
    /// If the group does not exist, it is created without a subscription mode. Its first pop then still decides where
    /// it starts in the other partitions.
    pub async fn create_idle_cursors(&self, claim: IdleClaim<'_>, partitions: &[PartitionId]) -> StoreResult<()> {
        // Check first that the group is missing, because an insert that hits `ON CONFLICT` still uses up a 32-bit id.
        sqlx::query(
            "WITH kept AS MATERIALIZED (SELECT id FROM queen.queues WHERE id = $1 FOR KEY SHARE) \
             INSERT INTO queen.consumer_groups (queue_id, name) SELECT id, $2 FROM kept \
             WHERE (SELECT 1 FROM queen.consumer_groups g WHERE g.queue_id = $1 AND g.name = $2) IS NULL \
             ON CONFLICT (queue_id, name) DO NOTHING",
        )
        .bind(claim.queue.0)
        .bind(claim.group)
        .execute(&self.claims)
        .timed(CLAIMING)
        .await?;
        sqlx::query(CREATE_CURSORS)
            .bind(claim.queue.0)
            .bind(claim.group)
            .bind(partitions.iter().map(|partition| partition.0).collect::<Vec<_>>())
            .execute(&self.claims)
            .timed(CLAIMING)
            .await
            .map(drop)
    }
}
