//! What has happened since somebody last looked, by queue: which snapshots are out of date, the counters of the minute
//! buckets, and the partitions written last. Bounded; what has no room is found by the background walk.

use std::collections::BTreeSet;
use std::hash::Hash;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use dashmap::DashMap;
use dashmap::mapref::one::Ref;
use foldhash::HashSet;
use foldhash::fast::RandomState;
use parking_lot::Mutex;

use super::minutes::{Count, Totals};
use super::watched_queues::WatchedQueues;
use crate::broker::messages::landed::Appended;
use crate::ids::{GroupId, PartitionId, QueueId};
use crate::store::statistics::minutes::Operations;

/// Queues and groups that are followed at once. A queue costs some 120 bytes here, from its first use to the next write
/// of the minute buckets in which it did nothing.
const FOLLOWED_MAX: usize = 100_000;
/// Recently written partitions that are remembered.
const RECENT_MAX: usize = 16_384;

/// Counters of one queue since the last write.
#[derive(Debug, Default)]
pub struct QueueActivity {
    stale: AtomicBool,
    /// Push requests with something that is stored here, or will be.
    pub push_requests: AtomicU64,
    /// Messages stored.
    pub push_messages: AtomicU64,
    /// Messages delivered.
    pub pop_messages: AtomicU64,
    /// Pops answered without a message.
    pub pop_empty: AtomicU64,
    /// Transactions that pushed or acknowledged here.
    pub transactions: AtomicU64,
    /// Partitions that got their first messages.
    pub partitions_created: AtomicU64,
    /// Partitions that were deleted because nobody used them.
    pub partitions_deleted: AtomicU64,
    /// Deliveries whose lag was measured.
    pub lag_count: AtomicU64,
    /// Sum of their lags, milliseconds.
    pub lag_ms_sum: AtomicU64,
    /// The longest, milliseconds.
    pub lag_ms_max: AtomicU64,
}

/// Counters of one group since the last write.
#[derive(Debug, Default)]
pub struct GroupActivity {
    stale: AtomicBool,
    /// Messages delivered.
    pub pop_messages: AtomicU64,
    /// Ack calls.
    pub ack_requests: AtomicU64,
    /// Items acknowledged.
    pub ack_success: AtomicU64,
    /// Items refused.
    pub ack_failed: AtomicU64,
    /// Positions retired without a delivery.
    pub conflated: AtomicU64,
}

/// See the module.
#[derive(Debug, Default)]
pub struct Activity {
    queues: DashMap<QueueId, QueueActivity, RandomState>,
    groups: DashMap<GroupId, GroupActivity, RandomState>,
    recent: Mutex<Recent>,
    totals: Totals,
    watched: WatchedQueues,
}

/// Two halves: when the younger is full, the older is dropped. What was written last is always among them.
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
    /// Nothing has happened yet.
    pub fn new(watched: WatchedQueues) -> Activity {
        Activity { watched, ..Activity::default() }
    }

    /// Queues with metrics of their own.
    pub fn watched(&self) -> &WatchedQueues {
        &self.watched
    }

    /// Something about a queue changed that its snapshot shows.
    pub fn touched(&self, queue: QueueId) {
        self.with_queue(queue, |_| {});
    }

    /// Messages were committed on another broker, which counts them.
    pub fn appended_elsewhere(&self, appended: &[Appended]) {
        let mut recent = self.recent.lock();
        for append in appended {
            recent.note((append.queue, append.partition));
        }
    }

    /// Messages were committed here, whether or not their producer has waited for that.
    pub fn appended(&self, appended: &[Appended]) {
        self.appended_elsewhere(appended);
        for (queue, created) in created_by_queue(appended) {
            self.with_queue(queue, |activity| {
                activity.partitions_created.fetch_add(created, Ordering::Relaxed);
            });
        }
    }

    /// A push, or a transaction, came with messages for a queue, of which so many are stored; named once for each.
    pub fn pushed(&self, queue: QueueId, messages: u64) {
        self.came(queue, 1, messages);
    }

    /// Messages were stored in a queue that no request has brought just now: from the disk spool, or dead letters.
    pub fn stored(&self, queue: QueueId, messages: u64) {
        self.came(queue, 0, messages);
    }

    fn came(&self, queue: QueueId, requests: u64, messages: u64) {
        self.count(Count::PushMessages, messages);
        self.watched.pushed(queue, messages);
        self.with_queue(queue, |activity| {
            activity.push_requests.fetch_add(requests, Ordering::Relaxed);
            activity.push_messages.fetch_add(messages, Ordering::Relaxed);
        });
    }

    /// A pop delivered messages of a partition to a group; `lag_ms`: how long the first of them had waited.
    pub fn delivered(&self, queue: QueueId, group: GroupId, messages: u64, lag_ms: Option<u64>) {
        self.count(Count::PopMessages, messages);
        self.watched.popped(queue, group, messages);
        if let Some(activity) = followed(&self.groups, group) {
            activity.pop_messages.fetch_add(messages, Ordering::Relaxed);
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

    /// A pop of one queue found nothing.
    pub fn popped_nothing(&self, queue: QueueId) {
        if let Some(activity) = followed(&self.queues, queue) {
            activity.pop_empty.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// An ack call, a transaction or a pop with `autoAck` was settled for a group; named once for each.
    pub fn acked(&self, group: GroupId, success: u64, failed: u64) {
        self.watched.acked(group, success, failed);
        if let Some(activity) = followed(&self.groups, group) {
            activity.ack_requests.fetch_add(1, Ordering::Relaxed);
            activity.ack_success.fetch_add(success, Ordering::Relaxed);
            activity.ack_failed.fetch_add(failed, Ordering::Relaxed);
            activity.stale.store(true, Ordering::Release);
        }
    }

    /// An ack retired positions of a conflating group without a delivery.
    pub fn conflated(&self, group: GroupId, positions: i64) {
        if positions > 0
            && let Some(activity) = followed(&self.groups, group)
        {
            activity.conflated.fetch_add(positions.unsigned_abs(), Ordering::Relaxed);
        }
    }

    /// Partitions of a queue were deleted.
    pub fn removed(&self, queue: QueueId, partitions: u64) {
        self.with_queue(queue, |activity| {
            activity.partitions_deleted.fetch_add(partitions, Ordering::Relaxed);
        });
    }

    /// A transaction was committed that pushed to these queues, or acknowledged for groups of them.
    pub fn transacted(&self, queues: BTreeSet<QueueId>) {
        self.count(Count::Transactions, 1);
        for queue in queues {
            self.with_queue(queue, |activity| {
                activity.transactions.fetch_add(1, Ordering::Relaxed);
            });
        }
    }

    /// Counts an operation of this process.
    pub fn count(&self, what: Count, by: u64) {
        self.totals.add(what, by);
    }

    /// Hands the operations of this process out and sets them to zero.
    pub fn take_totals(&self) -> Operations {
        self.totals.take()
    }

    /// Takes the queues and groups whose snapshots are out of date.
    pub fn take_stale(&self) -> (Vec<QueueId>, Vec<GroupId>) {
        let queues = self.queues.iter().filter(|e| e.stale.swap(false, Ordering::AcqRel)).map(|e| *e.key()).collect();
        let groups = self.groups.iter().filter(|e| e.stale.swap(false, Ordering::AcqRel)).map(|e| *e.key()).collect();
        (queues, groups)
    }

    /// Whether any snapshot is out of date.
    pub fn is_stale(&self) -> bool {
        self.queues.iter().any(|e| e.stale.load(Ordering::Acquire))
            || self.groups.iter().any(|e| e.stale.load(Ordering::Acquire))
    }

    /// Hands every queue's counters out and sets them to zero; who did nothing is forgotten.
    pub fn take_queues(&self, mut each: impl FnMut(QueueId, &QueueActivity)) {
        self.queues.retain(|queue, activity| {
            each(*queue, activity);
            activity.is_busy() || activity.stale.load(Ordering::Acquire)
        });
    }

    /// The same for groups.
    pub fn take_groups(&self, mut each: impl FnMut(GroupId, &GroupActivity)) {
        self.groups.retain(|group, activity| {
            each(*group, activity);
            activity.is_busy() || activity.stale.load(Ordering::Acquire)
        });
    }

    /// Partitions written lately, of one queue or of all.
    pub fn recent(&self, queue: Option<QueueId>) -> Vec<PartitionId> {
        let recent = self.recent.lock();
        let all = recent.young.union(&recent.old);
        all.filter(|(of, _)| queue.is_none_or(|queue| *of == queue)).map(|(_, partition)| *partition).collect()
    }

    /// Forgets a deleted queue.
    pub fn forget_queue(&self, queue: QueueId) {
        self.queues.remove(&queue);
        let mut recent = self.recent.lock();
        recent.young.retain(|(of, _)| *of != queue);
        recent.old.retain(|(of, _)| *of != queue);
    }

    fn with_queue(&self, queue: QueueId, change: impl FnOnce(&QueueActivity)) {
        if let Some(activity) = followed(&self.queues, queue) {
            change(&activity);
            activity.stale.store(true, Ordering::Release);
        }
    }
}

/// The queues of these partitions, with how many are new; neighbours of one queue count together.
fn created_by_queue(appended: &[Appended]) -> Vec<(QueueId, u64)> {
    let mut created: Vec<(QueueId, u64)> = Vec::new();
    for append in appended {
        let new = u64::from(append.is_new);
        match created.last_mut() {
            Some((queue, count)) if *queue == append.queue => *count += new,
            _ => created.push((append.queue, new)),
        }
    }
    created
}

/// The counters of a queue or group, if it is followed or there is room for one more. The length of the map, which visits
/// every shard, is asked for only of those that are new.
fn followed<K: Copy + Eq + Hash, V: Default>(map: &DashMap<K, V, RandomState>, key: K) -> Option<Ref<'_, K, V>> {
    if let Some(activity) = map.get(&key) {
        return Some(activity);
    }
    (map.len() < FOLLOWED_MAX).then(|| map.entry(key).or_default().downgrade())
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
