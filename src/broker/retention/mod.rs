//! Retention deletes expired messages. It runs on one broker at a time, which holds a lease in `queen.loop_leases`.
//!
//! Each cycle finds expired data through two tables, without scanning all partitions. `queen.retention_queues` stores
//! the earliest time at which each queue can have expired data. `queen.log_age_lists` groups a queue's partitions by
//! the age of their oldest data.
//!
//! Pushes wait while retention locks their partition, so a step deletes in short statements, called slices. Retention
//! rests after each slice, unless its lag has grown large (`pace.rs`). Deletions are recorded in `queen.retention_history`.

mod age_scan;
mod failures;
mod gathering;
mod pace;
pub mod report;
pub mod upkeep;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::{StreamExt, stream};
use metrics::{counter, gauge, histogram};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use crate::broker::activity::counters::Activity;
use crate::broker::catalog::removal;
use crate::broker::error::BrokerResult;
use crate::broker::notify::announcer::Announcer;
use crate::config::{Config, RetentionConfig};
use crate::ids::QueueId;
use crate::metrics as names;
use crate::store::Store;
use crate::store::retention::age_lists::Aged;
use crate::store::retention::steps::{Listed, RULES, Slice, Step};
use crate::supervisor::count_pass;
use age_scan::AgeScan;
use failures::Failures;
use pace::{Backlog, Pace};

/// The name of the lease in `queen.loop_leases` that lets only one broker run retention. `store/survey.rs` reads this
/// row too.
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
/// The maximum number of queues in one step.
const QUEUES_MAX: i64 = 256;
/// The maximum number of partitions in one slice, which has them locked for some 10 µs each.
const SLICE_PARTITIONS: usize = 500;
/// New age lists with fewer partitions are worth merging.
const SMALL_LIST: i32 = 4;
/// Queues from which a sweep deletes this many rows on average are checked again in the next cycle, because the rows of a
/// whole interval would be deleted in a burst.
const BUSY_QUEUE_ROWS: i64 = 100;
/// The interval between cleanups of empty partitions and old history.
const CLEANUP_EVERY: Duration = Duration::from_secs(60);
/// The number of empty partitions that are checked together.
const CLEANUP_PARTITIONS: i64 = 500;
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
    /// Indexed by [`Aged`].
    failures: [Mutex<Failures>; 2],
    /// Indexed by [`Aged`].
    backlogs: [Backlog; 2],
    cleanup_backlog: Backlog,
    /// Whether hashes may be deleted in this cycle.
    deletes_hashes: bool,
}

/// What the slices of one step share.
struct Round<'a> {
    what: Aged,
    with_hashes: bool,
    deadline: Instant,
    pace: Pace,
    failures: &'a Mutex<Failures>,
    /// The queues that get no further slice in this step.
    ended: Mutex<BTreeSet<QueueId>>,
}

/// What some slices have done.
#[derive(Default)]
struct Totals {
    rows: i64,
    /// The number of partitions that were listed again in small lists.
    scattered: usize,
    /// The ids of the partitions that stay due.
    unvisited: Vec<i64>,
}

impl Retention {
    /// Creates the retention task. It reports to `activity` when it deletes messages of a queue, and to `announcer`
    /// when it deletes partitions.
    pub fn new(store: Store, activity: Arc<Activity>, announcer: Announcer, config: &Config) -> Retention {
        let history_days = config.statistics.metrics_retention_days;
        let config = Arc::new(config.retention.clone());
        Retention { store, activity, announcer, config, history_days, id: Uuid::new_v4() }
    }

    /// Runs retention until `stop` is cancelled. A failed pass is logged and retried after a backoff.
    pub async fn run(&self, stop: &CancellationToken) -> BrokerResult<()> {
        let (mut progress, mut has_work) = (Progress::default(), true);
        loop {
            let pause = match self.cycle(&mut progress, has_work, stop).await {
                Ok(Some(pause)) => pause,
                Ok(None) => {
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
            let is_held = progress.held_until.is_some();
            let waiting = async {
                tokio::time::sleep(pause).await;
                has_work = !is_held || self.store.has_work(pause, |survey| survey.has_retention_work).await;
            };
            if stop.run_until_cancelled(waiting).await.is_none() {
                if is_held {
                    self.store.release_loop(LEASE, self.id).await?;
                }
                return Ok(());
            }
        }
    }

    /// Runs one pass of retention. Returns the pause before the next one, or `None` if another broker is in charge.
    async fn cycle(
        &self,
        progress: &mut Progress,
        has_work: bool,
        stop: &CancellationToken,
    ) -> BrokerResult<Option<Duration>> {
        let is_held = self.renew_lease(&mut progress.held_until).await?;
        // The survey reports neither a cleanup nor the start of a repair scan. The pass of each cleanup finds both.
        let is_cleanup_due = progress.cleanup_at.is_none_or(|at| at <= Instant::now());
        if !(is_held && (has_work || is_cleanup_due)) {
            gauge!(names::RETENTION_LAG).set(0.0);
            gauge!(names::REMOVALS).set(0.0);
            progress.backlogs = Default::default();
            if is_held {
                count_pass(LOOP, true);
            }
            return Ok(is_held.then_some(CYCLE_MAX));
        }
        let hashes_at = *progress.hashes_at.get_or_insert_with(|| Instant::now() + self.config.interval() * 2);
        // Compact `queen.log_age_lists` only after `recheck_ages` has finished. Compacting moves rows, so
        // `recheck_ages` could miss them.
        let may_pack = self.recheck_ages().await?;
        let mut has_backlog = !may_pack;
        progress.deletes_hashes = Instant::now() >= hashes_at && self.store.prepare_to_delete_hashes().await?;
        for what in [Aged::Segments, Aged::Hashes] {
            if what == Aged::Hashes && !progress.deletes_hashes {
                continue;
            }
            let remains = self.sweep(what, progress, stop).await?;
            has_backlog |= progress.backlogs[what as usize].note(remains);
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
        if is_cleanup_due {
            progress.cleanup_at = Some(Instant::now() + CLEANUP_EVERY.min(self.config.interval() * 12));
            let pace = progress.cleanup_backlog.pace(Duration::MAX, &pace::LEFTOVERS);
            if progress.cleanup_backlog.note(self.clean_up(pace, stop).await?) {
                (progress.cleanup_at, has_backlog) = (None, true);
            }
        }
        count_pass(LOOP, progress.failures.iter().all(|failures| failures.lock().paused().is_empty()));
        Ok(Some(if has_backlog { Duration::ZERO } else { self.config.interval().min(CYCLE_MAX) }))
    }

    /// Reschedules the retention checks of partitions after their queue's options have changed. Returns `false` if it
    /// ran out of time.
    async fn recheck_ages(&self) -> BrokerResult<bool> {
        let started = Instant::now();
        while started.elapsed() < RECHECK_TIME_MAX {
            let page_started = Instant::now();
            if !self.store.recheck_ages(RECHECK_PARTITIONS).await? {
                return Ok(true);
            }
            Pace::SLOWEST.rest_after(page_started.elapsed()).await;
        }
        Ok(false)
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

    /// Deletes expired segments or deduplication hashes in steps, for about [`CYCLE_MAX`]. Returns whether a backlog remains.
    ///
    /// Later steps take only what was already due when the sweep began. Under constant traffic something has always
    /// just expired, and the sweep would otherwise continue forever in tiny steps.
    async fn sweep(&self, what: Aged, progress: &mut Progress, stop: &CancellationToken) -> BrokerResult<bool> {
        let (mut started, mut rows) = (None, 0);
        let failures = &progress.failures[what as usize];
        loop {
            let paused = failures.lock().paused();
            let mut queues = self.store.queues_to_sweep(what, QUEUES_MAX + paused.len() as i64).await?;
            if what == Aged::Segments {
                let lag = queues.iter().map(|due| due.overdue).max().unwrap_or_default();
                gauge!(names::RETENTION_LAG).set(lag.as_secs_f64());
            }
            let now = Instant::now();
            let elapsed = now.duration_since(*started.get_or_insert(now));
            queues.retain(|due| due.overdue >= elapsed && !paused.contains(&due.queue));
            if queues.is_empty() || elapsed >= CYCLE_MAX {
                return Ok(!queues.is_empty());
            }
            let step = self.store.begin_step(what, &queues, elapsed, self.config.step_partitions()).await?;
            let lag = queues.iter().map(|due| due.overdue).max().unwrap_or_default();
            let limits = if what == Aged::Segments { pace::SEGMENTS } else { pace::LEFTOVERS };
            let pace = progress.backlogs[what as usize].pace(lag, &limits);
            let (with_hashes, deadline) = (progress.deletes_hashes, now + (CYCLE_MAX * 2).saturating_sub(elapsed));
            let round = Round { what, with_hashes, deadline, pace, failures, ended: Mutex::default() };
            let batches = in_batches(&step, &failures.lock());
            let batches = batches.into_iter().map(|partitions| self.delete(&round, partitions));
            let mut batches = stream::iter(batches).buffer_unordered(usize::from(self.config.parallelism).max(1));
            let mut unvisited = Vec::new();
            while let Some(totals) = batches.next().await {
                let totals = totals?;
                progress.scan.stepped_over(totals.scattered);
                rows += totals.rows;
                unvisited.extend(totals.unvisited);
                if stop.is_cancelled() || !self.renew_lease(&mut progress.held_until).await? {
                    return Ok(false);
                }
            }
            let has_advanced = unvisited.len() < step.partitions.len();
            if has_advanced {
                self.store.finish_step(what, &step, &unvisited).await?;
            }
            let is_busy = rows >= BUSY_QUEUE_ROWS * queues.len() as i64;
            let interval = if is_busy { self.config.interval().min(CYCLE_MAX) } else { self.config.interval() };
            let gathering = gathering::after_step(&self.store, what, &queues, &step.lists).await?;
            let gathering_time = self.config.interval() * gathering::INTERVALS;
            self.store.reschedule_queues(what, &queues, interval, (&gathering, gathering_time)).await?;
            if !has_advanced {
                return Ok(false);
            }
        }
    }

    /// Runs slices until each of the `partitions` has been reached. After the deadline, each queue leads only one more slice,
    /// so that the backlog of one queue does not delay the others.
    async fn delete(&self, round: &Round<'_>, mut partitions: Vec<Listed>) -> BrokerResult<Totals> {
        let mut totals = Totals::default();
        loop {
            let ended = partitions.extract_if(.., |(queue, _)| round.ended.lock().contains(&*queue));
            totals.unvisited.extend(ended.map(|(_, partition)| partition.0));
            let Some(&(first, _)) = partitions.first() else { return Ok(totals) };
            self.store.limit_wal().await;
            let rows_max = round.failures.lock().rows_max(first, self.config.batch_size);
            let started = Instant::now();
            let slice = match self.store.delete_slice(round.what, &partitions, rows_max, round.with_hashes).await {
                Ok(slice) => slice,
                // An outage or a full disk is not the fault of a queue.
                Err(error) if error.may_succeed_later() && !error.is_timeout() => return Err(error.into()),
                Err(error) => {
                    let queues: BTreeSet<QueueId> = partitions.iter().map(|(queue, _)| *queue).collect();
                    tracing::warn!(%error, ?queues, "a retention step failed; retrying each of its queues separately");
                    round.failures.lock().failed(&queues, started.elapsed());
                    round.ended.lock().extend(queues);
                    continue;
                }
            };
            round.failures.lock().succeeded(first);
            histogram!(names::RETENTION_STEP_SECONDS).record(started.elapsed().as_secs_f64());
            self.record(&slice);
            totals.rows += slice.segments.iter().sum::<i64>().max(slice.hash_rows);
            totals.scattered += slice.list_sizes.iter().filter(|size| **size < SMALL_LIST).sum::<i32>() as usize;
            totals.unvisited.extend_from_slice(&slice.skipped);
            partitions.drain(..slice.reached.min(partitions.len()));
            if started >= round.deadline {
                round.ended.lock().insert(first);
            }
            // Consumers must not receive messages that have waited too long, so their eviction is always urgent.
            if !slice.has_evicted() {
                round.pace.rest_after(slice.duration()).await;
            }
        }
    }

    fn record(&self, slice: &Slice) {
        counter!(names::RETENTION_HASH_ROWS).increment(slice.hash_rows.unsigned_abs());
        for (rule, (segments, messages)) in RULES.iter().zip(slice.segments.into_iter().zip(slice.messages)) {
            counter!(names::RETENTION_SEGMENTS, "rule" => *rule).increment(segments.unsigned_abs());
            counter!(names::RETENTION_MESSAGES, "rule" => *rule).increment(messages.unsigned_abs());
        }
        slice.queues.iter().for_each(|queue| self.activity.touched(QueueId(*queue)));
        let mut unread: BTreeMap<QueueId, Vec<_>> = BTreeMap::new();
        slice.unread().for_each(|(queue, partition)| unread.entry(queue).or_default().push(partition));
        unread.iter().for_each(|(queue, partitions)| self.announcer.expired(*queue, partitions));
    }

    /// Removes unused empty partitions and expired rows of the retention history, for about [`CYCLE_MAX`]. Returns whether
    /// more may remain.
    async fn clean_up(&self, pace: Pace, stop: &CancellationToken) -> BrokerResult<bool> {
        let started = Instant::now();
        loop {
            let page_started = Instant::now();
            let purged = self.store.purge_retention_history(self.history_days, HISTORY_ROWS).await?;
            let mut has_more = purged == HISTORY_ROWS.unsigned_abs();
            has_more |= self.store.purge_spool_hashes(HISTORY_ROWS).await? == HISTORY_ROWS.unsigned_abs();
            if let Some(age) = self.config.partition_age() {
                let (seen, gone) = self.store.remove_empty_partitions(age, CLEANUP_PARTITIONS).await?;
                counter!(names::RETENTION_PARTITIONS).increment(gone.len() as u64);
                gone.iter().for_each(|queue| self.activity.removed(*queue, 1));
                let queues: BTreeSet<QueueId> = gone.into_iter().collect();
                self.announcer.emptied(&queues.into_iter().collect::<Vec<_>>());
                has_more |= seen == CLEANUP_PARTITIONS.unsigned_abs();
            }
            if !has_more || stop.is_cancelled() || started.elapsed() >= CYCLE_MAX {
                return Ok(has_more);
            }
            pace.rest_after(page_started.elapsed()).await;
        }
    }
}

/// Divides the partitions of a step into batches that one slice can visit. A queue that has failed shares none.
fn in_batches(step: &Step, failures: &Failures) -> Vec<Vec<Listed>> {
    let (alone, together): (Vec<Listed>, Vec<Listed>) =
        step.partitions.iter().copied().partition(|(queue, _)| failures.goes_alone(*queue));
    let alone = alone.chunk_by(|one, next| one.0 == next.0).flat_map(|of_queue| of_queue.chunks(SLICE_PARTITIONS));
    together.chunks(SLICE_PARTITIONS).chain(alone).map(<[Listed]>::to_vec).collect()
}
