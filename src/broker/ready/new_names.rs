//! Wakes the pops that wait for a queue or partition that does not exist yet.
//!
//! Notifications of new messages contain ids, but these pops know only names. The broker therefore looks up the name of
//! each new id once, and wakes only the pops that wait for that name.

use std::collections::HashSet;

use futures_util::{StreamExt, TryStreamExt, stream};

use crate::broker::error::BrokerResult;
use crate::broker::ready::{ReadyIndex, WakeKey};
use crate::ids::{PartitionId, QueueId};
use crate::pinning;

/// The most ids that are kept in each of the collections of [`NewNames`].
const IDS_MAX: usize = 10_000;
const CONCURRENT_QUEUE_LOOKUPS: usize = 4;

/// The state of the lookups that translate ids to names.
#[derive(Debug, Default)]
pub struct NewNames {
    /// The partitions for which a name lookup has been started. One lookup per partition is enough, because later pops
    /// find the partition in the database and wait for it by id.
    known: HashSet<PartitionId>,
    unnamed: Vec<PartitionId>,
    unnamed_queues: HashSet<QueueId>,
    is_lookup_running: bool,
}

impl ReadyIndex {
    /// Schedules a name lookup for a partition that has new messages, in case a pop is waiting for it by name.
    pub(super) fn schedule_name_lookup(&self, queue: QueueId, partition: PartitionId) {
        let mut pending = self.inner.new_names.lock();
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
    pub(super) fn wake_by_queue_name(&self, queue: QueueId) {
        if let Some(name) = self.inner.queues.cached_name(queue) {
            return self.inner.keyed.wake_all(&WakeKey::Queue(name));
        }
        let mut pending = self.inner.new_names.lock();
        if pending.unnamed_queues.len() >= IDS_MAX {
            pending.unnamed_queues.clear();
            self.inner.keyed.wake_where(|key| matches!(key, WakeKey::Queue(_)));
        }
        pending.unnamed_queues.insert(queue);
        self.start_lookups(&mut pending);
    }

    fn start_lookups(&self, pending: &mut NewNames) {
        if !std::mem::replace(&mut pending.is_lookup_running, true) {
            tokio::spawn(self.clone().run_lookups());
        }
    }

    /// Looks up the pending names and wakes their pops, until no lookup is pending.
    async fn run_lookups(self) {
        loop {
            let (partitions, queues) = {
                let mut pending = self.inner.new_names.lock();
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
                self.inner.keyed.wake_where(|key| matches!(key, WakeKey::Queue(_)));
            }
        }
    }

    async fn look_up_queue(&self, id: QueueId) -> BrokerResult<()> {
        if let Some(queue) = pinning::scope(None, self.inner.queues.find_by_id(id)).await? {
            self.wake_named(queue.qualified_name());
        }
        Ok(())
    }

    async fn look_up_partitions(&self, partitions: &[PartitionId]) {
        match self.inner.store.partition_names(partitions).await {
            Ok(named) => {
                if named.len() < partitions.len() {
                    // A partition was not found, probably because its creation has not committed yet. Allow another
                    // lookup, which the notification after that commit will trigger.
                    self.forget_known_partitions();
                }
                for (_, queue, name) in named {
                    self.inner.keyed.wake_all(&WakeKey::Partition(queue, name));
                }
            }
            Err(error) => {
                tracing::debug!(target: "regent::broker::ready::births", %error, "could not read the names of new partitions; waking all pops that wait for one");
                self.inner.keyed.wake_where(|key| matches!(key, WakeKey::Partition(..)));
            }
        }
    }

    /// Clears the set of partition ids whose names were looked up. This is needed after a failover, for example,
    /// because ids may then be reused.
    pub(super) fn forget_known_partitions(&self) {
        self.inner.new_names.lock().known.clear();
    }
}
