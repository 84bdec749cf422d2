//! Removes partitions that have been empty and unused for a long time.
//!
//! Retention records emptied partitions in `queen.empty_partitions`, so they are found without a scan once their id
//! hashes have expired.
//!
//! A removal raises the queue's `initial_offset` above the partition's offsets. Every new partition of the queue starts
//! there, so the offsets of a name never repeat, although nothing is stored about the name.

use std::time::Duration;

use uuid::Uuid;

use crate::ids::{IdSpace, PartitionId, QueueId};
use crate::store::error::{StoreResult, Timed};
use crate::store::statement::sql_file;
use crate::store::{Connection, Store};

/// The minimum time before a partition that could not be removed is checked again. The time grows to a day, because
/// dead letters or stream state can keep millions of partitions for good.
const RECHECK_SECONDS: f64 = 3600.0;

impl Store {
    /// Removes up to `partitions_max` empty partitions that have been unused for `age`, and their cursors. Returns the
    /// number of partitions checked, and the queue of each removed one. A partition is empty if it has no segments,
    /// dead letters or stream state. Its deduplication hashes and its history must have expired too, so that no duplicate
    /// is missed and an erasure finds every row.
    ///
    /// It locks the partitions and then their cursors, and skips any partition for which it cannot get these locks. An
    /// earlier push is therefore visible to the check, and a later push creates the partition again.
    pub async fn remove_empty_partitions(
        &self,
        age: Duration,
        partitions_max: i64,
    ) -> StoreResult<(u64, Vec<QueueId>)> {
        let candidates: Vec<i64> = sqlx::query_scalar(
            "SELECT partition_id FROM queen.empty_partitions WHERE look_at <= statement_timestamp() \
             ORDER BY look_at LIMIT $1",
        )
        .bind(partitions_max)
        .fetch_all(&self.claims)
        .timed("finding due work")
        .await?;
        if candidates.is_empty() {
            return Ok((0, Vec::new()));
        }
        // Most candidates are still in use, and their pushes must not wait for this check.
        let unused: Vec<(i64, i32)> = sqlx::query_as(sql_file!("unused_partitions"))
            .bind(&candidates)
            .bind(age.as_secs_f64())
            .fetch_all(&self.claims)
            .timed("finding due work")
            .await?;
        let unused: Vec<i64> = unused.into_iter().map(|(id, _)| id).collect();
        let (gone, queues) =
            if unused.is_empty() { (Vec::new(), Vec::new()) } else { self.remove_unused(&unused, age).await? };
        let stays: Vec<i64> = candidates.iter().filter(|id| gone.binary_search(id).is_err()).copied().collect();
        if !stays.is_empty() {
            let recheck = sqlx::query(sql_file!("recheck_empty")).bind(stays).bind(RECHECK_SECONDS);
            recheck.bind(age.as_secs_f64()).execute(&self.claims).timed("removing partitions").await?;
        }
        Ok((candidates.len() as u64, queues.into_iter().map(QueueId).collect()))
    }

    /// Removes the candidates that are still unused once they are locked. Returns their sorted ids, and those of their queues.
    async fn remove_unused(&self, candidates: &[i64], age: Duration) -> StoreResult<(Vec<i64>, Vec<i32>)> {
        let mut tx = self.pool.begin().timed("begin of retention").await?;
        let locked: Vec<i64> = sqlx::query_scalar(
            "SELECT id FROM queen.log_partitions WHERE id = ANY($1) ORDER BY id FOR UPDATE SKIP LOCKED",
        )
        .bind(candidates)
        .fetch_all(&mut *tx)
        .timed("locking partitions")
        .await?;
        let locked = lock_cursors_of(&mut tx, &locked).await?;
        // Check the partitions in a new statement, so that its snapshot includes everything committed before they were
        // locked.
        let mut gone: Vec<(i64, i32)> = sqlx::query_as(sql_file!("unused_partitions"))
            .bind(&locked)
            .bind(age.as_secs_f64())
            .fetch_all(&mut *tx)
            .timed("removing partitions")
            .await?;
        let raised = raise_initial_offsets(&mut tx, &gone).await?;
        gone.retain(|(_, queue)| raised.contains(queue));
        let (gone, queues): (Vec<i64>, Vec<i32>) = gone.into_iter().unzip();
        delete_partitions(&mut tx, self.ids(), &gone, None).await?;
        tx.commit().timed("commit of retention").await?;
        Ok((gone, queues))
    }
}

/// Makes the queues start their new partitions above the offsets of `partitions`, which are pairs of a locked partition and
/// its queue. Returns the queues for which that now holds. It skips locked queues, which precede partitions in the lock order.
async fn raise_initial_offsets(tx: &mut Connection, partitions: &[(i64, i32)]) -> StoreResult<Vec<i32>> {
    let (partitions, queues): (Vec<i64>, Vec<i32>) = partitions.iter().copied().unzip();
    sqlx::query_scalar(
        "WITH free AS MATERIALIZED ( \
           SELECT id FROM queen.queues WHERE id = ANY($2) AND NOT fenced ORDER BY id FOR NO KEY UPDATE SKIP LOCKED), \
         removed AS MATERIALIZED (SELECT queue_id, last_offset FROM queen.log_partitions WHERE id = ANY($1)), \
         ends AS MATERIALIZED (SELECT queue_id, max(last_offset) + 1 AS next_offset FROM removed \
           WHERE queue_id IN (SELECT id FROM free) GROUP BY queue_id), \
         raised AS (UPDATE queen.queues q SET initial_offset = e.next_offset FROM ends e \
           WHERE q.id = ANY (ARRAY[e.queue_id]) AND q.initial_offset < e.next_offset) \
         SELECT id FROM free",
    )
    .bind(partitions)
    .bind(queues)
    .fetch_all(tx)
    .timed("removing partitions")
    .await
}

/// Locks the cursors of the given partitions, which the caller has locked. Returns the partitions whose cursors could
/// all be locked. It does not wait for a cursor, because pushes to the locked partitions would be blocked meanwhile.
pub(in crate::store) async fn lock_cursors_of(tx: &mut Connection, partitions: &[i64]) -> StoreResult<Vec<i64>> {
    sqlx::query_scalar(
        "WITH free AS MATERIALIZED ( \
           SELECT partition_id, group_id FROM queen.log_consumers WHERE partition_id = ANY($1) \
           ORDER BY partition_id, group_id FOR UPDATE SKIP LOCKED) \
         SELECT id FROM unnest($1::bigint[]) AS u (id) EXCEPT SELECT partition_id FROM ( \
           SELECT partition_id, group_id FROM queen.log_consumers WHERE partition_id = ANY($1) \
           EXCEPT SELECT partition_id, group_id FROM free) held",
    )
    .bind(partitions)
    .fetch_all(tx)
    .timed("removing partitions")
    .await
}

/// Deletes empty partitions and the rows that refer to them. The transaction must have locked all of their cursors.
/// Traces stay, so their partitions' names are kept for erasures. `deleted_queue` names the queue if its row is gone.
pub(in crate::store) async fn delete_partitions(
    tx: &mut Connection,
    ids: IdSpace,
    partitions: &[i64],
    deleted_queue: Option<&str>,
) -> StoreResult<()> {
    let wire_ids: Vec<Uuid> = partitions.iter().map(|id| ids.partition(PartitionId(*id))).collect();
    let delete = sqlx::query(sql_file!("delete_partitions")).bind(partitions).bind(wire_ids).bind(deleted_queue);
    delete.execute(tx).timed("removing partitions").await?;
    Ok(())
}
