//! Retention deletes expired messages. It runs on one broker at a time, which holds a lease in `queen.loop_leases`.
//!
//! Each cycle finds expired data through two tables, without scanning all partitions. `queen.retention_queues` stores
//! the earliest time at which each queue can have expired data. `queen.log_age_lists` groups a queue's partitions by
//! the age of their oldest data.
//!
//! Pushes wait while retention locks their partition, so data is deleted in short transactions, called steps. A large
//! backlog takes many cycles and appears in the lag metric. A crash loses only the step in progress. Deletions are
//! recorded in `queen.retention_history`.

mod age_scan;
pub mod report;
mod step_size;
pub mod upkeep;

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::{StreamExt, stream};
use metrics::{counter, gauge, histogram};
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use crate::broker::catalog::removal;
use crate::broker::error::{BrokerError, BrokerResult};
use crate::broker::notify::announcer::Announcer;
use crate::broker::statistics::counters::Activity;
use crate::config::{Config, RetentionConfig};
use crate::ids::{PartitionId, QueueId};
use crate::metrics as names;
use crate::store::Store;
use crate::store::retention::age_lists::{AgeList, Aged};
use crate::store::retention::steps::{Deleted, RULES};
use crate::supervisor::count_pass;
use age_scan::AgeScan;
use step_size::StepSize;

/// The name of the lease in `queen.loop_leases` that lets only one broker run retention. Older broker versions use the
/// name `retention` instead, and are prevented from acquiring that lease.
const LEASE: &str = "age_lists";
/// The name of this task in the metrics.
const LOOP: &str = "retention";
/// How long a broker's exclusive right to run retention lasts. Another broker takes over if it is not renewed in time.
const LEASE_DURATION: Duration = Duration::from_secs(15);
/// The longest interval between two retention passes. It is short because retention must enforce the queue option
/// `maxWaitTimeSeconds` at least every two seconds.
const CYCLE_MAX: Duration = Duration::from_secs(1);
/// How often a standby broker tries to take over retention from the broker that is running it.
const STANDBY: Duration = Duration::from_secs(3);
/// The backoff after a failed retention pass.
const AFTER_FAILURE: Duration = Duration::from_secs(1);
/// The maximum number of queues that one retention pass handles.
const QUEUES_MAX: i64 = 256;
/// The interval between cleanups of empty partitions and old history.
const CLEANUP_EVERY: Duration = Duration::from_secs(60);
/// The number of empty partitions removed per transaction.
const CLEANUP_PARTITIONS: i64 = 100;
/// The number of partitions per statement whose next retention check is rescheduled after a queue's options change.
const RECHECK_PARTITIONS: i64 = 1000;
/// The time that one retention pass may spend on rescheduling the checks of partitions after queue options changed.
const RECHECK_TIME_MAX: Duration = Duration::from_millis(500);
/// The number of old history rows deleted per statement.
const HISTORY_ROWS: i64 = 1000;

/// The background task that deletes expired messages.
#[derive(Clone, Debug)]
pub struct Retention {
    store: Store,
    activity: Arc<Activity>,
    announcer: Announcer,
    config: Arc<RetentionConfig>,
    /// Days that the history of deletions is kept.
    history_days: u32,
    size: Arc<StepSize>,
    id: Uuid,
}

/// The state that the broker running retention keeps between passes.
#[derive(Default)]
struct Progress {
    /// When this broker's exclusive right to run retention expires.
    held_until: Option<Instant>,
    /// When the next cleanup of empty partitions and old history is due.
    cleanup_at: Option<Instant>,
    /// Expired deduplication hashes are not purged before this time. After an outage, other brokers may have spooled
    /// messages that must be checked against these hashes, and they need time to report that.
    hashes_at: Option<Instant>,
    scan: AgeScan,
}

impl Retention {
    /// Creates the retention task. It reports to `activity` when it deletes messages of a queue, and to `announcer`
    /// when it deletes partitions.
    pub fn new(store: Store, activity: Arc<Activity>, announcer: Announcer, config: &Config) -> Retention {
        let size = Arc::new(StepSize::new(config.retention.batch_size));
        let history_days = config.statistics.metrics_retention_days;
        let config = Arc::new(config.retention.clone());
        Retention { store, activity, announcer, config, history_days, size, id: Uuid::new_v4() }
    }

    /// Runs retention until `stop` is cancelled. A failed pass is logged and retried after a backoff.
    pub async fn run(&self, stop: &CancellationToken) -> BrokerResult<()> {
        let mut progress = Progress::default();
        loop {
            let pause = match self.cycle(&mut progress, stop).await {
                Ok(true) => self.config.interval().min(CYCLE_MAX),
                Ok(false) => {
                    progress = Progress::default();
                    STANDBY
                }
                Err(error) => {
                    tracing::warn!(%error, "retention cycle failed; retrying in the next cycle");
                    count_pass(LOOP, false);
                    (progress.held_until, progress.hashes_at) = (None, None);
                    progress.scan.read_again();
                    AFTER_FAILURE
                }
            };
            if stop.run_until_cancelled(tokio::time::sleep(pause)).await.is_none() {
                if progress.held_until.is_some() {
                    self.store.release_loop(LEASE, self.id).await?;
                }
                return Ok(());
            }
        }
    }

    /// Runs one pass of retention. Returns `false` if another broker is in charge of retention.
    async fn cycle(&self, progress: &mut Progress, stop: &CancellationToken) -> BrokerResult<bool> {
        if !self.renew_lease(&mut progress.held_until).await? {
            gauge!(names::RETENTION_LAG).set(0.0);
            gauge!(names::REMOVALS).set(0.0);
            return Ok(false);
        }
        let hashes_at = *progress.hashes_at.get_or_insert_with(|| Instant::now() + self.config.interval() * 2);
        // Compact `queen.log_age_lists` only after `recheck_ages` has finished. Compacting moves rows, so
        // `recheck_ages` could miss them.
        let may_pack = self.recheck_ages().await?;
        for what in [Aged::Segments, Aged::Hashes] {
            if what == Aged::Hashes && (Instant::now() < hashes_at || self.store.are_hashes_kept().await?) {
                continue;
            }
            self.sweep(what, progress, stop).await?;
            if may_pack {
                progress.scan.pack_behind(&self.store).await?;
            }
        }
        if let Err(error) = removal::work(&self.store, CYCLE_MAX).await {
            tracing::warn!(%error, "could not remove the rows of a deleted queue or group; retrying in the next cycle");
        }
        if may_pack {
            let scanned = progress.scan.page(&self.store, LEASE, &self.config).await?;
            counter!(names::RETENTION_WALKED).increment(scanned);
        }
        if progress.cleanup_at.is_none_or(|at| at <= Instant::now()) {
            progress.cleanup_at = Some(Instant::now() + CLEANUP_EVERY.min(self.config.interval() * 12));
            self.clean_up(&mut progress.held_until, stop).await?;
        }
        count_pass(LOOP, true);
        Ok(true)
    }

    /// Reschedules the retention checks of partitions after their queue's options have changed. Returns `false` if it
    /// ran out of time.
    async fn recheck_ages(&self) -> BrokerResult<bool> {
        let started = Instant::now();
        while self.store.recheck_ages(RECHECK_PARTITIONS).await? {
            if started.elapsed() >= RECHECK_TIME_MAX {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Acquires the lease that lets this broker run retention, or renews it once half of its duration has passed.
    /// Returns whether this broker holds it.
    async fn renew_lease(&self, held_until: &mut Option<Instant>) -> BrokerResult<bool> {
        let now = Instant::now();
        if held_until.is_some_and(|until| until > now + LEASE_DURATION / 2) {
            return Ok(true);
        }
        let held = self.store.hold_loop(LEASE, self.id, LEASE_DURATION).await?;
        *held_until = held.then_some(now + LEASE_DURATION);
        Ok(held)
    }

    /// Deletes expired segments or expired deduplication hashes, up to the work limit of one retention pass.
    async fn sweep(&self, what: Aged, progress: &mut Progress, stop: &CancellationToken) -> BrokerResult<()> {
        let queues = self.store.due_queues(what, QUEUES_MAX).await?;
        if what == Aged::Segments {
            let lag = queues.iter().map(|due| due.overdue).max().unwrap_or_default();
            gauge!(names::RETENTION_LAG).set(lag.as_secs_f64());
        }
        if queues.is_empty() {
            return Ok(());
        }
        let due = self.store.due_lists(what, &queues, self.config.due_max() as usize).await?;
        let steps = in_steps(due, self.size.partitions()).into_iter().map(|lists| async move {
            let partitions: usize = lists.iter().map(|list| list.partitions).sum();
            Ok::<_, BrokerError>((partitions, self.step(what, lists).await?))
        });
        let mut steps = stream::iter(steps).buffer_unordered(usize::from(self.config.parallelism).max(1));
        let (mut has_deleted, mut interrupted) = (false, false);
        while let Some(done) = steps.next().await {
            let (partitions, deleted) = done?;
            // Record the progress immediately, so that a later error in this cycle does not lose it.
            progress.scan.stepped_over(partitions);
            count(deleted);
            has_deleted |= deleted.segments != [0; 3];
            if stop.is_cancelled() || !self.renew_lease(&mut progress.held_until).await? {
                interrupted = true;
                break;
            }
        }
        if has_deleted {
            queues.iter().for_each(|due| self.activity.touched(due.queue));
        }
        if interrupted {
            return Ok(());
        }
        self.store.reschedule_queues(what, &queues, self.config.interval()).await?;
        Ok(())
    }

    /// Deletes the expired data of the partitions in `lists`. Locked partitions are skipped, and then retried one by
    /// one.
    async fn step(&self, what: Aged, mut lists: Vec<AgeList>) -> BrokerResult<Deleted> {
        let mut deleted = Deleted::default();
        let mut busy: Vec<(AgeList, PartitionId)> = Vec::new();
        let mut skipped: HashSet<PartitionId> = HashSet::new();
        while !lists.is_empty() {
            self.store.limit_wal().await;
            let started = Instant::now();
            let step = self.store.delete_aged(what, &lists, &skipped, self.size.bounds()).await?;
            histogram!(names::RETENTION_STEP_SECONDS).record(started.elapsed().as_secs_f64());
            self.size.record_lock_time(step.held);
            deleted.add(step.deleted);
            skipped.extend(step.busy.iter().map(|(_, partition)| *partition));
            busy.extend(step.busy);
            lists = step.unfinished;
        }
        for (list, partition) in busy {
            let started = Instant::now();
            deleted.add(self.store.delete_aged_alone(what, list, partition, self.size.bounds()).await?);
            histogram!(names::RETENTION_STEP_SECONDS).record(started.elapsed().as_secs_f64());
        }
        Ok(deleted)
    }

    /// Removes unused empty partitions and expired rows of the retention history.
    async fn clean_up(&self, held_until: &mut Option<Instant>, stop: &CancellationToken) -> BrokerResult<()> {
        if let Some(age) = self.config.partition_age() {
            loop {
                let (seen, gone) = self.store.remove_empty_partitions(age, CLEANUP_PARTITIONS).await?;
                counter!(names::RETENTION_PARTITIONS).increment(gone.len() as u64);
                gone.iter().for_each(|queue| self.activity.removed(*queue, 1));
                let queues: BTreeSet<QueueId> = gone.into_iter().collect();
                self.announcer.emptied(&queues.into_iter().collect::<Vec<_>>());
                let more = seen == CLEANUP_PARTITIONS.unsigned_abs();
                if !more || stop.is_cancelled() || !self.renew_lease(held_until).await? {
                    break;
                }
            }
        }
        let rows = HISTORY_ROWS.unsigned_abs();
        while self.store.purge_retention_history(self.history_days, HISTORY_ROWS).await? == rows {
            if stop.is_cancelled() || !self.renew_lease(held_until).await? {
                break;
            }
        }
        Ok(())
    }
}

/// Groups `lists` into batches, each with at most `partitions_max` partitions in total. A list that alone exceeds this
/// limit forms its own batch.
fn in_steps(lists: Vec<AgeList>, partitions_max: usize) -> Vec<Vec<AgeList>> {
    let mut steps: Vec<Vec<AgeList>> = Vec::new();
    let mut remaining = 0;
    for list in lists {
        match steps.last_mut() {
            Some(step) if list.partitions <= remaining => {
                remaining -= list.partitions;
                step.push(list);
            }
            _ => {
                remaining = partitions_max.saturating_sub(list.partitions);
                steps.push(vec![list]);
            }
        }
    }
    steps
}

fn count(deleted: Deleted) {
    for (rule, (segments, messages)) in RULES.iter().zip(deleted.segments.into_iter().zip(deleted.messages)) {
        counter!(names::RETENTION_SEGMENTS, "rule" => *rule).increment(segments);
        counter!(names::RETENTION_MESSAGES, "rule" => *rule).increment(messages);
    }
    counter!(names::RETENTION_HASH_ROWS).increment(deleted.hash_rows);
}
