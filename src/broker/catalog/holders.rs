//! Finds the queue and the consumer group behind a partition id or a lease id, for callers that may use only some of them.
//!
//! A partition never changes its queue. The pops of such callers cache the queues of their partitions, so an ack on the same
//! broker needs no statement. All other lookups share their statements.

use std::collections::HashMap;
use std::sync::Arc;

use tokio::sync::Semaphore;

use super::metadata_cache::MetadataCache;
use super::queues::{Queue, QueueDirectory};
use crate::broker::concurrency::batcher::Bounds;
use crate::broker::concurrency::shared_statement::{Connections, Outputs, Request, SharedStatement};
use crate::broker::error::BrokerResult;
use crate::config::Config;
use crate::ids::{LeaseId, PartitionId, QueueId, TenantId};
use crate::store::Store;
pub use crate::store::catalog::holders::LeaseHolder;

/// The cache is cleared when it reaches this many partitions.
const CACHED_MAX: usize = 250_000;
/// The most statements that run concurrently.
const WORKERS: usize = 2;
/// The weight of a request is the size of its ids.
const BOUNDS: Bounds = Bounds { workers: WORKERS, waiting_max: 16_384, jobs_max: 256, weight_max: 64 << 10 };

/// Cheap to clone.
#[derive(Clone, Debug)]
pub struct Holders {
    queues: QueueDirectory,
    /// Only the tenant and the name of these queues are current.
    known: Arc<MetadataCache<PartitionId, Queue>>,
    pub(in crate::broker) partitions: SharedStatement<QueuesOf>,
    pub(in crate::broker) leases: SharedStatement<HoldersOf>,
    has_tenants: bool,
}

impl Holders {
    pub fn new(store: &Store, queues: &QueueDirectory, config: &Config) -> Holders {
        let wait_max = config.postgres.checkout_timeout() + store.statement_max();
        let connections = Connections { store: store.clone(), permits: Arc::new(Semaphore::new(WORKERS)), wait_max };
        Holders {
            queues: queues.clone(),
            known: Arc::new(MetadataCache::new(store.generation().clone(), CACHED_MAX)),
            partitions: connections.share(BOUNDS),
            leases: connections.share(BOUNDS),
            has_tenants: config.authentication.tenancy_header,
        }
    }

    /// Caches a partition's queue. Call this in the job that has read both.
    pub fn remember(&self, partition: PartitionId, queue: &Queue) {
        if self.known.get(&partition).is_none() {
            self.known.insert(self.known.begin_read(partition), queue.clone());
        }
    }

    /// Returns the queue of each of these partitions that exists for the tenant.
    pub async fn queues_of(
        &self,
        tenant: TenantId,
        mut partitions: Vec<PartitionId>,
    ) -> BrokerResult<HashMap<PartitionId, Queue>> {
        let cached = |partition: &PartitionId| Some((*partition, self.known.get(partition)?));
        let mut found: HashMap<PartitionId, Queue> = partitions.iter().filter_map(cached).collect();
        partitions.retain(|partition| !found.contains_key(partition));
        if !partitions.is_empty() {
            found.extend(Box::pin(self.read_queues(partitions)).await?);
        }
        found.retain(|_, queue| self.is_visible(tenant, queue.tenant));
        Ok(found)
    }

    async fn read_queues(&self, partitions: Vec<PartitionId>) -> BrokerResult<Vec<(PartitionId, Queue)>> {
        let mut by_queue: HashMap<QueueId, Vec<PartitionId>> = HashMap::new();
        for (partition, queue) in self.partitions.call(QueuesOf(partitions.into())).await? {
            by_queue.entry(queue).or_default().push(partition);
        }
        let mut found = Vec::new();
        for (id, partitions) in by_queue {
            let Some(queue) = self.queues.find_by_id(id).await? else { continue };
            for partition in partitions {
                self.remember(partition, &queue);
                found.push((partition, queue.clone()));
            }
        }
        Ok(found)
    }

    /// Returns the tenant's groups that hold any of these leases.
    pub async fn of_leases(&self, tenant: TenantId, leases: Vec<LeaseId>) -> BrokerResult<Vec<LeaseHolder>> {
        let mut holders = self.leases.call(HoldersOf(leases.into())).await?;
        holders.retain(|holder| self.is_visible(tenant, holder.tenant));
        Ok(holders)
    }

    /// Another tenant's names must stay hidden. `Owners` refuses the request later, but only if tenants are enabled.
    fn is_visible(&self, caller: TenantId, owner: TenantId) -> bool {
        caller == owner || !self.has_tenants
    }
}

#[derive(Clone, Debug)]
pub struct QueuesOf(Arc<[PartitionId]>);

impl Request for QueuesOf {
    type Output = Vec<(PartitionId, QueueId)>;

    fn bytes(&self) -> usize {
        size_of_val(&*self.0)
    }

    fn execute<'a>(store: &'a Store, requests: &'a [Self]) -> Outputs<'a, Self::Output> {
        let partitions: Vec<PartitionId> = requests.iter().flat_map(|request| request.0.iter().copied()).collect();
        Box::pin(async move {
            let queues = store.queues_of_partitions(&partitions).await?;
            let mut outputs = Vec::with_capacity(requests.len());
            for request in requests {
                let own: Self::Output = request.0.iter().filter_map(|id| Some((*id, *queues.get(id)?))).collect();
                outputs.push(own);
            }
            Ok(outputs)
        })
    }
}

#[derive(Clone, Debug)]
pub struct HoldersOf(Arc<[LeaseId]>);

impl Request for HoldersOf {
    type Output = Vec<LeaseHolder>;

    fn bytes(&self) -> usize {
        size_of_val(&*self.0)
    }

    fn execute<'a>(store: &'a Store, requests: &'a [Self]) -> Outputs<'a, Self::Output> {
        let leases: Vec<LeaseId> = requests.iter().flat_map(|request| request.0.iter().copied()).collect();
        Box::pin(async move {
            let holders = store.lease_holders(leases).await?;
            let mut outputs = Vec::with_capacity(requests.len());
            for request in requests {
                let own: Self::Output = request.0.iter().filter_map(|id| holders.get(id)).flatten().cloned().collect();
                outputs.push(own);
            }
            Ok(outputs)
        })
    }
}
