//! Jobs that keep their place in an ordered partition although they fail, or crash their worker. A nack marks such a job in
//! its cursor's `held_offset`, and `queen.held_job` reads that mark.

use super::last_errors::LastError;
use crate::ids::{GroupId, LeaseId, PartitionId};
use crate::store::Store;
use crate::store::error::{StoreResult, Timed};

/// A held job is retried this often with the usual delays. Its next failure starts the long waits, and is a problem.
pub const QUICK_RETRIES: i32 = 3;

/// The expired lease is counted and removed, as in `queen.change_job`, so that the job runs once more after the pause. Its
/// deliveries are excused, because the partition would otherwise also be reported as stuck.
const PAUSE: &str = "UPDATE queen.log_consumers SET paused_until = 'infinity', pause_set_at = '-infinity', held_offset = batch_end, \
       last_error = $4, expired_ends = expired_ends || batch_end, released_end = greatest(released_end, batch_end), \
       excused_attempts = attempts - batch_retry_count, batch_end = NULL, worker_id = NULL, lease_expires_at = NULL, \
       lease_acquired_at = NULL \
     WHERE ctid = (SELECT ctid FROM queen.log_consumers WHERE ctid = (SELECT ctid FROM queen.log_consumers \
         WHERE partition_id = $1 AND group_id BETWEEN $2 AND $2 ORDER BY group_id DESC LIMIT 1) \
       AND worker_id = $3 AND lease_expires_at <= clock_timestamp() AND (paused_until > clock_timestamp()) IS NOT TRUE \
       AND (SELECT NOT fenced FROM queen.consumer_groups WHERE id = $2) FOR NO KEY UPDATE SKIP LOCKED)";

impl Store {
    /// Pauses a partition whose next job has lost too many leases, the last of which is `lease`. Returns false if the cursor has
    /// changed or is locked.
    pub async fn pause_after_crashes(
        &self,
        partition: PartitionId,
        group: GroupId,
        lease: LeaseId,
        error: &LastError,
    ) -> StoreResult<bool> {
        let query = sqlx::query(PAUSE).bind(partition.0).bind(group.0).bind(lease.0).bind(error.pack());
        Ok(query.execute(&self.pool).timed("moving cursors").await?.rows_affected() > 0)
    }
}
