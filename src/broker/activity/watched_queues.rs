//! Per-queue metrics for the watched queues. These are the queues that the operator names, plus the busiest few.
//!
//! A process watches at most [`WATCHED_MAX`] queue names in its lifetime, which limits the number of metric series. All
//! other queues are counted together under [`OTHERS`]. A queue also gets its own gauges while its lag is among the
//! worst.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use metrics::{Counter, counter, gauge};
use metrics_exporter_prometheus::PrometheusBuilder;
use parking_lot::Mutex;

use crate::broker::concurrency::counted_map::CountedMap;
use crate::broker::error::BrokerResult;
use crate::ids::{GroupId, QueueId, TenantId};
use crate::metrics::{self as names, ALL, OTHER_QUEUES as OTHERS};
use crate::store::Store;
use crate::store::statistics::watched_queues::{MINUTES_MAX, WatchedGroup, WatchedMinute, WatchedSnapshot};

/// The maximum number of queues with their own counters.
pub const WATCHED_MAX: usize = 100;
/// The maximum number of consumer groups whose acks are counted in per-queue metrics.
const GROUPS_MAX: usize = 20_000;
/// This many groups of a queue get all gauges. Further groups of a queue that the operator has named lack their partitions and counters.
const SHOWN_GROUPS_MAX: usize = 20;
/// A broker that cannot reload the gauges drops them after three intervals, or after this time if that is longer.
const SAMPLE_LIFE_MIN: Duration = Duration::from_secs(10);

/// Escapes a queue or group name for use as a Prometheus label value, by doubling every backslash. The exporter leaves
/// `\\` and `\"` unchanged, so two different names could otherwise produce the same label.
pub fn label_value(name: &str) -> String {
    name.replace('\\', r"\\")
}

/// The number of problems of each of the default tenant's queues, by their kind and severity.
pub type QueueProblems = BTreeMap<(String, &'static str), BTreeMap<String, u32>>;

/// Counters of one queue on this broker.
#[derive(Clone, Debug)]
struct Counters {
    pushed: Counter,
    popped: Counter,
    acked: Counter,
    refused: Counter,
}

impl Counters {
    fn of(queue: &str) -> Arc<Counters> {
        let acked = |result| counter!(names::QUEUE_ACKED, "queue" => label_value(queue), "result" => result);
        Arc::new(Counters {
            pushed: counter!(names::QUEUE_PUSHED, "queue" => label_value(queue)),
            popped: counter!(names::QUEUE_POPPED, "queue" => label_value(queue)),
            acked: acked("success"),
            refused: acked("failure"),
        })
    }
}

/// The per-queue figures that were last loaded from the database for the metrics.
#[derive(Clone, Debug, Default)]
struct Sample {
    at: Option<Instant>,
    snapshots: Vec<WatchedSnapshot>,
    minutes: Vec<WatchedMinute>,
    /// By queue, and then with the most deliverable and running messages first.
    lags: Vec<WatchedGroup>,
    life: Duration,
    /// The bytes per day of the queues without retention.
    growth: Vec<(String, i64)>,
}

impl Sample {
    /// Returns the seconds since it was loaded, or `None` if it is missing or too old to export.
    fn age(&self) -> Option<f64> {
        Some(self.at?.elapsed()).filter(|age| *age < self.life).map(|age| age.as_secs_f64())
    }
}

#[derive(Debug)]
pub struct WatchedQueues {
    /// How many of the busiest queues get their own metric series each minute. It is also how many of the queues with
    /// the worst lag get their own gauges.
    busiest_max: usize,
    /// The counters of the queues that have their own metric series, by queue id.
    queues: ArcSwap<HashMap<QueueId, Arc<Counters>>>,
    /// Maps a consumer group to its queue's counters, if that queue has its own metric series.
    groups: CountedMap<GroupId, Arc<Counters>>,
    others: Arc<Counters>,
    names: Mutex<BTreeMap<String, Arc<Counters>>>,
    /// The busiest queues of the last minute.
    busiest: Mutex<Vec<QueueId>>,
    sample: Mutex<Sample>,
    /// The queues that the operator has named.
    named: Vec<String>,
}

impl Default for WatchedQueues {
    fn default() -> WatchedQueues {
        WatchedQueues::new(&[], 0)
    }
}

impl WatchedQueues {
    /// Creates counters for the first [`WATCHED_MAX`] queues in `names`. Later, the `busiest_max` busiest queues of
    /// each minute get counters too.
    pub fn new(names: &[String], busiest_max: usize) -> WatchedQueues {
        let names = names.iter().take(WATCHED_MAX);
        WatchedQueues {
            named: names.clone().cloned().collect(),
            names: Mutex::new(names.map(|name| (name.clone(), Counters::of(name))).collect()),
            busiest_max,
            queues: ArcSwap::default(),
            groups: CountedMap::default(),
            others: Counters::of(OTHERS),
            busiest: Mutex::default(),
            sample: Mutex::default(),
        }
    }

    /// Counts messages that were stored in a queue.
    pub fn pushed(&self, queue: QueueId, messages: u64) {
        self.queues.load().get(&queue).unwrap_or(&self.others).pushed.increment(messages);
    }

    /// Counts messages that were delivered to a group.
    pub fn popped(&self, queue: QueueId, group: GroupId, messages: u64) {
        let queues = self.queues.load();
        let Some(counters) = queues.get(&queue) else { return self.others.popped.increment(messages) };
        counters.popped.increment(messages);
        // Map a new group to its queue's counters now, because its acks may arrive before the groups are next reloaded.
        if !self.groups.contains_key(&group) && self.groups.len() < GROUPS_MAX {
            self.groups.insert(group, counters.clone());
        }
    }

    /// Counts the successful and failed acks of a group.
    pub fn acked(&self, group: GroupId, success: u64, failed: u64) {
        let watched = self.groups.get(&group);
        let counters = watched.as_deref().unwrap_or(&self.others);
        counters.acked.increment(success);
        counters.refused.increment(failed);
    }

    /// Records the busiest queues of the last minute. [`WatchedQueues::refresh`] then gives them their own metric
    /// series.
    pub fn note_minute(&self, queues: impl Iterator<Item = (QueueId, i64)>) {
        if self.busiest_max == 0 {
            return;
        }
        let mut queues: Vec<_> = queues.filter(|(queue, busy)| queue.0 != 0 && *busy > 0).collect();
        queues.sort_unstable_by_key(|(queue, busy)| (std::cmp::Reverse(*busy), *queue));
        queues.truncate(self.busiest_max);
        // A quiet minute must not replace a busy one that no refresh has seen yet.
        if queues.is_empty() {
            return;
        }
        *self.busiest.lock() = queues.into_iter().map(|(queue, _)| queue).collect();
    }

    /// Reloads the per-queue metrics and the total number of dead letters from PostgreSQL.
    pub async fn refresh(&self, store: &Store, interval: Duration) -> BrokerResult<()> {
        let life = interval.saturating_mul(3).max(SAMPLE_LIFE_MIN);
        gauge!(names::DLQ_DEPTH, "scope" => "cluster").set(store.dead_letter_depth().await? as f64);
        let busiest = std::mem::take(&mut *self.busiest.lock());
        if !busiest.is_empty() {
            self.adopt(store.queue_names(TenantId::DEFAULT, &busiest).await?);
        }
        let mut wanted: Vec<String> = self.names.lock().keys().cloned().collect();
        let behind = store.queues_furthest_behind(TenantId::DEFAULT, self.busiest_max).await?;
        if !behind.is_empty() {
            wanted.extend(store.queue_names(TenantId::DEFAULT, &behind).await?);
            wanted.sort_unstable();
            wanted.dedup();
        }
        let growth = self.growth(store, &wanted).await?;
        if wanted.is_empty() {
            let at = (!growth.is_empty()).then(Instant::now);
            *self.sample.lock() = Sample { at, growth, life, ..Sample::default() };
            return Ok(());
        }
        let snapshots = store.watched_snapshots(TenantId::DEFAULT, &wanted).await?;
        let queues: HashMap<QueueId, Arc<Counters>> = {
            let names = self.names.lock();
            let of = |s: &WatchedSnapshot| Some((QueueId(s.queue_id), names.get(&s.name)?.clone()));
            snapshots.iter().filter_map(of).collect()
        };
        let ids: Vec<QueueId> = snapshots.iter().map(|snapshot| QueueId(snapshot.queue_id)).collect();
        self.queues.store(Arc::new(queues.clone()));
        let minutes = store.watched_minutes(&ids).await?;
        let groups = store.watched_groups(&ids).await?;
        let lags = self.shown_groups(&groups);
        let groups: HashMap<GroupId, QueueId> = groups.iter().take(GROUPS_MAX).map(|g| (g.id, g.queue_id)).collect();
        self.groups.retain(|group, _| groups.contains_key(group));
        for (group, queue) in groups {
            if let Some(counters) = queues.get(&queue) {
                self.groups.insert(group, counters.clone());
            }
        }
        *self.sample.lock() = Sample { at: Some(Instant::now()), snapshots, minutes, lags, life, growth };
        Ok(())
    }

    /// Chooses among groups that are sorted by queue. Work for consumers counts before lag, so that paused groups displace no other.
    fn shown_groups(&self, groups: &[WatchedGroup]) -> Vec<WatchedGroup> {
        let of_queue = |groups: &[WatchedGroup]| {
            let mut counted: Vec<_> = groups.iter().filter(|group| group.age.is_some()).cloned().collect();
            counted.sort_by_key(|group| std::cmp::Reverse((group.deliverable + group.running, group.lag)));
            if !counted.first().is_some_and(|group| self.named.contains(&group.queue)) {
                counted.truncate(SHOWN_GROUPS_MAX);
            }
            counted
        };
        groups.chunk_by(|one, next| one.queue_id == next.queue_id).flat_map(of_queue).collect()
    }

    /// Names the watched and the fastest growing queues. The fastest of the rest stands for them as [`OTHERS`].
    async fn growth(&self, store: &Store, watched: &[String]) -> BrokerResult<Vec<(String, i64)>> {
        let (mut named, mut others) = (Vec::new(), None);
        for queue in store.growing_queues().await? {
            if queue.tenant == TenantId::DEFAULT && (named.len() < self.busiest_max || watched.contains(&queue.name)) {
                named.push((queue.name, queue.bytes_per_day));
            } else {
                others = others.or(Some(queue.bytes_per_day));
            }
        }
        named.extend(others.map(|bytes| (OTHERS.to_owned(), bytes)));
        Ok(named)
    }

    /// Gives these queues their own metric series, up to a total of [`WATCHED_MAX`].
    fn adopt(&self, found: Vec<String>) {
        let mut names = self.names.lock();
        for name in found {
            if names.len() < WATCHED_MAX && !names.contains_key(&name) {
                let counters = Counters::of(&name);
                names.insert(name, counters);
            }
        }
    }

    /// Returns the id, queue name and name of each consumer group that has all gauges.
    pub(super) fn groups(&self) -> Vec<(GroupId, String, String)> {
        let sample = self.sample.lock();
        let lags = if sample.age().is_some() { sample.lags.as_slice() } else { &[] };
        let shown = lags
            .chunk_by(|one, next| one.queue_id == next.queue_id)
            .flat_map(|groups| groups.iter().take(SHOWN_GROUPS_MAX));
        shown.map(|group| (group.id, group.queue.clone(), group.group.clone())).collect()
    }

    /// Renders the per-queue gauges as Prometheus text, or nothing if they are not loaded or too old. Each scrape uses a
    /// new recorder, so that the series of deleted queues and outdated minutes disappear.
    pub fn render(&self, parked: &HashMap<QueueId, usize>) -> String {
        let sample = self.sample.lock().clone();
        let Some(since) = sample.age() else { return String::new() };
        let recorder = PrometheusBuilder::new().build_recorder();
        metrics::with_local_recorder(&recorder, || {
            for metric in ALL.iter().filter(|metric| metric.labels.contains(&names::PER_QUEUE)) {
                metrics::describe_gauge!(metric.name, metric.help);
            }
            for snapshot in &sample.snapshots {
                show_snapshot(snapshot, parked.get(&QueueId(snapshot.queue_id)).copied().unwrap_or(0), since);
            }
            gauge!(names::QUEUE_GROWTH, "queue" => OTHERS).set(0.0);
            for (queue, bytes) in &sample.growth {
                gauge!(names::QUEUE_GROWTH, "queue" => label_value(queue)).set(*bytes as f64);
            }
            for groups in sample.lags.chunk_by(|one, next| one.queue_id == next.queue_id) {
                groups.iter().enumerate().for_each(|(nth, group)| show_group(group, nth < SHOWN_GROUPS_MAX, since));
            }
            let named = |minute: &WatchedMinute| sample.snapshots.iter().find(|s| s.queue_id == minute.queue_id);
            for minute in &sample.minutes {
                let fresh = minute.age + since < f64::from(MINUTES_MAX) * 60.0;
                if let Some(snapshot) = named(minute).filter(|_| fresh) {
                    show_minute(&snapshot.name, minute, since);
                }
            }
        });
        recorder.handle().render()
    }

    /// Whether the metrics may name queues that the operator has not.
    pub fn names_others(&self) -> bool {
        self.busiest_max > 0
    }

    /// Renders the gauge from which alerts take the names of queues. It names the watched queues, and a few more of each
    /// kind unless the operator has turned such names off.
    pub fn render_problems(&self, problems: &QueueProblems) -> String {
        let (recorder, watched) = (PrometheusBuilder::new().build_recorder(), self.names.lock());
        metrics::with_local_recorder(&recorder, || {
            for metric in ALL.iter().filter(|metric| metric.name == names::QUEUE_PROBLEMS) {
                metrics::describe_gauge!(metric.name, metric.help);
            }
            for ((kind, severity), queues) in problems {
                let (named, others): (Vec<_>, Vec<_>) =
                    queues.iter().partition(|(queue, _)| watched.contains_key(*queue));
                for (queue, count) in named.into_iter().chain(others.into_iter().take(self.busiest_max)) {
                    gauge!(names::QUEUE_PROBLEMS, "queue" => label_value(queue), "kind" => kind.clone(), "severity" => *severity)
                        .set(*count);
                }
            }
        });
        recorder.handle().render()
    }
}

fn show_snapshot(snapshot: &WatchedSnapshot, parked: usize, since: f64) {
    let show = |name: &'static str, value: f64| gauge!(name, "queue" => label_value(&snapshot.name)).set(value);
    show(names::QUEUE_RETAINED, snapshot.retained as f64);
    show(names::QUEUE_PENDING, snapshot.pending as f64);
    show(names::QUEUE_LEASED, snapshot.leased as f64);
    let age = if snapshot.pending > 0 { snapshot.oldest_pending_age + since } else { 0.0 };
    show(names::QUEUE_OLDEST_AGE, age);
    show(names::DLQ_DEPTH_BY_QUEUE, snapshot.dead_letters as f64);
    show(names::QUEUE_PARKED, parked as f64);
    if let Some(age) = snapshot.age {
        show(names::QUEUE_SNAPSHOT_AGE, age + since);
    }
}

fn show_group(group: &WatchedGroup, with_partitions: bool, since: f64) {
    let labels = [("queue", label_value(&group.queue)), ("group", label_value(&group.group))];
    gauge!(names::GROUP_LAG, &labels).set(group.lag as f64);
    gauge!(names::GROUP_LAG_SECONDS, &labels).set(group.lag_seconds);
    gauge!(names::GROUP_DELIVERABLE, &labels).set(group.deliverable as f64);
    gauge!(names::GROUP_DELIVERABLE_SECONDS, &labels).set(group.deliverable_seconds);
    gauge!(names::GROUP_RUNNING, &labels).set(group.running as f64);
    gauge!(names::GROUP_CENSUS_AGE, &labels).set(group.age.unwrap_or(0.0).max(0.0) + since);
    for (state, partitions) in group.partitions.by_name().into_iter().filter(|_| with_partitions) {
        let labels = [labels.as_slice(), &[("state", state.to_owned())]].concat();
        gauge!(names::GROUP_PARTITIONS, &labels).set(partitions as f64);
    }
}

fn show_minute(queue: &str, minute: &WatchedMinute, since: f64) {
    let show = |name: &'static str, value: f64| gauge!(name, "queue" => label_value(queue)).set(value);
    show(names::QUEUE_PUSH_MESSAGES_PER_MINUTE, minute.push_messages as f64);
    show(names::QUEUE_PUSH_REQUESTS_PER_MINUTE, minute.push_requests as f64);
    show(names::QUEUE_POP_MESSAGES_PER_MINUTE, minute.pop_messages as f64);
    show(names::QUEUE_POP_EMPTY_PER_MINUTE, minute.pop_empty as f64);
    show(names::QUEUE_CONFLATED_PER_MINUTE, minute.conflated as f64);
    show(names::QUEUE_TRANSACTIONS_PER_MINUTE, minute.transactions as f64);
    show(names::QUEUE_PARKED_CONSUMERS, minute.parked);
    show(names::QUEUE_METRICS_AGE, minute.age + since);
    let labelled = |name: &'static str, key: &'static str, text: &'static str, value: f64| {
        gauge!(name, "queue" => label_value(queue), key => text).set(value);
    };
    labelled(names::QUEUE_ACK_PER_MINUTE, "result", "success", minute.ack_success as f64);
    labelled(names::QUEUE_ACK_PER_MINUTE, "result", "failed", minute.ack_failed as f64);
    labelled(names::QUEUE_POP_LAG, "stat", "avg", minute.lag_ms_avg);
    labelled(names::QUEUE_POP_LAG, "stat", "max", minute.lag_ms_max as f64);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn watching(busiest: usize) -> WatchedQueues {
        WatchedQueues::new(&["a".into()], busiest)
    }

    #[test]
    fn names_are_bounded_for_the_life_of_the_process() {
        let watched = watching(50);
        for round in 0..50 {
            watched.adopt((0..50).map(|n| format!("queue {round}-{n}")).collect());
        }
        assert_eq!(watched.names.lock().len(), WATCHED_MAX);
        assert!(watched.names.lock().contains_key("a"), "what the operator named stays");
        let many: Vec<String> = (0..500).map(|n| n.to_string()).collect();
        assert_eq!(WatchedQueues::new(&many, 0).names.lock().len(), WATCHED_MAX);
    }

    #[test]
    fn only_the_busiest_of_a_minute_are_offered_and_none_when_that_is_off() {
        let minute = || (0..10).map(|n| (QueueId(n), i64::from(n % 7)));
        let watched = watching(3);
        watched.note_minute(minute());
        assert_eq!(*watched.busiest.lock(), [QueueId(6), QueueId(5), QueueId(4)]);
        let off = watching(0);
        off.note_minute(minute());
        assert!(off.busiest.lock().is_empty());
    }

    #[test]
    fn series_of_old_minutes_and_of_queues_that_are_gone_leave() {
        let watched = watching(0);
        assert_eq!(watched.render(&HashMap::new()), "");
        let snapshot = |queue_id, name: &str| WatchedSnapshot { queue_id, name: name.into(), ..Default::default() };
        let minute = |queue_id, age| WatchedMinute { queue_id, age, push_messages: 5, ..Default::default() };
        *watched.sample.lock() = Sample {
            growth: Vec::new(),
            lags: Vec::new(),
            life: SAMPLE_LIFE_MIN,
            at: Some(Instant::now()),
            snapshots: vec![snapshot(1, "new"), snapshot(2, "old\"\\")],
            minutes: vec![minute(1, 70.0), minute(2, 301.0), minute(3, 10.0)],
        };
        let text = watched.render(&HashMap::from([(QueueId(1), 4)]));
        assert!(text.contains("# HELP regent_queue_pending_messages "), "{text}");
        assert!(text.contains("regent_queue_parked_pops{queue=\"new\"} 4"), "{text}");
        assert!(text.contains("regent_queue_parked_pops{queue=\"old\\\"\\\\\"} 0"), "{text}");
        assert!(text.contains("queen_queue_push_messages_per_minute{queue=\"new\"} 5"), "{text}");
        assert_eq!(text.matches("\nqueen_queue_push_messages_per_minute{").count(), 1, "{text}");
        watched.sample.lock().life = Duration::ZERO;
        assert_eq!(watched.render(&HashMap::new()), "", "a sample that cannot be reloaded is dropped");
    }
}
