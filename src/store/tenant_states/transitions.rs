//! The state changes of a tenant that moves between cells. Each is a compare-and-set, and returns whether it applied.

use std::time::Duration;

use sqlx::AssertSqlSafe;
use uuid::Uuid;

use super::{DURING, clear_state, lock_import, set_fence};
use crate::ids::TenantId;
use crate::store::error::{StoreResult, Timed};
use crate::store::{Connection, Store};

/// The other cell in a tenant move: the target as seen from the source, or the source as seen from the target.
#[derive(Clone, Copy, Debug)]
pub struct Peer<'a> {
    pub id: &'a str,
    /// The name that the operator uses for the cell.
    pub name: Option<&'a str>,
}

/// Runs `sql` with `tenant` as `$1` and `id` as `$2`. Returns whether it matched any row.
async fn finds(tx: &mut Connection, sql: &'static str, tenant: TenantId, id: Uuid) -> StoreResult<bool> {
    Ok(sqlx::query(sql).bind(tenant.0).bind(id).execute(tx).timed(DURING).await?.rows_affected() > 0)
}

/// The limits and the quota that this cell's operator gave a tenant before a move overwrote them, as JSON.
#[derive(Debug, sqlx::FromRow)]
pub(in crate::store) struct OwnLimits {
    own_limits: Option<String>,
    own_quota: Option<String>,
}

impl OwnLimits {
    /// Reads them from the tenant's state, which the caller must have locked.
    pub(in crate::store) async fn read(tx: &mut Connection, tenant: TenantId) -> StoreResult<OwnLimits> {
        let sql = "SELECT own_limits::text, own_quota::text FROM queen.tenant_states WHERE tenant = $1";
        sqlx::query_as(sql).bind(tenant.0).fetch_one(tx).timed(DURING).await
    }

    /// Puts them back. Delete the tenant's state first, because PostgreSQL refuses new rows of a discarded tenant.
    pub(in crate::store) async fn restore(self, tx: &mut Connection, tenant: TenantId) -> StoreResult<()> {
        for (table, row) in [("queen.tenant_limits", self.own_limits), ("queen.kv_quota", self.own_quota)] {
            let Some(row) = row else { continue };
            let delete = format!("DELETE FROM {table} WHERE tenant = $1");
            sqlx::query(AssertSqlSafe(delete)).bind(tenant.0).execute(&mut *tx).timed(DURING).await?;
            let insert = format!("INSERT INTO {table} SELECT * FROM jsonb_populate_record(NULL::{table}, $1::jsonb)");
            sqlx::query(AssertSqlSafe(insert)).bind(row).execute(&mut *tx).timed(DURING).await?;
        }
        Ok(())
    }
}

impl Store {
    /// Starts the tenant move `id` on the target cell.
    ///
    /// If a move from the same source is unfinished, the new move replaces it and keeps the copied rows. A tenant that
    /// has moved away from this cell can return once its old data is deleted.
    pub async fn begin_arrival(&self, tenant: TenantId, id: Uuid, peer: Peer<'_>) -> StoreResult<bool> {
        let sql = "INSERT INTO queen.tenant_states AS s (tenant, state, move_id, peer, peer_name) VALUES ($1, 'importing', $2, $3, $4) \
             ON CONFLICT (tenant) DO UPDATE SET state = 'importing', move_id = $2, hold_id = NULL, peer = $3, peer_name = $4, \
               sealed = s.sealed OR s.purged, was_moved = s.was_moved OR s.purged, purged = false, changed_at = clock_timestamp(), \
               previous_move_id = NULL \
             WHERE s.purged OR s.state = 'importing' AND s.peer = $3";
        let query = sqlx::query(sql).bind(tenant.0).bind(id).bind(peer.id).bind(peer.name);
        Ok(query.execute(&self.pool).timed(DURING).await?.rows_affected() > 0)
    }

    /// Replaces the id `earlier` of a running move, and returns the new id. Returns `None` if that move was aborted or
    /// taken over. Safe to repeat.
    pub async fn renew_arrival(&self, tenant: TenantId, earlier: Uuid) -> StoreResult<Option<Uuid>> {
        let sql = "UPDATE queen.tenant_states SET move_id = CASE WHEN move_id = $2 THEN gen_random_uuid() ELSE move_id END, \
               previous_move_id = $2, changed_at = clock_timestamp() \
             WHERE tenant = $1 AND state = 'importing' AND sealed AND $2 IN (move_id, previous_move_id) RETURNING move_id";
        sqlx::query_scalar(sql).bind(tenant.0).bind(earlier).fetch_optional(&self.pool).timed(DURING).await
    }

    /// Allows the move `id` to start copying the tenant's data into this cell. The caller must have verified that the
    /// tenant has no rows here, and cannot create any. Its limits and quota are saved as `OwnLimits`.
    pub async fn seal_arrival(&self, tenant: TenantId, id: Uuid) -> StoreResult<bool> {
        let sql = "UPDATE queen.tenant_states SET sealed = true, \
               own_limits = (SELECT to_jsonb(l) FROM queen.tenant_limits l WHERE tenant = $1), \
               own_quota = (SELECT to_jsonb(k) FROM queen.kv_quota k WHERE tenant = $1) \
             WHERE tenant = $1 AND move_id = $2 AND state = 'importing'";
        self.change_state(sql, tenant, id).await
    }

    /// Completes the move `id` on the target cell: the tenant is served here from now on.
    pub async fn activate_arrival(&self, tenant: TenantId, id: Uuid) -> StoreResult<bool> {
        let mut tx = self.pool.begin().timed(DURING).await?;
        if !lock_import(&mut tx, tenant, id).await? {
            return Ok(false);
        }
        finds(&mut tx, "INSERT INTO queen.tenant_arrivals (tenant, move_id) VALUES ($1, $2)", tenant, id).await?;
        let own_limits = OwnLimits::read(&mut tx, tenant).await?;
        clear_state(&mut tx, tenant).await?;
        own_limits.restore(&mut tx, tenant).await?;
        tx.commit().timed(DURING).await?;
        Ok(true)
    }

    /// Whether the tenant has finished moving to this cell in the move `id`.
    pub async fn has_arrived(&self, tenant: TenantId, id: Uuid) -> StoreResult<bool> {
        self.change_state("SELECT FROM queen.tenant_arrivals WHERE tenant = $1 AND move_id = $2", tenant, id).await
    }

    /// Aborts the move `id` on the target cell, and schedules the deletion of the copied rows. If
    /// [`Store::seal_arrival`] has not yet allowed copying, no data is deleted, because it would belong to an existing
    /// tenant.
    ///
    /// With `source`, this aborts the move from that cell even if its id has changed since the caller read it.
    pub async fn discard_arrival(&self, tenant: TenantId, id: Uuid, source: Option<&str>) -> StoreResult<()> {
        let mut tx = self.pool.begin().timed(DURING).await?;
        let unsealed = "DELETE FROM queen.tenant_states \
             WHERE tenant = $1 AND (move_id = $2 OR peer = $3) AND state = 'importing' AND NOT sealed";
        let sealed = "UPDATE queen.tenant_states SET state = CASE WHEN was_moved THEN 'moved' ELSE 'discarded' END, \
             changed_at = clock_timestamp() WHERE tenant = $1 AND (move_id = $2 OR peer = $3) AND state = 'importing' AND sealed";
        for sql in [unsealed, sealed] {
            sqlx::query(sql).bind(tenant.0).bind(id).bind(source).execute(&mut *tx).timed(DURING).await?;
        }
        tx.commit().timed(DURING).await
    }

    /// Starts pausing a tenant's writes for the move `id`. The pause has the id `hold`, and expires after `length`.
    pub async fn begin_hold(
        &self,
        tenant: TenantId,
        (id, hold): (Uuid, Uuid),
        peer: Peer<'_>,
        length: Duration,
    ) -> StoreResult<bool> {
        let sql = "INSERT INTO queen.tenant_states (tenant, state, move_id, hold_id, peer, peer_name, expires_at) \
             VALUES ($1, 'draining', $2, $3, $4, $5, clock_timestamp() + make_interval(secs => $6)) ON CONFLICT DO NOTHING";
        let query = sqlx::query(sql).bind(tenant.0).bind(id).bind(hold).bind(peer.id).bind(peer.name);
        Ok(query.bind(length.as_secs_f64()).execute(&self.pool).timed(DURING).await?.rows_affected() > 0)
    }

    /// Blocks a moving tenant's writes in PostgreSQL, by setting its state to `held` and flagging its queues and
    /// groups. Returns whether anything changed, or `None` if the write pause with the id `hold` has already ended.
    pub async fn fence(&self, tenant: TenantId, hold: Uuid) -> StoreResult<Option<bool>> {
        let mut tx = self.pool.begin().timed(DURING).await?;
        let begin =
            "UPDATE queen.tenant_states SET state = 'held' WHERE tenant = $1 AND hold_id = $2 AND state = 'draining'";
        let lock =
            "SELECT FROM queen.tenant_states WHERE tenant = $1 AND hold_id = $2 AND state = 'held' FOR NO KEY UPDATE";
        let has_begun = finds(&mut tx, begin, tenant, hold).await?;
        if !has_begun && !finds(&mut tx, lock, tenant, hold).await? {
            return Ok(None);
        }
        let flagged = set_fence(&mut tx, tenant, true).await?;
        tx.commit().timed(DURING).await?;
        Ok(Some(has_begun || flagged > 0))
    }

    /// Records that all writes of the moving tenant have finished, so its data in this cell is final.
    pub async fn seal_hold(&self, tenant: TenantId, hold: Uuid) -> StoreResult<bool> {
        let sql = "UPDATE queen.tenant_states SET sealed = true WHERE tenant = $1 AND hold_id = $2 AND state = 'held'";
        self.change_state(sql, tenant, hold).await
    }

    /// Commits a tenant move on the source cell, so that the write pause with the id `hold` never expires. Safe to
    /// repeat.
    pub async fn commit_hold(&self, tenant: TenantId, hold: Uuid) -> StoreResult<bool> {
        let sql = "UPDATE queen.tenant_states SET state = CASE state WHEN 'held' THEN 'switching' ELSE state END, expires_at = NULL \
             WHERE tenant = $1 AND hold_id = $2 AND sealed AND coalesce(expires_at > clock_timestamp(), true)";
        self.change_state(sql, tenant, hold).await
    }

    /// Resumes a tenant's paused writes, unless its move has committed. `id` is the id of the move or of the write
    /// pause.
    pub async fn release_hold(&self, tenant: TenantId, id: Uuid) -> StoreResult<bool> {
        let sql = "SELECT FROM queen.tenant_states WHERE tenant = $1 AND $2 IN (move_id, hold_id) AND expires_at IS NOT NULL FOR UPDATE";
        self.clear_state_if(sql, tenant, id).await
    }

    /// Resumes a tenant's writes if the write pause with the id `hold` expired before the tenant's move was committed.
    pub async fn expire_hold(&self, tenant: TenantId, hold: Uuid) -> StoreResult<bool> {
        let sql = "SELECT FROM queen.tenant_states WHERE tenant = $1 AND hold_id = $2 AND expires_at <= clock_timestamp() FOR UPDATE";
        self.clear_state_if(sql, tenant, hold).await
    }

    /// Lets the source cell serve the tenant again after the move `id` was committed. The caller must be sure that the
    /// target cell will never serve the tenant.
    pub async fn resume_tenant(&self, tenant: TenantId, id: Uuid) -> StoreResult<bool> {
        let sql =
            "SELECT FROM queen.tenant_states WHERE tenant = $1 AND move_id = $2 AND state = 'switching' FOR UPDATE";
        self.clear_state_if(sql, tenant, id).await
    }

    /// Marks the tenant as moved away, which schedules the deletion of its data in this cell. Safe to repeat.
    pub async fn finish_move(&self, tenant: TenantId, id: Uuid) -> StoreResult<bool> {
        let sql = "UPDATE queen.tenant_states SET state = 'moved', changed_at = clock_timestamp() \
             WHERE tenant = $1 AND move_id = $2 AND state IN ('switching', 'moved')";
        self.change_state(sql, tenant, id).await
    }

    /// Forgets that a tenant has moved away, once its data here is deleted. This cell then accepts the tenant again as
    /// a new one.
    pub async fn forget_move(&self, tenant: TenantId, id: Uuid) -> StoreResult<bool> {
        self.change_state("DELETE FROM queen.tenant_states WHERE tenant = $1 AND move_id = $2 AND purged", tenant, id)
            .await
    }

    async fn change_state(&self, sql: &'static str, tenant: TenantId, id: Uuid) -> StoreResult<bool> {
        finds(&mut self.pool.checkout().timed(DURING).await?, sql, tenant, id).await
    }

    async fn clear_state_if(&self, lock: &'static str, tenant: TenantId, id: Uuid) -> StoreResult<bool> {
        let mut tx = self.pool.begin().timed(DURING).await?;
        if !finds(&mut tx, lock, tenant, id).await? {
            return Ok(false);
        }
        clear_state(&mut tx, tenant).await?;
        tx.commit().timed(DURING).await?;
        Ok(true)
    }
}
