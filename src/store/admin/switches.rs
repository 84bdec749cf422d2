//! On/off settings that apply to all brokers of a database, such as the maintenance modes.

use std::time::Instant;

use chrono::{DateTime, Utc};

use crate::store::Store;
use crate::store::database::generation::read_schema;
use crate::store::error::{StoreResult, Timed};
use crate::store::sequences::latest_version;
use crate::store::tenant_states::barrier::SpoolRow;

const SWITCHES: &str = concat!(
    "SELECT * FROM (",
    read_schema!(),
    ") m RIGHT JOIN (SELECT (",
    latest_version!(),
    ") AS version, clock_timestamp() AS clock, \
       ARRAY (SELECT (s.value->>'enabled')::boolean FROM unnest($1::text[]) WITH ORDINALITY AS u (key, ord) \
         LEFT JOIN queen.system_state s ON s.key = u.key ORDER BY u.ord) AS enabled, \
       coalesce((SELECT value::bigint FROM queen.system_state WHERE key = 'segments_evicted_to'), 0) AS evicted_to, \
       (SELECT true FROM queen.tenant_states ORDER BY tenant LIMIT 1) IS NULL \
         AND EXISTS (SELECT FROM queen.spools WHERE id = $2 AND broker_id = $3) AS are_tenants_settled) s ON true"
);

/// The switches, and all else that a broker must read twice a second.
#[derive(Debug, sqlx::FromRow)]
pub struct Switches {
    /// A setting that was never written is `None`.
    pub enabled: Vec<Option<bool>>,
    /// The latest value that [`Store::order_eviction`] has stored, or 0.
    pub evicted_to: i64,
    /// Whether [`Store::tenant_states`] would find no states, and this broker's spool registered.
    pub are_tenants_settled: bool,
    pub clock: DateTime<Utc>,
    schema: Option<String>,
    has_standby: Option<bool>,
    version: Option<i64>,
}

impl Store {
    /// Reads the cell-wide on/off settings named by `keys`, in order. It also does the work of [`Store::check_for_restore`].
    pub async fn switches(&self, keys: &[&str], spool: &SpoolRow) -> StoreResult<Switches> {
        let read_at = Instant::now();
        let query = sqlx::query_as(SWITCHES).bind(keys).bind(spool.id).bind(spool.broker_id);
        let mut read: Switches = query.fetch_one(&self.claims).timed("switches").await?;
        self.generation.compare_schema(read.schema.take().zip(read.has_standby));
        self.generation.sequences().note_version(read.version, read_at);
        Ok(read)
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
