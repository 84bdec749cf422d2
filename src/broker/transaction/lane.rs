//! The worker tasks, called lanes, that take transaction requests from one bounded queue and commit them in batches.
//!
//! An idle worker starts immediately. Requests that arrive while all workers are busy form the next batch. A request
//! can touch any partition, so partitions are not assigned to workers. PostgreSQL's row locks serialize overlapping
//! batches.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::bundle::{Job, Refusal, SubmittedJob, Verdict};
use super::flush::{self, Acked, FlushContext, Flushed};
use super::meter::meter;
use crate::broker::ack::AckPipeline;
use crate::broker::activity::counters::Activity;
use crate::broker::activity::totals::Count;
use crate::broker::concurrency::batcher::{Batch, Batcher, Bounds, applies_to_each_job};
use crate::broker::concurrency::memory::Memory;
use crate::broker::kv;
use crate::broker::kv::quotas::Quotas;
use crate::broker::messages::append::WriteContext;
use crate::broker::messages::encryption::Encryption;
use crate::broker::messages::hash_cache::DedupMemory;
use crate::broker::notify::announcer::Announcer;
use crate::broker::timers::Status;
use crate::broker::timers::alarm::Alarm;
use crate::config::{Config, StreamsConfig};
use crate::ids::{GroupId, QueueId};
use crate::store::messages::segments::AppendTxOptions;
use crate::store::{Store, StoreError, StoreResult};

/// The number of transaction workers when fusion (group commit) is disabled.
const UNFUSED_LANES: usize = 16;
/// The maximum number of transaction requests that share one commit.
const FLUSH_BUNDLES_MAX: usize = 256;

/// The backoff before each retry of a batch of transactions that failed with a transient error.
const BACKOFFS_MS: [u64; 3] = [20, 100, 400];

/// The queue of transaction requests, with the worker tasks that commit them.
pub type Lanes = Batcher<Lane>;

/// The services and settings that the transaction workers share.
#[derive(Debug)]
pub struct Lane {
    pub store: Store,
    /// Wakes consumers after new messages are stored.
    pub announcer: Announcer,
    /// The ack pipeline, which must be told when a committed transaction has changed a cursor.
    pub ack: AckPipeline,
    pub activity: Arc<Activity>,
    pub writing: WriteContext,
    /// The budget from which memory is reserved for building dead letters.
    pub memory: Memory,
    /// Wakes the timer task for newly scheduled timers.
    pub alarm: Alarm,
    /// The maximum total size of the values that one request's multi-key reads return.
    pub read_bytes_max: usize,
    /// Limits on the state of stream queries.
    pub streams: StreamsConfig,
    /// Encrypts the state of stream queries.
    pub encryption: Encryption,
    /// Receives the changes in each tenant's key and timer usage.
    pub quotas: Quotas,
}

impl Lane {
    /// Creates the request queue and its workers. A request that exceeds the size limit of a batch runs on its own.
    pub fn intake(self, config: &Config) -> Lanes {
        let fused = config.transaction.fusion;
        let bounds = Bounds {
            workers: if fused { config.transaction.lanes } else { UNFUSED_LANES },
            waiting_max: config.limits.requests_waiting_max,
            jobs_max: if fused { FLUSH_BUNDLES_MAX } else { 1 },
            weight_max: config.push.fusion_bytes_max,
        };
        Batcher::new(self, bounds)
    }
}

impl Batch for Lane {
    type Job = SubmittedJob;
    type State = DedupMemory;
    const SPAN: &'static str = "flush of transactions";
    const OVERLOADED: &'static str = "too many transactions in progress";

    fn lingers(_: &Self::State, jobs: &[Self::Job]) -> bool {
        jobs.len() > 1
    }

    fn state(&self) -> DedupMemory {
        DedupMemory::new(&self.writing.dedup)
    }

    fn weight(waiting: &SubmittedJob) -> usize {
        waiting.job.bytes()
    }

    async fn run(&self, memory: &mut DedupMemory, batch: Vec<SubmittedJob>) -> Vec<SubmittedJob> {
        self.flush(memory, batch).await;
        Vec::new()
    }
}

impl Lane {
    async fn flush(&self, memory: &mut DedupMemory, batch: Vec<SubmittedJob>) {
        match self.flush_until_known(memory, &batch, AppendTxOptions::TRANSACTION).await {
            Ok(verdicts) => answer(batch, verdicts),
            Err(error) if applies_to_each_job(&error, batch.len()) => fail(batch, &error),
            Err(error) => {
                tracing::warn!(%error, bundles = batch.len(), "transaction flush failed; retrying each transaction separately");
                let opening = AppendTxOptions::TRANSACTION.for_retry_after(&error);
                for waiting in batch {
                    let alone = vec![waiting];
                    match self.flush_until_known(memory, &alone, opening).await {
                        Ok(verdicts) => answer(alone, verdicts),
                        Err(error) => fail(alone, &error),
                    }
                }
            }
        }
    }

    /// Commits a batch of requests, retrying after transient errors. This is safe because an attempt returns an error
    /// only if it was rolled back.
    async fn flush_until_known(
        &self,
        memory: &mut DedupMemory,
        batch: &[SubmittedJob],
        mut opening: AppendTxOptions,
    ) -> StoreResult<Vec<Verdict>> {
        let jobs: Vec<&Job> = batch.iter().map(|waiting| &waiting.job).collect();
        let tools = FlushContext {
            writing: &self.writing,
            memory_budget: &self.memory,
            read_bytes_max: self.read_bytes_max,
            streams: self.streams,
            encryption: &self.encryption,
        };
        let mut pauses = BACKOFFS_MS.into_iter();
        loop {
            let started = Instant::now();
            match flush::flush(&self.store, memory, &jobs, tools, opening).await {
                Ok(Flushed { verdicts, landed, changes, acked, timers }) => {
                    meter().flushed(jobs.len(), started.elapsed());
                    self.announcer.announce_appended(landed);
                    timers.set_alarm(&self.alarm);
                    for (partition, change) in &changes {
                        self.ack.settled(*partition, *change);
                    }
                    self.record_statistics(&jobs, &verdicts, &acked);
                    return Ok(verdicts);
                }
                Err(error) => {
                    let is_retryable = match &error {
                        // Do not retry: this attempt has already waited the full timeout for a connection.
                        StoreError::Unavailable(_) => false,
                        StoreError::OutcomeUnknown { .. } => true,
                        error => error.is_transient() && !error.is_timeout(),
                    };
                    let Some(pause) = pauses.next().filter(|_| is_retryable) else { return Err(error) };
                    tokio::time::sleep(Duration::from_millis(pause)).await;
                    opening = opening.for_retry_after(&error);
                    meter().retries.increment(1);
                    tracing::debug!(%error, bundles = jobs.len(), "transaction flush failed; retrying");
                }
            }
        }
    }

    /// Updates the quotas and metrics for a transaction's key and timer operations. This runs in the worker, not in the
    /// request handler, because the handler may have been cancelled.
    fn record_state_ops(&self, job: &Job, verdict: &Verdict) {
        match verdict {
            Verdict::Committed(_, answers, _) if !answers.kv.is_empty() || !answers.timers.is_empty() => {
                kv::meter::record_except_pages(&job.state_ops.kv, &answers.kv);
                let mut growth = answers.growth;
                for status in answers.timers.iter().map(|answer| answer.status) {
                    metrics::counter!(crate::metrics::TIMER_OPERATIONS, "status" => status.into_str()).increment(1);
                    growth.timer_rows +=
                        i64::from(status == Status::Scheduled) - i64::from(status == Status::Cancelled);
                }
                self.quotas.changed(job.tenant, growth);
            }
            Verdict::Refused(Refusal::Precondition(lost)) => {
                if let Some(operation) = job.state_ops.kv.get(lost.nth) {
                    kv::meter::record(operation, &kv::KeyResult::Written(lost.written.clone()));
                }
            }
            _ => {}
        }
    }

    /// Adds the committed transactions to the per-minute statistics.
    fn record_statistics(&self, jobs: &[&Job], verdicts: &[Verdict], acked: &[Vec<Acked>]) {
        let activity = &self.activity;
        for ((job, verdict), acked) in jobs.iter().zip(verdicts).zip(acked) {
            self.record_state_ops(job, verdict);
            let Verdict::Committed(_, _, placed) = verdict else { continue };
            let (mut queues, mut groups) = (BTreeMap::<QueueId, u64>::new(), BTreeMap::<GroupId, (u64, u64)>::new());
            let mut placed = placed.iter();
            for part in &job.pushes {
                let stored = placed.by_ref().take(part.packed.len()).flatten().count();
                *queues.entry(part.key.queue).or_default() += stored as u64;
            }
            for Acked { group, completed, failed, dead_letters, .. } in acked {
                activity.dead_lettered(*group, *dead_letters);
                let counts = groups.entry(*group).or_default();
                *counts = (counts.0 + completed, counts.1 + failed);
            }
            activity.transacted(queues.keys().copied().chain(acked.iter().map(|acked| acked.queue)).collect());
            queues.into_iter().for_each(|(queue, messages)| activity.pushed(queue, messages));
            for (group, (done, failed)) in groups {
                activity.count(Count::AckSuccess, done);
                activity.count(Count::AckFailed, failed);
                activity.acked(group, done, failed);
            }
        }
    }
}

fn answer(batch: Vec<SubmittedJob>, verdicts: Vec<Verdict>) {
    for (waiting, verdict) in batch.into_iter().zip(verdicts) {
        waiting.respond(verdict);
    }
}

fn fail(batch: Vec<SubmittedJob>, error: &StoreError) {
    if let Some(fence) = error.fence() {
        return batch.into_iter().for_each(|waiting| waiting.respond(Verdict::Fenced(fence)));
    }
    tracing::error!(%error, bundles = batch.len(), "transaction flush failed");
    for waiting in batch {
        waiting.respond(if error.is_connection() {
            Verdict::NoDatabase
        } else {
            Verdict::Refused(Refusal::Database(error.message().into()))
        });
    }
}
