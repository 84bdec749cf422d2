//! The lanes: they take bundles from one bounded intake and flush them.
//!
//! Fire on idle: a lane with nothing in flight flushes at once; what arrives while all lanes are busy forms the next
//! flush. A bundle may touch any partitions, so lanes own none: the row locks of PostgreSQL order flushes that meet.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::bundle::{Job, Refusal, Verdict, Waiting};
use super::flush::{self, Acked, Flushed, Tools};
use super::meter::meter;
use crate::broker::ack::AckPipeline;
use crate::broker::concurrency::batcher::{Batch, Batcher, Bounds, concerns_each};
use crate::broker::concurrency::memory::Memory;
use crate::broker::kv;
use crate::broker::kv::quotas::Quotas;
use crate::broker::messages::append::Writing;
use crate::broker::messages::encryption::Encryption;
use crate::broker::messages::hash_cache::DedupMemory;
use crate::broker::notify::announcer::Announcer;
use crate::broker::statistics::counters::Activity;
use crate::broker::statistics::minutes::Count;
use crate::broker::timers::Status;
use crate::broker::timers::alarm::Alarm;
use crate::config::{Config, StreamsConfig};
use crate::ids::{GroupId, QueueId};
use crate::store::messages::segments::Opening;
use crate::store::{Store, StoreError, StoreResult};

/// Flushes in flight where commits are not shared.
const UNFUSED_LANES: usize = 16;

/// Pauses between the tries of a flush whose cause of failure is passing.
const PAUSES_MS: [u64; 3] = [20, 100, 400];

/// The intake of bundles, with its lanes. A cheap clone.
pub type Lanes = Batcher<Lane>;

/// What a lane works with.
#[derive(Debug)]
pub struct Lane {
    /// The store.
    pub store: Store,
    /// Told of new messages.
    pub announcer: Announcer,
    /// Told of leases that changed.
    pub ack: AckPipeline,
    /// Counts.
    pub activity: Arc<Activity>,
    /// How segments are made.
    pub writing: Writing,
    /// What dead letters take.
    pub memory: Memory,
    /// Told of timers that were set.
    pub alarm: Alarm,
    /// Where a bundle's reads of many keys stop.
    pub read_bytes_max: usize,
    /// Limits on the state of stream queries.
    pub streams: StreamsConfig,
    /// Encrypts that state.
    pub encryption: Encryption,
    /// Told what tenants keep more of.
    pub quotas: Quotas,
}

impl Lane {
    /// The intake that was asked for. A single larger bundle than a flush may have still goes, alone.
    pub fn intake(self, config: &Config) -> Lanes {
        let fused = config.transaction.fusion;
        let bounds = Bounds {
            workers: if fused { config.transaction.lanes } else { UNFUSED_LANES },
            waiting_max: config.limits.requests_waiting_max,
            jobs_max: if fused { config.transaction.bundles_max } else { 1 },
            weight_max: config.push.fusion_bytes_max,
        };
        Batcher::new(self, bounds)
    }
}

impl Batch for Lane {
    type Job = Waiting;
    type State = DedupMemory;
    const SPAN: &'static str = "flush of transactions";
    const OVERLOADED: &'static str = "too many transactions in progress";

    fn lingers(_: &Self::State, jobs: &[Self::Job]) -> bool {
        jobs.len() > 1
    }

    fn state(&self) -> DedupMemory {
        DedupMemory::new(&self.writing.dedup)
    }

    fn weight(waiting: &Waiting) -> usize {
        waiting.job.bytes()
    }

    async fn run(&self, memory: &mut DedupMemory, batch: Vec<Waiting>) -> Vec<Waiting> {
        self.flush(memory, batch).await;
        Vec::new()
    }
}

impl Lane {
    async fn flush(&self, memory: &mut DedupMemory, batch: Vec<Waiting>) {
        match self.flush_until_known(memory, &batch, Opening::TRANSACTION).await {
            Ok(verdicts) => answer(batch, verdicts),
            Err(error) if concerns_each(&error, batch.len()) => fail(batch, &error),
            Err(error) => {
                tracing::warn!(%error, bundles = batch.len(), "transaction flush failed; retrying each transaction separately");
                let opening = Opening::TRANSACTION.after(&error);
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

    /// Tries a batch again while the cause is passing; an error of a flush means that it was rolled back.
    async fn flush_until_known(
        &self,
        memory: &mut DedupMemory,
        batch: &[Waiting],
        mut opening: Opening,
    ) -> StoreResult<Vec<Verdict>> {
        let jobs: Vec<&Job> = batch.iter().map(|waiting| &waiting.job).collect();
        let tools = Tools {
            writing: &self.writing,
            room: &self.memory,
            read_bytes_max: self.read_bytes_max,
            streams: self.streams,
            encryption: &self.encryption,
        };
        let mut pauses = PAUSES_MS.into_iter();
        loop {
            let started = Instant::now();
            match flush::flush(&self.store, memory, &jobs, tools, opening).await {
                Ok(Flushed { verdicts, landed, changes, acked, timers }) => {
                    meter().flushed(jobs.len(), started.elapsed());
                    self.announcer.landed(landed);
                    timers.set_alarm(&self.alarm);
                    for (partition, change) in &changes {
                        self.ack.settled(*partition, *change);
                    }
                    self.note(&jobs, &verdicts, &acked);
                    return Ok(verdicts);
                }
                Err(error) => {
                    let passing = match &error {
                        // Whoever waits for a connection has waited enough.
                        StoreError::Unavailable(_) => false,
                        StoreError::OutcomeUnknown { .. } => true,
                        error => error.is_transient() && !error.is_timeout(),
                    };
                    let Some(pause) = pauses.next().filter(|_| passing) else { return Err(error) };
                    tokio::time::sleep(Duration::from_millis(pause)).await;
                    opening = opening.after(&error);
                    meter().retries.increment(1);
                    tracing::debug!(%error, bundles = jobs.len(), "transaction flush failed; retrying");
                }
            }
        }
    }

    /// For quotas and metrics. Here, because whoever has asked may be gone.
    fn note_riders(&self, job: &Job, verdict: &Verdict) {
        match verdict {
            Verdict::Committed(_, answers, _) if !answers.kv.is_empty() || !answers.timers.is_empty() => {
                kv::meter::all_but_pages(&job.riders.kv, &answers.kv);
                let mut growth = answers.growth;
                for status in answers.timers.iter().map(|answer| answer.status) {
                    metrics::counter!(crate::metrics::TIMER_OPERATIONS, "status" => status.word()).increment(1);
                    growth.timer_rows +=
                        i64::from(status == Status::Scheduled) - i64::from(status == Status::Cancelled);
                }
                self.quotas.changed(job.tenant, growth);
            }
            Verdict::Refused(Refusal::Precondition(lost)) => {
                if let Some(operation) = job.riders.kv.get(lost.nth) {
                    kv::meter::answered(operation, &kv::Answer::Written(lost.written.clone()));
                }
            }
            _ => {}
        }
    }

    /// For the minute buckets.
    fn note(&self, jobs: &[&Job], verdicts: &[Verdict], acked: &[Vec<Acked>]) {
        let activity = &self.activity;
        for ((job, verdict), acked) in jobs.iter().zip(verdicts).zip(acked) {
            self.note_riders(job, verdict);
            let Verdict::Committed(filed, _, placed) = verdict else { continue };
            let (mut queues, mut groups) = (BTreeMap::<QueueId, u64>::new(), BTreeMap::<GroupId, (u64, u64)>::new());
            let mut placed = placed.iter();
            for part in &job.pushes {
                let stored = placed.by_ref().take(part.packed.len()).flatten().count();
                *queues.entry(part.key.queue).or_default() += stored as u64;
            }
            for Acked { group, completed, failed, .. } in acked {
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
            let dead = filed.iter().flatten().filter(|is_dead| **is_dead).count();
            activity.count(Count::DeadLetters, dead as u64);
        }
    }
}

fn answer(batch: Vec<Waiting>, verdicts: Vec<Verdict>) {
    for (waiting, verdict) in batch.into_iter().zip(verdicts) {
        waiting.answer(verdict);
    }
}

fn fail(batch: Vec<Waiting>, error: &StoreError) {
    if let Some(fence) = error.fence() {
        return batch.into_iter().for_each(|waiting| waiting.answer(Verdict::Fenced(fence)));
    }
    tracing::error!(%error, bundles = batch.len(), "transaction flush failed");
    for waiting in batch {
        waiting.answer(if error.is_connection() {
            Verdict::NoDatabase
        } else {
            Verdict::Refused(Refusal::Database(error.message().into()))
        });
    }
}
