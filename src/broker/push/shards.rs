//! Push fusion: the groups of concurrent pushes share transactions.
//!
//! Fire on idle: a shard with nothing in flight flushes at once; what arrives meanwhile forms the next flush. A
//! partition always belongs to one shard, so at most one flush per partition is in flight and commit order is arrival
//! order. A flush that fails is tried again partition by partition, so that a poison group fails alone.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::oneshot;
use uuid::Uuid;

use super::flush::{self, Flushed, PartitionBatch, WorkerMemory};
use super::{JobError, JobOutcome, guarded};
use crate::broker::ack::undelivered::{LeaseReturns, Undelivered};
use crate::broker::concurrency::batcher::{Batch, Batcher, Bounds, concerns_each};
use crate::broker::concurrency::memory::Held;
use crate::broker::error::{BrokerError, BrokerResult};
use crate::broker::messages::append::{GuardedAppend, Tails, Writing};
use crate::broker::messages::hash_cache::DedupMemory;
use crate::broker::messages::meter::meter;
use crate::broker::messages::packed::Packed;
use crate::broker::notify::announcer::Announcer;
use crate::config::PushConfig;
use crate::ids::Offset;
use crate::store::messages::partitions::PartitionKey;
use crate::store::messages::segments::Opening;
use crate::store::spool::SpoolMark;
use crate::store::staged::StagedKey;
use crate::store::{Store, StoreError, StoreResult};

/// Groups that may queue in front of one shard; their memory is the real bound.
const SHARD_QUEUE_MAX: usize = 8192;

/// A worker may wait for more pushes after a flush of several requests with so many jobs or messages. A wait delays delivery,
/// and lighter loads have CPU time to spare. It does not wait after small pushes that were handed to waiting pops.
const LINGER_JOBS: usize = 8;
const LINGER_MESSAGES: usize = 64;

/// Pauses between the tries of a flush whose cause of failure is passing.
const PAUSES_MS: [u64; 4] = [20, 100, 400, 1000];
/// How long a database that cannot be reached is tried again before pushes go to the spool.
const AWAY_PATIENCE: Duration = Duration::from_secs(1);
/// How long the outcome of a commit is looked up before that.
const LOOK_UP_PATIENCE: Duration = Duration::from_secs(10);

/// Where the messages of a job come from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Origin {
    /// A request.
    Push,
    /// A dead letter, which the job's one message replaces: it is stored if that still exists, which goes with the commit.
    DeadLetter {
        /// Its id.
        id: Uuid,
        /// The only consumer group that receives the message, if not all do.
        only_group: Option<String>,
    },
    /// The disk spool of this broker: the commit says how far a file of it is stored.
    Spool {
        /// The file, and the partition as it names it.
        mark: SpoolMark,
        /// Position of each message.
        positions: Vec<i64>,
    },
    /// An application's transaction: the commit takes the rows that it has staged, one for each message.
    Staged(Vec<StagedKey>),
}

impl Origin {
    /// The dead letter.
    pub fn dead_letter(&self) -> Option<Uuid> {
        if let Origin::DeadLetter { id, .. } = self { Some(*id) } else { None }
    }

    /// Whether its messages were accepted some time ago, and stay where they are until they are stored.
    pub fn is_kept(&self) -> bool {
        matches!(self, Origin::Spool { .. } | Origin::Staged(_))
    }
}

/// One group on its way.
#[derive(Debug)]
pub struct PushJob {
    /// Where to.
    pub key: PartitionKey,
    /// The messages.
    pub packed: Packed,
    /// Where they come from.
    pub origin: Origin,
    /// Per message, where a lost commit may have stored it. Empty: there was none.
    pub tried: Vec<Option<Offset>>,
    /// Who waits.
    pub reply: oneshot::Sender<JobOutcome>,
    /// The memory that it takes: whoever waits may go.
    pub held: Held,
}

/// Handle to the shards. A cheap clone.
#[derive(Clone, Debug)]
pub struct PushFusion {
    shards: Arc<[PushShard]>,
    shared: Arc<Shard>,
}

/// The intake of one shard, with its one worker.
pub type PushShard = Batcher<Shard>;

impl PushFusion {
    /// The shards that were asked for.
    pub fn new(
        store: &Store,
        announcer: &Announcer,
        returns: &LeaseReturns,
        writing: &Writing,
        config: &PushConfig,
    ) -> PushFusion {
        let bounds = Bounds {
            workers: 1,
            waiting_max: SHARD_QUEUE_MAX,
            jobs_max: config.fusion_queue_max.max(1),
            weight_max: config.fusion_bytes_max,
        };
        let shard = Shard {
            store: store.clone(),
            announcer: announcer.clone(),
            returns: returns.clone(),
            writing: writing.clone(),
            is_guarded: config.guarded_writes,
        };
        let shards = (0..config.fusion_shards.max(1)).map(|_| Batcher::new(shard.clone(), bounds)).collect();
        PushFusion { shards, shared: Arc::new(shard) }
    }

    /// What is to be run in the background.
    pub fn shards(&self) -> &[PushShard] {
        &self.shards
    }

    /// Announces the partitions of each commit with an unknown outcome when its transaction has ended. Never returns.
    pub(super) async fn watch_commits(&self) {
        let Shard { store, announcer, returns, writing, .. } = &*self.shared;
        loop {
            let (landed, leases) = writing.unknown_commits.next_ended(store).await;
            drop(Undelivered::new(leases, returns));
            announcer.landed(landed);
        }
    }

    /// Hands a group to its shard, waiting while the shard's queue is full.
    pub async fn submit(&self, job: PushJob) -> BrokerResult<()> {
        let hash = xxhash_rust::xxh3::xxh3_64_with_seed(job.key.name.as_bytes(), job.key.queue.0.unsigned_abs().into());
        let shard = (hash % self.shards.len() as u64) as usize;
        match self.shards.get(shard) {
            Some(shard) => shard.submit_when_free(job).await,
            None => Err(BrokerError::Stopping),
        }
    }
}

/// What the worker of a shard does.
#[derive(Clone, Debug)]
pub struct Shard {
    store: Store,
    announcer: Announcer,
    returns: LeaseReturns,
    writing: Writing,
    is_guarded: bool,
}

impl Batch for Shard {
    type Job = PushJob;
    type State = WorkerMemory;
    const SPAN: &'static str = "flush of pushes";
    const OVERLOADED: &'static str = "too many pushes in progress";

    fn lingers(memory: &WorkerMemory, jobs: &[PushJob]) -> bool {
        let messages: usize = jobs.iter().map(|job| job.packed.len()).sum();
        let is_shared = jobs.windows(2).any(|pair| matches!(pair, [a, b] if !a.held.is_same(&b.held)));
        is_shared && (jobs.len() >= LINGER_JOBS && !memory.were_pops_waiting || messages >= LINGER_MESSAGES)
    }

    /// PostgreSQL then works on the next flush while the broker writes the responses to the last one.
    fn is_urgent(memory: &WorkerMemory) -> bool {
        memory.were_pops_waiting
    }

    fn state(&self) -> WorkerMemory {
        let tails = self.is_guarded.then(Tails::default);
        WorkerMemory { hashes: DedupMemory::new(&self.writing.dedup), tails, were_pops_waiting: false }
    }

    fn weight(job: &PushJob) -> usize {
        job.packed.body.len()
    }

    async fn run(&self, memory: &mut WorkerMemory, jobs: Vec<PushJob>) -> Vec<PushJob> {
        self.flush(memory, jobs).await;
        Vec::new()
    }
}

impl Shard {
    /// Flushes the jobs together. What one of them may be the cause of is tried partition by partition, so that it fails alone.
    async fn flush(&self, memory: &mut WorkerMemory, jobs: Vec<PushJob>) {
        // What is kept comes again: a row that stays locked must not hold up the shard each time.
        let has_time = jobs.iter().any(|job| job.origin.is_kept());
        let opening = if has_time { Opening::PUSH.impatient() } else { Opening::PUSH };
        let mut partitions = flush::by_partition(jobs);
        let Err(error) = self.flush_until_known(memory, &mut partitions, opening).await else { return };
        if concerns_each(&error, partitions.len()) {
            return fail(partitions, error);
        }
        tracing::warn!(%error, partitions = partitions.len(), "push flush failed; retrying each partition separately");
        let opening = opening.after(&error);
        for partition in partitions {
            let mut alone = vec![partition];
            if let Err(error) = self.flush_until_known(memory, &mut alone, opening).await {
                fail(alone, error);
            }
        }
    }

    /// Tries partitions again while the cause is passing, and answers their jobs when it has. What a lost commit has stored is
    /// found by the next try.
    async fn flush_until_known(
        &self,
        memory: &mut WorkerMemory,
        partitions: &mut Vec<PartitionBatch>,
        mut opening: Opening,
    ) -> StoreResult<()> {
        let started = Instant::now();
        let mut failing_since = None;
        let mut pauses = PAUSES_MS.into_iter();
        loop {
            match self.try_flush(memory, partitions, opening).await {
                Ok(()) => return Ok(()),
                Err(error) => {
                    let failing_since = *failing_since.get_or_insert_with(Instant::now);
                    let is_patient =
                        has_time_left(&error, &in_doubt(partitions), started.elapsed(), failing_since.elapsed());
                    let is_passing = (error.is_connection() || error.is_transient()) && is_patient;
                    let Some(pause) = pauses.next().filter(|_| is_passing) else { return Err(error) };
                    tokio::time::sleep(Duration::from_millis(pause)).await;
                    opening = opening.after(&error);
                    meter().flush_retries.increment(1);
                }
            }
        }
    }

    /// Responds to the jobs that it stores, and removes them from `partitions`.
    async fn try_flush(
        &self,
        memory: &mut WorkerMemory,
        partitions: &mut Vec<PartitionBatch>,
        opening: Opening,
    ) -> StoreResult<()> {
        memory.were_pops_waiting = false;
        // A guarded statement has no lock timeout of its own.
        if let Some(tails) = memory.tails.as_mut().filter(|_| opening == Opening::PUSH) {
            let started = Instant::now();
            let append = GuardedAppend::new(&self.writing, &mut memory.hashes, tails);
            if let Some((stored, flushed)) =
                guarded::flush(&self.store, self.announcer.ready(), &self.returns, append, partitions).await?
                && !stored.is_empty()
            {
                memory.were_pops_waiting = 2 * flushed.landed.handed_over().len() > stored.len();
                self.committed(stored, flushed, started);
            }
        }
        if !partitions.is_empty() {
            let started = Instant::now();
            let flushed = flush::flush(&self.store, memory, &self.writing, partitions, opening).await?;
            self.committed(std::mem::take(partitions), flushed, started);
        }
        Ok(())
    }

    fn committed(&self, partitions: Vec<PartitionBatch>, flushed: Flushed, started: Instant) {
        let jobs = partitions.iter().flat_map(|p| &p.jobs);
        let (groups, messages) = jobs.fold((0, 0), |(groups, messages), job| (groups + 1, messages + job.packed.len()));
        meter().flushed(groups, messages, started.elapsed());
        self.announcer.landed(flushed.landed);
        answer(partitions, flushed.outcomes);
    }
}

/// The origins of the jobs that a commit with an unknown outcome may have stored.
fn in_doubt(partitions: &[PartitionBatch]) -> Vec<&Origin> {
    let jobs = partitions.iter().flat_map(|partition| &partition.jobs);
    jobs.filter(|job| !job.tried.is_empty()).map(|job| &job.origin).collect()
}

/// Whether a flush may be retried after `error`, when it has been `running` and `failing` for so long.
///
/// Pushes wait for a connection only once, even if they are in doubt. Every guarded push that meets a closed connection is in doubt,
/// and the spool can look it up later.
fn has_time_left(error: &StoreError, in_doubt: &[&Origin], running: Duration, failing: Duration) -> bool {
    match error {
        StoreError::Unavailable(_) if in_doubt.iter().all(|origin| **origin == Origin::Push) => running < AWAY_PATIENCE,
        _ if in_doubt.is_empty() => failing < AWAY_PATIENCE,
        _ => failing < LOOK_UP_PATIENCE,
    }
}

fn answer(partitions: Vec<PartitionBatch>, outcomes: Vec<Vec<JobOutcome>>) {
    for (partition, outcomes) in partitions.into_iter().zip(outcomes) {
        for (job, outcome) in partition.jobs.into_iter().zip(outcomes) {
            // A producer that hung up does not care.
            let _ = job.reply.send(outcome);
        }
    }
}

fn fail(partitions: Vec<PartitionBatch>, error: StoreError) {
    tracing::error!(%error, partitions = partitions.len(), "push flush failed");
    // What may pass goes to the disk spool, and what is kept stays.
    let is_given_up = |job: &PushJob| job.tried.is_empty() && !job.origin.is_kept();
    if !error.may_pass() && partitions.iter().flat_map(|partition| &partition.jobs).any(is_given_up) {
        meter().flush_failures.increment(1);
    }
    let error = Arc::new(error);
    for job in partitions.into_iter().flat_map(|partition| partition.jobs) {
        let told = if job.tried.is_empty() {
            JobError::Failed(error.clone())
        } else {
            JobError::Unknown { error: error.clone(), tried: job.tried, ids: job.packed.ids }
        };
        let _ = job.reply.send(Err(told));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_jobs_that_cannot_be_spooled_wait_for_a_connection_twice() {
        let unavailable = StoreError::Unavailable(sqlx::Error::PoolTimedOut);
        let lost = StoreError::no_answer("commit of push");
        let replay = Origin::DeadLetter { id: Uuid::nil(), only_group: None };
        let waited = Duration::from_secs(5);
        assert!(!has_time_left(&unavailable, &[], waited, waited));
        assert!(!has_time_left(&unavailable, &[&Origin::Push], waited, waited));
        assert!(has_time_left(&unavailable, &[&Origin::Push, &replay], waited, waited));
        assert!(has_time_left(&lost, &[&Origin::Push], waited, waited));
        assert!(!has_time_left(&lost, &[&Origin::Push], LOOK_UP_PATIENCE, LOOK_UP_PATIENCE));
        assert!(!has_time_left(&lost, &[], waited, waited));
    }
}
