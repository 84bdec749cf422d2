//! Stores the list of partitions that a multi-partition lease covers, so that any broker can extend the lease.
//! Concurrent pops share one statement.

use std::sync::Arc;

use tokio::sync::oneshot;

use crate::broker::concurrency::batcher::{Batch, Batcher, Bounds};
use crate::broker::error::{BrokerError, BrokerResult};
use crate::store::pop::leases::LeaseList;
use crate::store::{Store, StoreError};

/// The maximum number of leased partitions that one statement records.
const PARTITIONS_MAX: usize = 4096;

/// Batches the writes that record which partitions each multi-partition lease covers. Clones share the same queue.
pub type LeaseLists = Batcher<Listing>;

impl LeaseLists {
    /// Creates a batcher that queues the writes of up to `waiting_max` pops, and runs up to `workers` statements
    /// concurrently.
    pub fn over(store: &Store, workers: usize, waiting_max: usize) -> LeaseLists {
        let bounds = Bounds { workers, waiting_max, jobs_max: usize::MAX, weight_max: PARTITIONS_MAX };
        Batcher::new(Listing(store.clone()), bounds)
    }

    /// Stores which partitions a lease covers, and returns once that is written.
    pub async fn record(&self, list: LeaseList) -> BrokerResult<()> {
        let (reply, receiver) = oneshot::channel();
        self.submit((list, reply))?;
        Ok(receiver.await.map_err(|_| {
            BrokerError::Failed("storing the lease ended without a result; the connection is still usable".into())
        })??)
    }
}

/// The batch worker that records the partitions of many multi-partition leases in one statement.
#[derive(Debug)]
pub struct Listing(Store);

impl Batch for Listing {
    type Job = (LeaseList, oneshot::Sender<Result<(), Arc<StoreError>>>);
    type State = ();
    const SPAN: &'static str = "flush of lease lists";
    const OVERLOADED: &'static str = "too many pops in progress";

    fn state(&self) {}

    fn weight((list, _): &Self::Job) -> usize {
        list.partitions.len()
    }

    async fn run(&self, (): &mut (), jobs: Vec<Self::Job>) -> Vec<Self::Job> {
        let (lists, replies): (Vec<_>, Vec<_>) = jobs.into_iter().unzip();
        let written = self.0.record_leases(&lists).await.map_err(Arc::new);
        // Sending fails only if the client has disconnected, which is harmless.
        replies.into_iter().for_each(|reply| drop(reply.send(written.clone())));
        Vec::new()
    }
}
