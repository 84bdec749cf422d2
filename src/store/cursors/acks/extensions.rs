//! Extends leases on both kinds of queue.

use std::collections::{BTreeMap, HashMap};

use chrono::{DateTime, Utc};
use uuid::Uuid;

use crate::ids::{LeaseId, LeaseScope, PartitionId};
use crate::store::Store;
use crate::store::error::{StoreResult, Timed};
use crate::store::statement::sql_file;

#[derive(Clone, Copy, Debug)]
pub struct Extension {
    pub lease: LeaseId,
    /// The lease will last at least this long from now. `None` renews it for its own duration.
    pub seconds: Option<i64>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Extended {
    /// The lease's partitions. On an ordered queue, these include the partitions where it has ended.
    pub partitions: Vec<PartitionId>,
    /// The number of partitions in which the lease was extended.
    pub renewed: i64,
    /// The earliest new expiry time among the partitions in which the lease was extended.
    pub expires_at: Option<DateTime<Utc>>,
    /// Whether a part of the lease was skipped, because its row was locked or had just changed.
    pub is_locked: bool,
}

type ExtendedRow = (Uuid, Vec<i64>, i64, Option<DateTime<Utc>>, bool);

impl Store {
    /// Extends each lease wherever it is still live, with one statement per kind of queue. It never shortens a lease or
    /// revives an expired one.
    pub async fn extend_leases(&self, extensions: &[Extension]) -> StoreResult<Vec<Extended>> {
        let mut results = HashMap::new();
        for is_unordered in [false, true] {
            // A statement can update a row only once, so the extensions of one lease are merged.
            let mut merged: BTreeMap<Uuid, (Option<i64>, bool)> = BTreeMap::new();
            for extension in extensions.iter().filter(|extension| extension.lease.is_unordered() == is_unordered) {
                let (seconds, renews) = merged.entry(extension.lease.0).or_default();
                *seconds = extension.seconds.max(*seconds);
                *renews |= extension.seconds.is_none();
            }
            if merged.is_empty() {
                continue;
            }
            let sql = if is_unordered { sql_file!("extend_deliveries") } else { sql_file!("extend_cursors") };
            let mut query = sqlx::query_as(sql)
                .bind(merged.keys().copied().collect::<Vec<_>>())
                .bind(merged.values().map(|(seconds, _)| seconds.map(|seconds| seconds as f64)).collect::<Vec<_>>())
                .bind(merged.values().map(|(_, renews)| *renews).collect::<Vec<_>>());
            if !is_unordered {
                let partition = |lease: &Uuid| match self.ids().scope_of(LeaseId(*lease)) {
                    LeaseScope::One(partition) => Some(partition.0),
                    LeaseScope::Many => None,
                };
                query = query
                    .bind(merged.keys().map(partition).collect::<Vec<_>>())
                    .bind(merged.keys().map(|lease| LeaseId(*lease).is_paced()).collect::<Vec<_>>());
            }
            let rows: Vec<ExtendedRow> = query.fetch_all(&self.pool).timed("extending a lease").await?;
            for (lease, partitions, renewed, expires_at, is_locked) in rows {
                let partitions = partitions.into_iter().map(PartitionId).collect();
                results.insert(lease, Extended { partitions, renewed, expires_at, is_locked });
            }
        }
        Ok(extensions.iter().map(|extension| results.get(&extension.lease.0).cloned().unwrap_or_default()).collect())
    }
}
