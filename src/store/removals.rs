//! Deletes queues and consumer groups in two phases.
//!
//! First, one short transaction deletes the queue's row or retires the group's id, and adds an entry to
//! `queen.removals`. This frees the name and makes the remaining rows unreachable: pushes check that the queue exists,
//! and pops and acks check that the group does.
//!
//! The remaining rows are then deleted in short steps. The steps can be delayed or interrupted, and any broker can run
//! them. Each step locks the entry, so only one runs at a time.

mod tenants;

use crate::ids::{GroupId, IdSpace, QueueId, QueueName, TenantId};
use crate::store::error::{StoreResult, Timed};
use crate::store::retention::empty_partitions::{delete_partitions, lock_cursors_of};
use crate::store::statement::sql_file;
use crate::store::streams::removal::remove_state_of;
use crate::store::unordered::changes::delete_abandoned;
use crate::store::{Connection, Store, Transaction};

/// Identifies a row of `queen.removals`: the pending cleanup of a deleted queue's or group's data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct RemovalId(i64);

/// The result of deleting a consumer group from one or more queues.
#[derive(Clone, Debug)]
pub struct DeletedGroups {
    /// The group ids that no longer exist, with their queues.
    pub groups: Vec<(GroupId, QueueId)>,
    /// The number of cursors that the groups had.
    pub cursors: i64,
    /// The pending cleanups that will delete the groups' cursors in the background.
    pub removals: Vec<RemovalId>,
}

/// The outcome of one step of cleaning up the data of a deleted queue or consumer group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Removed {
    /// The step made progress, and more rows may remain.
    Some,
    /// The step could not finish its work, because other transactions or another broker hold the locks that it needs.
    Busy,
    /// All of the data has been deleted.
    Everything,
}

/// Deletes up to `$2` rows of the message history of the partitions `$1`.
const DELETE_HISTORY: &str = "DELETE FROM queen.message_events WHERE ctid = ANY (ARRAY ( \
       SELECT ctid FROM queen.message_events WHERE partition_id = ANY($1) LIMIT $2 FOR UPDATE SKIP LOCKED))";

/// Selects the partitions among `$1` that have no segments, deduplication hashes, history or stream state left.
const BARE: &str = "SELECT p.id FROM queen.log_partitions p WHERE p.id = ANY($1) \
       AND (SELECT 1 FROM queen.log_segments s WHERE s.partition_id = p.id AND s.base_offset >= p.log_start LIMIT 1) IS NULL \
       AND (SELECT 1 FROM queen.log_txns t WHERE t.partition_id = p.id AND t.base_offset >= p.txns_start LIMIT 1) IS NULL \
       AND (SELECT 1 FROM queen.message_events e WHERE e.partition_id = p.id LIMIT 1) IS NULL \
       AND (SELECT 1 FROM queen.stream_shards t WHERE t.partition_id = p.id LIMIT 1) IS NULL";

/// Deletes the unlocked cursors of group `$2` in the partitions `$1`. Returns the number of cursors that remain.
const DELETE_CURSORS: &str = "WITH free AS MATERIALIZED ( \
       SELECT partition_id FROM queen.log_consumers WHERE partition_id = ANY($1) AND group_id = $2 \
       ORDER BY partition_id FOR UPDATE SKIP LOCKED), \
     gone AS (DELETE FROM queen.log_consumers c USING free f \
       WHERE c.partition_id = ANY (ARRAY[f.partition_id]) AND c.group_id = $2) \
     SELECT (SELECT count(*) FROM queen.log_consumers WHERE partition_id = ANY($1) AND group_id = $2) \
       - (SELECT count(*) FROM free)";

/// The next batch of partitions to clean up for a deleted queue or consumer group.
struct Page {
    removal: RemovalId,
    queue: i32,
    /// The name of a deleted queue, unless an earlier release has deleted it.
    queue_name: Option<String>,
    group: Option<i32>,
    partitions: Vec<i64>,
    last: Option<String>,
}

/// Limits on how much one transaction of a removal locks and deletes.
#[derive(Clone, Copy, Debug)]
pub struct StepBounds {
    /// The maximum number of partitions that are locked together.
    pub partitions_max: usize,
    pub rows_max: i64,
    /// The most payload bytes to delete. The last row may exceed the limit.
    pub bytes_max: i64,
}

impl Store {
    /// Deletes a queue atomically, or returns `None` if it does not exist. It waits for transactions that are creating
    /// partitions, groups or cursors in the queue. A concurrent push counts as having happened before the deletion.
    pub async fn delete_queue(&self, queue: QueueName<&str>) -> StoreResult<Option<(QueueId, RemovalId)>> {
        let mut tx = self.pool.begin().timed("queue delete").await?;
        let found: Option<i32> =
            sqlx::query_scalar("SELECT id FROM queen.queues WHERE tenant = $1 AND name = $2 FOR UPDATE")
                .bind(queue.tenant.0)
                .bind(queue.name)
                .fetch_optional(&mut *tx)
                .timed("queue delete")
                .await?;
        let Some(id) = found else { return Ok(None) };
        let removal = delete_locked_queue(&mut tx, id).await?;
        tx.commit().timed("commit of queue delete").await?;
        Ok(Some((QueueId(id), removal)))
    }

    /// Deletes a consumer group's cursors on one queue, or on all of the tenant's queues. If `registration` is true,
    /// the group itself is deleted too. Otherwise the group keeps its settings, and gets a new id to which no cursor
    /// refers.
    pub async fn delete_group(
        &self,
        tenant: TenantId,
        name: &str,
        queue: Option<&str>,
        registration: bool,
    ) -> StoreResult<DeletedGroups> {
        let cursors: i64 = sqlx::query_scalar(
            "SELECT count(*) FROM (SELECT q.id FROM queen.queues q WHERE (q.tenant = $3) IS TRUE \
               AND q.id = ANY ((SELECT * FROM queen.queues_of_group($3, $1, $2))::int[]) OFFSET 0) q \
             CROSS JOIN LATERAL ( \
               SELECT id, queue_id FROM queen.consumer_groups WHERE queue_id = q.id AND name = $1 OFFSET 0) g \
             JOIN queen.log_partitions p ON p.queue_id = ANY (ARRAY[g.queue_id]) \
             CROSS JOIN LATERAL ( \
               SELECT 1 FROM queen.log_consumers WHERE partition_id = p.id AND group_id = g.id OFFSET 0) c",
        )
        .bind(name)
        .bind(queue)
        .bind(tenant.0)
        .fetch_one(&self.pool)
        .timed("group delete")
        .await?;
        let mut tx = self.pool.begin().timed("group delete").await?;
        let queues = lock_queues_of(&mut tx, tenant, name, queue).await?;
        let groups: Vec<(i32, i32)> = sqlx::query_as(
            "SELECT id, queue_id FROM queen.consumer_groups WHERE id = ANY (ARRAY ( \
               SELECT (SELECT id FROM queen.consumer_groups WHERE queue_id = u.id AND name = $1) FROM unnest($2::int[]) AS u (id))) \
             ORDER BY id FOR UPDATE",
        )
        .bind(name)
        .bind(&queues)
        .fetch_all(&mut *tx)
        .timed("group delete")
        .await?;
        let (ids, queues): (Vec<i32>, Vec<i32>) = groups.into_iter().unzip();
        let sql = if registration {
            "DELETE FROM queen.consumer_groups WHERE id = ANY($1)"
        } else {
            "UPDATE queen.consumer_groups SET id = DEFAULT WHERE id = ANY($1)"
        };
        sqlx::query(sql).bind(&ids).execute(&mut *tx).timed("group delete").await?;
        hide_replays(&mut tx, &queues, name).await?;
        let removals: Vec<i64> = sqlx::query_scalar(
            "INSERT INTO queen.removals (group_id, queue_id) SELECT * FROM unnest($1::int[], $2::int[]) RETURNING id",
        )
        .bind(&ids)
        .bind(&queues)
        .fetch_all(&mut *tx)
        .timed("group delete")
        .await?;
        tx.commit().timed("commit of group delete").await?;
        let groups = ids.into_iter().map(GroupId).zip(queues.into_iter().map(QueueId)).collect();
        Ok(DeletedGroups { groups, cursors, removals: removals.into_iter().map(RemovalId).collect() })
    }

    /// Returns up to 100 pending cleanups of deleted queues and groups. They are chosen at random, so that cleanups
    /// which always fail cannot block the others.
    pub async fn unfinished_removals(&self) -> StoreResult<Vec<RemovalId>> {
        let ids: Vec<i64> = sqlx::query_scalar("SELECT id FROM queen.removals ORDER BY random() LIMIT 100")
            .fetch_all(&self.claims)
            .timed("removing rows")
            .await?;
        Ok(ids.into_iter().map(RemovalId).collect())
    }

    /// Deletes the next batch of rows left behind by a deleted queue or group. The commit is asynchronous, because a
    /// batch that is lost in a crash is simply deleted again.
    pub async fn remove_some(&self, removal: RemovalId, bounds: StepBounds) -> StoreResult<Removed> {
        match self.remove_page(removal, bounds).await {
            Err(error) if error.is_lock_timeout() => Ok(Removed::Busy),
            removed => removed,
        }
    }

    async fn remove_page(&self, removal: RemovalId, bounds: StepBounds) -> StoreResult<Removed> {
        let mut tx = self.claims.begin().timed("removing rows").await?;
        // An open `queen.ack` locks deliveries without their cursor, and retention waits for this step.
        sqlx::query("SET LOCAL lock_timeout = '100ms'").execute(&mut *tx).timed("removing rows").await?;
        let Some(page) = next_page(&mut tx, removal, bounds).await? else {
            let is_left: bool = sqlx::query_scalar("SELECT EXISTS (SELECT 1 FROM queen.removals WHERE id = $1)")
                .bind(removal.0)
                .fetch_one(&mut *tx)
                .timed("removing rows")
                .await?;
            return Ok(if is_left { Removed::Busy } else { Removed::Everything });
        };
        let removed = if page.partitions.is_empty() {
            remove_rest(&mut tx, &page, bounds).await?
        } else if let Some(group) = page.group {
            let left: i64 = sqlx::query_scalar(DELETE_CURSORS)
                .bind(&page.partitions)
                .bind(group)
                .fetch_one(&mut *tx)
                .timed("removing rows")
                .await?;
            delete_abandoned(&mut tx, GroupId(group), &page.partitions).await?;
            if left == 0 {
                finish_page(&mut tx, &page).await?;
            }
            if left == 0 { Removed::Some } else { Removed::Busy }
        } else {
            remove_partitions(&mut tx, self.ids(), &page, bounds).await?
        };
        tx.commit().timed("removing rows").await?;
        Ok(removed)
    }
}

/// Hides the replays of stored messages from a deleted group's name, so that a new group of that name receives each message
/// once. This cannot wait for the background steps, because a running consumer creates the group again immediately.
async fn hide_replays(tx: &mut Connection, queues: &[i32], group: &str) -> StoreResult<()> {
    const ROWS_MAX: i64 = 100_000;
    let mut hidden = ROWS_MAX;
    while hidden == ROWS_MAX && !queues.is_empty() {
        let query = sqlx::query_scalar("SELECT queen.supersede_by_deletion($1, $2, $3)");
        hidden = query.bind(queues).bind(group).bind(ROWS_MAX).fetch_one(&mut *tx).timed("group delete").await?;
    }
    Ok(())
}

/// Deletes a queue that the transaction has locked, and schedules the background deletion of its partitions.
async fn delete_locked_queue(tx: &mut Connection, id: i32) -> StoreResult<RemovalId> {
    let removal: i64 = sqlx::query_scalar(
        "WITH groups AS MATERIALIZED ( \
               SELECT id FROM queen.consumer_groups WHERE queue_id = $1 ORDER BY id + 0 FOR UPDATE), \
             no_groups AS (DELETE FROM queen.consumer_groups WHERE id = ANY (ARRAY(SELECT id FROM groups))), \
             no_stats AS (DELETE FROM queen.stats WHERE queue_id = $1), \
             no_looks AS (DELETE FROM queen.retention_queues WHERE queue_id = $1), \
             no_queue AS (DELETE FROM queen.queues WHERE id = $1 RETURNING name) \
             INSERT INTO queen.removals (queue_id, queue_name) VALUES ($1, (SELECT name FROM no_queue)) RETURNING id",
    )
    .bind(id)
    .fetch_one(tx)
    .timed("queue delete")
    .await?;
    Ok(RemovalId(removal))
}

/// Returns the tenant's queues that have this consumer group, and locks them against deletion. If `queue` is set, only
/// that queue is considered.
async fn lock_queues_of(
    tx: &mut Transaction,
    tenant: TenantId,
    group: &str,
    queue: Option<&str>,
) -> StoreResult<Vec<i32>> {
    let sql = "SELECT q.id FROM queen.queues q WHERE (q.tenant = $3) IS TRUE \
         AND q.id = ANY ((SELECT * FROM queen.queues_of_group($3, $1, $2))::int[]) ORDER BY q.id FOR KEY SHARE OF q";
    sqlx::query_scalar(sql).bind(group).bind(queue).bind(tenant.0).fetch_all(&mut **tx).timed("finding queues").await
}

/// Locks a `queen.removals` row and reads the next partitions to clean up. `None` if the row is gone or locked.
async fn next_page(tx: &mut Connection, removal: RemovalId, bounds: StepBounds) -> StoreResult<Option<Page>> {
    type Entry = (i32, Option<String>, Option<i32>, Option<String>);
    let entry: Option<Entry> = sqlx::query_as(
        "SELECT queue_id, queue_name, group_id, after FROM queen.removals WHERE id = $1 FOR UPDATE SKIP LOCKED",
    )
    .bind(removal.0)
    .fetch_optional(&mut *tx)
    .timed("removing rows")
    .await?;
    let Some((queue, queue_name, group, after)) = entry else { return Ok(None) };
    let rows: Vec<(i64, String)> = sqlx::query_as(
        "SELECT id, name FROM queen.log_partitions WHERE queue_id = $1 AND name >= coalesce($2, '') \
           AND name IS DISTINCT FROM $2 ORDER BY name LIMIT $3",
    )
    .bind(queue)
    .bind(after)
    .bind(if group.is_some() { bounds.rows_max } else { bounds.partitions_max as i64 })
    .fetch_all(&mut *tx)
    .timed("removing rows")
    .await?;
    let last = rows.last().map(|(_, name)| name.clone());
    Ok(Some(Page { removal, queue, queue_name, group, partitions: rows.into_iter().map(|(id, _)| id).collect(), last }))
}

/// Records in `queen.removals` that the cleanup has finished all partitions of `page`.
async fn finish_page(tx: &mut Connection, page: &Page) -> StoreResult<()> {
    sqlx::query("UPDATE queen.removals SET after = $2 WHERE id = $1")
        .bind(page.removal.0)
        .bind(&page.last)
        .execute(tx)
        .timed("removing rows")
        .await?;
    Ok(())
}

/// Deletes a batch of data from a deleted queue's partitions, and then the partitions that have become empty. A
/// partition that is still locked by a push in progress is left for the next call.
async fn remove_partitions(tx: &mut Connection, ids: IdSpace, page: &Page, bounds: StepBounds) -> StoreResult<Removed> {
    let locked: Vec<i64> =
        sqlx::query_scalar("SELECT id FROM queen.log_partitions WHERE id = ANY($1) ORDER BY id FOR UPDATE SKIP LOCKED")
            .bind(&page.partitions)
            .fetch_all(&mut *tx)
            .timed("removing rows")
            .await?;
    let share = locked.len().max(1) as i64;
    let emptied = sqlx::query(sql_file!("delete_log"))
        .bind(&locked)
        .bind((bounds.rows_max / share).max(1))
        .bind(bounds.bytes_max / share)
        .execute(&mut *tx)
        .timed("removing rows")
        .await?
        .rows_affected();
    let history = sqlx::query(DELETE_HISTORY).bind(&locked).bind(bounds.rows_max).execute(&mut *tx);
    let events = history.timed("removing rows").await?.rows_affected();
    let had_state = remove_state_of(tx, &locked, bounds.rows_max).await?;
    let bare: Vec<i64> = sqlx::query_scalar(BARE).bind(&locked).fetch_all(&mut *tx).timed("removing rows").await?;
    let gone = lock_cursors_of(&mut *tx, &bare).await?;
    delete_partitions(&mut *tx, ids, &gone, page.queue_name.as_deref()).await?;
    if gone.len() == page.partitions.len() {
        finish_page(tx, page).await?;
    }
    Ok(if emptied + events > 0 || had_state || !gone.is_empty() { Removed::Some } else { Removed::Busy })
}

/// Finishes a cleanup: deletes a deleted queue's dead letters and other rows, then the `queen.removals` row.
async fn remove_rest(tx: &mut Connection, page: &Page, bounds: StepBounds) -> StoreResult<Removed> {
    if page.group.is_none() {
        let letters = "DELETE FROM queen.dead_letters WHERE id = ANY (ARRAY( \
              SELECT id FROM queen.dead_letters WHERE queue_id = $1 ORDER BY failed_at DESC, id DESC LIMIT $2))";
        let lists = "DELETE FROM queen.log_age_lists l USING ( \
              SELECT kind, queue_id, oldest_at, id FROM queen.log_age_lists WHERE kind IN (0, 1) AND queue_id = $1 LIMIT $2) d \
            WHERE l.kind = d.kind AND l.queue_id = d.queue_id AND l.oldest_at = d.oldest_at AND l.id = d.id";
        for sql in [letters, lists] {
            let done = sqlx::query(sql).bind(page.queue).bind(bounds.rows_max).execute(&mut *tx);
            if done.timed("removing rows").await?.rows_affected() > 0 {
                return Ok(Removed::Some);
            }
        }
        // Delete the queue's statistics, which a concurrent refresh may have saved after the queue was deleted.
        // The subquery makes this lock the two rows in the order of a census.
        sqlx::query(
            "WITH no_stats AS (DELETE FROM queen.stats WHERE queue_id = $1 RETURNING 1) \
             DELETE FROM queen.censuses WHERE queue_id = $1 AND (SELECT count(*) FROM no_stats) >= 0",
        )
        .bind(page.queue)
        .execute(&mut *tx)
        .timed("removing rows")
        .await?;
    }
    sqlx::query("DELETE FROM queen.removals WHERE id = $1")
        .bind(page.removal.0)
        .execute(tx)
        .timed("removing rows")
        .await?;
    Ok(Removed::Some)
}
