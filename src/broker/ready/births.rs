//! Pops that wait for a partition which does not exist yet. Whoever stores something says the key of the partition, not its name:
//! that is looked up once, and wakes those who wait for it and nobody else.

use std::collections::HashSet;

use crate::broker::ready::{ReadyIndex, WakeKey};
use crate::ids::{PartitionId, QueueId};

/// Partitions that are remembered, and those that may wait for their look-up.
const PARTITIONS_MAX: usize = 10_000;

/// See the module.
#[derive(Debug, Default)]
pub struct Births {
    /// Spoken of while somebody waited in their queue. Who has come since has looked, and waits for none of them.
    known: HashSet<PartitionId>,
    unnamed: Vec<PartitionId>,
    is_asking: bool,
}

impl ReadyIndex {
    /// Something is in this partition, and pops wait by name in its queue.
    pub(super) fn spoken_of(&self, queue: QueueId, partition: PartitionId) {
        let mut births = self.inner.births.lock();
        if births.known.len() >= PARTITIONS_MAX {
            births.known.clear();
        }
        if !births.known.insert(partition) {
            return;
        }
        if births.unnamed.len() >= PARTITIONS_MAX {
            drop(births);
            return self.wake_whole(queue);
        }
        births.unnamed.push(partition);
        if !std::mem::replace(&mut births.is_asking, true) {
            tokio::spawn(self.clone().wake_by_name());
        }
    }

    /// Looks names up until all are known.
    async fn wake_by_name(self) {
        loop {
            let unnamed = {
                let mut births = self.inner.births.lock();
                births.is_asking = !births.unnamed.is_empty();
                std::mem::take(&mut births.unnamed)
            };
            if unnamed.is_empty() {
                return;
            }
            let named = self.inner.store.partition_names(&unnamed).await;
            if named.as_ref().is_ok_and(|named| named.len() < unnamed.len()) {
                // The commit that creates a partition may still be in progress. It is announced again when it ends.
                self.forget_births();
            }
            match named {
                Ok(named) => named
                    .into_iter()
                    .for_each(|(queue, name)| self.inner.keyed.wake_all(&WakeKey::Partition(queue, name))),
                Err(error) => {
                    tracing::debug!(%error, "could not read the names of new partitions; waking all pops that wait for one");
                    self.inner.keyed.wake_where(|key| matches!(key, WakeKey::Partition(..)));
                }
            }
        }
    }

    /// The database is another one, and may give out the same keys again.
    pub(super) fn forget_births(&self) {
        self.inner.births.lock().known.clear();
    }
}
