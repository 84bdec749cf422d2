//! Finds the tenant that owns a partition, to authorize requests that name partitions or leases by id.

use uuid::Uuid;

use crate::ids::{LeaseId, PartitionId, TenantId};
use crate::store::Store;
use crate::store::error::{StoreResult, Timed};

impl Store {
    /// Returns the tenant of each of these partitions that exists.
    pub async fn partition_tenants(&self, partitions: &[PartitionId]) -> StoreResult<Vec<(PartitionId, TenantId)>> {
        let rows: Vec<(i64, Uuid)> = sqlx::query_as(
            "SELECT p.id, q.tenant FROM unnest($1::bigint[]) AS u (id), queen.partition_by_id(u.id) p, \
               LATERAL (SELECT * FROM queen.queues q WHERE q.id = p.queue_id LIMIT 1) q",
        )
        .bind(partitions.iter().map(|id| id.0).collect::<Vec<_>>())
        .fetch_all(&self.pool)
        .timed("finding a partition")
        .await?;
        Ok(rows.into_iter().map(|(partition, tenant)| (PartitionId(partition), TenantId(tenant))).collect())
    }

    /// Returns the partitions for which each lease was granted, or in which an unordered lease still has messages. This is
    /// for leases whose id does not name their partition.
    pub async fn lease_partitions(&self, leases: &[LeaseId]) -> StoreResult<Vec<Vec<PartitionId>>> {
        let lists: Vec<Option<Vec<i64>>> = sqlx::query_scalar(
            "SELECT CASE WHEN u.is_unordered THEN ARRAY (SELECT DISTINCT partition_id + 0 FROM queen.deliveries WHERE lease_id = u.id) \
               ELSE (SELECT partition_ids FROM queen.leases WHERE id = u.id) END \
             FROM unnest($1::uuid[], $2::boolean[]) WITH ORDINALITY AS u (id, is_unordered, ord) ORDER BY u.ord",
        )
        .bind(leases.iter().map(|lease| lease.0).collect::<Vec<_>>())
        .bind(leases.iter().map(|lease| lease.is_unordered()).collect::<Vec<_>>())
        .fetch_all(&self.pool)
        .timed("finding a partition")
        .await?;
        Ok(lists.into_iter().map(|ids| ids.into_iter().flatten().map(PartitionId).collect()).collect())
    }
}
