//! Switches that all brokers of a database obey.

use std::time::Instant;

use crate::store::Store;
use crate::store::error::{StoreResult, Timed};

impl Store {
    /// Whether the switches are on; `None` for one without a row.
    pub async fn switches(&self, keys: &[&str]) -> StoreResult<Vec<Option<bool>>> {
        sqlx::query_scalar(
            "SELECT (s.value->>'enabled')::boolean FROM unnest($1::text[]) WITH ORDINALITY AS u (key, ord) \
             LEFT JOIN queen.system_state s ON s.key = u.key ORDER BY u.ord",
        )
        .bind(keys)
        .fetch_all(&self.claims)
        .timed("switches")
        .await
    }

    /// Turns a switch for every broker, durably, as of when it was asked for: what somebody else has asked for since stands. A
    /// time that is yet to come is that of a clock which was set back.
    ///
    /// The database learns that time only within a round trip. A switch that `is_late`, written by a later try, takes the earliest that it
    /// can have been, a fresh one the latest: so a late one never undoes what followed it.
    pub async fn set_switch(&self, key: &str, enabled: bool, asked: Instant, is_late: bool) -> StoreResult<()> {
        // How long ago that was is told once there is a connection: getting one may take longer than two requests are apart.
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
        .bind(asked.elapsed().as_secs_f64())
        .bind(is_late)
        .execute(&mut *tx)
        .timed("switches")
        .await?;
        tx.commit().timed("switches").await
    }
}
