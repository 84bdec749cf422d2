//! Keeps the proof of a commit for as long as a spool may hold the same message.
//!
//! A broker spools a push whose commit had an unknown outcome, and later looks for the message's hash. While that broker
//! is absent, `queen.trim_partitions` moves expired hashes to `queen.spool_hashes` instead of deleting them. It moves
//! only those from before the broker's last contact, so the table does not grow with the length of the absence.

use crate::store::Store;
use crate::store::error::{StoreResult, Timed};

/// A broker's last commit can follow its last heartbeat, hence the five minutes in `written_until`. A row outlasts its
/// cause by five minutes too, so that a returning broker has time to pause the deletion of hashes.
const NOTE_UNDRAINED: &str = "WITH paused AS MATERIALIZED (SELECT EXISTS ( \
       SELECT 1 FROM queen.loop_leases WHERE name = $1 AND held_until > clock_timestamp()) AS is_paused), \
     undrained AS MATERIALIZED (SELECT s.id, u.written_until AS noted_until, u.needed_at, \
         CASE WHEN u.spool IS NULL THEN coalesce(b.last_seen, now()) WHEN NOT b.is_present THEN b.last_seen END \
           + interval '5 minutes' AS written_until \
       FROM queen.spools s \
       LEFT JOIN LATERAL (SELECT last_seen, last_seen > now() - interval '10 seconds' AS is_present \
         FROM queen.brokers WHERE id = s.broker_id OFFSET 0) b ON true \
       LEFT JOIN LATERAL (SELECT * FROM queen.undrained_spools WHERE spool = s.id OFFSET 0) u ON true \
       WHERE s.pending > 0 OR b.is_present IS NOT TRUE), \
     noted AS (INSERT INTO queen.undrained_spools (spool, written_until, needed_at) \
       SELECT id, greatest(written_until, noted_until), now() FROM undrained \
       WHERE written_until > noted_until OR (needed_at BETWEEN now() - interval '1 minute' AND now()) IS NOT TRUE \
       ON CONFLICT (spool) DO UPDATE SET written_until = excluded.written_until, needed_at = excluded.needed_at), \
     drained AS (DELETE FROM queen.undrained_spools WHERE NOT (TABLE paused) AND spool NOT IN (SELECT id FROM undrained) \
       AND needed_at NOT BETWEEN now() - interval '5 minutes' AND now()) \
     TABLE paused";

/// The name of the `queen.loop_leases` row that pauses the deletion of old deduplication hashes.
pub(in crate::store) const HASHES_LEASE: &str = "hashes";

impl Store {
    /// Records which spools may need expired hashes. Call this before deleting any. Returns false if their deletion is
    /// paused by [`Store::keep_hashes`].
    pub async fn prepare_to_delete_hashes(&self) -> StoreResult<bool> {
        let is_paused = sqlx::query_scalar::<_, bool>(NOTE_UNDRAINED).bind(HASHES_LEASE).fetch_one(&self.claims);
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
