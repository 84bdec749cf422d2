//! The states of pops that name a partition.
//!
//! A consumer group gets one more [`ReadyGroup`] for each partition that its pops name. That state tracks only this
//! partition and needs no scan. Pops take from it and wait in it as they do for a whole queue, so an event wakes one pop
//! of the group that it concerns. The state is dropped soon after its last pop has ended.
//!
//! Unlike a pop of a whole queue, such a pop checks the database when it arrives and before it gives up. It therefore
//! sees a push or an ack on another broker whose notification is late or lost.

use std::collections::BTreeMap;
use std::ops::{Bound, RangeInclusive};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use parking_lot::RwLock;

use super::agenda::Agenda;
use super::group::ReadyGroup;
use crate::ids::{GroupId, PartitionId, QueueId};

pub const ALL_PARTITIONS: RangeInclusive<PartitionId> = PartitionId(i64::MIN)..=PartitionId(i64::MAX);

/// The most states that are visited under one lock, for which pushes and acks wait.
const SWEEP_PAGE: usize = 1024;

#[derive(Debug, Default)]
pub struct NamedPartitions {
    maps: RwLock<Maps>,
    /// Counts the deletions of queues, groups and partitions. It rises before their states are selected.
    pub removals: AtomicU64,
}

/// Both maps hold the same states.
#[derive(Debug, Default)]
struct Maps {
    by_group: BTreeMap<(GroupId, PartitionId), Arc<ReadyGroup>>,
    by_queue: BTreeMap<(QueueId, PartitionId, GroupId), Arc<ReadyGroup>>,
}

impl Maps {
    fn remove(&mut self, group: GroupId, partition: PartitionId) -> Option<Arc<ReadyGroup>> {
        let state = self.by_group.remove(&(group, partition))?;
        self.by_queue.remove(&(state.queue, partition, group))
    }
}

impl NamedPartitions {
    pub fn get(&self, group: GroupId, partition: PartitionId) -> Option<Arc<ReadyGroup>> {
        self.maps.read().by_group.get(&(group, partition)).cloned()
    }

    pub fn of_queue(&self, queue: QueueId, partitions: RangeInclusive<PartitionId>) -> Vec<Arc<ReadyGroup>> {
        let keys = (queue, *partitions.start(), GroupId(i32::MIN))..=(queue, *partitions.end(), GroupId(i32::MAX));
        self.maps.read().by_queue.range(keys).map(|(_, state)| state.clone()).collect()
    }

    pub fn all(&self) -> Vec<Arc<ReadyGroup>> {
        self.maps.read().by_group.values().cloned().collect()
    }

    /// Returns a group's state for one partition. With `must_check`, it offers the partition even if that seems empty or
    /// leased.
    pub fn get_or_create(
        &self,
        agenda: &Arc<Agenda>,
        queue: QueueId,
        group: GroupId,
        partition: PartitionId,
        must_check: bool,
    ) -> Arc<ReadyGroup> {
        let mut maps = self.maps.write();
        if let Some(state) = maps.by_queue.get(&(queue, partition, group)).cloned() {
            drop(maps);
            if must_check {
                state.state().offer(partition);
            }
            return state;
        }
        // Before a failover, these ids may have belonged to another queue.
        let outdated = maps.remove(group, partition);
        let state = ReadyGroup::new(queue, group, Some(partition), Some(agenda));
        maps.by_group.insert((group, partition), state.clone());
        maps.by_queue.insert((queue, partition, group), state.clone());
        drop(maps);
        outdated.inspect(|outdated| outdated.state().close());
        state
    }

    /// Records a deletion in these queues, and returns the states that it may affect.
    pub fn note_removal_in(&self, queues: &[QueueId]) -> Vec<Arc<ReadyGroup>> {
        self.removals.fetch_add(1, Ordering::SeqCst);
        queues.iter().flat_map(|queue| self.of_queue(*queue, ALL_PARTITIONS)).collect()
    }

    pub fn forget_group(&self, group: GroupId) {
        self.removals.fetch_add(1, Ordering::SeqCst);
        let keys = (group, *ALL_PARTITIONS.start())..=(group, *ALL_PARTITIONS.end());
        let states: Vec<_> = self.maps.read().by_group.range(keys).map(|(_, state)| state.clone()).collect();
        self.forget(&states);
    }

    /// Drops these states, which makes their waiting pops look up their names again.
    pub fn forget(&self, states: &[Arc<ReadyGroup>]) {
        for state in states {
            let removed = state.partition.and_then(|partition| self.maps.write().remove(state.id, partition));
            removed.inspect(|removed| removed.state().close());
        }
    }

    /// Drops the states that no pop uses, and gives the others their periodic tick.
    pub fn sweep(&self, now: Instant) {
        let mut from: Bound<(GroupId, PartitionId)> = Bound::Unbounded;
        loop {
            let mut maps = self.maps.write();
            let page = maps.by_group.range((from, Bound::Unbounded)).take(SWEEP_PAGE);
            let page: Vec<_> = page.map(|(key, state)| (*key, state.clone())).collect();
            let Some((last, _)) = page.last() else { return };
            from = Bound::Excluded(*last);
            // The two maps and the page each hold a reference.
            let (unused, used): (Vec<_>, Vec<_>) =
                page.into_iter().partition(|(_, state)| Arc::strong_count(state) == 3);
            for ((group, partition), _) in &unused {
                maps.remove(*group, *partition);
            }
            drop(maps);
            unused.iter().for_each(|(_, state)| state.state().close());
            used.iter().for_each(|(_, state)| state.state().tick(now));
        }
    }
}
