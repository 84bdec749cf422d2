//! Moves cursors past messages that retention has deleted.

use crate::ids::{GroupId, PartitionId};
use crate::store::Store;
use crate::store::error::{StoreResult, Timed};
use crate::store::statement::sql_file;

impl Store {
    /// Moves cursors to the end of partitions that retention has emptied, so that those partitions no longer appear to
    /// have a backlog. Cursors with a live lease are not moved.
    pub async fn seal_cursors(&self, emptied: &[(GroupId, PartitionId)]) -> StoreResult<()> {
        let (groups, partitions): (Vec<i32>, Vec<i64>) = emptied.iter().map(|(g, p)| (g.0, p.0)).unzip();
        sqlx::query(sql_file!("seal_cursors"))
            .bind(groups)
            .bind(partitions)
            .execute(&self.pool)
            .timed("sealing cursors")
            .await?;
        Ok(())
    }
}
