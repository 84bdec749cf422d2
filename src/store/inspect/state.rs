//! Lists the key-value namespaces in which a tenant has keys, and the queues for which it has timers. Each listed
//! namespace or queue costs one index lookup and a count of a limited number of rows, however large the table is.

use chrono::{DateTime, Utc};

use crate::ids::TenantId;
use crate::store::Store;
use crate::store::error::{StoreResult, Timed};

/// Counting the keys of a namespace, or the timers of a queue, stops at this many rows.
const COUNTED_MAX: i64 = 10_000;

/// Whether to list keys or timers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Tallied {
    /// Keys, grouped by namespace.
    Keys,
    /// Timers, grouped by queue.
    Timers,
}

/// The totals of the keys in one namespace, or of the timers of one queue.
#[derive(Clone, Debug, sqlx::FromRow)]
pub struct Tally {
    /// The namespace or queue.
    pub name: String,
    pub rows: i64,
    /// Whether counting stopped at [`COUNTED_MAX`] rows. The totals then cover only the counted rows.
    pub is_cut: bool,
    /// The size of the keys' values, or of the timers' payloads and headers.
    pub bytes: i64,
    /// The latest write of a key, or the earliest due time of a timer.
    pub at: DateTime<Utc>,
    /// The database's clock when the rows were counted.
    pub read_at: DateTime<Utc>,
    /// The number of timers whose last attempt to push their message failed.
    pub failing: i64,
}

/// Whether a tenant has any keys (which include locks), and any stream queries.
#[derive(Clone, Copy, Debug, sqlx::FromRow)]
pub struct FeaturesInUse {
    pub keys: bool,
    pub streams: bool,
}

// In both statements, the recursion yields the names in order, and runs only until the limit is reached.
const KEY_TALLIES: &str = "WITH RECURSIVE names (name) AS (SELECT (SELECT min(ns) FROM queen.kv WHERE tenant = $1 AND ns >= $2) \
       UNION ALL SELECT (SELECT min(ns) FROM queen.kv WHERE tenant = $1 AND ns > n.name) FROM names n WHERE n.name IS NOT NULL) \
     SELECT n.name, now() AS read_at, c.* FROM names n CROSS JOIN LATERAL (SELECT count(*) AS rows, count(*) = $4 AS is_cut, \
         sum(octet_length(value)) AS bytes, max(updated_at) AS at, 0::bigint AS failing \
       FROM (SELECT * FROM queen.kv WHERE tenant = $1 AND ns = n.name LIMIT $4) r) c \
     WHERE n.name IS NOT NULL AND c.rows > 0 LIMIT $3";
const TIMER_TALLIES: &str = "WITH RECURSIVE names (name) AS ( \
       SELECT least((SELECT min(queue) FROM queen.timers WHERE tenant = $1 AND queue >= $2), \
         (SELECT min(queue) FROM queen.staged_timers WHERE tenant = $1 AND queue >= $2)) \
       UNION ALL SELECT least((SELECT min(queue) FROM queen.timers WHERE tenant = $1 AND queue > n.name), \
         (SELECT min(queue) FROM queen.staged_timers WHERE tenant = $1 AND queue > n.name)) FROM names n WHERE n.name IS NOT NULL) \
     SELECT n.name, now() AS read_at, c.* FROM names n CROSS JOIN LATERAL (SELECT count(*) AS rows, count(*) = $4 AS is_cut, \
         sum(payload_bytes + coalesce(octet_length(headers), 0)) AS bytes, min(deliver_at) AS at, count(last_error) AS failing \
       FROM (SELECT * FROM queen.pending_timers($1, n.name) LIMIT $4) r) c \
     WHERE n.name IS NOT NULL AND c.rows > 0 LIMIT $3";

impl Store {
    pub async fn features_in_use(&self, tenant: TenantId) -> StoreResult<FeaturesInUse> {
        let sql = "SELECT (SELECT min(ns) FROM queen.kv WHERE tenant = $1) IS NOT NULL AS keys, \
             (SELECT min(name) FROM queen.stream_queries WHERE tenant = $1) IS NOT NULL AS streams";
        sqlx::query_as(sql).bind(tenant.0).fetch_one(&self.pool).timed("counting keys").await
    }

    /// Counts a tenant's keys per namespace, or its timers per queue. Returns up to `limit` namespaces or queues,
    /// sorted bytewise by name and starting at `from`.
    pub async fn tallies(&self, of: Tallied, tenant: TenantId, from: &str, limit: i64) -> StoreResult<Vec<Tally>> {
        let statement = match of {
            Tallied::Keys => KEY_TALLIES,
            Tallied::Timers => TIMER_TALLIES,
        };
        sqlx::query_as(statement)
            .bind(tenant.0)
            .bind(from)
            .bind(limit)
            .bind(COUNTED_MAX)
            .fetch_all(&self.pool)
            .timed("counting keys")
            .await
    }
}
