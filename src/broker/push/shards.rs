//! Push fusion: group commit for concurrent pushes.
//!
//! Partitions are divided among a fixed set of *shards*, each a queue with one worker. An idle worker writes
//! immediately, and pushes that arrive meanwhile form the next transaction. A partition always belongs to the same
//! shard, so its pushes commit in arrival order, unless one is postponed (`messages/hash_search.rs`) or waits for staged
//! messages. After the commit, the worker wakes waiting consumers, notifies the other brokers, and responds to the producers.
//!
//! Partitions that need a read or a lock are written concurrently with the others (`side_flush.rs`).
//!
//! If a transaction fails, each partition is retried separately, so that one bad partition does not fail the others.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::oneshot::error::RecvError;
use tokio::sync::{Notify, oneshot};

use super::fast_flush::{self, Attempt, GuardedFlush};
use super::flush::{self, Flushed, PartitionBatch, WorkerMemory};
use super::job::{JobError, JobOutcome, Origin, PushJob};
use super::side_flush::SideFlush;
use crate::broker::ack::undelivered::LeaseReturns;
use crate::broker::catalog::staged_wait::StagedWaits;
use crate::broker::concurrency::batcher::{Batch, Batcher, Bounds, applies_to_each_job};
use crate::broker::error::{BrokerError, BrokerResult};
use crate::broker::messages::append::{GuardedAppend, Tails, WriteContext};
use crate::broker::messages::hash_cache::DedupMemory;
use crate::broker::messages::hash_search::{HashSearcher, HashSearches, Postponed};
use crate::broker::messages::meter::meter;
use crate::broker::messages::packed::StagedOrder;
use crate::broker::notify::announcer::Announcer;
use crate::config::PushConfig;
use crate::store::messages::segments::AppendTxOptions;
use crate::store::{Store, StoreError, StoreResult};

/// The maximum number of pushes that wait for one push worker. The memory budget for requests usually runs out first.
const SHARD_QUEUE_MAX: usize = 8192;
/// The maximum number of pushes that share one commit.
const FLUSH_JOBS_MAX: usize = 1024;

/// The worker may wait briefly for more pushes if its previous commit had at least this many, or at least
/// `LINGER_MESSAGES` messages. Under a lighter load there is CPU time to spare, so waiting would only delay delivery.
const LINGER_JOBS: usize = 8;
const LINGER_MESSAGES: usize = 64;

/// The delay before each retry of a push transaction that failed with a transient error, in milliseconds.
const BACKOFFS_MS: [u64; 4] = [20, 100, 400, 1000];
/// How long pushes are retried while the database is unreachable, before they go to the spool.
const UNAVAILABLE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long pushes are retried after the response to their COMMIT was lost, before they go to the spool.
const COMMIT_LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);

/// Routes each push to the worker that owns its partition, for group commit. Clones share the same workers.
#[derive(Clone, Debug)]
pub struct PushFusion {
    shards: Arc<[PushShard]>,
    searches: HashSearches,
    staged_waits: StagedWaits,
}

/// The queue of pushes for a subset of the partitions, with the single worker that writes them.
pub type PushShard = Batcher<Shard>;

impl PushFusion {
    pub fn new(
        store: &Store,
        announcer: &Announcer,
        returns: &LeaseReturns,
        writing: &WriteContext,
        config: &PushConfig,
    ) -> PushFusion {
        let bounds = Bounds {
            workers: 1,
            waiting_max: SHARD_QUEUE_MAX,
            jobs_max: FLUSH_JOBS_MAX,
            weight_max: config.fusion_bytes_max,
        };
        let shard = || Shard {
            store: store.clone(),
            announcer: announcer.clone(),
            returns: returns.clone(),
            writing: writing.clone(),
            is_guarded: config.guarded_writes,
            arrivals: Arc::default(),
        };
        let shards = (0..config.fusion_shards.max(1)).map(|_| Batcher::new(shard(), bounds)).collect();
        PushFusion { shards, searches: HashSearcher::intake(store.clone()), staged_waits: StagedWaits::over(store) }
    }

    /// Returns the queue of searches for duplicates, whose workers the caller must run as background tasks.
    pub fn searches(&self) -> &HashSearches {
        &self.searches
    }

    /// Returns the polls for staged messages, whose worker the caller must run as a background task.
    pub fn staged_waits(&self) -> &StagedWaits {
        &self.staged_waits
    }

    /// Returns the push workers, which the caller must run as background tasks.
    pub fn shards(&self) -> &[PushShard] {
        &self.shards
    }

    /// Queues a push for the worker that owns its partition. Waits while that worker's queue is full.
    pub async fn submit(&self, job: PushJob) -> BrokerResult<()> {
        let hash = xxhash_rust::xxh3::xxh3_64_with_seed(job.key.name.as_bytes(), job.key.queue.0.unsigned_abs().into());
        let shard = (hash % self.shards.len() as u64) as usize;
        let Some(shard) = self.shards.get(shard) else { return Err(BrokerError::Stopping) };
        shard.submit_when_free(job).await?;
        shard.batch().arrivals.notify_one();
        Ok(())
    }

    /// Waits for the final outcome of a submitted push. An error means that the worker stopped.
    pub async fn outcome(&self, receiver: oneshot::Receiver<JobOutcome>) -> Result<JobOutcome, RecvError> {
        let mut outcome = self.receive(receiver).await?;
        if matches!(outcome, Err(JobError::BehindStaged(_))) {
            Box::pin(self.follow_staged(std::slice::from_mut(&mut outcome))).await;
        }
        Ok(outcome)
    }

    /// Waits for the staged messages of the jobs that were returned because of them, and replaces these outcomes with those
    /// of a second attempt. The jobs of one request share the wait.
    pub(super) async fn follow_staged(&self, outcomes: &mut [JobOutcome]) {
        let (mut keys, mut accepted) = (Vec::new(), None);
        for outcome in &*outcomes {
            if let Err(JobError::BehindStaged(job)) = outcome {
                keys.push(job.key.clone());
                accepted = job.origin.spooled_by();
            }
        }
        let held_back = match self.staged_waits.held_back(keys, accepted).await {
            Ok(held_back) => held_back,
            Err(error) => return tracing::debug!(%error, "could not wait for the staged messages before a push"),
        };
        let mut submitted = Vec::new();
        for outcome in outcomes {
            match std::mem::replace(outcome, Err(JobError::stopped())) {
                Err(JobError::BehindStaged(mut job)) if !held_back.contains(&job.key) => {
                    job.packed.staged_order = StagedOrder::Awaited;
                    submitted.push((outcome, self.submit_again(*job).await));
                }
                other => *outcome = other,
            }
        }
        for (outcome, receiver) in submitted {
            if let Ok(received) = self.receive(receiver).await {
                *outcome = received;
            }
        }
    }

    /// Waits for the worker's response to a push, and submits the push again whenever the worker postpones it.
    pub(super) async fn receive(&self, mut receiver: oneshot::Receiver<JobOutcome>) -> Result<JobOutcome, RecvError> {
        loop {
            match receiver.await? {
                // Boxing this rare path keeps the future of every push small.
                Err(JobError::Postponed(job, reason)) => receiver = Box::pin(self.resubmit(*job, reason)).await,
                outcome => return Ok(outcome),
            }
        }
    }

    async fn resubmit(&self, mut job: PushJob, reason: Postponed) -> oneshot::Receiver<JobOutcome> {
        self.searches.prepare(&mut job.packed, reason).await;
        self.submit_again(job).await
    }

    async fn submit_again(&self, job: PushJob) -> oneshot::Receiver<JobOutcome> {
        let (reply, receiver) = oneshot::channel();
        // A job that cannot be queued is dropped, which closes `reply`.
        let _ = self.submit(PushJob { reply, ..job }).await;
        receiver
    }
}

/// The batch worker that stores many queued pushes in one transaction.
#[derive(Clone, Debug)]
pub struct Shard {
    store: Store,
    announcer: Announcer,
    returns: LeaseReturns,
    writing: WriteContext,
    is_guarded: bool,
    /// Wakes the worker while all of its pushes wait for the side flush.
    arrivals: Arc<Notify>,
}

/// The state that a push worker keeps between flushes.
#[derive(Debug)]
pub struct Worker {
    memory: WorkerMemory,
    side: SideFlush,
    /// The number of brokers when the last flush began.
    brokers: usize,
}

impl Batch for Shard {
    type Job = PushJob;
    type State = Worker;
    const SPAN: &'static str = "flush of pushes";
    const OVERLOADED: &'static str = "too many pushes in progress";

    fn lingers(Worker { memory, brokers, .. }: &Worker, jobs: &[PushJob]) -> bool {
        let messages: usize = jobs.iter().map(|job| job.packed.len()).sum();
        let is_shared = jobs.windows(2).any(|pair| matches!(pair, [a, b] if !a.held.is_same(&b.held)));
        is_shared && is_heavy_load(jobs.len(), messages, *brokers, memory.were_pops_waiting)
    }

    /// Whether the next write should start before the responses to the previous write are sent. It should if consumers
    /// are waiting for messages, so that PostgreSQL works while the broker responds.
    fn is_urgent(worker: &Worker) -> bool {
        worker.memory.were_pops_waiting
    }

    fn state(&self) -> Worker {
        let tails = self.is_guarded.then(|| Tails::new(&self.writing.dedup));
        let memory = WorkerMemory { hashes: DedupMemory::new(&self.writing.dedup), tails, were_pops_waiting: false };
        Worker { memory, side: SideFlush::default(), brokers: 1 }
    }

    fn weight(job: &PushJob) -> usize {
        job.packed.body.len()
    }

    async fn run(&self, worker: &mut Worker, jobs: Vec<PushJob>) -> Vec<PushJob> {
        let Worker { memory, side, brokers } = worker;
        *brokers = self.announcer.ready().peers.brokers();
        if side.has_ended() {
            side.join(memory, &self.arrivals).await;
        }
        let (count, was_running) = (jobs.len(), side.is_running());
        let mut partitions = flush::by_partition(jobs);
        side.defer_busy(&mut partitions);
        self.flush(memory, partitions, Some(side)).await;
        let deferred = side.take_deferred(count, was_running);
        if deferred.len() == count {
            side.join(memory, &self.arrivals).await;
        }
        deferred
    }
}

impl Shard {
    /// Moves the marked partitions to the side flush.
    fn set_aside(
        &self,
        memory: &mut WorkerMemory,
        partitions: &mut Vec<PartitionBatch>,
        marks: Vec<bool>,
        side: &mut SideFlush,
    ) {
        let mut marks = marks.into_iter();
        let marked = partitions.extract_if(.., |_| marks.next() == Some(true)).collect();
        side.start(memory, marked, |mut lent, marked| {
            let shard = self.clone();
            async move {
                shard.flush(&mut lent, marked, None).await;
                lent
            }
        });
    }

    /// Stores the pushes in one transaction. If that fails and a single partition may be the cause, each partition is
    /// retried in its own transaction.
    async fn flush(
        &self,
        memory: &mut WorkerMemory,
        mut partitions: Vec<PartitionBatch>,
        side: Option<&mut SideFlush>,
    ) {
        // Messages from the spool or from SQL pushes are submitted again after every failure. Use a short lock timeout
        // for them, so that a row that stays locked does not stall this worker each time.
        let has_resubmitted_job =
            partitions.iter().flat_map(|batch| &batch.jobs).any(|job| job.origin.is_resubmitted());
        let opening =
            if has_resubmitted_job { AppendTxOptions::PUSH.with_lock_timeout() } else { AppendTxOptions::PUSH };
        let Err(error) = self.flush_until_known(memory, &mut partitions, opening, side).await else { return };
        if applies_to_each_job(&error, partitions.len()) {
            return fail(partitions, error);
        }
        tracing::warn!(%error, partitions = partitions.len(), "push flush failed; retrying each partition separately");
        let opening = opening.for_retry_after(&error);
        for partition in partitions {
            let mut alone = vec![partition];
            if let Err(error) = self.flush_until_known(memory, &mut alone, opening, None).await {
                fail(alone, error);
            }
        }
    }

    /// Stores the pushes and responds to their senders, retrying after transient errors. If an earlier attempt
    /// committed but its response was lost, the retry recognizes its messages and does not store them twice.
    async fn flush_until_known(
        &self,
        memory: &mut WorkerMemory,
        partitions: &mut Vec<PartitionBatch>,
        mut opening: AppendTxOptions,
        mut side: Option<&mut SideFlush>,
    ) -> StoreResult<()> {
        let started = Instant::now();
        let mut failing_since = None;
        let mut backoffs = BACKOFFS_MS.into_iter();
        loop {
            // Only the first attempt may defer pushes, so that the retries stay bounded.
            match self.try_flush(memory, partitions, opening, side.take()).await {
                Ok(()) => return Ok(()),
                Err(error) => {
                    let failing_since = *failing_since.get_or_insert_with(Instant::now);
                    let is_within_timeout =
                        has_time_left(&error, &in_doubt(partitions), started.elapsed(), failing_since.elapsed());
                    let is_retryable = (error.is_connection() || error.is_transient()) && is_within_timeout;
                    let Some(backoff) = backoffs.next().filter(|_| is_retryable) else { return Err(error) };
                    tokio::time::sleep(Duration::from_millis(backoff)).await;
                    opening = opening.for_retry_after(&error);
                    meter().flush_retries.increment(1);
                }
            }
        }
    }

    /// Makes one attempt to store the pushes. It responds to those that it stores, and removes them from `partitions`.
    async fn try_flush(
        &self,
        memory: &mut WorkerMemory,
        partitions: &mut Vec<PartitionBatch>,
        opening: AppendTxOptions,
        mut side: Option<&mut SideFlush>,
    ) -> StoreResult<()> {
        memory.were_pops_waiting = false;
        // First try the fast path, which stores the pushes with one compare-and-set statement. That statement cannot
        // set a lock timeout, so skip it if the transaction options (`opening`) ask for one.
        // If its guards fail because the cache was outdated, a second attempt reads those partitions first.
        let mut cached_min = side.as_ref().map(|side| side.cached_min(partitions.len()));
        let mut attempts = 0;
        while attempts < 2 && !partitions.is_empty() {
            let Some(tails) = memory.tails.as_mut().filter(|_| opening == AppendTxOptions::PUSH) else { break };
            let started = Instant::now();
            let ready = self.announcer.ready();
            let append = GuardedAppend::new(&self.writing, &mut memory.hashes, tails, ready.has_peers());
            let attempt =
                fast_flush::flush(&self.store, ready, &self.returns, append, partitions, cached_min.take()).await?;
            let GuardedFlush { stored, flushed, has_read, pops_served } = match (attempt, &mut side) {
                (Attempt::Sent(sent), _) => sent,
                (Attempt::Mixed(marks), Some(side)) => {
                    self.set_aside(memory, partitions, marks, side);
                    continue;
                }
                _ => break,
            };
            attempts += 1;
            if !stored.is_empty() {
                // A pop that took many partitions counts once, because the next flush is unlikely to find it waiting.
                memory.were_pops_waiting = 2 * pops_served > stored.len();
                self.committed(stored, flushed, started);
                // Partitions whose guards have failed must not delay the next pushes to the others.
                if let Some(side) = side.as_mut().filter(|_| !has_read && !partitions.is_empty()) {
                    self.set_aside(memory, partitions, vec![true; partitions.len()], side);
                }
            }
            if has_read {
                break;
            }
        }
        if let Some(tails) = memory.tails.as_mut().filter(|_| opening != AppendTxOptions::PUSH) {
            let started = Instant::now();
            let append =
                GuardedAppend::new(&self.writing, &mut memory.hashes, tails, self.announcer.ready().has_peers());
            if let Some((stored, flushed)) = Box::pin(fast_flush::flush_staged(&self.store, append, partitions)).await?
            {
                self.committed(stored, flushed, started);
            }
        }
        if !partitions.is_empty() {
            let started = Instant::now();
            let flushed = Box::pin(flush::flush(&self.store, memory, &self.writing, partitions, opening)).await?;
            self.committed(std::mem::take(partitions), flushed, started);
        }
        Ok(())
    }

    fn committed(&self, partitions: Vec<PartitionBatch>, flushed: Flushed, started: Instant) {
        let jobs = partitions.iter().flat_map(|p| &p.jobs);
        let (groups, messages) = jobs.fold((0, 0), |(groups, messages), job| (groups + 1, messages + job.packed.len()));
        meter().flushed(groups, messages, started.elapsed());
        self.announcer.announce_appended(flushed.landed);
        respond(partitions, flushed.outcomes);
    }
}

/// Whether a commit of this size shows enough load to wait for more pushes. A load balancer divides the pushes among the
/// brokers, so the database's load is that many times greater.
fn is_heavy_load(jobs: usize, messages: usize, brokers: usize, were_pops_waiting: bool) -> bool {
    jobs * brokers >= LINGER_JOBS && !were_pops_waiting || messages * brokers >= LINGER_MESSAGES
}

/// Finds the pushes that may already be stored because a COMMIT response was lost, and returns where each came from.
fn in_doubt(partitions: &[PartitionBatch]) -> Vec<&Origin> {
    let jobs = partitions.iter().flat_map(|partition| &partition.jobs);
    jobs.filter(|job| !job.tried.is_empty()).map(|job| &job.origin).collect()
}

/// Returns whether a write of pushes may be retried after `error`. `running` is the time since the first attempt, and
/// `failing` is the time since the first error. `in_doubt` has one entry for each push that may already be stored.
///
/// While no connection is available, producers' pushes are retried only for `UNAVAILABLE_TIMEOUT` and then go to the
/// spool. This includes those that may already be stored, because the spool checks for that later.
fn has_time_left(error: &StoreError, in_doubt: &[&Origin], running: Duration, failing: Duration) -> bool {
    match error {
        _ if error.is_outdated() => false,
        StoreError::Unavailable(_) if in_doubt.iter().all(|origin| **origin == Origin::Push) => {
            running < UNAVAILABLE_TIMEOUT
        }
        _ if in_doubt.is_empty() => failing < UNAVAILABLE_TIMEOUT,
        _ => failing < COMMIT_LOOKUP_TIMEOUT,
    }
}

fn respond(partitions: Vec<PartitionBatch>, outcomes: Vec<Vec<JobOutcome>>) {
    for (partition, outcomes) in partitions.into_iter().zip(outcomes) {
        for (job, outcome) in partition.jobs.into_iter().zip(outcomes) {
            // Sending fails only if the producer has disconnected, which is harmless.
            let _ = job.reply.send(outcome);
        }
    }
}

fn fail(partitions: Vec<PartitionBatch>, error: StoreError) {
    tracing::error!(%error, partitions = partitions.len(), "push flush failed");
    // Count a failure only if the messages will not be retried. Messages are retried after a transient error, and if
    // they came from the spool or from SQL.
    let is_given_up = |job: &PushJob| job.tried.is_empty() && !job.origin.is_resubmitted();
    if !error.may_succeed_later() && partitions.iter().flat_map(|partition| &partition.jobs).any(is_given_up) {
        meter().flush_failures.increment(1);
    }
    let error = Arc::new(error);
    for job in partitions.into_iter().flat_map(|partition| partition.jobs) {
        let job_error = if job.tried.is_empty() {
            JobError::Failed(error.clone())
        } else {
            JobError::Unknown { error: error.clone(), tried: job.tried, ids: job.packed.ids.into_vec() }
        };
        let _ = job.reply.send(Err(job_error));
    }
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;

    #[test]
    fn a_load_stays_heavy_when_several_brokers_divide_it() {
        for brokers in [1, 2, 4] {
            assert!(is_heavy_load(8 / brokers, 8 / brokers, brokers, false));
            assert!(is_heavy_load(8 / brokers, 80 / brokers, brokers, true));
            assert!(!is_heavy_load(8 / brokers, 8 / brokers, brokers, true));
            assert!(!is_heavy_load(4 / brokers, 40 / brokers, brokers, false));
        }
    }

    #[test]
    fn only_jobs_that_cannot_be_spooled_wait_for_a_connection_twice() {
        let unavailable = StoreError::Unavailable(sqlx::Error::PoolTimedOut);
        let lost = StoreError::no_response("commit of push");
        let replay = Origin::DeadLetter { id: Uuid::nil(), only_group: None };
        let waited = Duration::from_secs(5);
        assert!(!has_time_left(&unavailable, &[], waited, waited));
        assert!(!has_time_left(&unavailable, &[&Origin::Push], waited, waited));
        assert!(has_time_left(&unavailable, &[&Origin::Push, &replay], waited, waited));
        assert!(has_time_left(&lost, &[&Origin::Push], waited, waited));
        assert!(!has_time_left(&lost, &[&Origin::Push], COMMIT_LOOKUP_TIMEOUT, COMMIT_LOOKUP_TIMEOUT));
        assert!(!has_time_left(&lost, &[], waited, waited));
    }
}
