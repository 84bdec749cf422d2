//! Checks imported data against the tenant's limits and quota, and applies those that an operator's file brings along.
//!
//! In the statements here, `$1` is the import's temporary tenant id, which holds the file's limits. `$2` is the real
//! tenant.

use super::WRITING;
use super::writer::Writer;
use crate::ids::TenantId;
use crate::store::error::{StoreResult, Timed};
use crate::store::limits::Allowance;
use crate::store::statement::sql_file;

/// Gives the file's limits and quota to a tenant that has none.
const ADOPT: [&str; 2] = [
    "WITH n AS (DELETE FROM queen.tenant_limits WHERE tenant = $1 RETURNING *) \
     INSERT INTO queen.tenant_limits (tenant, requests_per_second, messages_per_second, stored_bytes, queues, parked_pops) \
     SELECT $2, requests_per_second, messages_per_second, stored_bytes, queues, parked_pops FROM n ON CONFLICT DO NOTHING",
    "WITH n AS (DELETE FROM queen.kv_quota WHERE tenant = $1 RETURNING *) \
     INSERT INTO queen.kv_quota (tenant, max_rows, max_bytes, max_timers, max_horizon_seconds, max_queries) \
     SELECT $2, max_rows, max_bytes, max_timers, max_horizon_seconds, max_queries FROM n ON CONFLICT DO NOTHING",
];

impl Writer {
    /// Returns an error message if the tenant exceeds a limit with the imported records, which have the types `kinds`.
    /// Call this after [`Writer::publish`], and before [`Writer::adopt_limits`].
    pub async fn exceeded_limit(
        &mut self,
        tenant: TenantId,
        defaults: Allowance,
        kinds: &[&str],
    ) -> StoreResult<Option<String>> {
        let query = sqlx::query_scalar(sql_file!("exceeded_limit")).bind(self.tenant.0).bind(tenant.0);
        let query = query.bind(defaults.queues).bind(defaults.stored_bytes).bind(kinds);
        query.fetch_optional(&mut *self.tx).timed(WRITING).await
    }

    /// Gives the file's limits and quota to the tenant, unless it has its own.
    pub async fn adopt_limits(&mut self, tenant: TenantId) -> StoreResult<()> {
        for sql in ADOPT {
            sqlx::query(sql).bind(self.tenant.0).bind(tenant.0).execute(&mut *self.tx).timed(WRITING).await?;
        }
        Ok(())
    }

    /// Whether the tenant has keys, timers or stream queries, but no quota. A quota that is set aside during a move
    /// counts as well.
    pub async fn lacks_quota(&mut self, tenant: TenantId) -> StoreResult<bool> {
        let sql = "SELECT NOT EXISTS (SELECT FROM queen.kv_quota WHERE tenant = $1) \
             AND NOT EXISTS (SELECT FROM queen.tenant_states WHERE tenant = $1 AND own_quota IS NOT NULL) \
             AND (EXISTS (SELECT FROM queen.kv WHERE tenant = $1) OR EXISTS (SELECT FROM queen.timers WHERE tenant = $1) \
               OR EXISTS (SELECT FROM queen.staged_timers WHERE tenant = $1 AND deliver_at IS NOT NULL) \
               OR EXISTS (SELECT FROM queen.stream_queries WHERE tenant = $1))";
        sqlx::query_scalar(sql).bind(tenant.0).fetch_one(&mut *self.tx).timed(WRITING).await
    }
}
