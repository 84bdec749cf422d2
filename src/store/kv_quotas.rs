//! Tenants' quotas for keys, timers and stream queries. `timers/usage.rs` measures their usage.

use std::ops::{Add, Sub};

use crate::ids::TenantId;
use crate::store::Store;
use crate::store::error::{StoreResult, Timed};

/// A tenant's limits on keys, timers and stream queries. `None` means unlimited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, sqlx::FromRow, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Quota {
    /// The maximum number of keys.
    pub max_rows: Option<i64>,
    /// The maximum number of stored bytes.
    pub max_bytes: Option<i64>,
    /// The maximum number of pending timers.
    pub max_timers: Option<i64>,
    /// How far in the future a timer may be due.
    pub max_horizon_seconds: Option<i64>,
    /// The maximum number of stream queries.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_queries: Option<i64>,
}

/// A tenant's usage of keys and timers, or a change in that usage.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Usage {
    /// The number of unexpired keys.
    pub kv_rows: i64,
    /// The total size in bytes of the values of unexpired keys.
    pub kv_bytes: i64,
    /// The number of pending timers.
    pub timer_rows: i64,
    /// The total size in bytes of the payloads and headers of pending timers.
    pub timer_bytes: i64,
}

impl Usage {
    fn combine(self, other: Usage, by: fn(i64, i64) -> i64) -> Usage {
        Usage {
            kv_rows: by(self.kv_rows, other.kv_rows),
            kv_bytes: by(self.kv_bytes, other.kv_bytes),
            timer_rows: by(self.timer_rows, other.timer_rows),
            timer_bytes: by(self.timer_bytes, other.timer_bytes),
        }
    }

    /// Replaces negative numbers with zero.
    pub fn floored(self) -> Usage {
        self.combine(Usage::default(), i64::max)
    }
}

impl Add for Usage {
    type Output = Usage;

    fn add(self, other: Usage) -> Usage {
        self.combine(other, i64::saturating_add)
    }
}

impl Sub for Usage {
    type Output = Usage;

    fn sub(self, other: Usage) -> Usage {
        self.combine(other, i64::saturating_sub)
    }
}

impl Store {
    pub async fn kv_quota(&self, tenant: TenantId) -> StoreResult<Option<Quota>> {
        sqlx::query_as(
            "SELECT max_rows, max_bytes, max_timers, max_horizon_seconds, max_queries FROM queen.kv_quota WHERE tenant = $1",
        )
        .bind(tenant.0)
        .fetch_optional(&self.pool)
        .timed("quota of keys")
        .await
    }

    /// Replaces the tenant's quota. `None` removes it.
    pub async fn set_kv_quota(&self, tenant: TenantId, quota: Option<Quota>) -> StoreResult<()> {
        let statement = match quota {
            None => sqlx::query("DELETE FROM queen.kv_quota WHERE tenant = $1").bind(tenant.0),
            Some(quota) => sqlx::query(
                "INSERT INTO queen.kv_quota (tenant, max_rows, max_bytes, max_timers, max_horizon_seconds, max_queries) VALUES ($1, $2, $3, $4, $5, $6) \
                 ON CONFLICT (tenant) DO UPDATE SET max_rows = $2, max_bytes = $3, max_timers = $4, max_horizon_seconds = $5, max_queries = $6",
            )
            .bind(tenant.0)
            .bind(quota.max_rows)
            .bind(quota.max_bytes)
            .bind(quota.max_timers)
            .bind(quota.max_horizon_seconds)
            .bind(quota.max_queries),
        };
        statement.execute(&self.pool).timed("quota of keys").await.map(drop)
    }
}
