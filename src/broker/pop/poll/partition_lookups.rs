//! Finds the ids of the partitions that pops name. Concurrent pops share one query.

use std::sync::Arc;

use tokio::sync::oneshot;

use crate::broker::concurrency::batcher::{Batch, Batcher, Bounds, retry_or_fail_jobs};
use crate::broker::error::{BrokerError, BrokerResult};
use crate::ids::{PartitionId, QueueId};
use crate::store::{Store, StoreError};

/// The maximum number of names in one query.
const NAMES_MAX: usize = 1024;

/// Clones share the same queue.
pub type PartitionLookups = Batcher<FindPartitions>;

impl PartitionLookups {
    pub fn over(store: &Store, workers: usize, waiting_max: usize) -> PartitionLookups {
        let bounds = Bounds { workers, waiting_max, jobs_max: NAMES_MAX, weight_max: NAMES_MAX };
        Batcher::new(FindPartitions(store.clone()), bounds)
    }

    /// The query starts after this call, so it sees every partition that was created before.
    pub async fn find(&self, queue: QueueId, name: &str) -> BrokerResult<Option<PartitionId>> {
        let (reply, receiver) = oneshot::channel();
        self.submit(LookupJob { queue, name: name.to_owned(), reply })?;
        Ok(receiver.await.map_err(|_| {
            BrokerError::Failed("the partition lookup ended without a result; the connection is still usable".into())
        })??)
    }
}

#[derive(Debug)]
pub struct LookupJob {
    queue: QueueId,
    name: String,
    /// Sending fails only if the client has disconnected, which is harmless.
    reply: oneshot::Sender<Result<Option<PartitionId>, Arc<StoreError>>>,
}

#[derive(Debug)]
pub struct FindPartitions(Store);

impl Batch for FindPartitions {
    type Job = LookupJob;
    type State = ();
    const SPAN: &'static str = "look-up of partitions";
    const OVERLOADED: &'static str = "too many pops in progress";

    fn state(&self) {}

    fn weight(_: &LookupJob) -> usize {
        1
    }

    async fn run(&self, (): &mut (), jobs: Vec<LookupJob>) -> Vec<LookupJob> {
        let names: Vec<_> = jobs.iter().map(|job| (job.queue, job.name.as_str())).collect();
        match self.0.find_partitions(&names).await {
            Ok(ids) => jobs.into_iter().zip(ids).for_each(|(job, id)| drop(job.reply.send(Ok(id)))),
            Err(error) => {
                let alone = async |job: LookupJob| {
                    let id = self.0.find_partition(job.queue, &job.name).await;
                    (job, id)
                };
                retry_or_fail_jobs(error, jobs, alone, |job, id| drop(job.reply.send(id))).await;
            }
        }
        Vec::new()
    }
}
