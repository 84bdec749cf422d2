//! Keeps the proof of a commit for as long as a spool may hold the same message.
//!
//! A broker spools a push whose commit had an unknown outcome, and later looks for the message's hash. While that broker
//! is absent, `queen.trim_log` moves expired hashes to `queen.spool_hashes` instead of deleting them. It moves
//! only those from before the broker's last contact, so the table does not grow with the length of the absence.

use crate::store::Store;
use crate::store::error::{StoreResult, Timed};
use crate::store::statement::sql_file;

/// The name of the `queen.loop_leases` row that pauses the deletion of old deduplication hashes.
pub(in crate::store) const HASHES_LEASE: &str = "hashes";

impl Store {
    /// Records which spools may need expired hashes. Call this before deleting any. Returns false if their deletion is
    /// paused by [`Store::keep_hashes`].
    pub async fn prepare_to_delete_hashes(&self) -> StoreResult<bool> {
        let is_paused =
            sqlx::query_scalar::<_, bool>(sql_file!("note_undrained")).bind(HASHES_LEASE).fetch_one(&self.claims);
        Ok(!is_paused.timed("holding a loop").await?)
    }

    /// Deletes up to `rows_max` rows of hashes that no spool needs any more, and returns their number.
    pub async fn purge_spool_hashes(&self, rows_max: i64) -> StoreResult<u64> {
        let sql = "DELETE FROM queen.spool_hashes WHERE ctid = ANY (ARRAY (SELECT ctid FROM queen.spool_hashes \
             WHERE created_at > (SELECT coalesce(max(written_until), '-infinity') FROM queen.undrained_spools) \
             ORDER BY created_at LIMIT $1))";
        Ok(sqlx::query(sql).bind(rows_max).execute(&self.claims).timed("removing partitions").await?.rows_affected())
    }
}
