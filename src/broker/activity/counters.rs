//! Tracks activity in memory per queue and consumer group: operation counters and recently written partitions.
//!
//! Every push, pop and ack also marks its queue as changed, so that `reports/statistics` recomputes the queue's saved
//! statistics. The number of tracked queues is limited, but `reports/statistics` also recomputes all queues in rotation.

use std::collections::BTreeSet;
use std::hash::Hash;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use dashmap::mapref::one::Ref;
use foldhash::HashSet;
use metrics::{Counter, counter, describe_counter};
use metrics_exporter_prometheus::PrometheusBuilder;
use parking_lot::Mutex;

use super::recent_pops::RecentPops;
use super::totals::{Count, Totals};
use super::watched_queues::{WatchedQueues, label_value};
use crate::broker::concurrency::counted_map::CountedMap;
use crate::broker::messages::appended::Appended;
use crate::ids::{GroupId, PartitionId, QueueId};
use crate::metrics as names;
use crate::store::statistics::minutes::Operations;

/// The maximum number of tracked queues, and of tracked groups. A queue costs about 120 bytes from its first use until
/// it is evicted.
const TRACKED_MAX: usize = 100_000;
/// The maximum number of recently written partitions that are tracked.
const RECENT_MAX: usize = 16_384;
/// An idle group is evicted only this long after its last scrape. Prometheus could mistake counters that restart
/// between two scrapes for a small increase.
const KEPT_AFTER_SCRAPE: Duration = Duration::from_mins(10);

/// The counters of one queue since the per-minute statistics were last written.
#[derive(Debug, Default)]
pub struct QueueActivity {
    stale: AtomicBool,
    /// Push requests with at least one message for this queue.
    pub push_requests: AtomicU64,
    pub push_messages: AtomicU64,
    pub pop_messages: AtomicU64,
    /// Pops that returned no messages.
    pub pop_empty: AtomicU64,
    /// Transactions that pushed to this queue or acknowledged its messages.
    pub transactions: AtomicU64,
    /// Partitions that received their first messages.
    pub partitions_created: AtomicU64,
    /// Unused partitions that retention deleted.
    pub partitions_deleted: AtomicU64,
    /// The number of deliveries for which the time since the push was measured. `lag_ms_sum` and `lag_ms_max` are the
    /// sum and maximum of those times.
    pub lag_count: AtomicU64,
    pub lag_ms_sum: AtomicU64,
    pub lag_ms_max: AtomicU64,
}

/// The counters of one consumer group since the per-minute statistics were last written.
#[derive(Debug, Default)]
pub struct GroupActivity {
    stale: AtomicBool,
    pub pop_messages: AtomicU64,
    pub ack_requests: AtomicU64,
    /// Messages that were acknowledged successfully.
    pub ack_success: AtomicU64,
    /// Messages whose ack failed.
    pub ack_failed: AtomicU64,
    /// Messages that conflation skipped without delivering them.
    pub conflated: AtomicU64,
    series: GroupSeries,
}

/// The Prometheus counters of one consumer group, which are never reset. Every group has them, so that counting needs
/// no second lookup, but only the groups that have gauges are exported.
#[derive(Debug, Default)]
struct GroupSeries {
    popped: AtomicU64,
    acked: AtomicU64,
    failed: AtomicU64,
    dead_letters: AtomicU64,
    scraped_at: Option<Instant>,
}

/// The Prometheus counters of all queues together. Unlike a sum of per-queue series, they exist from startup, so
/// `rate()` misses nothing.
#[derive(Debug)]
struct MessageCounters {
    stored: Counter,
    acked: Counter,
    failed: Counter,
}

impl Default for MessageCounters {
    fn default() -> MessageCounters {
        let of = |event| counter!(names::MESSAGES, "event" => event);
        MessageCounters { stored: of("stored"), acked: of("acked"), failed: of("failed") }
    }
}

/// The activity that this broker has seen since the statistics were last updated.
#[derive(Debug, Default)]
pub struct Activity {
    queues: CountedMap<QueueId, QueueActivity>,
    groups: CountedMap<GroupId, GroupActivity>,
    recent: Mutex<Recent>,
    edited: Mutex<HashSet<QueueId>>,
    totals: Totals,
    messages: MessageCounters,
    watched: WatchedQueues,
    recent_pops: RecentPops,
}

/// A bounded set of recently written partitions. New entries go into `young`. When that is full, it replaces `old`.
#[derive(Debug, Default)]
struct Recent {
    young: HashSet<(QueueId, PartitionId)>,
    old: HashSet<(QueueId, PartitionId)>,
}

impl Recent {
    fn note(&mut self, key: (QueueId, PartitionId)) {
        if self.young.insert(key) && self.young.len() >= RECENT_MAX / 2 {
            self.old = std::mem::take(&mut self.young);
        }
    }
}

impl Activity {
    pub fn new(watched: WatchedQueues) -> Activity {
        Activity { watched, ..Activity::default() }
    }

    /// Returns the queues that have their own Prometheus time series.
    pub fn watched(&self) -> &WatchedQueues {
        &self.watched
    }

    pub fn recent_pops(&self) -> &RecentPops {
        &self.recent_pops
    }

    /// Marks the queue as changed, so that its saved statistics are recomputed.
    pub fn touched(&self, queue: QueueId) {
        self.with_queue(queue, |_| {});
    }

    /// Like [`Activity::touched`], after an operator has changed jobs or dead letters. No earlier count of dead letters is reused.
    pub fn edited(&self, queue: QueueId) {
        self.edited.lock().insert(queue);
        self.touched(queue);
    }

    pub fn take_edited(&self) -> HashSet<QueueId> {
        std::mem::take(&mut self.edited.lock())
    }

    /// Notes the partitions that another broker has appended to. That broker counts the messages itself.
    pub fn appended_elsewhere(&self, appended: &[Appended]) {
        let mut recent = self.recent.lock();
        for append in appended {
            recent.note((append.queue, append.partition));
        }
    }

    /// Records messages that this broker has committed, even if their producer has disconnected.
    pub fn appended(&self, appended: &[Appended]) {
        self.appended_elsewhere(appended);
        for (queue, created) in created_by_queue(appended) {
            self.with_queue(queue, |activity| {
                activity.partitions_created.fetch_add(created, Ordering::Relaxed);
            });
        }
    }

    /// Counts a push or transaction request that stored `messages` in this queue. Call it once per request and queue.
    pub fn pushed(&self, queue: QueueId, messages: u64) {
        self.record_stored(queue, 1, messages);
    }

    /// Counts messages that were stored without a push request, such as those from the spool, timers or replayed dead
    /// letters.
    pub fn stored(&self, queue: QueueId, messages: u64) {
        self.record_stored(queue, 0, messages);
    }

    fn record_stored(&self, queue: QueueId, requests: u64, messages: u64) {
        self.count(Count::PushMessages, messages);
        self.messages.stored.increment(messages);
        self.watched.pushed(queue, messages);
        self.with_queue(queue, |activity| {
            activity.push_requests.fetch_add(requests, Ordering::Relaxed);
            activity.push_messages.fetch_add(messages, Ordering::Relaxed);
        });
    }

    /// Counts messages that a pop delivered from one partition. `lag_ms` is how long the first of them had waited.
    pub fn delivered(&self, queue: QueueId, group: GroupId, messages: u64, lag_ms: Option<u64>) {
        self.count(Count::PopMessages, messages);
        self.watched.popped(queue, group, messages);
        if let Some(activity) = tracked(&self.groups, group) {
            activity.pop_messages.fetch_add(messages, Ordering::Relaxed);
            activity.series.popped.fetch_add(messages, Ordering::Relaxed);
        }
        self.with_queue(queue, |activity| {
            activity.pop_messages.fetch_add(messages, Ordering::Relaxed);
            if let Some(lag) = lag_ms {
                activity.lag_count.fetch_add(1, Ordering::Relaxed);
                activity.lag_ms_sum.fetch_add(lag, Ordering::Relaxed);
                activity.lag_ms_max.fetch_max(lag, Ordering::Relaxed);
            }
        });
    }

    /// Counts an empty pop of a single queue.
    pub fn popped_nothing(&self, queue: QueueId) {
        if let Some(activity) = tracked(&self.queues, queue) {
            activity.pop_empty.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Counts acks. Every way to acknowledge must call this, once per request and group.
    pub fn acked(&self, group: GroupId, success: u64, failed: u64) {
        self.messages.acked.increment(success);
        self.messages.failed.increment(failed);
        self.watched.acked(group, success, failed);
        if let Some(activity) = tracked(&self.groups, group) {
            activity.ack_requests.fetch_add(1, Ordering::Relaxed);
            activity.ack_success.fetch_add(success, Ordering::Relaxed);
            activity.ack_failed.fetch_add(failed, Ordering::Relaxed);
            activity.series.acked.fetch_add(success, Ordering::Relaxed);
            activity.series.failed.fetch_add(failed, Ordering::Relaxed);
            activity.stale.store(true, Ordering::Release);
        }
    }

    /// Counts the dead letters that were stored for a group.
    pub fn dead_lettered(&self, group: GroupId, letters: u64) {
        self.count(Count::DeadLetters, letters);
        if letters > 0
            && let Some(activity) = tracked(&self.groups, group)
        {
            activity.series.dead_letters.fetch_add(letters, Ordering::Relaxed);
        }
    }

    /// Renders the counters of the groups that have gauges, as Prometheus text. An idle group shows zeros, so that
    /// `rate()` sees its next increment.
    pub fn render_groups(&self) -> String {
        let recorder = PrometheusBuilder::new().build_recorder();
        metrics::with_local_recorder(&recorder, || {
            for metric in names::ALL.iter().filter(|metric| metric.kind == names::Kind::Counter) {
                describe_counter!(metric.name, metric.help);
            }
            for (id, queue, group) in self.watched.groups() {
                let labels = [("queue", label_value(&queue)), ("group", label_value(&group))];
                self.groups.get_or_default(id).series.show(&labels);
            }
        });
        recorder.handle().render()
    }

    /// Counts messages that a group skipped because it receives only the newest message of each partition.
    pub fn conflated(&self, group: GroupId, positions: i64) {
        if positions > 0
            && let Some(activity) = tracked(&self.groups, group)
        {
            activity.conflated.fetch_add(positions.unsigned_abs(), Ordering::Relaxed);
        }
    }

    /// Counts deleted partitions of a queue.
    pub fn removed(&self, queue: QueueId, partitions: u64) {
        self.with_queue(queue, |activity| {
            activity.partitions_deleted.fetch_add(partitions, Ordering::Relaxed);
        });
    }

    /// Counts a committed transaction that pushed to these queues or acknowledged their messages.
    pub fn transacted(&self, queues: BTreeSet<QueueId>) {
        self.count(Count::Transactions, 1);
        for queue in queues {
            self.with_queue(queue, |activity| {
                activity.transactions.fetch_add(1, Ordering::Relaxed);
            });
        }
    }

    /// Adds to a broker-wide operation counter.
    pub fn count(&self, what: Count, by: u64) {
        self.totals.add(what, by);
    }

    /// Returns the broker-wide operation counts and resets them to zero.
    pub fn take_totals(&self) -> Operations {
        self.totals.take()
    }

    /// Returns the queues and groups that changed since the last call, and so need their saved statistics recomputed.
    pub fn take_stale(&self) -> (Vec<QueueId>, Vec<GroupId>) {
        let queues = self.queues.iter().filter(|e| e.stale.swap(false, Ordering::AcqRel)).map(|e| *e.key()).collect();
        let groups = self.groups.iter().filter(|e| e.stale.swap(false, Ordering::AcqRel)).map(|e| *e.key()).collect();
        (queues, groups)
    }

    /// Whether any queue or group has changed since its saved statistics were computed.
    pub fn is_stale(&self) -> bool {
        self.queues.iter().any(|e| e.stale.load(Ordering::Acquire))
            || self.groups.iter().any(|e| e.stale.load(Ordering::Acquire))
    }

    /// Passes each queue's counters to `each`, which should reset them. Then evicts the queues with nothing left to
    /// report.
    pub fn take_queues(&self, mut each: impl FnMut(QueueId, &QueueActivity)) {
        self.queues.retain(|queue, activity| {
            each(*queue, activity);
            activity.is_busy() || activity.stale.load(Ordering::Acquire)
        });
    }

    /// Passes each group's counters to `each`, like [`Activity::take_queues`].
    pub fn take_groups(&self, mut each: impl FnMut(GroupId, &GroupActivity)) {
        self.groups.retain(|group, activity| {
            each(*group, activity);
            let is_scraped = activity.series.scraped_at.is_some_and(|at| at.elapsed() < KEPT_AFTER_SCRAPE);
            activity.is_busy() || activity.stale.load(Ordering::Acquire) || is_scraped
        });
    }

    /// Returns the recently written partitions of one queue, or of all queues.
    pub fn recent(&self, queue: Option<QueueId>) -> Vec<PartitionId> {
        let recent = self.recent.lock();
        let all = recent.young.union(&recent.old);
        all.filter(|(of, _)| queue.is_none_or(|queue| *of == queue)).map(|(_, partition)| *partition).collect()
    }

    /// Removes all entries of a deleted queue.
    pub fn forget_queue(&self, queue: QueueId) {
        self.queues.remove(&queue);
        let mut recent = self.recent.lock();
        recent.young.retain(|(of, _)| *of != queue);
        recent.old.retain(|(of, _)| *of != queue);
    }

    fn with_queue(&self, queue: QueueId, change: impl FnOnce(&QueueActivity)) {
        if let Some(activity) = tracked(&self.queues, queue) {
            change(&activity);
            activity.stale.store(true, Ordering::Release);
        }
    }
}

/// Counts the new partitions per queue. Only consecutive entries of the same queue are merged.
fn created_by_queue(appended: &[Appended]) -> impl Iterator<Item = (QueueId, u64)> {
    let runs = appended.chunk_by(|one, next| one.queue == next.queue);
    runs.filter_map(|run| Some((run.first()?.queue, run.iter().filter(|append| append.is_new).count() as u64)))
}

/// Returns the counters of a queue or group, creating them unless the map is full.
fn tracked<K: Copy + Eq + Hash, V: Default>(map: &CountedMap<K, V>, key: K) -> Option<Ref<'_, K, V>> {
    if let Some(activity) = map.get(&key) {
        return Some(activity);
    }
    (map.len() < TRACKED_MAX).then(|| map.get_or_default(key).downgrade())
}

fn is_any(counters: &[&AtomicU64]) -> bool {
    counters.iter().any(|counter| counter.load(Ordering::Relaxed) > 0)
}

impl QueueActivity {
    fn is_busy(&self) -> bool {
        is_any(&[
            &self.push_requests,
            &self.push_messages,
            &self.pop_messages,
            &self.pop_empty,
            &self.transactions,
            &self.partitions_created,
            &self.partitions_deleted,
            &self.lag_count,
            &self.lag_ms_sum,
            &self.lag_ms_max,
        ])
    }
}

impl GroupActivity {
    fn is_busy(&self) -> bool {
        is_any(&[&self.pop_messages, &self.ack_requests, &self.ack_success, &self.ack_failed, &self.conflated])
    }
}

impl GroupSeries {
    fn show(&mut self, labels: &[(&'static str, String); 2]) {
        self.scraped_at = Some(Instant::now());
        counter!(names::GROUP_POPPED, labels).absolute(*self.popped.get_mut());
        counter!(names::GROUP_DEAD_LETTERS, labels).absolute(*self.dead_letters.get_mut());
        for (result, count) in [("success", &mut self.acked), ("failure", &mut self.failed)] {
            let labels = [&labels[..], &[("result", result.to_owned())]].concat();
            counter!(names::GROUP_ACKED, &labels).absolute(*count.get_mut());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recent_partitions_are_bounded_and_the_last_ones_stay() {
        let activity = Activity::default();
        for n in 0..40_000 {
            activity.appended(&[Appended { queue: QueueId(1), partition: PartitionId(n), is_new: false }]);
        }
        let recent = activity.recent(Some(QueueId(1)));
        assert!(recent.len() <= RECENT_MAX && recent.len() >= RECENT_MAX / 2, "{}", recent.len());
        assert!((39_000..40_000).all(|n| recent.contains(&PartitionId(n))));
        assert!(activity.recent(Some(QueueId(2))).is_empty());
    }

    #[test]
    fn a_snapshot_is_out_of_date_once_per_change() {
        let activity = Activity::default();
        activity.pushed(QueueId(1), 3);
        activity.acked(GroupId(7), 1, 0);
        assert!(activity.is_stale());
        assert_eq!(activity.take_stale(), (vec![QueueId(1)], vec![GroupId(7)]));
        assert_eq!(activity.take_stale(), (vec![], vec![]));
        let mut seen = 0;
        activity.take_queues(|_, queue| seen += queue.push_messages.swap(0, Ordering::Relaxed));
        assert_eq!(seen, 3);
    }
}
