//! Deletes the rows of a tenant that has moved to another cell, or whose import was discarded.

use super::delete_locked_queue;
use crate::ids::TenantId;
use crate::store::error::{StoreResult, Timed};
use crate::store::tenant_states::DURING;
use crate::store::tenant_states::transitions::OwnLimits;
use crate::store::{Connection, Store};

/// The maximum number of a tenant's rows to delete in one transaction.
const ROWS_MAX: i64 = 1000;
/// The maximum number of a tenant's queues to delete in one transaction. Their partitions are deleted later, in the
/// background.
const QUEUES_MAX: i64 = 50;

/// The tables with a tenant's rows. They come after its queues, because deleting a queue adds a row to `deleted_queues`. The
/// audit trail is kept. Spool positions are kept too, because they stop a spooled message from being stored twice.
const TABLES: &[&str] = &[
    "timers",
    "kv",
    "dead_letters",
    "letter_jobs",
    "move_tasks",
    "queue_subscriptions",
    "label_subscriptions",
    "tenant_limits",
    "kv_quota",
    "trace_names",
    "trace_totals",
    "traces",
    "former_partitions",
    "erasures",
    "deleted_queues",
];

const DELETE_QUERIES: &str = "WITH deleted AS (DELETE FROM queen.stream_queries \
       WHERE id = ANY (ARRAY (SELECT id FROM queen.stream_queries WHERE tenant = $1 LIMIT $2)) RETURNING state_id) \
     INSERT INTO queen.stream_removals (state_id) SELECT state_id FROM deleted";

impl Store {
    /// Deletes one batch of the data of a tenant that moved to another cell or whose import was discarded. Returns
    /// false if nothing is left, or if another broker is deleting it.
    ///
    /// The tenant's state row stays locked, so that a delayed call cannot delete data of a tenant that has moved back.
    pub async fn purge_tenant(&self, tenant: TenantId) -> StoreResult<bool> {
        let mut tx = self.pool.begin().timed(DURING).await?;
        let lock = "SELECT set_config('queen.unfenced_tenant', s.tenant::text, true) FROM (SELECT tenant FROM queen.tenant_states \
             WHERE tenant = $1 AND state IN ('moved', 'discarded') AND NOT purged FOR UPDATE SKIP LOCKED) s";
        if sqlx::query(lock).bind(tenant.0).fetch_optional(&mut *tx).timed(DURING).await?.is_none() {
            return Ok(false);
        }
        let has_deleted = delete_rows(&mut tx, tenant).await?;
        if !has_deleted {
            let own_limits = OwnLimits::read(&mut tx, tenant).await?;
            let end = "WITH discarded AS (DELETE FROM queen.tenant_states WHERE tenant = $1 AND state = 'discarded') \
                 UPDATE queen.tenant_states SET purged = true WHERE tenant = $1 AND state = 'moved'";
            sqlx::query(end).bind(tenant.0).execute(&mut *tx).timed(DURING).await?;
            own_limits.restore(&mut tx, tenant).await?;
        }
        tx.commit().timed(DURING).await?;
        Ok(has_deleted)
    }
}

/// Deletes one batch of the tenant's rows. Returns whether there were any.
async fn delete_rows(tx: &mut Connection, tenant: TenantId) -> StoreResult<bool> {
    let sql = "SELECT id FROM queen.queues WHERE id = ANY (ARRAY (SELECT id FROM queen.queues WHERE tenant = $1 LIMIT $2)) \
         ORDER BY id FOR UPDATE";
    let queues: Vec<i32> =
        sqlx::query_scalar(sql).bind(tenant.0).bind(QUEUES_MAX).fetch_all(&mut *tx).timed(DURING).await?;
    for queue in &queues {
        delete_locked_queue(tx, *queue).await?;
    }
    if !queues.is_empty() {
        return Ok(true);
    }
    let deletion = |table: &&str| {
        format!(
            "DELETE FROM queen.{table} WHERE ctid = ANY (ARRAY (SELECT ctid FROM queen.{table} WHERE tenant = $1 LIMIT $2))"
        )
    };
    let statements: Vec<String> = [DELETE_QUERIES.to_owned()].into_iter().chain(TABLES.iter().map(deletion)).collect();
    for sql in statements {
        let delete = sqlx::query(sqlx::AssertSqlSafe(sql)).bind(tenant.0).bind(ROWS_MAX);
        if delete.execute(&mut *tx).timed(DURING).await?.rows_affected() > 0 {
            return Ok(true);
        }
    }
    Ok(false)
}
