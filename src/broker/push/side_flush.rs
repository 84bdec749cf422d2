//! Keeps pushes that need several round trips from delaying those that need one.
//!
//! A partition needs a read or a lock if it is not cached, or if a message may be a duplicate. When such partitions share
//! a flush with cached ones, the worker moves them to a *side flush*, which runs concurrently and borrows their part of
//! the caches, unless the flush is wide and every request has to wait for a read anyway.
//!
//! A worker has at most one side flush. Later pushes to its partitions wait for it, which keeps their order.

use std::time::Instant;

use tokio::sync::Notify;
use tokio::task::JoinHandle;

use super::flush::{PartitionBatch, WorkerMemory};
use super::job::PushJob;
use crate::broker::concurrency::detached::{Detached, Panicked};
use crate::store::messages::partitions::PartitionKey;

/// A flush is divided if at least one in this many of its partitions is cached. Fewer are not worth a second commit.
const CACHED_ONE_IN: usize = 4;

/// A worker's side flush, and the pushes that wait for it.
#[derive(Debug, Default)]
pub(super) struct SideFlush {
    running: Option<Running>,
    /// The pushes for the worker's next flush. Those of one partition are in arrival order.
    deferred: Vec<PushJob>,
    /// Whether the worker has started other writes during the last side flush. More of them are then likely to arrive.
    was_overtaken: bool,
}

#[derive(Debug)]
struct Running {
    /// Sorted.
    keys: Vec<PartitionKey>,
    task: JoinHandle<Result<WorkerMemory, Panicked>>,
}

impl SideFlush {
    pub(super) fn is_running(&self) -> bool {
        self.running.is_some()
    }

    pub(super) fn has_ended(&self) -> bool {
        self.running.as_ref().is_some_and(|running| running.task.is_finished())
    }

    /// Defers the batches whose partitions the side flush is writing.
    pub(super) fn defer_busy(&mut self, batches: &mut Vec<PartitionBatch>) {
        if let Some(running) = &self.running {
            let busy = batches.extract_if(.., |batch| running.keys.binary_search(&batch.key).is_ok()).collect();
            self.defer(busy);
        }
    }

    fn defer(&mut self, batches: Vec<PartitionBatch>) {
        self.deferred.extend(batches.into_iter().flat_map(|batch| batch.jobs));
    }

    /// Ends one flush of the worker, and returns the pushes that it has deferred.
    pub(super) fn take_deferred(&mut self, jobs: usize, was_running: bool) -> Vec<PushJob> {
        self.was_overtaken = was_running && (self.was_overtaken || self.deferred.len() < jobs);
        std::mem::take(&mut self.deferred)
    }

    /// Returns how many of a flush's partitions must be cached for the others to be set aside.
    pub(super) fn cached_min(&self, partitions: usize) -> usize {
        if self.is_running() || self.was_overtaken { 0 } else { partitions.div_ceil(CACHED_ONE_IN) }
    }

    /// Starts `flush` for the batches, which must be sorted by key. Defers them if a side flush is already running.
    pub(super) fn start<F: Future<Output = WorkerMemory> + Send + 'static>(
        &mut self,
        memory: &mut WorkerMemory,
        batches: Vec<PartitionBatch>,
        flush: impl FnOnce(WorkerMemory, Vec<PartitionBatch>) -> F,
    ) {
        if self.is_running() {
            return self.defer(batches);
        }
        let keys: Vec<PartitionKey> = batches.iter().map(|batch| batch.key.clone()).collect();
        let tails = memory.tails.as_ref().map(|tails| tails.excerpt(keys.iter()));
        let jobs = batches.iter().flat_map(|batch| &batch.jobs);
        let wanted: Vec<_> =
            jobs.filter_map(|job| Some((tails.as_ref()?.id(&job.key)?, job.packed.hashes.as_slice()))).collect();
        let lent =
            WorkerMemory { hashes: memory.hashes.lend(&wanted, Instant::now()), tails, were_pops_waiting: false };
        self.running = Some(Running { keys, task: tokio::spawn(Detached::new(flush(lent, batches))) });
    }

    /// Waits for the side flush and takes its caches back, unless a push arrives first.
    pub(super) async fn join(&mut self, memory: &mut WorkerMemory, arrivals: &Notify) {
        let Some(running) = &mut self.running else { return };
        let ended = tokio::select! {
            biased;
            ended = &mut running.task => ended,
            () = arrivals.notified() => return,
        };
        self.running = None;
        // After a panic, the partitions are read again.
        let Ok(Ok(lent)) = ended else { return };
        memory.hashes.take_back(lent.hashes, Instant::now());
        if let (Some(tails), Some(lent)) = (&mut memory.tails, &lent.tails) {
            tails.merge(lent);
        }
    }
}
