//! Finds the queue for messages that were accepted earlier, and wait in the disk spool or in `queen.staged_messages`.
//!
//! Such messages refer to their queue by name, and a missing queue is created. But if the queue was deleted while the
//! messages waited, it must not be created again. The messages must not enter a new queue of the same name either,
//! because that queue may not encrypt them. The database therefore records when each name was last deleted, and the
//! caller quarantines messages from before that time.
//!
//! The queue is looked up first, and the record of its deletion second. If the queue is deleted after both lookups, the
//! write fails with `QueueGone`, because it refers to the queue by id.

use std::sync::Arc;

use crate::broker::catalog::metadata_cache::MetadataCache;
use crate::broker::catalog::queues::{Queue, QueueDirectory};
use crate::broker::error::BrokerResult;
use crate::ids::{QueueId, QueueName};
use crate::store::Store;
use crate::store::spool::QueueDeletion;

/// The cache of queue deletion times is cleared when it reaches this many entries.
const CACHED_MAX: usize = 10_000;

/// Finds the queue for messages that wait in the spool or were pushed from SQL. Clones share the same cache.
#[derive(Clone, Debug)]
pub struct Destinations {
    store: Store,
    queues: QueueDirectory,
    /// Caches, for each queue, when an earlier queue of the same name was last deleted. An entry cannot become stale
    /// while its queue exists, unless the clock was wrong.
    deletions: Arc<MetadataCache<QueueId, Option<QueueDeletion>>>,
}

/// The queue that currently has a given name, and the most recent deletion of a queue with that name.
#[derive(Clone, Debug)]
pub struct Destination {
    /// The queue, or `None` if it does not exist and was not created.
    pub queue: Option<Queue>,
    pub deletion: Option<QueueDeletion>,
}

impl Destinations {
    pub fn new(store: &Store, queues: &QueueDirectory) -> Destinations {
        let deletions = Arc::new(MetadataCache::new(store.generation().clone(), CACHED_MAX));
        Destinations { store: store.clone(), queues: queues.clone(), deletions }
    }

    /// Looks up a queue by name, and creates it if it is missing. If the queue was deleted, `all_precede` must say
    /// whether all the messages to store are older than the deletion. If they are, the queue is not created again.
    pub async fn resolve(
        &self,
        name: QueueName<&str>,
        all_precede: impl Fn(&QueueDeletion) -> bool,
    ) -> BrokerResult<Destination> {
        let mut queue = self.queues.find(name).await?;
        if queue.is_none() {
            let deletion = self.store.queue_deletion(name).await?;
            if deletion.as_ref().is_some_and(all_precede) {
                return Ok(Destination { queue: None, deletion });
            }
            queue = self.queues.find_or_create(name.tenant, &[name.name]).await?.remove(name.name);
        }
        let Some(id) = queue.as_ref().map(|queue| queue.id) else { return Ok(Destination { queue, deletion: None }) };
        if let Some(deletion) = self.deletions.get(&id) {
            return Ok(Destination { queue, deletion });
        }
        let ticket = self.deletions.begin_read(id);
        let deletion = self.store.queue_deletion(name).await?;
        self.deletions.insert(ticket, deletion.clone());
        Ok(Destination { queue, deletion })
    }

    /// Drops the cached deletion times, after those from a wrong clock were repaired.
    pub fn forget_deletions(&self) {
        self.deletions.forget_all();
    }

    /// Drops the cached queue of this name, after a write has found it deleted or reconfigured.
    pub fn forget(&self, name: QueueName<&str>) {
        self.queues.forget(name);
    }
}
