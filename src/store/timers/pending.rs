//! Reads pending timers. Every read includes the changes that applications have committed from SQL, whether or not a
//! broker has applied them yet.

use super::{PAGE_HEADER_BYTES_MAX, TimerName, TimerRow, columns};
use crate::ids::TenantId;
use crate::store::Store;
use crate::store::error::{StoreResult, Timed};
use crate::store::kv::end_of;
use crate::store::names::row_named;

/// Builds a subquery for the pending timers that match `$which`, a condition on `tenant`, `queue` and `key`. It combines
/// the unchanged rows of `$timers` with each timer's latest staged change, unless that is a cancellation. `$page` limits
/// each of the two parts.
macro_rules! pending_timers {
    ($timers:expr, $which:literal, $page:literal) => {
        concat!(
            " ((SELECT tenant, queue, key, partition, txn, message_id, producer_sub, is_zstd, is_encrypted, came_encrypted, \
                 deliver_at, attempts, last_error, created_at, updated_at, repeat, headers, deduplicates, payload, \
                 octet_length(payload) AS payload_bytes FROM ",
            $timers, " t WHERE ", $which,
            // The first subquery runs once, and usually saves a lookup for each timer.
            " AND ((SELECT true FROM queen.staged_timers WHERE ", $which, " LIMIT 1) IS NULL OR",
            $crate::store::timers::is_unchanged!(), ") ", $page,
            ") UNION ALL (SELECT tenant, queue::text, key, partition::text, \
                 coalesce(transaction_id::text, message_id::text) COLLATE \"default\", message_id, NULL::text, false, false, false, \
                 deliver_at, 0, NULL::text, coalesce((SELECT created_at",
            $crate::store::names::row_named!(timers, "c"),
            "), staged_at), staged_at, NULL::text, headers,",
            $crate::store::timers::staged_deduplicates!("c"),
            ", convert_to(payload, 'UTF8'), \
                 octet_length(payload) \
               FROM queen.staged_timers c WHERE ", $which, " AND deliver_at IS NOT NULL \
                 AND (SELECT true FROM queen.staged_timers s \
                   WHERE s.tenant = c.tenant AND s.queue = c.queue AND s.key = c.key AND s.id > c.id LIMIT 1) IS NULL ",
            $page, ")) "
        )
    };
}
pub(in crate::store) use pending_timers;

impl Store {
    pub async fn find_timer(&self, tenant: TenantId, name: &TimerName) -> StoreResult<Option<TimerRow>> {
        sqlx::query_as(concat!(
            "SELECT ",
            columns!("t.payload"),
            "FROM",
            pending_timers!(
                concat!(
                    "(SELECT t.* FROM (SELECT $1::uuid AS tenant, $2::text AS queue, $3::text AS key) u \
                      CROSS JOIN LATERAL (SELECT *",
                    row_named!(timers, "u"),
                    ") t)"
                ),
                "tenant = $1 AND queue = $2 AND key = $3",
                "LIMIT 1"
            ),
            "t"
        ))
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
        sqlx::query_as(concat!(
            "SELECT ",
            columns!("''::bytea"),
            "FROM (SELECT *, \
                 sum(octet_length(headers)) OVER (ORDER BY key ROWS BETWEEN UNBOUNDED PRECEDING AND 2 PRECEDING) AS header_bytes \
               FROM (SELECT * FROM",
            pending_timers!(
                "queen.timers",
                "tenant = $1 AND queue = $2 AND key > $3 AND key >= $5 AND key < $6",
                "ORDER BY key LIMIT $4"
            ),
            "t ORDER BY key LIMIT $4) t) t \
             WHERE coalesce(header_bytes, 0) <= $7 ORDER BY key"
        ))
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
        sqlx::query_scalar(concat!(
            "SELECT count(*) FROM",
            pending_timers!("queen.timers", "tenant = $1 AND queue = $2 AND key >= $3 AND key < $4", ""),
            "t"
        ))
        .bind(tenant.0)
        .bind(queue)
        .bind(prefix)
        .bind(end_of(prefix))
        .fetch_one(&self.pool)
        .timed("listing timers")
        .await
    }
}
