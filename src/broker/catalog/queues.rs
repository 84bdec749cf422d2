//! A bounded cache of queue rows for the hot path, which also creates queues on demand.

use std::collections::HashMap;
use std::sync::Arc;

use dashmap::DashMap;

use super::label_changes::LabelChanges;
use super::lookup::{IfMissing, QueueLookups};
use super::metadata_cache::{MetadataCache, NameKey};
use crate::broker::error::BrokerResult;
use crate::ids::{QueueId, QueueName, TenantId};
use crate::store::Store;
use crate::store::catalog::groups::Registration;
use crate::store::catalog::queues::{QueueOptions, QueueRow};
use crate::store::catalog::subscriptions::QueueSubscription;

/// The queue cache is cleared when it reaches this many entries.
const CACHED_QUEUES_MAX: usize = 200_000;
/// The lease duration if neither the pop nor the queue specifies a positive one.
const LEASE_SECONDS_DEFAULT: i64 = 60;

/// A queue row, shared by every request that uses it.
pub type Queue = Arc<QueueRow>;

/// Caches queue rows by name. An entry is invalidated when the queue is configured or deleted on any broker, or when a
/// statement finds that its id no longer exists.
#[derive(Clone, Debug)]
pub struct QueueDirectory {
    store: Store,
    lookups: QueueLookups,
    rows: Arc<MetadataCache<(TenantId, NameKey), Queue>>,
    /// Queue names by id. Entries need no invalidation, because a queue is never renamed.
    names: Arc<DashMap<QueueId, QueueName>>,
    label_changes: Arc<LabelChanges>,
}

impl QueueDirectory {
    pub fn new(store: Store) -> QueueDirectory {
        let label_changes = Arc::default();
        let lookups = QueueLookups::over(&store, &label_changes);
        let rows = Arc::new(MetadataCache::new(store.generation().clone(), CACHED_QUEUES_MAX));
        QueueDirectory { store, lookups, rows, names: Arc::default(), label_changes }
    }

    /// Returns the queue if it exists, reading it from the database on a cache miss.
    pub async fn find(&self, name: QueueName<&str>) -> BrokerResult<Option<Queue>> {
        if let Some(queue) = self.cached_named(name) {
            return Ok(Some(queue));
        }
        let found = self.read(vec![name.to_owned()], IfMissing::Skip).await?;
        Ok(found.into_iter().next())
    }

    /// Returns the queue for a pop, which may create it if `creates` is set. If the queue stays missing, stores the
    /// consumer group's subscription, so that the group is registered as soon as the queue is created.
    pub async fn find_or_subscribe(
        &self,
        name: &QueueName,
        group: &str,
        wanted: Registration,
        creates: bool,
    ) -> BrokerResult<Option<Queue>> {
        if let Some(queue) = self.cached_named(name.borrow()) {
            return Ok(Some(queue));
        }
        let subscription = QueueSubscription { queue: name.clone(), group: group.to_owned(), wanted };
        let if_missing =
            if creates { IfMissing::CreateForPop(subscription) } else { IfMissing::Subscribe(subscription) };
        Ok(self.read(vec![name.clone()], if_missing).await?.pop())
    }

    /// Whether the queue encrypts its messages, or would if a push created it now.
    pub async fn encrypts(&self, name: QueueName<&str>) -> BrokerResult<bool> {
        match self.find(name).await? {
            Some(queue) => Ok(queue.options.encryption_enabled),
            None => Ok(Box::pin(self.store.was_encrypted(name)).await?),
        }
    }

    /// Whether all of the named queues exist. `names` must not contain duplicates.
    pub async fn all_exist(&self, names: Vec<QueueName<&str>>) -> BrokerResult<bool> {
        let unknown = names.into_iter().filter(|name| self.cached_named(*name).is_none());
        let unknown: Vec<QueueName> = unknown.map(|name| name.to_owned()).collect();
        Ok(unknown.is_empty() || unknown.len() == self.read(unknown, IfMissing::Skip).await?.len())
    }

    /// Returns the tenant's queues with these names, and creates any that are missing.
    pub async fn find_or_create(&self, tenant: TenantId, names: &[&str]) -> BrokerResult<HashMap<String, Queue>> {
        let mut found = HashMap::with_capacity(names.len());
        let mut missing: Vec<QueueName> = Vec::new();
        for name in names {
            let called = QueueName { tenant, name: *name };
            match self.cached_named(called) {
                Some(queue) => {
                    found.insert((*name).to_owned(), queue);
                }
                None => missing.push(called.to_owned()),
            }
        }
        if !missing.is_empty() {
            let read = self.read(missing, IfMissing::Create).await?;
            found.extend(read.into_iter().map(|queue| (queue.name.clone(), queue)));
        }
        Ok(found)
    }

    pub async fn find_by_id(&self, id: QueueId) -> BrokerResult<Option<Queue>> {
        if let Some(queue) = self.cached(id) {
            return Ok(Some(queue));
        }
        let queue = match self.cached_name(id) {
            Some(name) => self.find(name.borrow()).await?,
            None => {
                let row = Box::pin(self.store.find_queue_by_id(id)).await?;
                row.map(|row| {
                    self.cache_name(&row);
                    Arc::new(row)
                })
            }
        };
        Ok(queue.filter(|queue| queue.id == id))
    }

    pub fn lookups(&self) -> &QueueLookups {
        &self.lookups
    }

    /// Returns the counter that increases whenever a queue is created or reconfigured.
    pub fn label_changes(&self) -> &LabelChanges {
        &self.label_changes
    }

    /// Returns the last known id of the queue without a query, even if the cache was cleared since. Statistics use it
    /// to attribute a finished request to its queue.
    pub fn last_id(&self, name: QueueName<&str>) -> Option<QueueId> {
        self.last_known(name).map(|queue| queue.id)
    }

    /// Returns the queue as this broker last read it, even if the cache was cleared since.
    pub fn last_known(&self, name: QueueName<&str>) -> Option<Queue> {
        self.rows.last_known(&key_of(name))
    }

    /// Looks up a queue by name in the cache only.
    pub fn cached_named(&self, name: QueueName<&str>) -> Option<Queue> {
        self.rows.get(&key_of(name))
    }

    /// Looks up a queue by id in the cache only.
    pub fn cached(&self, id: QueueId) -> Option<Queue> {
        let name = self.names.get(&id)?;
        self.cached_named(name.value().borrow()).filter(|queue| queue.id == id)
    }

    pub fn cached_name(&self, id: QueueId) -> Option<QueueName> {
        self.names.get(&id).map(|name| name.clone())
    }

    /// Whether `queue` is still the row in the cache. If not, the queue may have been reconfigured or deleted since the
    /// caller read it.
    pub fn is_current(&self, queue: &Queue) -> bool {
        self.cached_named(queue.qualified_name()).is_some_and(|known| Arc::ptr_eq(&known, queue))
    }

    /// Stores new options, which apply to this broker's next push or pop. This future must not be cancelled, or the
    /// cache would keep the old options.
    pub async fn configure<E>(
        &self,
        name: QueueName<&str>,
        change: impl Fn(Option<QueueRow>, bool) -> Result<QueueOptions, E>,
        in_flight: E,
    ) -> BrokerResult<Result<Queue, E>> {
        let configured = self.store.configure_queue(name, change, in_flight).await;
        // Invalidate even after an error, because the change may have committed although its response was lost.
        self.rows.forget(&key_of(name));
        self.label_changes.changed();
        let row = match configured? {
            Ok(row) => Arc::new(row),
            Err(error) => return Ok(Err(error)),
        };
        // Reload the queue now. The disk spool must know which queues are encrypted, and cannot query the database
        // during an outage.
        if let Err(error) = self.read(vec![name.to_owned()], IfMissing::Skip).await {
            tracing::debug!(%error, queue = name.name, "could not cache the new queue options; the next request will read them");
        }
        Ok(Ok(row))
    }

    /// Invalidates the cached queue with this name, and returns its id.
    pub fn forget(&self, name: QueueName<&str>) -> Option<QueueId> {
        self.rows.forget(&key_of(name)).map(|queue| queue.id)
    }

    /// Clears the id-to-name cache. After a database restart or failover, recent ids may be reused for other queues.
    pub fn forget_names(&self) {
        self.names.clear();
    }

    /// Invalidates all cached queues, for when a change on another broker may have been missed.
    pub fn forget_all(&self) {
        self.rows.forget_all();
        self.label_changes.changed();
    }

    /// Caches a queue named `q` with the default options, as if it had been read.
    #[cfg(test)]
    pub(crate) fn keep_for_test(&self, id: QueueId) -> Queue {
        let queue = Arc::new(QueueRow {
            id,
            tenant: TenantId::DEFAULT,
            name: "q".to_owned(),
            options: QueueOptions::default(),
            created_at: chrono::DateTime::UNIX_EPOCH,
            paused_at: None,
            paused_groups: Vec::new(),
            was_unordered: false,
            profile: Default::default(),
            history_seconds: None,
        });
        self.rows.insert(self.rows.begin_read(key_of(queue.qualified_name())), queue.clone());
        queue
    }

    async fn read(&self, names: Vec<QueueName>, if_missing: IfMissing) -> BrokerResult<Vec<Queue>> {
        let mut tickets: HashMap<QueueName, _> =
            names.iter().map(|name| (name.clone(), self.rows.begin_read(key_of(name.borrow())))).collect();
        let queues = Box::pin(self.lookups.find(names, if_missing)).await?;
        for queue in &queues {
            self.cache_name(queue);
            if let Some(ticket) = tickets.remove(&queue.qualified_name().to_owned()) {
                self.rows.insert(ticket, queue.clone());
            }
        }
        Ok(queues)
    }

    #[allow(clippy::disallowed_methods, reason = "runs only after a cache miss")]
    fn cache_name(&self, queue: &QueueRow) {
        self.label_changes.note_loaded(queue.id);
        if self.names.len() >= CACHED_QUEUES_MAX {
            self.names.clear();
        }
        if !self.store.generation().is_job_outdated() {
            self.names.insert(queue.id, queue.qualified_name().to_owned());
        }
    }
}

fn key_of(queue: QueueName<&str>) -> (TenantId, NameKey) {
    (queue.tenant, NameKey::new(queue.name))
}

/// Returns the lease duration in seconds: the request's value if it is positive, otherwise the queue's, otherwise 60.
pub fn lease_seconds(requested: Option<i64>, options: &QueueOptions) -> i64 {
    requested
        .filter(|s| *s > 0)
        .or_else(|| Some(i64::from(options.lease_time)).filter(|s| *s > 0))
        .unwrap_or(LEASE_SECONDS_DEFAULT)
        .min(crate::store::cursors::claims::leases::LEASE_SECONDS_MAX)
}
