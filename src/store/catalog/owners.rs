//! Finds the tenant that owns a partition, to authorize requests that name partitions or leases by id.

use uuid::Uuid;

use crate::ids::{LeaseId, LeaseScope, PartitionId, TenantId};
use crate::store::error::{StoreResult, Timed};
use crate::store::{Store, newest};

impl Store {
    /// Returns the tenant of each of these partitions that exists.
    pub async fn partition_tenants(&self, partitions: &[PartitionId]) -> StoreResult<Vec<(PartitionId, TenantId)>> {
        let rows: Vec<(i64, Uuid)> = sqlx::query_as(concat!(
            "SELECT p.id, q.tenant FROM unnest($1::bigint[]) AS u (id) CROSS JOIN LATERAL (SELECT * FROM queen.log_partitions WHERE",
            newest!("id", "u.id"),
            ") p CROSS JOIN LATERAL (SELECT * FROM queen.queues q WHERE q.id = p.queue_id LIMIT 1) q",
        ))
        .bind(partitions.iter().map(|id| id.0).collect::<Vec<_>>())
        .fetch_all(&self.pool)
        .timed("finding a partition")
        .await?;
        Ok(rows.into_iter().map(|(partition, tenant)| (PartitionId(partition), TenantId(tenant))).collect())
    }

    /// Returns the partitions for which a lease was granted, or in which an unordered lease still has messages.
    pub async fn lease_partitions(&self, lease: LeaseId) -> StoreResult<Vec<PartitionId>> {
        if let LeaseScope::One(partition) = self.ids().scope_of(lease) {
            return Ok(vec![partition]);
        }
        let sql = if lease.is_unordered() {
            "SELECT ARRAY (SELECT DISTINCT partition_id FROM queen.deliveries WHERE lease_id = $1)"
        } else {
            "SELECT partition_ids FROM queen.leases WHERE id = $1"
        };
        let listed: Option<Vec<i64>> =
            sqlx::query_scalar(sql).bind(lease.0).fetch_optional(&self.pool).timed("finding a partition").await?;
        Ok(listed.unwrap_or_default().into_iter().map(PartitionId).collect())
    }
}
