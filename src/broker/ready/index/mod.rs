//! The memory of the ready index. [`Groups`] holds a [`ReadyGroup`] for each consumer group that has recently popped on
//! this broker, and its task ends their waits in time. A rule for a partition's state belongs in `state.rs`.

mod agenda;
mod barred;
pub mod check_queue;
pub mod claims;
pub mod gathering;
mod group;
pub mod holds;
pub mod named;
pub mod pops;
mod queue;
mod recent_leases;
pub mod state;
mod uptime;
pub mod waiter;
mod watches;

use std::collections::HashMap;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use dashmap::DashMap;
use dashmap::mapref::entry::Entry;
use foldhash::fast::RandomState;
use smallvec::SmallVec;

use crate::ids::{GroupId, PartitionId, QueueId};
use crate::pinning;
use agenda::{Agenda, GroupKey, TICK};
pub use group::ReadyGroup;
use named::NamedPartitions;
use recent_leases::RecentLeases;
use uptime::uptime;

/// The broker stops tracking a consumer group after this long without a pop. Its next pop searches the queue again.
const GROUP_IDLE: Duration = Duration::from_secs(120);

/// The tracked consumer groups, by id and by queue. Change both maps only while holding the group's entry in `by_id`.
/// Otherwise a concurrent removal and insertion could leave a group out of `by_queue`, and it would miss new messages.
#[derive(Debug, Default)]
pub struct Groups {
    /// Each group, and the database generation of the pop that created it.
    by_id: DashMap<GroupId, (Arc<ReadyGroup>, Option<u64>), RandomState>,
    by_queue: DashMap<QueueId, HashMap<GroupId, Arc<ReadyGroup>>, RandomState>,
    pub named: NamedPartitions,
    pub agenda: Arc<Agenda>,
    recent_leases: RecentLeases,
}

impl Groups {
    pub fn get(&self, id: GroupId) -> Option<Arc<ReadyGroup>> {
        self.by_id.get(&id).map(|entry| entry.0.clone())
    }

    /// Returns a consumer group's state, and starts no scan. Create the state before searching the database for its messages,
    /// so that a push that the search misses is still recorded.
    pub fn get_or_create(&self, queue: QueueId, id: GroupId) -> Arc<ReadyGroup> {
        let generation = pinning::pinned();
        let current = self.by_id.get(&id).filter(|entry| entry.1 >= generation).map(|entry| entry.0.clone());
        let group = current.unwrap_or_else(|| {
            // In an earlier generation, the id may have belonged to a group of another queue.
            self.close_if(id, |_, created_in| created_in < generation);
            let create = || {
                let group = ReadyGroup::new(queue, id, None, Some(&self.agenda));
                self.by_queue.entry(queue).or_default().insert(id, group.clone());
                (group, generation)
            };
            self.by_id.entry(id).or_insert_with(create).0.clone()
        });
        group.used_seconds.store(uptime(Instant::now()).as_secs(), Ordering::Relaxed);
        group
    }

    /// Returns the states of whole queues.
    pub fn all(&self) -> Vec<Arc<ReadyGroup>> {
        self.by_id.iter().map(|entry| entry.0.clone()).collect()
    }

    /// Returns all states, including those of named partitions.
    pub fn all_with_named(&self) -> Vec<Arc<ReadyGroup>> {
        [self.all(), self.named.all()].concat()
    }

    /// Returns the states of all consumer groups that track any of these partitions.
    pub fn of_queue(&self, queue: QueueId, partitions: RangeInclusive<PartitionId>) -> SmallVec<Arc<ReadyGroup>, 4> {
        let mut states: SmallVec<_, 4> =
            self.by_queue.get(&queue).map(|groups| groups.values().cloned().collect()).unwrap_or_default();
        states.extend(self.named.of_queue(queue, partitions));
        states
    }

    /// Returns the states of one consumer group that track this partition.
    pub fn of_cursor(&self, group: GroupId, partition: PartitionId) -> impl Iterator<Item = Arc<ReadyGroup>> {
        self.get(group).into_iter().chain(self.named.get(group, partition))
    }

    /// Returns the first `Some` that `find` returns for a group of this queue.
    pub fn find_in_queue<T>(&self, queue: QueueId, find: impl FnMut(&Arc<ReadyGroup>) -> Option<T>) -> Option<T> {
        self.by_queue.get(&queue)?.values().find_map(find)
    }

    /// Returns up to `count` groups with requested or running checks, those with the next turns first.
    pub fn unchecked(&self, count: usize) -> Vec<Arc<ReadyGroup>> {
        self.agenda.unchecked(count).into_iter().filter_map(|key| self.find(key)).collect()
    }

    fn find(&self, GroupKey { group, partition, .. }: GroupKey) -> Option<Arc<ReadyGroup>> {
        partition.map_or_else(|| self.get(group), |partition| self.named.get(group, partition))
    }

    /// Records that a pop delivers its lease on a partition of an ordered queue. Returns whether the partition is *quiet*: no
    /// message waits behind the lease, and the group has had no other lease there just before.
    pub fn record_delivery(&self, group: GroupId, partition: PartitionId) -> bool {
        !self.recent_leases.record(group, partition, uptime(Instant::now()).as_millis() as u32)
            && self.get(group).is_some_and(|group| group.state().is_leased_to_its_end(partition))
    }

    /// Offers these partitions first again, after a pop has leased them and delivered nothing from them.
    pub fn restore_turns(&self, cursors: &[(GroupId, PartitionId)]) {
        const RESTORED_MAX: usize = 64;
        for (group, partition) in cursors.iter().take(RESTORED_MAX).rev() {
            self.get(*group).inspect(|group| group.state().restore_turn(*partition));
        }
    }

    /// Drops all states of a consumer group, which wakes the pops that wait in them.
    pub fn forget(&self, id: GroupId) {
        self.named.forget_group(id);
        self.close_if(id, |_, _| true);
    }

    /// Stops tracking consumer groups that have had no pop for `GROUP_IDLE`. Call this periodically.
    pub fn trim_idle(&self) {
        let since = uptime(Instant::now()).saturating_sub(GROUP_IDLE).as_secs();
        let idle = self.all().into_iter().filter(|group| group.used_seconds.load(Ordering::Relaxed) < since);
        for id in idle.map(|group| group.id) {
            // Keep a group while any running or waiting pop holds a reference to it.
            self.close_if(id, |group, _| Arc::strong_count(group) == 2);
        }
    }

    fn close_if(&self, id: GroupId, condition: impl FnOnce(&Arc<ReadyGroup>, Option<u64>) -> bool) {
        let removed = self.by_id.remove_if(&id, |_, (group, created_in)| {
            let is_removed = condition(group, *created_in);
            if is_removed && let Entry::Occupied(mut listed) = self.by_queue.entry(group.queue) {
                listed.get_mut().remove(&id);
                if listed.get().is_empty() {
                    listed.remove();
                }
            }
            is_removed
        });
        removed.inspect(|(_, (group, _))| group.state().close());
    }

    /// Ends the waits of partitions when their time has come, until it is dropped. It also gives every group its periodic tick.
    pub async fn run_deadlines(&self) {
        let (agenda, mut next_tick) = (&self.agenda, Instant::now());
        loop {
            let now = Instant::now();
            if next_tick <= now {
                next_tick = now + TICK;
                self.named.sweep(now);
                self.by_id.iter().for_each(|entry| entry.0.state().tick(now));
            }
            if let Some(key) = agenda.take_alarm(now) {
                self.find(key).inspect(|group| group.state().pass_deadlines(now));
                tokio::task::consume_budget().await;
                continue;
            }
            let until = agenda.first_alarm().map_or(next_tick, |alarm| alarm.min(next_tick));
            let _ = tokio::time::timeout_at(until.into(), agenda.earlier_alarm.notified()).await;
        }
    }
}
