//! Reschedules the retention checks of a queue's partitions after the queue's retention options have changed.
//!
//! Retention schedules its checks from the column `oldest_at` of `queen.log_age_lists`. To postpone a partition with
//! unconsumed messages, it stores a later time there, which depends on the queue's options. When the options change, a
//! trigger adds the queue to `queen.retention_rechecks`. This module then resets `oldest_at` to the time of the oldest
//! segment. If `keepLastMessage` was turned off, it first lists the partitions that the option had kept.

use crate::store::Store;
use crate::store::error::{StoreResult, Timed};
use crate::store::statement::sql_file;

impl Store {
    /// Reschedules the retention checks of one queue whose options have changed. One call handles about
    /// `partitions_max` partitions. Returns `false` if no queue needs this.
    pub async fn recheck_ages(&self, partitions_max: i64) -> StoreResult<bool> {
        for sql in [sql_file!("recheck"), sql_file!("release_kept")] {
            let page = sqlx::query_scalar::<_, bool>(sql).bind(partitions_max);
            if page.fetch_one(&self.claims).timed("finding due work").await? {
                return Ok(true);
            }
        }
        Ok(false)
    }
}
