//! Stores where each consumer group starts reading a queue, and creates the group's cursors.

use chrono::{DateTime, Utc};

use crate::ids::{GroupId, PartitionId, QueueId, TenantId};
use crate::store::Store;
use crate::store::error::{StoreResult, Timed};

/// Where a consumer group starts reading a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StartAt {
    /// At the oldest retained message.
    Beginning,
    /// At the first message that is pushed after the group's first pop.
    End,
    /// At the first segment that was committed at or after this time.
    Timestamp(DateTime<Utc>),
}

impl StartAt {
    /// Converts this to the values of the columns `mode` and `subscribed_at` in `queen.consumer_groups`.
    pub(in crate::store) fn columns(self) -> (&'static str, Option<DateTime<Utc>>) {
        match self {
            StartAt::Beginning => ("all", None),
            StartAt::End => ("new", None),
            StartAt::Timestamp(at) => ("timestamp", Some(at)),
        }
    }
}

/// The settings of a consumer group that are stored when the group first pops from a queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Registration {
    pub start: StartAt,
    /// Whether the group reads only the newest message of each partition. `None` leaves the choice to a later pop.
    pub conflation: Option<bool>,
}

/// How long the creation of cursors may wait for locked rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SeedWait {
    /// Waits for up to the statement timeout. The caller must hold no locks.
    Long,
    /// Waits for 50 ms, and then gives up without creating cursors. Use this while holding row locks on another
    /// connection, because PostgreSQL cannot detect a deadlock between two connections of one caller.
    Short,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, sqlx::FromRow)]
pub struct GroupRow {
    #[sqlx(try_from = "i32")]
    pub id: GroupId,
    /// Whether the group's start position is set, which its first pop does. A seek can create the row before that.
    pub registered: bool,
    /// Whether the group reads only the newest message of each partition.
    pub conflation: bool,
    /// Whether `conflation` is still undecided, because no pop has specified it yet.
    pub conflation_open: bool,
}

impl GroupRow {
    /// Whether a pop that asks for the settings `wanted` has nothing to write to this row.
    pub fn is_settled_for(&self, wanted: Registration) -> bool {
        self.registered && !(self.conflation_open && wanted.conflation.is_some())
    }
}

impl Store {
    pub async fn find_group(&self, queue: QueueId, name: &str) -> StoreResult<Option<GroupRow>> {
        sqlx::query_as(
            "SELECT id, mode IS NOT NULL AS registered, conflation, conflation_open FROM queen.consumer_groups \
             WHERE queue_id = $1 AND name = $2",
        )
        .bind(queue.0)
        .bind(name)
        .fetch_optional(&self.pool)
        .timed("finding a group")
        .await
    }

    /// Creates the missing cursors, each at its group's start position.
    ///
    /// The commit is asynchronous, so a database crash can lose the new cursors. No message is skipped as a result,
    /// because the next durable commit, such as that of a push, also flushes the cursors to disk.
    pub async fn seed_cursors(&self, missing: &[(GroupId, PartitionId)], wait: SeedWait) -> StoreResult<()> {
        let (groups, partitions): (Vec<i32>, Vec<i64>) = missing.iter().map(|(g, p)| (g.0, p.0)).unzip();
        let query = sqlx::query("SELECT queen.seed_cursors($1, $2, $3)");
        let query = query.bind(groups).bind(partitions).bind(wait == SeedWait::Short);
        match query.execute(&self.claims).timed("seeding cursors").await {
            Err(error) if wait == SeedWait::Short && error.is_lock_timeout() => Ok(()),
            seeded => seeded.map(drop),
        }
    }

    pub async fn group_exists(&self, group: GroupId) -> StoreResult<bool> {
        sqlx::query_scalar("SELECT EXISTS (SELECT 1 FROM queen.consumer_groups WHERE id = $1)")
            .bind(group.0)
            .fetch_one(&self.pool)
            .timed("finding a group")
            .await
    }

    /// Changes the time from which a group starts reading, on all of the tenant's queues. Returns the groups' ids.
    ///
    /// The change applies only to partitions that were created after the group's first pop. To keep the group's
    /// position in older partitions, this first creates its missing cursors there.
    pub async fn move_subscriptions(
        &self,
        tenant: TenantId,
        name: &str,
        at: DateTime<Utc>,
    ) -> StoreResult<Vec<GroupId>> {
        let groups: Vec<(i32, i32)> = sqlx::query_as(
            "SELECT g.id, g.queue_id FROM queen.consumer_groups g JOIN queen.queues q ON q.id = ANY (ARRAY[g.queue_id]) \
             WHERE g.name = $1 AND (g.mode IS NOT NULL) IS TRUE AND (q.tenant = $2) IS TRUE ORDER BY g.id + 0",
        )
        .bind(name)
        .bind(tenant.0)
        .fetch_all(&self.pool)
        .timed("moving a subscription")
        .await?;
        for (group, queue) in &groups {
            let mut after: Option<String> = None;
            loop {
                after = sqlx::query_scalar(SEED_OLDER)
                    .bind(queue)
                    .bind(after)
                    .bind(group)
                    .fetch_one(&self.pool)
                    .timed("moving a subscription")
                    .await?;
                if after.is_none() {
                    break;
                }
            }
        }
        let ids: Vec<i32> = sqlx::query_scalar(
            "WITH kept AS MATERIALIZED ( \
               SELECT id FROM queen.consumer_groups WHERE id = ANY($1) ORDER BY id FOR NO KEY UPDATE) \
             UPDATE queen.consumer_groups SET subscribed_at = $2, snapshot = NULL, subscription_snapshot = NULL \
             WHERE id = ANY (ARRAY(SELECT id FROM kept)) RETURNING id",
        )
        .bind(groups.into_iter().map(|(id, _)| id).collect::<Vec<_>>())
        .bind(at)
        .fetch_all(&self.pool)
        .timed("moving a subscription")
        .await?;
        Ok(ids.into_iter().map(GroupId).collect())
    }
}

/// Creates the missing cursors of group `$3` in the next 1000 partitions of a queue, skipping partitions created after
/// the group's first pop. Returns the last partition name that it read, or NULL if none was left.
const SEED_OLDER: &str = "SELECT last, queen.seed_cursors(array_fill($3::int, ARRAY[cardinality(older)]), older, false) FROM ( \
       SELECT max(p.name) AS last, \
         coalesce(array_agg(p.id) FILTER (WHERE g.mode <> 'all' AND queen.partition_created_at(p) <= g.registered_at), '{}') AS older \
       FROM queen.ascending_page($1, $2, 1000) p LEFT JOIN queen.consumer_groups g ON g.id = $3) page";
