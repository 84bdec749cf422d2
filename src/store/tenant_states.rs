//! The states of tenants that are being imported or moved to another cell (docs/internals/decisions/administration.md). A tenant
//! without a state is served normally.
//!
//! The row of a tenant's state comes first in the lock order.
//!
//! During a move, PostgreSQL itself rejects the tenant's writes, so even a broker that is unaware of the move cannot
//! change its data. Most tables enforce this with triggers, but partitions and cursors have none. A statement that
//! writes to those two tables must read the column `fenced` of the queue or group, and then either skip the row or
//! raise an error with `queen.check_queue`.

pub mod barrier;
pub mod transitions;

use uuid::Uuid;

use crate::ids::TenantId;
use crate::store::error::Fence;
use crate::store::error::{StoreResult, Timed};
use crate::store::{Connection, Store};

pub(super) const DURING: &str = "tenant states";

/// The phases of a tenant that is being imported or moved between cells. docs/operate/moving.md describes them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::IntoStaticStr, strum::EnumString)]
#[strum(serialize_all = "snake_case", const_into_str)]
pub enum State {
    Importing,
    Discarded,
    Draining,
    Held,
    Switching,
    Moved,
}

impl State {
    /// The reason for refusing the tenant's requests in this state: it has moved away, or is paused for now.
    pub fn fence(self) -> Fence {
        if self == State::Moved { Fence::Moved } else { Fence::Held }
    }

    /// Whether this cell has paused the tenant's writes in order to move the tenant to another cell.
    pub fn is_hold(self) -> bool {
        matches!(self, State::Draining | State::Held | State::Switching)
    }
}

impl TryFrom<String> for State {
    type Error = String;

    fn try_from(name: String) -> Result<State, String> {
        name.parse().map_err(|_| format!("unknown tenant state {name:?}"))
    }
}

/// The progress of a tenant's import or move between cells, as stored in `queen.tenant_states`.
#[derive(Clone, Debug, sqlx::FromRow)]
pub struct TenantState {
    pub tenant: Uuid,
    #[sqlx(try_from = "String")]
    pub state: State,
    pub move_id: Uuid,
    pub hold_id: Option<Uuid>,
    pub peer: Option<String>,
    pub peer_name: Option<String>,
    pub sealed: bool,
    pub purged: bool,
    /// Seconds since the current phase began: the import, the pause of writes, or the deletion of the tenant's data.
    pub age_seconds: f64,
    /// Seconds until the paused writes resume automatically. `None` if nothing is paused or the move has committed.
    pub seconds_left: Option<f64>,
}

/// The columns of [`TenantState`].
macro_rules! select_states {
    () => {
        "SELECT tenant, state, move_id, hold_id, peer, peer_name, sealed, purged, \
           date_part('epoch', clock_timestamp() - changed_at) AS age_seconds, \
           date_part('epoch', expires_at - clock_timestamp()) AS seconds_left FROM queen.tenant_states "
    };
}

impl Store {
    pub async fn tenant_state(&self, tenant: TenantId) -> StoreResult<Option<TenantState>> {
        let query = sqlx::query_as(concat!(select_states!(), "WHERE tenant = $1")).bind(tenant.0);
        query.fetch_optional(&self.pool).timed(DURING).await
    }

    pub async fn all_tenant_states(&self) -> StoreResult<Vec<TenantState>> {
        sqlx::query_as(concat!(select_states!(), "ORDER BY tenant")).fetch_all(&self.pool).timed(DURING).await
    }

    /// Returns the states of all tenants that are being imported or moved. Also returns whether this broker's `spool`
    /// was registered in `queen.spools` before the states were read.
    pub async fn tenant_states(&self, spool: &barrier::SpoolRow) -> StoreResult<(Vec<TenantState>, bool)> {
        let sql = "SELECT (SELECT true FROM queen.tenant_states ORDER BY tenant LIMIT 1) IS NOT NULL, \
             EXISTS (SELECT FROM queen.spools WHERE id = $1 AND broker_id = $2)";
        let query = sqlx::query_as(sql).bind(spool.id).bind(spool.broker_id);
        let (has_states, is_recorded): (bool, bool) = query.fetch_one(&self.pool).timed(DURING).await?;
        Ok((if has_states { self.all_tenant_states().await? } else { Vec::new() }, is_recorded))
    }

    /// Returns the unique id of this cell, which is derived from `queen.meta`.
    pub async fn cell_id(&self) -> StoreResult<String> {
        sqlx::query_scalar("SELECT to_hex(id_tag) || '-' || to_hex((extract(epoch FROM created_at) * 1000000)::bigint) FROM queen.meta")
            .fetch_one(&self.pool)
            .timed(DURING)
            .await
    }
}

/// Records that the import `id` has begun to write `tenant`. Returns false if the tenant already has a row in
/// `queen.tenant_states`.
pub async fn begin_import(tx: &mut Connection, tenant: TenantId, id: Uuid) -> StoreResult<bool> {
    let sql = "INSERT INTO queen.tenant_states (tenant, state, move_id, sealed) VALUES ($1, 'importing', $2, true) \
         ON CONFLICT DO NOTHING";
    Ok(sqlx::query(sql).bind(tenant.0).bind(id).execute(tx).timed(DURING).await?.rows_affected() > 0)
}

/// Returns whether the move or import `id` is still importing the tenant. If so, this locks the tenant's row in
/// `queen.tenant_states` until `tx` ends, and allows `tx` to write the tenant's data.
pub async fn lock_import(tx: &mut Connection, tenant: TenantId, id: Uuid) -> StoreResult<bool> {
    let sql = "SELECT set_config('queen.unfenced_tenant', s.tenant::text, true) FROM (SELECT tenant FROM queen.tenant_states \
         WHERE tenant = $1 AND state = 'importing' AND move_id = $2 AND sealed FOR NO KEY UPDATE) s";
    Ok(sqlx::query(sql).bind(tenant.0).bind(id).fetch_optional(tx).timed(DURING).await?.is_some())
}

/// Deletes the tenant's row in `queen.tenant_states`, which the caller must have locked, and makes its queues and
/// groups writable again. If imported rows are reassigned to another tenant, call this before reassigning them.
pub async fn clear_state(tx: &mut Connection, tenant: TenantId) -> StoreResult<()> {
    let sql = "DELETE FROM queen.tenant_states WHERE tenant = $1";
    sqlx::query(sql).bind(tenant.0).execute(&mut *tx).timed(DURING).await?;
    set_fence(tx, tenant, false).await.map(drop)
}

/// Abandons the move or import `id`, so that the brokers delete all of the tenant's rows in the background. Returns
/// false if `id` is not currently importing this tenant.
pub async fn discard_import(tx: &mut Connection, tenant: TenantId, id: Uuid) -> StoreResult<bool> {
    let sql = "UPDATE queen.tenant_states SET state = 'discarded', changed_at = clock_timestamp() \
         WHERE tenant = $1 AND state = 'importing' AND move_id = $2 AND sealed";
    Ok(sqlx::query(sql).bind(tenant.0).bind(id).execute(tx).timed(DURING).await?.rows_affected() > 0)
}

/// Sets the column `fenced` of the tenant's queues and consumer groups. Returns the number of rows that changed.
async fn set_fence(tx: &mut Connection, tenant: TenantId, is_fenced: bool) -> StoreResult<u64> {
    let queues = "UPDATE queen.queues SET fenced = $2 WHERE id = ANY (ARRAY ( \
         SELECT id FROM queen.queues WHERE tenant = $1 AND fenced <> $2 ORDER BY id + 0 FOR NO KEY UPDATE))";
    let groups = "UPDATE queen.consumer_groups SET fenced = $2 WHERE id = ANY (ARRAY ( \
         SELECT id FROM queen.consumer_groups WHERE queue_id = ANY (ARRAY (SELECT id FROM queen.queues WHERE tenant = $1)) \
           AND fenced <> $2 ORDER BY id + 0 FOR NO KEY UPDATE))";
    let mut changed = 0;
    for sql in [queues, groups] {
        changed +=
            sqlx::query(sql).bind(tenant.0).bind(is_fenced).execute(&mut *tx).timed(DURING).await?.rows_affected();
    }
    Ok(changed)
}
