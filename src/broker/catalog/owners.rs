//! Verifies that a tenant owns a partition, for requests that name a partition by its id (invariant I14).
//!
//! If the owner cannot be determined, access is denied. A partition's owner never changes, but its id can be reused
//! after a database restart or failover.
//!
//! A missing partition is refused like another tenant's partition, so that tenants cannot tell them apart. Only the
//! default tenant may name a missing partition. It then gets the same errors as on a broker without tenants.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use uuid::Uuid;

use super::metadata_cache::MetadataCache;
use crate::ids::{PartitionId, TenantId};
use crate::pinning;
use crate::store::{Store, StoreError, StoreResult};

/// The cache of partition owners is cleared when it reaches this many entries.
const CACHED_OWNERS_MAX: usize = 500_000;

/// Checks which tenant owns a partition or lease. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Owners {
    /// `None` if multi-tenancy is off, in which case every check passes without a query.
    cache: Option<Arc<OwnerCache>>,
}

#[derive(Debug)]
struct OwnerCache {
    store: Store,
    known: MetadataCache<PartitionId, TenantId>,
}

impl Owners {
    /// Creates the checker. `are_separate` is true if multi-tenancy is on.
    pub fn new(store: &Store, are_separate: bool) -> Owners {
        let cache = || {
            Arc::new(OwnerCache {
                store: store.clone(),
                known: MetadataCache::new(store.generation().clone(), CACHED_OWNERS_MAX),
            })
        };
        Owners { cache: are_separate.then(cache) }
    }

    pub fn is_multi_tenant(&self) -> bool {
        self.cache.is_some()
    }

    /// Returns those of the given partition ids that the tenant may not access. Call this before reading any ids.
    pub async fn refused(&self, tenant: TenantId, named: impl Iterator<Item = Uuid>) -> HashSet<Uuid> {
        let Some(cache) = &self.cache else { return HashSet::new() };
        let (mut refused, mut wanted) = (HashSet::new(), HashMap::new());
        let mut last = None;
        for wire in named {
            // Consecutive items of a batch usually name the same partition.
            if last.replace(wire) == Some(wire) {
                continue;
            }
            match cache.store.ids().partition_of(wire) {
                Some(partition) => {
                    wanted.insert(partition, wire);
                }
                None if tenant == TenantId::DEFAULT => {}
                None => {
                    refused.insert(wire);
                }
            }
        }
        let partitions: Vec<PartitionId> = wanted.keys().copied().collect();
        let mut owners = cache.owners(tenant, &partitions).await;
        if owners.as_ref().is_err_and(StoreError::is_outdated) {
            pinning::unpin();
            owners = Box::pin(cache.owners(tenant, &partitions)).await;
        }
        let owners = match owners {
            Ok(owners) => owners,
            Err(error) => {
                tracing::warn!(%error, "could not check which tenant owns the partitions; refusing the request");
                refused.extend(wanted.into_values());
                return refused;
            }
        };
        let is_foreign = |partition: &PartitionId| match owners.get(partition) {
            Some(owner) => *owner != tenant,
            None => tenant != TenantId::DEFAULT,
        };
        refused.extend(wanted.into_iter().filter(|(partition, _)| is_foreign(partition)).map(|(_, wire)| wire));
        refused
    }

    /// Whether the lease on these partitions belongs to the tenant. A lease without partitions belongs to no tenant.
    pub async fn owns_lease(&self, tenant: TenantId, partitions: &[PartitionId]) -> StoreResult<bool> {
        let Some(cache) = &self.cache else { return Ok(true) };
        let owners = cache.owners(tenant, partitions).await?;
        Ok(!partitions.is_empty() && partitions.iter().all(|partition| owners.get(partition) == Some(&tenant)))
    }
}

impl OwnerCache {
    /// Returns the owner of each partition that exists. Only the caller's own partitions are served from the cache, so
    /// that response times do not reveal whether another tenant's partition exists.
    async fn owners(&self, asker: TenantId, partitions: &[PartitionId]) -> StoreResult<HashMap<PartitionId, TenantId>> {
        let known =
            |partition: &PartitionId| Some((*partition, self.known.get(partition).filter(|owner| *owner == asker)?));
        let mut owners: HashMap<PartitionId, TenantId> = partitions.iter().filter_map(known).collect();
        let unknown: Vec<PartitionId> = partitions.iter().copied().filter(|id| !owners.contains_key(id)).collect();
        if !unknown.is_empty() {
            let mut tickets: HashMap<_, _> = unknown.iter().map(|id| (*id, self.known.begin_read(*id))).collect();
            for (partition, tenant) in self.store.partition_tenants(&unknown).await? {
                if let Some(ticket) = tickets.remove(&partition) {
                    self.known.insert(ticket, tenant);
                }
                owners.insert(partition, tenant);
            }
        }
        Ok(owners)
    }
}
