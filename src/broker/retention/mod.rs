//! Retention deletes expired messages. It runs on one broker at a time, which holds a lease in `queen.loop_leases`.
//!
//! Each cycle finds expired data through two tables, without scanning all partitions. `queen.retention_queues` stores
//! the earliest time at which each queue can have expired data. `queen.log_age_lists` groups a queue's partitions by
//! the age of their oldest data.
//!
//! Pushes wait while retention locks their partition, so data is deleted in short statements, called steps. Retention
//! rests after each step, unless its lag has grown large (`pace.rs`). A crash loses only the step in progress.
//! Deletions are recorded in `queen.retention_history`.

mod age_scan;
mod failures;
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
use crate::store::retention::age_lists::{AgeList, Aged};
use crate::store::retention::steps::{RULES, Step};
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
/// The maximum number of queues in one round of a sweep.
const QUEUES_MAX: i64 = 256;
/// The maximum number of partitions in one step.
const STEP_PARTITIONS: usize = 256;
/// Queues from which a sweep deletes this many rows on average are checked again in the next cycle, because the rows of a
/// whole interval would be deleted in a burst.
const BUSY_QUEUE_ROWS: i64 = 100;
/// The interval between cleanups of empty partitions and old history.
const CLEANUP_EVERY: Duration = Duration::from_secs(60);
/// The number of empty partitions that are checked together.
const CLEANUP_PARTITIONS: i64 = 250;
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
}

/// What the steps of one round of a sweep share.
struct Round<'a> {
    what: Aged,
    deadline: Instant,
    pace: Pace,
    failures: &'a Mutex<Failures>,
    /// The queues that get no further step in this round.
    ended: Mutex<BTreeSet<QueueId>>,
}

/// What some steps have done, summed from their [`Step`] results.
#[derive(Default)]
struct Totals {
    rows: i64,
    checked: i64,
    relisted: i64,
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
        for what in [Aged::Segments, Aged::Hashes] {
            if what == Aged::Hashes && (Instant::now() < hashes_at || !self.store.prepare_to_delete_hashes().await?) {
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

    /// Deletes expired segments or deduplication hashes in rounds, for about [`CYCLE_MAX`]. Returns whether a backlog remains.
    ///
    /// Later rounds take only what was already due when the sweep began. Under constant traffic something has always
    /// just expired, and the sweep would otherwise continue forever in tiny steps.
    async fn sweep(&self, what: Aged, progress: &mut Progress, stop: &CancellationToken) -> BrokerResult<bool> {
        let (mut started, mut rows) = (None, 0);
        let failures = &progress.failures[what as usize];
        loop {
            let paused = failures.lock().paused();
            let mut queues = self.store.due_queues(what, QUEUES_MAX + paused.len() as i64).await?;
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
            let due = self.store.due_lists(what, &queues, elapsed, self.config.due_max() as usize).await?;
            let lag = queues.iter().map(|due| due.overdue).max().unwrap_or_default();
            let limits = if what == Aged::Segments { pace::SEGMENTS } else { pace::LEFTOVERS };
            let pace = progress.backlogs[what as usize].pace(lag, &limits);
            let round = Round { what, deadline: now + CYCLE_MAX, pace, failures, ended: Mutex::default() };
            let (alone, together): (Vec<_>, Vec<_>) =
                due.into_iter().partition(|list| failures.lock().goes_alone(list.queue));
            let mut batches = in_steps(together, STEP_PARTITIONS);
            batches.extend(alone.into_iter().map(|list| vec![list]));
            let batches = batches.into_iter().map(|lists| self.delete(&round, lists));
            let mut batches = stream::iter(batches).buffer_unordered(usize::from(self.config.parallelism).max(1));
            let mut checked = 0;
            while let Some(totals) = batches.next().await {
                let totals = totals?;
                progress.scan.stepped_over(totals.relisted as usize);
                rows += totals.rows;
                checked += totals.checked;
                if stop.is_cancelled() || !self.renew_lease(&mut progress.held_until).await? {
                    return Ok(false);
                }
            }
            let is_busy = rows >= BUSY_QUEUE_ROWS * queues.len() as i64;
            let interval = if is_busy { self.config.interval().min(CYCLE_MAX) } else { self.config.interval() };
            self.store.reschedule_queues(what, &queues, interval).await?;
            if checked == 0 {
                return Ok(false);
            }
        }
    }

    /// Runs steps until each partition in `lists` has been visited. After the round's deadline, each queue leads only one
    /// more step, so that the backlog of one queue does not delay the others.
    async fn delete(&self, round: &Round<'_>, mut lists: Vec<AgeList>) -> BrokerResult<Totals> {
        let mut totals = Totals::default();
        loop {
            lists.retain(|list| !round.ended.lock().contains(&list.queue));
            let Some(first) = lists.first().map(|list| list.queue) else { return Ok(totals) };
            self.store.limit_wal().await;
            let rows_max = round.failures.lock().rows_max(first, self.config.batch_size);
            let started = Instant::now();
            let step = match self.store.delete_aged(round.what, &lists, rows_max).await {
                Ok(step) => step,
                // An outage or a full disk is not the fault of a queue.
                Err(error) if error.may_succeed_later() && !error.is_timeout() => return Err(error.into()),
                Err(error) => {
                    let queues: BTreeSet<QueueId> = lists.iter().map(|list| list.queue).collect();
                    tracing::warn!(%error, ?queues, "a retention step failed; retrying each of its queues separately");
                    round.failures.lock().failed(&queues, started.elapsed());
                    round.ended.lock().extend(queues);
                    return Ok(totals);
                }
            };
            round.failures.lock().succeeded(first);
            histogram!(names::RETENTION_STEP_SECONDS).record(started.elapsed().as_secs_f64());
            self.record(round.what, &step);
            totals.rows += step.rows.iter().sum::<i64>();
            totals.checked += step.checked;
            totals.relisted += step.relisted;
            lists.retain(|list| step.unfinished.contains(&list.id));
            if started >= round.deadline {
                round.ended.lock().insert(first);
            }
            // Consumers must not receive messages that have waited too long, so their eviction is always urgent.
            if !step.has_evicted() {
                round.pace.rest_after(step.duration()).await;
            }
        }
    }

    fn record(&self, what: Aged, step: &Step) {
        if what == Aged::Hashes {
            counter!(names::RETENTION_HASH_ROWS).increment(step.rows.iter().sum::<i64>().unsigned_abs());
            return;
        }
        for (rule, (segments, messages)) in RULES.iter().zip(step.rows.into_iter().zip(step.messages)) {
            counter!(names::RETENTION_SEGMENTS, "rule" => *rule).increment(segments.unsigned_abs());
            counter!(names::RETENTION_MESSAGES, "rule" => *rule).increment(messages.unsigned_abs());
        }
        step.queues.iter().for_each(|queue| self.activity.touched(QueueId(*queue)));
        let mut unread: BTreeMap<QueueId, Vec<_>> = BTreeMap::new();
        step.unread().for_each(|(queue, partition)| unread.entry(queue).or_default().push(partition));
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
