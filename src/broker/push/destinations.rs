//! Finds the queue for messages that were accepted earlier: records of the disk spool, and rows staged by `queen.push`.
//!
//! Such messages refer to their queue by name, and create it if it is missing. If the queue was deleted while they waited, they must
//! neither create it again nor enter a new queue of the same name, which may not encrypt them. The database records the latest deletion
//! of each name, and the caller quarantines the messages that precede it.
//!
//! The queue is looked up before its deletion record. A deletion that happens after both lookups is noticed by the flush, which fails
//! with `QueueGone` because it writes to the queue by id.

use std::sync::Arc;

use crate::broker::catalog::queues::{Queue, QueueDirectory};
use crate::broker::catalog::remembered::Remembered;
use crate::broker::error::BrokerResult;
use crate::ids::{QueueId, QueueName};
use crate::store::Store;
use crate::store::spool::QueueDeletion;

/// Number of cached deletion records at which the cache is cleared.
const CACHED_MAX: usize = 10_000;

/// Resolves queue names. A cheap clone.
#[derive(Clone, Debug)]
pub struct Destinations {
    store: Store,
    queues: QueueDirectory,
    /// The deletion that preceded each queue. It cannot change while that queue exists.
    deletions: Arc<Remembered<QueueId, Option<QueueDeletion>>>,
}

/// What a queue name refers to now.
#[derive(Clone, Debug)]
pub struct Destination {
    /// The queue, or `None` if it does not exist and was not created.
    pub queue: Option<Queue>,
    /// The latest deletion of a queue of this name.
    pub deletion: Option<QueueDeletion>,
}

impl Destinations {
    /// Starts with an empty cache.
    pub fn new(store: &Store, queues: &QueueDirectory) -> Destinations {
        let deletions = Arc::new(Remembered::new(store.generation().clone(), CACHED_MAX));
        Destinations { store: store.clone(), queues: queues.clone(), deletions }
    }

    /// Looks a name up. A missing queue is created, unless `all_precede` says that all waiting messages precede its deletion.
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
        let ticket = self.deletions.begin(id);
        let deletion = self.store.queue_deletion(name).await?;
        self.deletions.keep(ticket, deletion.clone());
        Ok(Destination { queue, deletion })
    }

    /// Drops the cached queue of this name, after a flush has found it deleted or reconfigured.
    pub fn forget(&self, name: QueueName<&str>) {
        self.queues.forget(name);
    }
}
