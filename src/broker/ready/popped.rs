//! The groups that are popped on this broker, by key and by queue.

use std::collections::HashMap;
use std::sync::Arc;

use dashmap::DashMap;
use dashmap::mapref::entry::Entry;
use foldhash::fast::RandomState;

use super::ReadyGroup;
use crate::ids::{GroupId, QueueId};

/// Both maps change under the lock of the group's place in the first, so that they always name the same groups: one that is
/// forgotten and popped again at the same instant hears of new messages.
#[derive(Debug, Default)]
pub struct PoppedGroups {
    by_id: DashMap<GroupId, Arc<ReadyGroup>, RandomState>,
    by_queue: DashMap<QueueId, HashMap<GroupId, Arc<ReadyGroup>>, RandomState>,
}

impl PoppedGroups {
    /// The group.
    pub fn get(&self, id: GroupId) -> Option<Arc<ReadyGroup>> {
        self.by_id.get(&id).map(|group| group.clone())
    }

    /// The group, made if it is not there, and whether it was.
    pub fn get_or_make(&self, id: GroupId, make: impl FnOnce() -> ReadyGroup) -> (Arc<ReadyGroup>, bool) {
        if let Some(group) = self.get(id) {
            return (group, false);
        }
        match self.by_id.entry(id) {
            Entry::Occupied(place) => (place.get().clone(), false),
            Entry::Vacant(place) => {
                let group = Arc::new(make());
                self.by_queue.entry(group.queue).or_default().insert(id, group.clone());
                place.insert(group.clone());
                (group, true)
            }
        }
    }

    /// Takes the group out.
    pub fn remove(&self, id: GroupId) -> Option<Arc<ReadyGroup>> {
        self.remove_if(id, |_| true)
    }

    /// Takes the group out if nobody else holds it.
    pub fn remove_unused(&self, id: GroupId) -> Option<Arc<ReadyGroup>> {
        self.remove_if(id, |group| Arc::strong_count(group) == 2)
    }

    fn remove_if(&self, id: GroupId, condition: impl FnOnce(&Arc<ReadyGroup>) -> bool) -> Option<Arc<ReadyGroup>> {
        let Entry::Occupied(place) = self.by_id.entry(id) else { return None };
        if !condition(place.get()) {
            return None;
        }
        if let Entry::Occupied(mut listed) = self.by_queue.entry(place.get().queue) {
            listed.get_mut().remove(&id);
            if listed.get().is_empty() {
                listed.remove();
            }
        }
        Some(place.remove())
    }

    /// The groups of a queue.
    pub fn of_queue(&self, queue: QueueId) -> Vec<Arc<ReadyGroup>> {
        self.by_queue.get(&queue).map(|groups| groups.values().cloned().collect()).unwrap_or_default()
    }

    /// The first result of `find` among the groups of a queue.
    pub fn find_in_queue<T>(&self, queue: QueueId, find: impl FnMut(&Arc<ReadyGroup>) -> Option<T>) -> Option<T> {
        self.by_queue.get(&queue)?.values().find_map(find)
    }

    /// Shows every group.
    pub fn each(&self, mut show: impl FnMut(&ReadyGroup)) {
        self.by_id.iter().for_each(|group| show(&group));
    }

    /// Every group.
    pub fn all(&self) -> Vec<Arc<ReadyGroup>> {
        self.by_id.iter().map(|group| group.clone()).collect()
    }
}
