//! The wait lists for specific events, such as the creation of a queue. Each event wakes only the pops that it affects.
//!
//! Notifications of new messages contain ids, but a pop whose queue or partition does not exist yet knows only names. The
//! broker therefore looks up the name of each new id once, and wakes only the pops that wait for that name.

use std::collections::HashSet;
use std::sync::Arc;

use futures_util::{StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;

use crate::broker::catalog::queues::QueueDirectory;
use crate::broker::concurrency::counted_map::CountedMap;
use crate::broker::error::BrokerResult;
use crate::broker::ready::index::waiter::{WaitList, Waiter};
use crate::ids::{GroupId, PartitionId, QueueId, QueueName};
use crate::pinning;
use crate::store::Store;

/// The most ids that are kept in each of the collections of [`NewNames`].
const IDS_MAX: usize = 10_000;
const CONCURRENT_QUEUE_LOOKUPS: usize = 4;

/// An event that a request can wait for. It is used by reads without a consumer group, and by pops whose queue or
/// partition is missing or whose group is paused.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum WakeKey {
    /// A queue with this name is created or receives a message.
    Queue(QueueName),
    /// The partition with this name, which does not exist yet, receives its first message.
    Partition(QueueId, String),
    /// A new message in this existing partition.
    Known(PartitionId),
    /// The deletion of this queue, or new messages in unknown partitions of it.
    Whole(QueueId),
    /// The events of `Whole`, or a change to the options of this queue. This key causes no lookups of partition names.
    Options(QueueId),
    /// The deletion of this group. The key also counts the pop as a waiting consumer of the group.
    Member(GroupId),
}

#[derive(Debug)]
pub struct KeyedWaiters {
    store: Store,
    queues: QueueDirectory,
    /// A key is removed when its list becomes empty. Usually there is none, so check that before allocating a [`WakeKey`].
    lists: CountedMap<WakeKey, WaitList>,
    new_names: Mutex<NewNames>,
}

/// The state of the lookups that translate ids to names.
#[derive(Debug, Default)]
struct NewNames {
    /// The partitions for which a name lookup has been started. One lookup per partition is enough, because later pops
    /// find the partition in the database and wait for it by id.
    known: HashSet<PartitionId>,
    unnamed: Vec<PartitionId>,
    unnamed_queues: HashSet<QueueId>,
    is_lookup_running: bool,
}

impl KeyedWaiters {
    pub fn new(store: Store, queues: QueueDirectory) -> KeyedWaiters {
        KeyedWaiters { store, queues, lists: CountedMap::default(), new_names: Mutex::default() }
    }

    pub fn has(&self, key: &WakeKey) -> bool {
        self.lists.contains_key(key)
    }

    /// Returns how many pops wait under each [`WakeKey::Member`].
    pub fn members(&self) -> impl Iterator<Item = (GroupId, usize)> {
        self.lists.iter().filter_map(|list| match list.key() {
            WakeKey::Member(group) => Some((*group, list.len())),
            _ => None,
        })
    }

    pub fn park(&self, key: WakeKey, waiter: &Arc<Waiter>) {
        self.lists.get_or_default(key).add(waiter);
    }

    pub(super) fn unpark(&self, key: &WakeKey, waiter: &Waiter) {
        self.lists.remove_if(key, |list| {
            list.remove(waiter);
            list.len() == 0
        });
    }

    pub fn wake_all(&self, key: &WakeKey) {
        self.lists.remove(key).iter_mut().for_each(WaitList::wake_all);
    }

    pub fn wake_where(&self, predicate: impl Fn(&WakeKey) -> bool) {
        self.lists.retain(|key, list| {
            if predicate(key) {
                list.wake_all();
            }
            list.len() > 0
        });
    }

    /// Wakes the requests that wait for new messages in this partition or its queue.
    pub fn wake_appended(self: &Arc<Self>, queue: QueueId, partition: PartitionId) {
        if self.lists.is_empty() {
            return;
        }
        self.wake_all(&WakeKey::Known(partition));
        self.wake_by_queue_name(queue);
        // Some pops wait for a partition by name, so the name must be looked up. Those pops also wait for
        // `WakeKey::Whole`, so the lookup is unnecessary if that list is empty.
        if self.has(&WakeKey::Whole(queue)) {
            self.schedule_name_lookup(queue, partition);
        }
    }

    /// Wakes the requests that wait for new messages in any partition of this queue.
    pub fn wake_whole(self: &Arc<Self>, queue: QueueId) {
        if !self.lists.is_empty() {
            self.wake_all(&WakeKey::Whole(queue));
            self.wake_all(&WakeKey::Options(queue));
            self.wake_by_queue_name(queue);
        }
    }

    /// Wakes the pops that wait for a queue with this name, after it was created or configured.
    pub fn wake_named(&self, queue: QueueName<&str>) {
        if !self.lists.is_empty() {
            self.wake_all(&WakeKey::Queue(queue.to_owned()));
        }
    }

    /// Schedules a name lookup for a partition that has new messages, in case a pop is waiting for it by name.
    fn schedule_name_lookup(self: &Arc<Self>, queue: QueueId, partition: PartitionId) {
        let mut pending = self.new_names.lock();
        if pending.known.len() >= IDS_MAX {
            pending.known.clear();
        }
        if !pending.known.insert(partition) {
            return;
        }
        if pending.unnamed.len() >= IDS_MAX {
            drop(pending);
            return self.wake_whole(queue);
        }
        pending.unnamed.push(partition);
        self.start_lookups(&mut pending);
    }

    /// Wakes the requests that wait for this queue by name, after a lookup if the name is not cached.
    fn wake_by_queue_name(self: &Arc<Self>, queue: QueueId) {
        if let Some(name) = self.queues.cached_name(queue) {
            return self.wake_all(&WakeKey::Queue(name));
        }
        let mut pending = self.new_names.lock();
        if pending.unnamed_queues.len() >= IDS_MAX {
            pending.unnamed_queues.clear();
            self.wake_where(|key| matches!(key, WakeKey::Queue(_)));
        }
        pending.unnamed_queues.insert(queue);
        self.start_lookups(&mut pending);
    }

    fn start_lookups(self: &Arc<Self>, pending: &mut NewNames) {
        if !std::mem::replace(&mut pending.is_lookup_running, true) {
            tokio::spawn(self.clone().run_lookups());
        }
    }

    /// Looks up the pending names and wakes their pops, until no lookup is pending.
    async fn run_lookups(self: Arc<Self>) {
        loop {
            let (partitions, queues) = {
                let mut pending = self.new_names.lock();
                if pending.unnamed.is_empty() && pending.unnamed_queues.is_empty() {
                    pending.is_lookup_running = false;
                    return;
                }
                (std::mem::take(&mut pending.unnamed), std::mem::take(&mut pending.unnamed_queues))
            };
            if !partitions.is_empty() {
                self.look_up_partitions(&partitions).await;
            }
            if let Err(error) = stream::iter(queues)
                .map(Ok)
                .try_for_each_concurrent(CONCURRENT_QUEUE_LOOKUPS, |queue| self.look_up_queue(queue))
                .await
            {
                tracing::debug!(%error, "could not read the names of new queues; waking all pops that wait for one");
                self.wake_where(|key| matches!(key, WakeKey::Queue(_)));
            }
        }
    }

    async fn look_up_queue(&self, id: QueueId) -> BrokerResult<()> {
        if let Some(queue) = pinning::scope(None, self.queues.find_by_id(id)).await? {
            self.wake_named(queue.qualified_name());
        }
        Ok(())
    }

    async fn look_up_partitions(&self, partitions: &[PartitionId]) {
        match self.store.partition_names(partitions).await {
            Ok(named) => {
                if named.len() < partitions.len() {
                    // A partition was not found, probably because its creation has not committed yet. Allow another
                    // lookup, which the notification after that commit will trigger.
                    self.forget_known_partitions();
                }
                for (_, queue, name) in named {
                    self.wake_all(&WakeKey::Partition(queue, name));
                }
            }
            Err(error) => {
                tracing::debug!(%error, "could not read the names of new partitions; waking all pops that wait for one");
                self.wake_where(|key| matches!(key, WakeKey::Partition(..)));
            }
        }
    }

    /// Clears the set of partition ids whose names were looked up. This is needed after a failover, for example,
    /// because ids may then be reused.
    pub fn forget_known_partitions(&self) {
        self.new_names.lock().known.clear();
    }
}
