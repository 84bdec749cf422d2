//! Whose a partition is: asked before anything is done to one that a request names by its id.
//!
//! What cannot be found out counts as somebody else's. A partition never changes hands; another incarnation of the database may give its
//! key to somebody else. Foreign and missing are the same to a tenant; the default one, which also stands for a broker without tenants, is
//! told what is missing in the words of such a broker.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use uuid::Uuid;

use super::remembered::Remembered;
use crate::ids::{LeaseId, PartitionId, TenantId};
use crate::store::{Store, StoreResult};

/// Partitions whose tenant is remembered; beyond, all are asked for again.
const KNOWN_MAX: usize = 500_000;

/// See the module. A cheap clone.
#[derive(Clone, Debug)]
pub struct Owners {
    /// `None`: there is one tenant, and nothing is ever asked.
    register: Option<Arc<Register>>,
}

#[derive(Debug)]
struct Register {
    store: Store,
    known: Remembered<PartitionId, TenantId>,
}

impl Owners {
    /// `are_separate`: whether there may be several tenants.
    pub fn new(store: &Store, are_separate: bool) -> Owners {
        let register = || {
            Arc::new(Register { store: store.clone(), known: Remembered::new(store.generation().clone(), KNOWN_MAX) })
        };
        Owners { register: are_separate.then(register) }
    }

    /// Whether there may be several tenants.
    pub fn are_separate(&self) -> bool {
        self.register.is_some()
    }

    /// Which of these ids of partitions are not for the tenant.
    pub async fn refused(&self, tenant: TenantId, named: impl Iterator<Item = Uuid>) -> HashSet<Uuid> {
        let Some(register) = &self.register else { return HashSet::new() };
        let (mut refused, mut wanted) = (HashSet::new(), HashMap::new());
        let mut last = None;
        for wire in named {
            // Whole batches name the same one.
            if last.replace(wire) == Some(wire) {
                continue;
            }
            match register.store.ids().partition_of(wire) {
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
        let owners = match register.owners(tenant, &partitions).await {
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

    /// Whether a lease is the tenant's. One that nobody knows is nobody's.
    pub async fn holds(&self, tenant: TenantId, lease: LeaseId) -> StoreResult<bool> {
        let Some(register) = &self.register else { return Ok(true) };
        let partitions = register.store.lease_partitions(lease).await?;
        let owners = register.owners(tenant, &partitions).await?;
        Ok(!partitions.is_empty() && partitions.iter().all(|partition| owners.get(partition) == Some(&tenant)))
    }
}

impl Register {
    /// The tenants of those that exist. Only the asker's own are taken from memory: a foreign one takes as long as a missing one.
    async fn owners(&self, asker: TenantId, partitions: &[PartitionId]) -> StoreResult<HashMap<PartitionId, TenantId>> {
        let known =
            |partition: &PartitionId| Some((*partition, self.known.get(partition).filter(|owner| *owner == asker)?));
        let mut owners: HashMap<PartitionId, TenantId> = partitions.iter().filter_map(known).collect();
        let unknown: Vec<PartitionId> = partitions.iter().copied().filter(|id| !owners.contains_key(id)).collect();
        if !unknown.is_empty() {
            let mut tickets: HashMap<_, _> = unknown.iter().map(|id| (*id, self.known.begin(*id))).collect();
            for (partition, tenant) in self.store.partition_tenants(&unknown).await? {
                if let Some(ticket) = tickets.remove(&partition) {
                    self.known.keep(ticket, tenant);
                }
                owners.insert(partition, tenant);
            }
        }
        Ok(owners)
    }
}
