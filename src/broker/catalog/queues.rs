//! Queues as the hot path knows them: a bounded cache of rows, made on demand.

use std::collections::HashMap;
use std::sync::Arc;

use dashmap::{DashMap, DashSet};

use super::label_changes::LabelNews;
use super::lookup::{IfMissing, QueueContacts};
use super::remembered::Remembered;
use crate::broker::error::BrokerResult;
use crate::ids::{QueueId, QueueName, TenantId};
use crate::store::Store;
use crate::store::catalog::groups::Registration;
use crate::store::catalog::queues::{QueueOptions, QueueRow};
use crate::store::catalog::subscriptions::QueueSubscription;

/// Cached queues before the cache is cleared as a whole.
const CACHED_QUEUES_MAX: usize = 200_000;
/// Lease length where neither pop nor queue says anything usable.
const LEASE_SECONDS_DEFAULT: i64 = 60;

/// A queue row, shared by every request that uses it.
pub type Queue = Arc<QueueRow>;

/// Queue rows by name. Stale entries are dropped by configure, by delete, by what other brokers announce, and by
/// whoever finds the key gone.
#[derive(Clone, Debug)]
pub struct QueueDirectory {
    store: Store,
    contacts: QueueContacts,
    rows: Arc<Remembered<QueueName, Queue>>,
    /// Names by key: neither ever gets another one.
    names: Arc<DashMap<QueueId, QueueName>>,
    /// Keys whose names are being looked up.
    learning: Arc<DashSet<QueueId>>,
    label_news: Arc<LabelNews>,
}

impl QueueDirectory {
    /// An empty cache over the store.
    pub fn new(store: Store) -> QueueDirectory {
        let label_news = Arc::default();
        let contacts = QueueContacts::over(&store, &label_news);
        let rows = Arc::new(Remembered::new(store.generation().clone(), CACHED_QUEUES_MAX));
        QueueDirectory { store, contacts, rows, names: Arc::default(), learning: Arc::default(), label_news }
    }

    /// The queue, if it exists.
    pub async fn find(&self, name: QueueName<&str>) -> BrokerResult<Option<Queue>> {
        if let Some(queue) = self.cached_named(name) {
            return Ok(Some(queue));
        }
        let found = self.read(vec![name.to_owned()], IfMissing::Skip).await?;
        Ok(found.into_iter().next())
    }

    /// The queue, if it exists. If not, the group is subscribed to its name, and will be registered when the queue is created.
    pub async fn find_or_subscribe(
        &self,
        name: &QueueName,
        group: &str,
        wanted: Registration,
    ) -> BrokerResult<Option<Queue>> {
        if let Some(queue) = self.rows.get(name) {
            return Ok(Some(queue));
        }
        let subscription = QueueSubscription { queue: name.clone(), group: group.to_owned(), wanted };
        Ok(self.read(vec![name.clone()], IfMissing::Subscribe(subscription)).await?.pop())
    }

    /// Whether there is a queue of each of these names, of which no two are the same.
    pub async fn all_exist(&self, names: Vec<QueueName<&str>>) -> BrokerResult<bool> {
        let unknown = names.into_iter().filter(|name| self.cached_named(*name).is_none());
        let unknown: Vec<QueueName> = unknown.map(|name| name.to_owned()).collect();
        Ok(unknown.is_empty() || unknown.len() == self.read(unknown, IfMissing::Skip).await?.len())
    }

    /// A tenant's queues of these names; those that do not exist are made.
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

    /// The queue of this key, if it exists.
    pub async fn find_by_id(&self, id: QueueId) -> BrokerResult<Option<Queue>> {
        if let Some(queue) = self.cached(id) {
            return Ok(Some(queue));
        }
        let name = self.names.get(&id).map(|name| name.clone());
        let queue = match name {
            Some(name) => self.find(name.borrow()).await?,
            None => {
                let row = Box::pin(self.store.find_queue_by_id(id)).await?;
                row.map(|row| {
                    self.saw(&row);
                    Arc::new(row)
                })
            }
        };
        Ok(queue.filter(|queue| queue.id == id))
    }

    /// Look-ups that wait, for the background tasks that run them.
    pub fn contacts(&self) -> &QueueContacts {
        &self.contacts
    }

    /// Word of queues that were made or configured.
    pub fn label_news(&self) -> &LabelNews {
        &self.label_news
    }

    /// Key that a queue of this name had last, for counting: what is cached is read again, what happened is counted once.
    pub fn last_id(&self, name: QueueName<&str>) -> Option<QueueId> {
        self.rows.last_known(&name.to_owned()).map(|queue| queue.id)
    }

    /// A cached queue by name.
    pub fn cached_named(&self, name: QueueName<&str>) -> Option<Queue> {
        self.rows.get(&name.to_owned())
    }

    /// A cached queue by key.
    pub fn cached(&self, id: QueueId) -> Option<Queue> {
        let name = self.names.get(&id)?;
        self.rows.get(&*name).filter(|queue| queue.id == id)
    }

    /// The name of a queue that this broker has met. Of another it is looked up in the background, once however many ask.
    pub fn name_or_learn(&self, id: QueueId) -> Option<QueueName> {
        let name = self.names.get(&id).map(|name| name.clone());
        if name.is_none() && self.learning.insert(id) {
            let queues = self.clone();
            tokio::spawn(async move {
                if let Err(error) = queues.find_by_id(id).await {
                    tracing::debug!(%error, queue = id.0, "could not read the name of a queue; will retry on its next notification");
                }
                queues.learning.remove(&id);
            });
        }
        name
    }

    /// Whether these are still the options that hold, as far as this broker has heard. What was judged by others must not be
    /// relied on.
    pub fn is_current(&self, queue: &Queue) -> bool {
        self.cached_named(queue.called()).is_some_and(|known| Arc::ptr_eq(&known, queue))
    }

    /// Writes options; the next push and pop here obey them. Must not be dropped half way.
    pub async fn configure<E>(
        &self,
        name: QueueName<&str>,
        change: impl Fn(Option<QueueOptions>) -> Result<QueueOptions, E>,
    ) -> BrokerResult<Result<Queue, E>> {
        let configured = self.store.configure_queue(name, change).await;
        // Whatever came of it: a lost answer may be that of a commit.
        self.rows.forget(&name.to_owned());
        self.label_news.changed();
        let row = match configured? {
            Ok(row) => Arc::new(row),
            Err(error) => return Ok(Err(error)),
        };
        // For those who cannot ask: the disk spool must know which queues encrypt.
        if let Err(error) = self.read(vec![name.to_owned()], IfMissing::Skip).await {
            tracing::debug!(%error, queue = name.name, "could not cache the new queue options; the next request will read them");
        }
        Ok(Ok(row))
    }

    /// Forgets what is cached under a name. Answers the key it had.
    pub fn forget(&self, name: QueueName<&str>) -> Option<QueueId> {
        self.rows.forget(&name.to_owned()).map(|queue| queue.id)
    }

    /// The database is another one: the keys that the last one gave out at its end may be given out again.
    pub fn forget_names(&self) {
        self.names.clear();
    }

    /// Forgets everything: what other brokers changed may have been missed.
    pub fn forget_all(&self) {
        self.rows.forget_all();
        self.label_news.changed();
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
            history_seconds: None,
        });
        self.rows.keep(self.rows.begin(queue.called().to_owned()), queue.clone());
        queue
    }

    async fn read(&self, names: Vec<QueueName>, if_missing: IfMissing) -> BrokerResult<Vec<Queue>> {
        let mut tickets: HashMap<QueueName, _> =
            names.iter().map(|name| (name.clone(), self.rows.begin(name.clone()))).collect();
        let queues = Box::pin(self.contacts.find(names, if_missing)).await?;
        for queue in &queues {
            self.saw(queue);
            if let Some(ticket) = tickets.remove(&queue.called().to_owned()) {
                self.rows.keep(ticket, queue.clone());
            }
        }
        Ok(queues)
    }

    fn saw(&self, queue: &QueueRow) {
        self.label_news.saw(queue.id);
        if self.names.len() >= CACHED_QUEUES_MAX {
            self.names.clear();
        }
        self.names.insert(queue.id, queue.called().to_owned());
    }
}

/// Lease seconds of a claim: the request's if positive, else the queue's, else 60.
pub fn lease_seconds(requested: Option<i64>, options: &QueueOptions) -> i64 {
    requested
        .filter(|s| *s > 0)
        .or_else(|| Some(i64::from(options.lease_time)).filter(|s| *s > 0))
        .unwrap_or(LEASE_SECONDS_DEFAULT)
        .min(crate::store::pop::auto_ack::LEASE_SECONDS_MAX)
}
