//! Where a tenant has keys and timers. Each name costs one descent of the index and a bounded count, however many rows there are.

use chrono::{DateTime, Utc};

use crate::ids::TenantId;
use crate::store::Store;
use crate::store::error::{StoreResult, Timed};

/// Rows of one name that are counted.
const COUNTED_MAX: i64 = 10_000;

/// What names are listed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Tallied {
    /// Namespaces with their keys.
    Keys,
    /// Queues with their timers.
    Timers,
}

/// The keys of a namespace, or the timers of a queue.
#[derive(Clone, Debug, sqlx::FromRow)]
pub struct Tally {
    /// Whose.
    pub name: String,
    /// How many.
    pub rows: i64,
    /// Counting has stopped there: all figures are of those only.
    pub is_cut: bool,
    /// Of values or payloads.
    pub bytes: i64,
    /// When a key was written last, or the next timer is due.
    pub at: DateTime<Utc>,
    /// The database's clock when they were counted.
    pub read_at: DateTime<Utc>,
    /// Timers whose messages could not be stored.
    pub failing: i64,
}

macro_rules! tallies {
    ($table:literal, $name:literal, $figures:literal) => {
        concat!(
            "WITH RECURSIVE names (name, nth) AS ( \
               SELECT (SELECT min(", $name, ") FROM ", $table, " WHERE tenant = $1 AND ", $name, " >= $2), 1 UNION ALL \
               SELECT (SELECT min(", $name, ") FROM ", $table, " WHERE tenant = $1 AND ", $name, " > n.name), nth + 1 \
               FROM names n WHERE n.name IS NOT NULL AND nth < $3) \
             SELECT n.name, now() AS read_at, c.* FROM names n CROSS JOIN LATERAL (SELECT count(*) AS rows, count(*) = $4 AS is_cut, ", $figures,
            " FROM (SELECT * FROM ", $table, " WHERE tenant = $1 AND ", $name, " = n.name LIMIT $4) r) c \
             WHERE n.name IS NOT NULL ORDER BY n.nth"
        )
    };
}

impl Store {
    /// So many names in byte order, from this one on.
    pub async fn tallies(&self, of: Tallied, tenant: TenantId, from: &str, limit: i64) -> StoreResult<Vec<Tally>> {
        let statement = match of {
            Tallied::Keys => tallies!(
                "queen.kv",
                "ns",
                "sum(octet_length(value)) AS bytes, max(updated_at) AS at, 0::bigint AS failing"
            ),
            Tallied::Timers => tallies!(
                "queen.timers",
                "queue",
                "sum(octet_length(payload) + coalesce(octet_length(headers), 0)) AS bytes, min(deliver_at) AS at, count(last_error) AS failing"
            ),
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
