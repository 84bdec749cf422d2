//! On/off settings that apply to all brokers of a database, such as the maintenance modes.

use std::time::Instant;

use crate::store::Store;
use crate::store::error::{StoreResult, Timed};

impl Store {
    /// Reads the cell-wide on/off settings named by `keys`, in order. A setting that was never written is `None`.
    /// Also returns the latest value that [`Store::order_eviction`] has stored, or 0.
    pub async fn switches(&self, keys: &[&str]) -> StoreResult<(Vec<Option<bool>>, i64)> {
        sqlx::query_as(
            "SELECT ARRAY (SELECT (s.value->>'enabled')::boolean FROM unnest($1::text[]) WITH ORDINALITY AS u (key, ord) \
               LEFT JOIN queen.system_state s ON s.key = u.key ORDER BY u.ord), \
             coalesce((SELECT value::bigint FROM queen.system_state WHERE key = 'segments_evicted_to'), 0)",
        )
        .bind(keys)
        .fetch_one(&self.claims)
        .timed("switches")
        .await
    }

    /// Durably writes a cell-wide on/off setting for a request that arrived at `requested_at`. Does nothing if a later
    /// request has already written the setting. A stored time in the future does not block the write, because it means
    /// that the clock was set back.
    ///
    /// Converting `requested_at` to the database's clock is exact only to within a round trip. A first attempt uses the
    /// latest possible time. A retry (`is_late`) uses the earliest, so that it never undoes a later change.
    pub async fn set_switch(&self, key: &str, enabled: bool, requested_at: Instant, is_late: bool) -> StoreResult<()> {
        // Check out the connection before measuring the request's age. Otherwise a slow checkout could make this
        // request seem newer than one that arrived after it.
        let mut tx = self.pool.begin().timed("switches").await?;
        sqlx::query(
            "INSERT INTO queen.system_state AS s (key, value, updated_at) \
             VALUES ($1, jsonb_build_object('enabled', $2::boolean), \
               CASE WHEN $4 THEN now() ELSE clock_timestamp() END - make_interval(secs => $3)) \
             ON CONFLICT (key) DO UPDATE SET value = excluded.value, updated_at = excluded.updated_at \
             WHERE s.updated_at <= excluded.updated_at OR s.updated_at > clock_timestamp()",
        )
        .bind(key)
        .bind(enabled)
        .bind(requested_at.elapsed().as_secs_f64())
        .bind(is_late)
        .execute(&mut *tx)
        .timed("switches")
        .await?;
        tx.commit().timed("switches").await
    }
}
