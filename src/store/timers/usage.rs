//! Counts a tenant's keys and pending timers for its quota, including the timer changes from SQL that are still staged.

use crate::ids::TenantId;
use crate::store::Store;
use crate::store::error::{StoreResult, Timed};
use crate::store::kv_quotas::Usage;

/// Measuring a tenant's keys and timers reads at most this many rows per statement.
const ROWS_PER_STEP: i64 = 20_000;

impl Store {
    /// Measures a tenant's usage by reading all of its keys and timers, in several statements.
    pub async fn kv_usage(&self, tenant: TenantId) -> StoreResult<Usage> {
        let keys = "SELECT count(*), count(*) FILTER (WHERE lives), coalesce(sum(bytes) FILTER (WHERE lives), 0), max(ARRAY[ns, key]) \
             FROM (SELECT ns, key, octet_length(value) AS bytes, coalesce(expires_at > statement_timestamp(), true) AS lives \
               FROM queen.kv WHERE (tenant, ns, key) > ($1, $2, $3) AND tenant <= $1 ORDER BY tenant, ns, key LIMIT $4) k";
        let timers = "SELECT count(*), count(*), coalesce(sum(bytes), 0), max(ARRAY[queue, key]) \
             FROM (SELECT queue COLLATE \"C\", key COLLATE \"C\", payload_bytes + coalesce(octet_length(headers), 0) AS bytes \
               FROM queen.pending_timers($1, $2, $3 || chr(1), rows_max => $4, spans_queues => true)) t";
        let (kv_rows, kv_bytes) = self.count_in_steps(keys, tenant).await?;
        let (timer_rows, timer_bytes) = self.count_in_steps(timers, tenant).await?;
        Ok(Usage { kv_rows, kv_bytes, timer_rows, timer_bytes })
    }

    /// Sums the count and size of a tenant's keys or timers by running the query `step` page by page. `step` must
    /// return (rows read, rows to count, their bytes, name of the last row).
    async fn count_in_steps(&self, step: &'static str, tenant: TenantId) -> StoreResult<(i64, i64)> {
        let (mut sums, mut after) = ((0, 0), [String::new(), String::new()]);
        loop {
            let (seen, rows, bytes, last): (i64, i64, i64, Option<[String; 2]>) = sqlx::query_as(step)
                .bind(tenant.0)
                .bind(&after[0])
                .bind(&after[1])
                .bind(ROWS_PER_STEP)
                .fetch_one(&self.pool)
                .timed("counting keys")
                .await?;
            sums = (sums.0 + rows, sums.1 + bytes);
            match last {
                Some(last) if seen == ROWS_PER_STEP => after = last,
                _ => return Ok(sums),
            }
        }
    }
}
