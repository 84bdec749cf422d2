//! Counts a tenant's recent dead letters, for the console's overview.

use chrono::{DateTime, Utc};

use crate::ids::TenantId;
use crate::store::Store;
use crate::store::error::{StoreResult, Timed};
use crate::store::inspect::console::REASON_CHARS;

/// Dead letters of one queue and group that have the same reason and the same age in whole hours.
#[derive(Clone, Debug, sqlx::FromRow)]
pub struct LetterBurst {
    pub queue_name: String,
    pub group_name: String,
    pub reason: String,
    pub hours_ago: i64,
    pub letters: i64,
}

impl Store {
    /// Counts the tenant's newest `sample` dead letters by queue, consumer group, error message and age in hours. The
    /// row with the most recent failure comes first.
    pub async fn letter_bursts(
        &self,
        tenant: TenantId,
        now: DateTime<Utc>,
        sample: i64,
    ) -> StoreResult<Vec<LetterBurst>> {
        sqlx::query_as(
            "SELECT d.queue_name, d.group_name, d.reason, \
               greatest(floor(extract(epoch FROM $2 - d.failed_at) / 3600), 0)::bigint AS hours_ago, \
               count(*) AS letters, max(d.failed_at) AS latest \
             FROM (SELECT d.queue_name, d.group_name, queen.reason_start(d.reason, $3) AS reason, d.failed_at FROM queen.dead_letters d \
               WHERE d.tenant = $1 AND (SELECT 1 FROM queen.queues q WHERE q.id = d.queue_id) IS NOT NULL \
               ORDER BY d.failed_at DESC, d.id DESC LIMIT $4) d \
             GROUP BY 1, 2, 3, 4 ORDER BY latest DESC",
        )
        .bind(tenant.0)
        .bind(now)
        .bind(REASON_CHARS)
        .bind(sample)
        .fetch_all(&self.pool)
        .timed("sampling dead letters")
        .await
    }
}
