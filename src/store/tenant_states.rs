//! The states of tenants that are being imported or moved (docs/adr/moving-tenants.md). A tenant without a state works normally.
//!
//! The functions in this file run inside the caller's transaction. The row of a tenant's state comes first in the lock order.

use uuid::Uuid;

use crate::ids::TenantId;
use crate::store::Connection;
use crate::store::error::{StoreResult, Timed};

const DURING: &str = "tenant states";

/// Marks an unused tenant id as `importing` for the import `id`. Returns false if the tenant id already has a state.
pub async fn begin_import(tx: &mut Connection, tenant: TenantId, id: Uuid) -> StoreResult<bool> {
    let sql = "INSERT INTO queen.tenant_states (tenant, state, move_id, sealed) VALUES ($1, 'importing', $2, true) \
         ON CONFLICT DO NOTHING";
    Ok(sqlx::query(sql).bind(tenant.0).bind(id).execute(tx).timed(DURING).await?.rows_affected() > 0)
}

/// Returns whether the tenant is still `importing` for the move or import `id`. If so, the state cannot change until the transaction
/// ends, and the transaction may write the tenant's rows.
pub async fn lock_import(tx: &mut Connection, tenant: TenantId, id: Uuid) -> StoreResult<bool> {
    let sql = "SELECT set_config('queen.unfenced_tenant', s.tenant::text, true) FROM (SELECT tenant FROM queen.tenant_states \
         WHERE tenant = $1 AND state = 'importing' AND move_id = $2 AND sealed FOR NO KEY UPDATE) s";
    Ok(sqlx::query(sql).bind(tenant.0).bind(id).fetch_optional(tx).timed(DURING).await?.is_some())
}

/// Deletes the tenant's state, and lifts the fence from its queues and consumer groups. The caller must have locked the state. To give
/// imported rows to another tenant, call this first and change their tenant afterwards.
pub async fn clear_state(tx: &mut Connection, tenant: TenantId) -> StoreResult<()> {
    let sql = "DELETE FROM queen.tenant_states WHERE tenant = $1";
    sqlx::query(sql).bind(tenant.0).execute(&mut *tx).timed(DURING).await?;
    set_fence(tx, tenant, false).await.map(drop)
}

/// Ends the move or import `id`, and has the brokers delete all rows of the tenant id in the background. Returns false if the tenant
/// is not `importing` for that id.
pub async fn discard_import(tx: &mut Connection, tenant: TenantId, id: Uuid) -> StoreResult<bool> {
    let sql = "UPDATE queen.tenant_states SET state = 'discarded', changed_at = clock_timestamp() \
         WHERE tenant = $1 AND state = 'importing' AND move_id = $2 AND sealed";
    Ok(sqlx::query(sql).bind(tenant.0).bind(id).execute(tx).timed(DURING).await?.rows_affected() > 0)
}

/// Sets the flag on the tenant's queues and consumer groups. Returns the number of rows that changed.
async fn set_fence(tx: &mut Connection, tenant: TenantId, is_fenced: bool) -> StoreResult<u64> {
    let queues = "UPDATE queen.queues SET fenced = $2 WHERE id = ANY (ARRAY ( \
         SELECT id FROM queen.queues WHERE tenant = $1 AND fenced <> $2 ORDER BY id FOR NO KEY UPDATE))";
    let groups = "UPDATE queen.consumer_groups SET fenced = $2 WHERE id = ANY (ARRAY ( \
         SELECT id FROM queen.consumer_groups WHERE queue_id = ANY (ARRAY (SELECT id FROM queen.queues WHERE tenant = $1)) \
           AND fenced <> $2 ORDER BY id FOR NO KEY UPDATE))";
    let mut changed = 0;
    for sql in [queues, groups] {
        changed +=
            sqlx::query(sql).bind(tenant.0).bind(is_fenced).execute(&mut *tx).timed(DURING).await?.rows_affected();
    }
    Ok(changed)
}
