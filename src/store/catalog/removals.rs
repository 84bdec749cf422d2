//! What is left of queues and groups that are deleted: their rows go in short steps.
//!
//! A deletion takes the row of the queue, or the key of the group, and enters the rest here, in one short transaction. From then on
//! nobody finds the rest: pushes look for the queue while they lock partitions, claims and acks for the group of the cursor. So
//! steps may come late, stop anywhere and be taken by any broker; one at a time has the entry locked.

use crate::ids::{GroupId, QueueId, QueueName, TenantId};
use crate::store::error::{StoreResult, Timed};
use crate::store::retention::empty_partitions::{delete_partitions, lock_cursors_of};
use crate::store::retention::steps::StepBounds;
use crate::store::streams::removal::remove_state_of;
use crate::store::{Connection, Store, Transaction};

/// An entry of `queen.removals`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct RemovalId(i64);

/// Groups that are deleted.
#[derive(Clone, Debug)]
pub struct DeletedGroups {
    /// The keys that are gone, with their queues.
    pub groups: Vec<(GroupId, QueueId)>,
    /// Cursors that they had.
    pub cursors: i64,
    /// What is left of them.
    pub removals: Vec<RemovalId>,
}

/// What a step came to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Removed {
    /// Something; there may be more.
    Some,
    /// Nothing: what is left is locked by others for now, or another broker is at it.
    Busy,
    /// There was nothing left.
    Everything,
}

/// Rows of segments and hashes of locked partitions, from the front; where they begin now says how far the steps are.
const DELETE_LOG: &str = "WITH p AS MATERIALIZED ( \
       SELECT id, log_start, txns_start FROM queen.log_partitions WHERE id = ANY($1)), \
     segments AS MATERIALIZED ( \
       SELECT p.id, s.base_offset, s.after FROM p CROSS JOIN LATERAL ( \
         SELECT s.base_offset, s.base_offset + s.message_count AS after, \
           sum(s.payload_bytes::bigint) OVER (ORDER BY s.base_offset) - s.payload_bytes AS bytes_before \
         FROM (SELECT base_offset, message_count, payload_bytes FROM queen.log_segments \
           WHERE partition_id = p.id AND base_offset >= p.log_start ORDER BY base_offset LIMIT $2) s) s \
       WHERE s.bytes_before <= $3), \
     hashes AS MATERIALIZED ( \
       SELECT p.id, t.base_offset, t.base_offset + octet_length(t.hashes) / 16 AS after FROM p CROSS JOIN LATERAL ( \
         SELECT base_offset, hashes FROM queen.log_txns \
         WHERE partition_id = p.id AND base_offset >= p.txns_start ORDER BY base_offset LIMIT $2) t), \
     no_segments AS (DELETE FROM queen.log_segments s USING segments d \
       WHERE s.partition_id = ANY (ARRAY[d.id]) AND s.base_offset = d.base_offset), \
     no_hashes AS (DELETE FROM queen.log_txns t USING hashes d \
       WHERE t.partition_id = ANY (ARRAY[d.id]) AND t.base_offset = d.base_offset) \
     UPDATE queen.log_partitions l SET log_start = greatest(l.log_start, s.log_start), \
       txns_start = greatest(l.txns_start, s.txns_start) \
     FROM (SELECT id, max(log_start) AS log_start, max(txns_start) AS txns_start FROM ( \
         SELECT id, after AS log_start, NULL AS txns_start FROM segments UNION ALL SELECT id, NULL, after FROM hashes) d \
       GROUP BY id) s WHERE l.id = ANY (ARRAY[s.id])";

/// Locked partitions without segments, hashes and stream state.
const BARE: &str = "SELECT p.id FROM queen.log_partitions p WHERE p.id = ANY($1) \
       AND (SELECT 1 FROM queen.log_segments s WHERE s.partition_id = p.id AND s.base_offset >= p.log_start LIMIT 1) IS NULL \
       AND (SELECT 1 FROM queen.log_txns t WHERE t.partition_id = p.id AND t.base_offset >= p.txns_start LIMIT 1) IS NULL \
       AND (SELECT 1 FROM queen.stream_shards t WHERE t.partition_id = p.id LIMIT 1) IS NULL";

/// Cursors of group $2 on partitions, if they are not locked. Answers how many are left.
const DELETE_CURSORS: &str = "WITH free AS MATERIALIZED ( \
       SELECT partition_id FROM queen.log_consumers WHERE partition_id = ANY($1) AND group_id = $2 \
       ORDER BY partition_id FOR UPDATE SKIP LOCKED), \
     gone AS (DELETE FROM queen.log_consumers c USING free f \
       WHERE c.partition_id = ANY (ARRAY[f.partition_id]) AND c.group_id = $2) \
     SELECT (SELECT count(*) FROM queen.log_consumers WHERE partition_id = ANY($1) AND group_id = $2) \
       - (SELECT count(*) FROM free)";

/// An entry and the partitions of its next step.
struct Page {
    removal: RemovalId,
    queue: i32,
    group: Option<i32>,
    partitions: Vec<i64>,
    last: Option<String>,
}

impl Store {
    /// Deletes the queue of this name, for everybody at once; `None`: there is none. Waits for those who make partitions, groups or
    /// cursors in it at this moment; whoever pushes to it now was there before.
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

    /// Deletes the cursors of the groups of this name, of one queue or of all, and with `registration` what they subscribed to: a
    /// group that stays gets a new key. Answers the keys that are gone, and how many cursors there were.
    pub async fn delete_group(
        &self,
        tenant: TenantId,
        name: &str,
        queue: Option<&str>,
        registration: bool,
    ) -> StoreResult<DeletedGroups> {
        let cursors: i64 = sqlx::query_scalar(
            "SELECT count(*) FROM (SELECT g.id, g.queue_id FROM queen.consumer_groups g \
               CROSS JOIN LATERAL (SELECT 1 FROM queen.queues WHERE id = g.queue_id \
                 AND tenant = $3 AND ($2::text IS NULL OR name = $2) OFFSET 0) q \
               WHERE g.name = $1 OFFSET 0) g \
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
            "SELECT id, queue_id FROM queen.consumer_groups WHERE name = $1 AND queue_id = ANY($2) ORDER BY id FOR UPDATE",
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

    /// Some removals that are not finished, in any order: old ones may fail for ever.
    pub async fn unfinished_removals(&self) -> StoreResult<Vec<RemovalId>> {
        let ids: Vec<i64> = sqlx::query_scalar("SELECT id FROM queen.removals ORDER BY random() LIMIT 100")
            .fetch_all(&self.claims)
            .timed("removing rows")
            .await?;
        Ok(ids.into_iter().map(RemovalId).collect())
    }

    /// One step. Its commit is asynchronous: what a crash undoes is done again.
    pub async fn remove_some(&self, removal: RemovalId, bounds: StepBounds) -> StoreResult<Removed> {
        let mut tx = self.claims.begin().timed("removing rows").await?;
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
            if left == 0 {
                pass(&mut tx, &page).await?;
            }
            if left == 0 { Removed::Some } else { Removed::Busy }
        } else {
            remove_partitions(&mut tx, &page, bounds).await?
        };
        tx.commit().timed("removing rows").await?;
        Ok(removed)
    }
}

/// Deletes a queue that the transaction has locked, and leaves its partitions to a removal.
pub(in crate::store) async fn delete_locked_queue(tx: &mut Connection, id: i32) -> StoreResult<RemovalId> {
    let removal: i64 = sqlx::query_scalar(
        "WITH groups AS MATERIALIZED ( \
               SELECT id FROM queen.consumer_groups WHERE queue_id = $1 ORDER BY id FOR UPDATE), \
             no_groups AS (DELETE FROM queen.consumer_groups WHERE id = ANY (ARRAY(SELECT id FROM groups))), \
             no_stats AS (DELETE FROM queen.stats WHERE queue_id = $1), \
             no_looks AS (DELETE FROM queen.retention_queues WHERE queue_id = $1), \
             no_queue AS (DELETE FROM queen.queues WHERE id = $1) \
             INSERT INTO queen.removals (queue_id) VALUES ($1) RETURNING id",
    )
    .bind(id)
    .fetch_one(tx)
    .timed("queue delete")
    .await?;
    Ok(RemovalId(removal))
}

/// Keeps the queues that have this group, or the one of this name, from being deleted.
async fn lock_queues_of(
    tx: &mut Transaction,
    tenant: TenantId,
    group: &str,
    queue: Option<&str>,
) -> StoreResult<Vec<i32>> {
    sqlx::query_scalar(
        "SELECT q.id FROM queen.queues q \
         WHERE q.tenant = $3 AND ($2::text IS NULL OR q.name = $2) \
           AND q.id = ANY (ARRAY (SELECT queue_id FROM queen.consumer_groups WHERE name = $1)) ORDER BY q.id FOR KEY SHARE OF q",
    )
    .bind(group)
    .bind(queue)
    .bind(tenant.0)
    .fetch_all(&mut **tx)
    .timed("finding queues")
    .await
}

/// Locks an entry and reads which partitions come next. `None`: there is none, or it is locked.
async fn next_page(tx: &mut Connection, removal: RemovalId, bounds: StepBounds) -> StoreResult<Option<Page>> {
    let entry: Option<(i32, Option<i32>, Option<String>)> =
        sqlx::query_as("SELECT queue_id, group_id, after FROM queen.removals WHERE id = $1 FOR UPDATE SKIP LOCKED")
            .bind(removal.0)
            .fetch_optional(&mut *tx)
            .timed("removing rows")
            .await?;
    let Some((queue, group, after)) = entry else { return Ok(None) };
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
    Ok(Some(Page { removal, queue, group, partitions: rows.into_iter().map(|(id, _)| id).collect(), last }))
}

/// All partitions of the page are done.
async fn pass(tx: &mut Connection, page: &Page) -> StoreResult<()> {
    sqlx::query("UPDATE queen.removals SET after = $2 WHERE id = $1")
        .bind(page.removal.0)
        .bind(&page.last)
        .execute(tx)
        .timed("removing rows")
        .await?;
    Ok(())
}

/// Partitions that a late push holds locked are left for the next step.
async fn remove_partitions(tx: &mut Connection, page: &Page, bounds: StepBounds) -> StoreResult<Removed> {
    let locked: Vec<i64> =
        sqlx::query_scalar("SELECT id FROM queen.log_partitions WHERE id = ANY($1) ORDER BY id FOR UPDATE SKIP LOCKED")
            .bind(&page.partitions)
            .fetch_all(&mut *tx)
            .timed("removing rows")
            .await?;
    let share = locked.len().max(1) as i64;
    let emptied = sqlx::query(DELETE_LOG)
        .bind(&locked)
        .bind((bounds.rows_max / share).max(1))
        .bind(bounds.bytes_max / share)
        .execute(&mut *tx)
        .timed("removing rows")
        .await?
        .rows_affected();
    let had_state = remove_state_of(tx, &locked, bounds.rows_max).await?;
    let bare: Vec<i64> = sqlx::query_scalar(BARE).bind(&locked).fetch_all(&mut *tx).timed("removing rows").await?;
    let gone = lock_cursors_of(&mut *tx, &bare).await?;
    delete_partitions(&mut *tx, &gone).await?;
    if gone.len() == page.partitions.len() {
        pass(tx, page).await?;
    }
    Ok(if emptied > 0 || had_state || !gone.is_empty() { Removed::Some } else { Removed::Busy })
}

/// What is keyed to the queue itself, and at last the entry.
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
        // A snapshot that was summed up before the deletion may have been written after it.
        sqlx::query("DELETE FROM queen.stats WHERE queue_id = $1")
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
