//! The consumer groups that have recently popped on this broker, indexed by group id and by queue.

use std::collections::HashMap;
use std::sync::Arc;

use dashmap::DashMap;
use dashmap::mapref::entry::Entry;
use foldhash::fast::RandomState;
use smallvec::SmallVec;

use super::ReadyGroup;
use crate::ids::{GroupId, QueueId};
use crate::pinning;

/// The tracked consumer groups, by id and by queue. Change both maps only while holding the group's entry in `by_id`.
/// Otherwise a concurrent removal and insertion could leave a group out of `by_queue`, and it would miss new messages.
#[derive(Debug, Default)]
pub struct PoppedGroups {
    /// Each group, and the database generation of the pop that created it.
    by_id: DashMap<GroupId, (Arc<ReadyGroup>, Option<u64>), RandomState>,
    by_queue: DashMap<QueueId, HashMap<GroupId, Arc<ReadyGroup>>, RandomState>,
}

impl PoppedGroups {
    pub fn get(&self, id: GroupId) -> Option<Arc<ReadyGroup>> {
        self.by_id.get(&id).map(|entry| entry.0.clone())
    }

    /// Returns the group's entry, creating it if needed, and whether it was created.
    pub fn get_or_create(&self, id: GroupId, create: impl FnOnce() -> Arc<ReadyGroup>) -> (Arc<ReadyGroup>, bool) {
        let generation = pinning::pinned();
        if let Some(entry) = self.by_id.get(&id).filter(|entry| entry.1 >= generation) {
            return (entry.0.clone(), false);
        }
        // In an earlier generation, the id may have belonged to a group of another queue.
        if let Some(outdated) = self.remove_if(id, |(_, created_in)| *created_in < generation) {
            outdated.state().close();
        }
        match self.by_id.entry(id) {
            Entry::Occupied(entry) => (entry.get().0.clone(), false),
            Entry::Vacant(entry) => {
                let group = create();
                self.by_queue.entry(group.queue).or_default().insert(id, group.clone());
                entry.insert((group.clone(), generation));
                (group, true)
            }
        }
    }

    pub fn remove(&self, id: GroupId) -> Option<Arc<ReadyGroup>> {
        self.remove_if(id, |_| true)
    }

    /// Removes and returns the group, unless a pop or task still holds a reference to it.
    pub fn remove_unused(&self, id: GroupId) -> Option<Arc<ReadyGroup>> {
        self.remove_if(id, |(group, _)| Arc::strong_count(group) == 2)
    }

    fn remove_if(
        &self,
        id: GroupId,
        condition: impl FnOnce(&(Arc<ReadyGroup>, Option<u64>)) -> bool,
    ) -> Option<Arc<ReadyGroup>> {
        let Entry::Occupied(entry) = self.by_id.entry(id) else { return None };
        if !condition(entry.get()) {
            return None;
        }
        if let Entry::Occupied(mut listed) = self.by_queue.entry(entry.get().0.queue) {
            listed.get_mut().remove(&id);
            if listed.get().is_empty() {
                listed.remove();
            }
        }
        Some(entry.remove().0)
    }

    pub fn of_queue(&self, queue: QueueId) -> SmallVec<Arc<ReadyGroup>, 4> {
        self.by_queue.get(&queue).map(|groups| groups.values().cloned().collect()).unwrap_or_default()
    }

    /// Returns the first `Some` that `find` returns for a group of this queue.
    pub fn find_in_queue<T>(&self, queue: QueueId, find: impl FnMut(&Arc<ReadyGroup>) -> Option<T>) -> Option<T> {
        self.by_queue.get(&queue)?.values().find_map(find)
    }

    pub fn each(&self, mut visit: impl FnMut(&ReadyGroup)) {
        self.by_id.iter().for_each(|entry| visit(&entry.0));
    }

    pub fn all(&self) -> Vec<Arc<ReadyGroup>> {
        self.by_id.iter().map(|entry| entry.0.clone()).collect()
    }
}
