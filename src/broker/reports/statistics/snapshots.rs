//! Keeps the stored counts of queues and groups up to date. A queue's row in `queen.stats` is called its snapshot.
//!
//! Every broker marks the queues that it has changed as due. In each interval, one broker takes a census of the due queues
//! (`store/statistics/census.rs`). Costly queues have their own turn, so that they delay no other. Both turns rest six times
//! as long as they work. A wait for a lock is no work, so the rest is bounded by what was counted.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use chrono::{DateTime, Utc};
use tokio::sync::Mutex;

use super::census::Worklist;
use crate::broker::activity::counters::Activity;
use crate::broker::concurrency::lock_timeout::with_lock_timeout;
use crate::broker::error::{BrokerError, BrokerResult};
use crate::broker::ready::ReadyIndex;
use crate::config::StatisticsConfig;
use crate::store::Store;
use crate::store::statistics::census::{LIGHT_COST_MAX, Pass, Rules};
use crate::store::statistics::schedule::{Changes, Due, DueQueues};
use crate::store::statistics::sizes::SizeScan;

const LIGHT_TURN: &str = "census";
const HEAVY_TURN: &str = "heavy_census";
const REST_FACTOR: u32 = 6;
/// The most time that counts as work for each unit of cost. A slow machine takes about half of it.
const WORK_MICROS_PER_COST: u64 = 12;
/// The work that a turn may do however short the interval is.
const WORK_MIN: Duration = Duration::from_secs(1);
/// If a broker stops during a costly census, another one repeats it after this many intervals.
const HEAVY_HOLD_INTERVALS: u32 = 3;
/// A request for statistics first counts changed queues of this cost, in sum.
const FRESHEN_COST_MAX: i64 = 2_000;
/// Requests for statistics trigger a count of the changed queues at most this often.
const FRESHEN_EVERY: Duration = Duration::from_millis(250);
/// A request for problems first counts queues with a backlog of this cost, in sum.
const RECOUNT_COST_MAX: i64 = 10_000;
/// The task that sums segment sizes sleeps for this multiple of its working time, so it is active 5% of the time.
const SIZES_REST_FACTOR: u32 = 19;
/// A step reads a few thousand rows, so a longer one has waited.
const SIZES_STEP_MAX: Duration = Duration::from_millis(500);
/// After this long on one queue, it is active only 1% of the time.
const SIZES_LONG_SCAN: Duration = Duration::from_secs(20);
const SIZES_LONG_REST_FACTOR: u32 = 99;

/// The result of recomputing the statistics of all queues.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Refreshed {
    /// The number of partitions that were read.
    pub partitions: i64,
    /// The number of queues whose statistics were saved.
    pub queues: i64,
    pub elapsed_ms: i64,
}

/// Keeps the saved message counts and sizes of each queue up to date.
#[derive(Clone, Debug)]
pub struct Statistics {
    store: Store,
    ready: ReadyIndex,
    activity: Arc<Activity>,
    state: Arc<State>,
    config: Arc<StatisticsConfig>,
}

#[derive(Debug, Default)]
struct State {
    /// The changes that are not marked in the database yet, and when the last ones were taken. They are removed only after
    /// their statement has ended, so that none is lost if it is cancelled.
    unmarked: Mutex<(Changes, Option<Instant>)>,
    /// Whether this broker has marked a queue since a request last counted all that it could.
    has_marked: AtomicBool,
    /// Whether some queue belongs to the turn of the costly ones.
    has_heavy: AtomicBool,
    heavy_counted_at: parking_lot::Mutex<Option<DateTime<Utc>>>,
    freshened: Mutex<Option<Instant>>,
    refreshed: Mutex<Option<(Instant, Refreshed)>>,
}

fn millis(span: Duration) -> i64 {
    i64::try_from(span.as_millis()).unwrap_or(i64::MAX)
}

impl Statistics {
    pub fn new(store: Store, ready: ReadyIndex, activity: Arc<Activity>, config: Arc<StatisticsConfig>) -> Statistics {
        Statistics { store, ready, activity, state: Arc::default(), config }
    }

    /// The interval between two updates of the queue statistics.
    pub fn interval(&self) -> Duration {
        self.config.interval()
    }

    /// The interval of [`Statistics::announce_changes`] and [`Statistics::count_heavy`].
    pub fn poll_interval(&self) -> Duration {
        self.interval() / 5
    }

    /// The interval between two scans of segment sizes.
    pub fn sizes_interval(&self) -> Duration {
        self.config.sizes_interval()
    }

    /// Recomputes the queues' stored sizes, unless a broker has already done so in this interval.
    pub async fn sum_sizes_if_due(&self) -> BrokerResult<()> {
        let interval_ms = millis(self.config.sizes_interval()).saturating_mul(9) / 10;
        match self.store.begin_job_run("segment_sizes", interval_ms).await? {
            Some(_) => self.sum_sizes().await,
            None => Ok(()),
        }
    }

    /// Runs one periodic update. One broker in each interval counts the due queues, and the next few others in id order.
    pub async fn cycle(&self) -> BrokerResult<()> {
        self.mark_changes().await?;
        // Accept 90% of the interval as elapsed. Otherwise a slightly early call would skip a whole interval.
        let turn = self.store.begin_job_run(LIGHT_TURN, millis(self.interval()).saturating_mul(9) / 10).await?;
        let mut swept = Vec::new();
        if let Some(after) = turn {
            swept = self.store.sweep_queues(LIGHT_TURN, after).await?;
        }
        let mut queues = self.store.due_queues_up_to(LIGHT_COST_MAX).await?;
        self.state.has_heavy.store(queues.has_costlier, Ordering::Relaxed);
        if turn.is_some() || !self.ready.has_peers() {
            queues.due.extend(swept);
            let deadline = Instant::now() + WORK_MIN.max(self.interval() / REST_FACTOR);
            self.count(&mut Worklist::new(queues.due, self.rules(Pass::Routine, LIGHT_COST_MAX)), Some(deadline))
                .await?;
        }
        Ok(())
    }

    /// Marks this broker's changes between two updates, if a census may begin before the next one.
    pub async fn announce_changes(&self) -> BrokerResult<()> {
        if self.ready.has_peers() || self.state.has_heavy.load(Ordering::Relaxed) {
            self.mark_changes().await
        } else {
            Ok(())
        }
    }

    /// Counts costly queues if their turn has come. Returns whether any broker has counted one since the last call.
    pub async fn count_heavy(&self) -> BrokerResult<bool> {
        if !self.state.has_heavy.load(Ordering::Relaxed) {
            return Ok(false);
        }
        let DueQueues { due, costlier_counted_at: counted_at, .. } =
            self.store.due_queues_above(LIGHT_COST_MAX).await?;
        let has_news = std::mem::replace(&mut *self.state.heavy_counted_at.lock(), counted_at) != counted_at;
        let hold = self.interval().saturating_mul(HEAVY_HOLD_INTERVALS);
        if due.is_empty() || !self.store.begin_paced_run(HEAVY_TURN, hold).await? {
            return Ok(has_news);
        }
        let began = Instant::now();
        let mut list = Worklist::new(due, self.rules(Pass::Routine, i64::MAX));
        let counted = self.count(&mut list, Some(began + WORK_MIN)).await;
        let work_max = Duration::from_micros(list.spent.unsigned_abs().saturating_mul(WORK_MICROS_PER_COST));
        let period =
            (began.elapsed() + began.elapsed().min(work_max) * REST_FACTOR).max(self.interval() - self.poll_interval());
        self.store.end_paced_run(HEAVY_TURN, period).await?;
        counted.map(|_| true)
    }

    /// Counts the small queues that have changed. A request calls this before it reads statistics.
    pub async fn freshen(&self) -> BrokerResult<()> {
        // Wait for another request's count, so that the caller sees its results. On a timeout, serve the old statistics.
        let Ok(mut freshened) = with_lock_timeout(self.state.freshened.lock()).await else { return Ok(()) };
        let is_marking = self.state.unmarked.try_lock().map_or(true, |unmarked| !unmarked.0.is_empty());
        let is_behind = self.activity.is_stale() || is_marking || self.state.has_marked.load(Ordering::Acquire);
        if !is_behind || freshened.is_some_and(|at| at.elapsed() < FRESHEN_EVERY) {
            return Ok(());
        }
        match self.count_changed(Vec::new(), FRESHEN_COST_MAX).await {
            Ok(false) => return Ok(()),
            Ok(true) => {}
            Err(BrokerError::NoDatabase(error)) if error.is_connection() => return Err(error.into()),
            // A database that refuses writes can still serve the stored statistics.
            Err(error) => tracing::debug!(%error, "could not update the statistics for a request"),
        }
        *freshened = Some(Instant::now());
        Ok(())
    }

    /// Counts the small queues that have changed or have a backlog.
    pub async fn recount_small_backlogs(&self) -> BrokerResult<()> {
        let _one_at_a_time = with_lock_timeout(self.state.freshened.lock()).await?;
        self.count_changed(self.store.queues_with_backlog(RECOUNT_COST_MAX / 2).await?, RECOUNT_COST_MAX)
            .await
            .map(drop)
    }

    /// Counts every queue in full. Callers that arrive while this is running share the next run.
    pub async fn refresh(&self) -> BrokerResult<Refreshed> {
        let asked = Instant::now();
        let mut refreshed = with_lock_timeout(self.state.refreshed.lock()).await?;
        if let Some((started, done)) = refreshed.filter(|(started, _)| *started >= asked) {
            tracing::debug!(?started, "skipped a statistics refresh because a newer one has already run");
            return Ok(done);
        }
        let (started, mut done, mut after) = (Instant::now(), Refreshed::default(), 0);
        self.mark_changes().await?;
        while let queues = self.store.queues_after(after).await?
            && let Some(last) = queues.last()
        {
            after = last.queue.0;
            let part = self.count(&mut Worklist::new(queues, self.rules(Pass::Full, i64::MAX)), None).await?;
            done.partitions += part.partitions;
            done.queues += part.queues;
        }
        done.elapsed_ms = millis(started.elapsed());
        *refreshed = Some((started, done));
        Ok(done)
    }

    /// Marks the queues as due that this broker has changed since the last call.
    pub async fn mark_changes(&self) -> BrokerResult<()> {
        let mut unmarked = self.state.unmarked.lock().await;
        let (changes, taken_at) = &mut *unmarked;
        let (now, (queues, groups)) = (Instant::now(), self.activity.take_stale());
        changes.queues.extend(queues);
        changes.groups.extend(groups);
        changes.edited.extend(self.activity.take_edited());
        if !changes.is_empty() {
            self.store.mark_due(changes, taken_at.map_or(self.interval(), |at| now - at)).await?;
            self.state.has_marked.store(true, Ordering::Release);
        }
        *unmarked = (Changes::default(), Some(now));
        Ok(())
    }

    /// Recomputes the stored size of each queue whose segments have changed, sleeping between steps to limit the load.
    pub async fn sum_sizes(&self) -> BrokerResult<()> {
        let mut reached = 0;
        while let Some(queue) = self.store.next_stale_sizes(reached).await? {
            let (mut scan, long_at) = (SizeScan::new(queue), Instant::now() + SIZES_LONG_SCAN);
            let sizes = loop {
                let started = Instant::now();
                let sizes = scan.step(&self.store).await?;
                let factor = if started < long_at { SIZES_REST_FACTOR } else { SIZES_LONG_REST_FACTOR };
                tokio::time::sleep(started.elapsed().min(SIZES_STEP_MAX) * factor).await;
                if let Some(sizes) = sizes {
                    break sizes;
                }
            };
            self.store.save_sizes(queue, &sizes).await?;
            reached = queue.0;
        }
        Ok(())
    }

    fn rules(&self, pass: Pass, cost_max: i64) -> Rules {
        Rules { pass, cost_max, interval: self.interval() }
    }

    /// Counts the due queues and then `others`, as far as `budget` reaches. Returns whether any was due.
    async fn count_changed(&self, others: Vec<Due>, budget: i64) -> BrokerResult<bool> {
        self.mark_changes().await?;
        let due = self.store.due_queues_up_to(budget).await?.due;
        let is_idle = due.is_empty();
        let list = Worklist::new(due.into_iter().chain(others), self.rules(Pass::Routine, budget));
        self.count(&mut list.within(budget), None).await?;
        if is_idle && !self.activity.is_stale() {
            self.state.has_marked.store(false, Ordering::Release);
        }
        Ok(!is_idle)
    }

    /// Counts and saves the queues of the list, and begins no batch after the deadline. The rest stays due.
    async fn count(&self, list: &mut Worklist, deadline: Option<Instant>) -> BrokerResult<Refreshed> {
        let mut done = Refreshed::default();
        while deadline.is_none_or(|deadline| Instant::now() < deadline)
            && let Some(censuses) = list.count_next(&self.store).await?
        {
            self.store.save_censuses(&censuses).await?;
            done.partitions += censuses.iter().map(|census| census.survey.partitions).sum::<i64>();
            done.queues += censuses.len() as i64;
        }
        let deferred = list.take_deferred();
        if !deferred.is_empty() {
            self.store.defer_queues(&deferred).await?;
            self.state.has_heavy.fetch_or(deferred.iter().any(|due| due.cost > LIGHT_COST_MAX), Ordering::Relaxed);
        }
        list.failure.take().map_or(Ok(done), |error| Err(error.into()))
    }
}
