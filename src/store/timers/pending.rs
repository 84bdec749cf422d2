//! Reads pending timers. Every read includes the changes that applications have committed from SQL, whether or not a
//! broker has applied them yet.

use super::{PAGE_HEADER_BYTES_MAX, TimerName, TimerRow};
use crate::ids::TenantId;
use crate::store::Store;
use crate::store::error::{StoreResult, Timed};
use crate::store::kv::end_of;

impl Store {
    pub async fn find_timer(&self, tenant: TenantId, name: &TimerName) -> StoreResult<Option<TimerRow>> {
        sqlx::query_as(
            "SELECT *, statement_timestamp() AS read_at FROM ( \
               SELECT tenant, queue, key, partition, txn, message_id, producer_sub, is_zstd, is_encrypted, came_encrypted, deliver_at, attempts, \
                 last_error, created_at, updated_at, repeat, headers, deduplicates, payload, 0 \
               FROM queen.timer_by_name($1, $2, $3) WHERE (SELECT * FROM queen.staged_change($1, $2, $3)) IS NULL \
               UNION ALL SELECT * FROM queen.pending_timers($1, $2, $3, $3 || chr(1), 1) WHERE (SELECT * FROM queen.staged_change($1, $2, $3))) t",
        )
        .bind(tenant.0)
        .bind(&name.queue)
        .bind(&name.key)
        .fetch_optional(&self.pool)
        .timed("listing timers")
        .await
    }

    /// Lists a queue's pending timers whose keys start with `prefix` and sort after `after`, without their payloads.
    /// The page ends early once its timers' headers exceed [`PAGE_HEADER_BYTES_MAX`]. The result then has one extra
    /// timer, which tells the caller that another page follows.
    pub async fn list_timers(
        &self,
        tenant: TenantId,
        queue: &str,
        prefix: &str,
        after: &str,
        limit: i64,
    ) -> StoreResult<Vec<TimerRow>> {
        sqlx::query_as(
            "SELECT tenant, queue, key, partition, txn, message_id, producer_sub, is_zstd, is_encrypted, came_encrypted, deliver_at, attempts, \
               last_error, created_at, updated_at, repeat, headers, deduplicates, statement_timestamp() AS read_at, ''::bytea AS payload \
             FROM (SELECT *, sum(octet_length(headers)) \
                 OVER (ORDER BY key COLLATE \"C\" ROWS BETWEEN UNBOUNDED PRECEDING AND 2 PRECEDING) AS header_bytes \
               FROM queen.pending_timers($1, $2, greatest($3 || chr(1), $5 COLLATE \"C\"), $6, $4)) t \
             WHERE coalesce(header_bytes, 0) <= $7 ORDER BY key COLLATE \"C\"",
        )
        .bind(tenant.0)
        .bind(queue)
        .bind(after)
        .bind(limit)
        .bind(prefix)
        .bind(end_of(prefix))
        .bind(PAGE_HEADER_BYTES_MAX as i64)
        .fetch_all(&self.pool)
        .timed("listing timers")
        .await
    }

    /// Counts a queue's pending timers with this key prefix.
    pub async fn count_timers(&self, tenant: TenantId, queue: &str, prefix: &str) -> StoreResult<i64> {
        sqlx::query_scalar("SELECT count(*) FROM queen.pending_timers($1, $2, $3, $4)")
            .bind(tenant.0)
            .bind(queue)
            .bind(prefix)
            .bind(end_of(prefix))
            .fetch_one(&self.pool)
            .timed("listing timers")
            .await
    }
}
