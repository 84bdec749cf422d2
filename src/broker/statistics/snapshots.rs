//! Keeps the message counts in `queen.stats` up to date. A queue's row in that table is called its snapshot.
//!
//! Each broker runs a periodic update that does a limited amount of work. The update recomputes the queues in which
//! this broker saw a change. One broker also recomputes the next few queues in id order, so that every queue is
//! eventually covered. A queue with many partitions needs several updates, and keeps its old snapshot meanwhile.

mod sharing;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use chrono::{DateTime, Utc};
use tokio::sync::Mutex;

use super::counters::Activity;
use crate::broker::concurrency::lock_timeout::with_lock_timeout;
use crate::broker::error::{BrokerError, BrokerResult};
use crate::broker::ready::ReadyIndex;
use crate::config::StatisticsConfig;
use crate::ids::{GroupId, QueueId};
use crate::store::Store;
use crate::store::statistics::sizes::SizeScan;
use crate::store::statistics::snapshots::{NewStats, Sums};

/// A queue with at most this many partitions is small. One statement computes the statistics of many small queues.
const SMALL_PARTITIONS_MAX: i64 = 64;
const SMALL_QUEUES_PER_STATEMENT: usize = 100;
const PAGE_PARTITIONS: i64 = 2_000;
/// The maximum number of partitions that one statistics update reads for changed queues. It applies separately to small
/// queues and to large queues.
const CYCLE_PARTITIONS_MAX: i64 = 40_000;
/// A scan that has read this many partitions continues with [`IDLE_PARTITIONS_MAX`] per update, while its queue is idle and
/// no other queue is waiting. Otherwise one push to a queue of millions would keep the database busy for an hour.
const LONG_SCAN_PARTITIONS: i64 = 200_000;
const IDLE_PARTITIONS_MAX: i64 = 10_000;
/// Each statistics update also recomputes a few queues that may not have changed. It reads at most this many partitions
/// for them.
const SWEEP_PARTITIONS_MAX: i64 = 4_000;
/// For the large queues among them, it reads at most this many (partition, group) pairs on average.
const SWEEP_POSITIONS_MAX: i64 = 12_000;
/// Each statistics update also recomputes the next queues in id order, even if unchanged. It takes at most this many.
const SWEEP_QUEUES_MAX: i64 = 1_000;
/// A request for statistics first recomputes changed queues, reading about this many partitions at most.
const FRESHEN_PARTITIONS_MAX: i64 = 2_000;
/// Requests for statistics trigger a recomputation of the changed queues at most this often.
const FRESHEN_EVERY: Duration = Duration::from_millis(250);
/// The task that sums segment sizes sleeps for this multiple of its working time, so it is active 5% of the time.
const SIZES_REST_FACTOR: u32 = 19;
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
    work: Arc<Mutex<Work>>,
    config: Arc<StatisticsConfig>,
}

#[derive(Debug, Default)]
struct Work {
    /// The queues whose statistics need recomputing, oldest first. A queue is removed only after its query has ended,
    /// so that it is not lost if the query is cancelled.
    changed: VecDeque<QueueId>,
    known: BTreeSet<QueueId>,
    /// The changed queues that another broker recomputes, each with a time after its last change here.
    elsewhere: BTreeMap<QueueId, Instant>,
    /// The consumer groups that have changed. Their queues still have to be looked up and added to `changed`.
    groups: BTreeSet<GroupId>,
    /// The large queues whose statistics are being recomputed, page by page, because they changed.
    changed_scans: Scans,
    sweep_scans: Scans,
    freshened: Option<Instant>,
    refreshed: Option<(Instant, Refreshed)>,
}

/// Large queues that are scanned page by page, one queue at a time.
#[derive(Debug, Default)]
struct Scans {
    waiting: VecDeque<QueueId>,
    in_progress: Option<Scan>,
    /// Whether a queue was added since the last update, even one that was already waiting.
    has_changes: bool,
    /// The (partition, group) pairs that were read, less those that [`Scans::may_sweep`] has allowed.
    positions: i64,
}

impl Scans {
    fn is_empty(&self) -> bool {
        self.waiting.is_empty() && self.in_progress.is_none()
    }

    /// Whether this update may read further pages. After a page with many groups, the next updates read none.
    fn may_sweep(&mut self) -> bool {
        self.positions = (self.positions - SWEEP_POSITIONS_MAX).max(0);
        self.positions == 0
    }

    /// The number of partitions to read in this update.
    fn take_budget(&mut self) -> i64 {
        let is_long_and_alone = self.in_progress.as_ref().is_some_and(|scan| {
            scan.sums.partitions >= LONG_SCAN_PARTITIONS && self.waiting.iter().all(|queue| *queue == scan.queue)
        });
        if std::mem::take(&mut self.has_changes) || !is_long_and_alone {
            CYCLE_PARTITIONS_MAX
        } else {
            IDLE_PARTITIONS_MAX
        }
    }

    fn add(&mut self, queues: impl Iterator<Item = QueueId>) {
        for queue in queues {
            self.has_changes = true;
            if !self.waiting.contains(&queue) {
                self.waiting.push_back(queue);
            }
        }
    }
}

impl Work {
    fn add(&mut self, queues: impl IntoIterator<Item = QueueId>) {
        for queue in queues {
            if self.known.insert(queue) {
                self.changed.push_back(queue);
            }
        }
    }
}

#[derive(Debug)]
struct Scan {
    queue: QueueId,
    after: Option<String>,
    sums: Sums,
    dead_letters: i64,
    at: DateTime<Utc>,
}

fn millis(span: Duration) -> i64 {
    i64::try_from(span.as_millis()).unwrap_or(i64::MAX)
}

impl Statistics {
    pub fn new(store: Store, ready: ReadyIndex, activity: Arc<Activity>, config: Arc<StatisticsConfig>) -> Statistics {
        Statistics { store, ready, activity, work: Arc::default(), config }
    }

    /// The interval between two updates of the queue statistics.
    pub fn interval(&self) -> Duration {
        self.config.interval()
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

    /// Runs one periodic update, which recomputes the statistics of changed queues. In each interval, one broker also
    /// recomputes the next few queues in id order.
    pub async fn cycle(&self) -> BrokerResult<()> {
        let mut work = self.work.lock().await;
        self.collect_changed(&mut work).await?;
        self.share_changed(&mut work).await?;
        self.sum_changed(&mut work, CYCLE_PARTITIONS_MAX).await?;
        let interval_ms = millis(self.config.interval());
        // Accept 90% of the interval as elapsed. Otherwise a slightly early call would skip a whole interval.
        if let Some(from) = self.store.begin_job_run("statistics", interval_ms.saturating_mul(9) / 10).await? {
            let may_scan = work.sweep_scans.may_sweep();
            // Small queues must not wait for a scan that takes hours.
            let is_long = |scan: &Scan| scan.sums.partitions >= LONG_SCAN_PARTITIONS;
            if work.sweep_scans.is_empty() || !may_scan || work.sweep_scans.in_progress.as_ref().is_some_and(is_long) {
                let reached = self.sweep(&mut work, from, SWEEP_PARTITIONS_MAX).await?;
                self.store.end_job_run("statistics", reached).await?;
            }
            if may_scan {
                self.scan_queues(&mut work.sweep_scans, SWEEP_PARTITIONS_MAX).await?;
            }
        }
        let budget = work.changed_scans.take_budget();
        self.scan_queues(&mut work.changed_scans, budget).await?;
        Ok(())
    }

    /// Recomputes the statistics of recently changed queues, reading only a limited number of partitions. A request
    /// calls this before it reads statistics.
    pub async fn freshen(&self) -> BrokerResult<()> {
        self.freshen_after(FRESHEN_EVERY).await
    }

    /// Like [`Statistics::freshen`], but skipped only if the last recomputation was within `interval`.
    pub async fn freshen_after(&self, interval: Duration) -> BrokerResult<()> {
        // Wait for an update in progress, so that the caller sees its results. On a timeout, serve the old statistics.
        let Ok(mut work) = with_lock_timeout(self.work.lock()).await else { return Ok(()) };
        work.recall();
        let is_behind = self.activity.is_stale() || !work.changed.is_empty() || !work.groups.is_empty();
        if !is_behind || work.freshened.is_some_and(|at| at.elapsed() < interval) {
            return Ok(());
        }
        self.collect_changed(&mut work).await?;
        self.sum_changed(&mut work, FRESHEN_PARTITIONS_MAX).await?;
        work.freshened = Some(Instant::now());
        Ok(())
    }

    /// Recomputes the statistics of every queue. Callers that arrive while this is running share the next run.
    pub async fn refresh(&self) -> BrokerResult<Refreshed> {
        let asked = Instant::now();
        let mut work = with_lock_timeout(self.work.lock()).await?;
        if let Some((started, done)) = work.refreshed.filter(|(started, _)| *started >= asked) {
            tracing::debug!(?started, "skipped a statistics refresh because a newer one has already run");
            return Ok(done);
        }
        let started = Instant::now();
        self.collect_changed(&mut work).await?;
        work.sweep_scans = Scans::default();
        let (mut reached, mut done) = (0, Refreshed::default());
        loop {
            let queues = self.store.queues_after(reached, SMALL_QUEUES_PER_STATEMENT as i64).await?;
            let Some(last) = queues.last() else { break };
            reached = last.0;
            let (partitions, saved) = self.sum_small(&mut work.sweep_scans, &queues).await?;
            done.partitions += partitions;
            done.queues += saved;
        }
        let (partitions, saved) = self.scan_queues(&mut work.sweep_scans, i64::MAX).await?;
        done.partitions += partitions;
        done.queues += saved;
        work.changed.clear();
        work.known.clear();
        (work.changed_scans, work.sweep_scans) = Default::default();
        done.elapsed_ms = millis(started.elapsed());
        work.refreshed = Some((started, done));
        Ok(done)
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
                tokio::time::sleep(started.elapsed() * factor).await;
                if let Some(sizes) = sizes {
                    break sizes;
                }
            };
            self.store.save_sizes(queue, &sizes).await?;
            reached = queue.0;
        }
        Ok(())
    }

    /// Adds the queues that have changed since the last call to `work`, so that their statistics are recomputed.
    async fn collect_changed(&self, work: &mut Work) -> BrokerResult<()> {
        let (queues, groups) = self.activity.take_stale();
        work.add(queues);
        work.groups.extend(groups);
        if !work.groups.is_empty() {
            let groups: Vec<i32> = work.groups.iter().map(|group| group.0).collect();
            let queues = self.store.queues_of_groups(&groups).await?;
            work.groups.clear();
            work.add(queues);
        }
        Ok(())
    }

    async fn sum_changed(&self, work: &mut Work, partitions_max: i64) -> BrokerResult<()> {
        let mut partitions = 0;
        while partitions < partitions_max && !work.changed.is_empty() {
            let queues: Vec<QueueId> = work.changed.iter().take(SMALL_QUEUES_PER_STATEMENT).copied().collect();
            let summed = self.sum_small(&mut work.changed_scans, &queues).await;
            if !is_connection_error(&summed) {
                work.changed.drain(..queues.len()).for_each(|queue| {
                    work.known.remove(&queue);
                });
            }
            partitions += summed?.0;
        }
        Ok(())
    }

    async fn sweep(&self, work: &mut Work, mut reached: i32, partitions_max: i64) -> BrokerResult<i32> {
        let (mut partitions, mut queues_left) = (0, SWEEP_QUEUES_MAX);
        while partitions < partitions_max && queues_left > 0 {
            let queues = self.store.queues_after(reached, SMALL_QUEUES_PER_STATEMENT as i64).await?;
            let Some(last) = queues.last() else { return Ok(0) };
            reached = last.0;
            queues_left -= queues.len() as i64;
            partitions += self.sum_small(&mut work.sweep_scans, &queues).await?.0;
        }
        Ok(reached)
    }

    /// Computes and saves the statistics of the small queues in `queues`, and defers the large ones to `scans`. Returns
    /// the number of partitions read and the number of queues saved.
    async fn sum_small(&self, scans: &mut Scans, queues: &[QueueId]) -> BrokerResult<(i64, i64)> {
        let summed = match self.store.sum_queues(queues, SMALL_PARTITIONS_MAX).await {
            // One queue with very many groups may be the cause, and would fail the same statement in every update.
            Err(error) if error.is_timeout() => {
                tracing::warn!(%error, "computing statistics timed out; continuing with one queue at a time");
                scans.add(queues.iter().copied());
                return Ok((0, 0));
            }
            summed => summed?,
        };
        let partitions = summed.iter().map(|queue| queue.stats.sums.partitions).sum();
        let (large, small): (Vec<_>, Vec<_>) = summed.into_iter().partition(|queue| queue.is_large);
        scans.add(large.iter().map(|queue| queue.stats.queue));
        let small: Vec<NewStats> = small.into_iter().map(|queue| queue.stats).collect();
        self.store.save_stats(&small).await?;
        Ok((partitions, small.len() as i64))
    }

    /// Continues computing the statistics of large queues, for about `partitions_max` partitions. Returns the number of
    /// partitions read and the number of queues finished.
    async fn scan_queues(&self, scans: &mut Scans, partitions_max: i64) -> BrokerResult<(i64, i64)> {
        let (mut partitions, mut saved) = (0, 0);
        while partitions < partitions_max {
            let scan = scans.in_progress.take();
            let Some(queue) = scan.as_ref().map(|scan| scan.queue).or_else(|| scans.waiting.pop_front()) else { break };
            let result = self.scan_page(queue, scan, &mut scans.positions).await;
            if is_connection_error(&result) {
                scans.add(std::iter::once(queue));
            }
            let (scanned, rest) = result?;
            partitions += scanned;
            saved += i64::from(rest.is_none());
            scans.in_progress = rest;
        }
        Ok((partitions, saved))
    }

    /// Adds one page of a queue's partitions to its totals, and saves the totals after the last page. Returns the
    /// number of partitions read, and the state to continue from if more remain.
    async fn scan_page(
        &self,
        queue: QueueId,
        scan: Option<Scan>,
        positions: &mut i64,
    ) -> BrokerResult<(i64, Option<Scan>)> {
        let mut scan = match scan {
            Some(scan) => scan,
            None => {
                let (dead_letters, at) = self.store.count_dead_letters(queue).await?;
                Scan { queue, after: None, sums: Sums::default(), dead_letters, at }
            }
        };
        let page = self.store.sum_page(queue, scan.after.as_deref(), PAGE_PARTITIONS).await?;
        let partitions = page.sums.partitions;
        *positions += partitions * page.groups;
        scan.sums.add(&page.sums);
        if page.last.is_some() && partitions == PAGE_PARTITIONS {
            scan.after = page.last;
            return Ok((partitions, Some(scan)));
        }
        let Scan { sums, dead_letters, at, .. } = scan;
        self.store.save_stats(&[NewStats { queue, sums, dead_letters, at }]).await?;
        Ok((partitions, None))
    }
}

/// Whether the database was unreachable. Computing a queue's statistics is retried only after such an error, so that a
/// queue that always fails cannot block the others.
fn is_connection_error<T>(done: &BrokerResult<T>) -> bool {
    matches!(done, Err(BrokerError::NoDatabase(error)) if error.is_connection())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_sweep_skips_updates_after_a_queue_with_many_groups() {
        let skipped = |groups: i64| {
            let mut scans = Scans { positions: SWEEP_PARTITIONS_MAX * groups, ..Scans::default() };
            (0..100).take_while(|_| !scans.may_sweep()).count()
        };
        assert_eq!([1, 3, 30].map(skipped), [0, 0, 9]);
    }

    #[test]
    fn a_long_scan_slows_down_only_while_its_queue_is_idle_and_no_other_waits() {
        let budgets = |partitions, changed| {
            let sums = Sums { partitions, ..Sums::default() };
            let scan = Scan { queue: QueueId(1), after: None, sums, dead_letters: 0, at: Utc::now() };
            let mut scans = Scans { in_progress: Some(scan), ..Scans::default() };
            scans.add(std::iter::once(QueueId(changed)));
            [scans.take_budget(), scans.take_budget()]
        };
        assert_eq!(budgets(LONG_SCAN_PARTITIONS, 1), [CYCLE_PARTITIONS_MAX, IDLE_PARTITIONS_MAX]);
        assert_eq!(budgets(LONG_SCAN_PARTITIONS, 2), [CYCLE_PARTITIONS_MAX; 2]);
        assert_eq!(budgets(LONG_SCAN_PARTITIONS - 1, 1), [CYCLE_PARTITIONS_MAX; 2]);
    }
}
