//! A lease on several partitions is written down with them, so that any broker can extend it. Pops that wait share one statement.

use std::sync::Arc;

use tokio::sync::oneshot;

use crate::broker::concurrency::batcher::{Batch, Batcher, Bounds};
use crate::broker::error::{BrokerError, BrokerResult};
use crate::store::pop::auto_ack::LeaseList;
use crate::store::{Store, StoreError};

/// Partitions of one statement.
const PARTITIONS_MAX: usize = 4096;

/// Writes the lists. A cheap clone.
pub type LeaseLists = Batcher<Listing>;

impl LeaseLists {
    /// With so many statements in flight, and so many pops that may wait for theirs.
    pub fn over(store: &Store, workers: usize, waiting_max: usize) -> LeaseLists {
        let bounds = Bounds { workers, waiting_max, jobs_max: usize::MAX, weight_max: PARTITIONS_MAX };
        Batcher::new(Listing(store.clone()), bounds)
    }

    /// Returns when it is written.
    pub async fn record(&self, list: LeaseList) -> BrokerResult<()> {
        let (reply, answer) = oneshot::channel();
        self.submit((list, reply))?;
        Ok(answer.await.map_err(|_| {
            BrokerError::Failed("storing the lease ended without a result; the connection is still usable".into())
        })??)
    }
}

/// One statement for the pops that wait.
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
        // A pop whose client hung up does not care.
        replies.into_iter().for_each(|reply| drop(reply.send(written.clone())));
        Vec::new()
    }
}
