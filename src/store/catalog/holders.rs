//! Finds the queues and consumer groups behind the ids of partitions and leases.

use std::collections::HashMap;

use uuid::Uuid;

use crate::ids::{LeaseId, LeaseScope, PartitionId, QueueId, TenantId};
use crate::store::Store;
use crate::store::error::{StoreResult, Timed};
use crate::store::statement::sql_file;

#[derive(Clone, Debug)]
pub struct LeaseHolder {
    pub tenant: TenantId,
    pub queue: String,
    pub group: String,
}

impl Store {
    /// Returns the queue of each of these partitions that exists.
    pub async fn queues_of_partitions(&self, partitions: &[PartitionId]) -> StoreResult<HashMap<PartitionId, QueueId>> {
        let rows: Vec<(i64, i32)> = sqlx::query_as(
            "SELECT p.id, p.queue_id FROM unnest($1::bigint[]) AS u (id), queen.partition_by_id(u.id) p",
        )
        .bind(partitions.iter().map(|id| id.0).collect::<Vec<_>>())
        .fetch_all(&self.pool)
        .timed("finding a partition")
        .await?;
        Ok(rows.into_iter().map(|(partition, queue)| (PartitionId(partition), QueueId(queue))).collect())
    }

    /// Returns the groups that hold each lease. Only the lease of a pop by label can have several.
    pub async fn lease_holders(&self, mut leases: Vec<LeaseId>) -> StoreResult<HashMap<LeaseId, Vec<LeaseHolder>>> {
        leases.sort_unstable();
        leases.dedup();
        let partition = |lease: &LeaseId| match self.ids().scope_of(*lease) {
            LeaseScope::One(partition) => Some(partition.0),
            LeaseScope::Many => None,
        };
        let rows: Vec<(Uuid, Uuid, String, String)> = sqlx::query_as(sql_file!("lease_holders"))
            .bind(leases.iter().map(|lease| lease.0).collect::<Vec<_>>())
            .bind(leases.iter().map(partition).collect::<Vec<_>>())
            .bind(leases.iter().map(|lease| lease.is_unordered()).collect::<Vec<_>>())
            .fetch_all(&self.pool)
            .timed("finding a partition")
            .await?;
        let mut holders: HashMap<LeaseId, Vec<LeaseHolder>> = HashMap::new();
        for (lease, tenant, queue, group) in rows {
            holders.entry(LeaseId(lease)).or_default().push(LeaseHolder { tenant: TenantId(tenant), queue, group });
        }
        Ok(holders)
    }
}
