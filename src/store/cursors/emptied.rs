//! Moves cursors past messages that retention has deleted.

use crate::ids::{GroupId, PartitionId};
use crate::store::Store;
use crate::store::catalog::columns::{clear_finished_attempt, consumed};
use crate::store::error::{StoreResult, Timed};

impl Store {
    /// Moves cursors to the end of partitions that retention has emptied, so that those partitions no longer appear to
    /// have a backlog. Cursors with a live lease are not moved.
    pub async fn seal_cursors(&self, emptied: &[(GroupId, PartitionId)]) -> StoreResult<()> {
        let (groups, partitions): (Vec<i32>, Vec<i64>) = emptied.iter().map(|(g, p)| (g.0, p.0)).unzip();
        sqlx::query(concat!(
            "WITH emptied AS MATERIALIZED ( \
               SELECT c.partition_id, c.group_id, p.last_offset \
               FROM unnest($1::int[], $2::bigint[]) AS u (group_id, partition_id) \
               JOIN queen.log_partitions p ON p.id = ANY (ARRAY[u.partition_id]) \
               JOIN queen.log_consumers c ON c.partition_id = ANY (ARRAY[u.partition_id]) AND c.group_id = u.group_id \
               WHERE p.log_start > p.last_offset AND c.committed < p.last_offset AND c.handed_out IS NULL \
                 AND (SELECT fenced FROM queen.consumer_groups WHERE id = u.group_id) IS NOT TRUE \
                 AND (c.worker_id IS NULL OR c.lease_expires_at <= clock_timestamp()) \
               ORDER BY u.partition_id, u.group_id FOR NO KEY UPDATE OF c SKIP LOCKED) \
             UPDATE queen.log_consumers c SET committed = e.last_offset, batch_retry_count = 0, last_error = NULL, \
               total_consumed = ",
            consumed!(),
            ", worker_id = NULL, batch_end = NULL, \
               lease_expires_at = NULL, ",
            clear_finished_attempt!("e.last_offset"),
            " FROM emptied e WHERE c.partition_id = ANY (ARRAY[e.partition_id]) AND c.group_id = e.group_id",
        ))
        .bind(groups)
        .bind(partitions)
        .execute(&self.pool)
        .timed("sealing cursors")
        .await?;
        Ok(())
    }
}
