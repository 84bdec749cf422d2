//! Configures, pauses and deletes queues, and notifies the other brokers of each change.

use parking_lot::Mutex;

use crate::broker::catalog::options::{ConfigureRequest, partition_limits};
use crate::broker::catalog::queues::{Queue, QueueDirectory};
use crate::broker::catalog::removal;
use crate::broker::concurrency::detached::run_to_completion;
use crate::broker::error::{BrokerError, BrokerResult};
use crate::broker::limits::Limits;
use crate::broker::notify::group_caches::GroupCaches;
use crate::broker::notify::peers::Peers;
use crate::broker::ready::ReadyIndex;
use crate::ids::{QueueId, QueueName, TenantId};
use crate::store::Store;
pub use crate::store::admin::queues::QueueSwitch;
use crate::store::catalog::queues::{QueueOptions, QueueRow};

/// The number of timers that are deleted per transaction when their queue is deleted.
const TIMERS_PER_BATCH: i64 = 1000;

/// Adjusts or refuses the new options of a queue that has a profile. The second argument is its present options.
type ProfileRule = fn(&ConfigureRequest, &QueueOptions, QueueOptions) -> BrokerResult<QueueOptions>;

/// What a configure request would do.
#[derive(Debug)]
pub struct Preview {
    pub stored: Option<Queue>,
    pub options: QueueOptions,
}

/// Cheap to clone.
#[derive(Clone, Debug)]
pub struct QueueAdmin {
    pub(in crate::broker) store: Store,
    pub(in crate::broker) queues: QueueDirectory,
    pub(in crate::broker) limits: Limits,
    pub(in crate::broker) ready: ReadyIndex,
    pub(in crate::broker) group_caches: GroupCaches,
    pub(in crate::broker) peers: Peers,
    pub(in crate::broker) profile_rule: ProfileRule,
}

impl QueueAdmin {
    /// Handles `POST /api/v1/configure`: creates or updates the queue, and notifies the other brokers.
    pub async fn configure(&self, tenant: TenantId, request: ConfigureRequest) -> BrokerResult<Queue> {
        self.check_options(tenant, &request).await?;
        let admin = self.clone();
        run_to_completion(async move {
            let name = QueueName { tenant, name: request.queue.as_str() };
            let limited = admin.limits.of(tenant);
            let _creation_lock = match &limited {
                Some(limited) => limited.check_queue_limit(&mut vec![name.name]).await?,
                None => None,
            };
            let known = admin.queues.last_id(name);
            let old = Mutex::new(None);
            // This can still fail on the stored options, because parsing validated the request only against the
            // defaults.
            let change = |present: Option<QueueRow>, was_encrypted: bool| {
                *old.lock() = present.as_ref().map(|queue| queue.options.clone());
                let mut options = admin.new_options(&request, present)?;
                options.encryption_enabled |= was_encrypted && !request.ends_encryption();
                Ok(options)
            };
            let in_flight = "ordered cannot be set to true while messages are in flight or waiting for a retry";
            let configured = admin.queues.configure(name, change, BrokerError::Conflict(in_flight.to_owned())).await;
            match &configured {
                Ok(Ok(queue)) => {
                    let keeps_waits = old.lock().as_ref().is_some_and(|old| old.has_same_waits(&queue.options));
                    admin.announce_options(name, Some(queue.id), keeps_waits);
                }
                Ok(Err(_)) => admin.announce_options(name, known, true),
                Err(_) => admin.forget_options(name, known, false),
            }
            if let Ok(Ok(queue)) = &configured {
                admin.limits.queue_sizes().changed(name, queue.options.max_stored_bytes).await;
            }
            configured?
        })
        .await
    }

    /// Applies a configure request to the stored queue, and writes nothing. It bypasses the cache, which may lack a change that
    /// another broker has just confirmed.
    pub async fn preview(&self, tenant: TenantId, request: &ConfigureRequest) -> BrokerResult<Preview> {
        let name = QueueName { tenant, name: request.queue.clone() };
        let stored = self.store.find_queues(&[name]).await?.pop();
        let options = self.new_options(request, stored.clone())?;
        Ok(Preview { stored: stored.map(Queue::new), options })
    }

    /// Changes a per-queue switch, such as pausing, and returns whether the queue exists. The change applies
    /// immediately on this broker, and on the others once they are notified.
    pub async fn switch(&self, name: QueueName<&str>, switch: QueueSwitch) -> BrokerResult<bool> {
        let (admin, name) = (self.clone(), name.to_owned());
        run_to_completion(async move {
            let switched = admin.store.switch_queue(name.borrow(), switch).await;
            admin.forget_options(name.borrow(), switched.as_ref().ok().copied().flatten(), true);
            let is_found = switched?.is_some();
            // Reload the queue now, because the disk spool relies on the cache to know which queues are encrypted.
            Ok(admin.queues.find(name.borrow()).await?.is_some() && is_found)
        })
        .await
    }

    /// Makes every broker reload the queue's options after a change. `keeps_waits` says that the change cannot affect how
    /// long a partition waits.
    pub(in crate::broker) fn forget_options(&self, name: QueueName<&str>, id: Option<QueueId>, keeps_waits: bool) {
        let known = self.queues.forget(name);
        self.announce_options(name, id.or(known), keeps_waits);
    }

    fn announce_options(&self, name: QueueName<&str>, id: Option<QueueId>, keeps_waits: bool) {
        self.peers.configured(name, id, keeps_waits);
        id.into_iter().for_each(|id| self.ready.options_changed(id, keeps_waits));
        self.ready.keyed.wake_named(name);
    }

    /// Handles `DELETE /api/v1/resources/queues/:queue`, and returns whether the queue existed or had timers.
    pub async fn delete(&self, name: QueueName<&str>) -> BrokerResult<bool> {
        let (admin, name) = (self.clone(), name.to_owned());
        run_to_completion(async move {
            // Delete the timers first, because one that fired after the queue's deletion would create the queue again.
            let had_timers = admin.store.delete_timers(name.tenant, &name.name, TIMERS_PER_BATCH).await?;
            let deleted = admin.store.delete_queue(name.borrow()).await;
            let id = deleted.as_ref().ok().and_then(|deleted| deleted.as_ref().map(|(id, _)| *id));
            for id in [admin.queues.forget(name.borrow()), id].into_iter().flatten() {
                admin.group_caches.forget_queue(id);
                admin.peers.deleted(name.borrow(), id);
            }
            let Some((_, removed)) = deleted? else { return Ok(had_timers) };
            admin.limits.queue_sizes().changed(name.borrow(), 0).await;
            admin.peers.wait_until_received().await;
            removal::finish(&admin.store, &[removed]).await;
            Ok(true)
        })
        .await
    }

    /// Applies a request to the locked queue.
    fn new_options(&self, request: &ConfigureRequest, present: Option<QueueRow>) -> BrokerResult<QueueOptions> {
        let options = request.apply(present.as_ref().map(|queue| queue.options.clone()));
        let options = options.map_err(|error| BrokerError::Invalid(error.to_string()))?;
        let is_fifo = present.as_ref().and_then(|queue| queue.profile.0.as_ref()).is_some_and(|profile| profile.fifo);
        let options = match present.filter(|queue| queue.profile.0.is_some()) {
            Some(queue) => (self.profile_rule)(request, &queue.options, options)?,
            None => options,
        };
        partition_limits::check_queue_kind(&options, is_fifo)
            .and_then(|()| request.check_effects(&options))
            .map_err(|error| BrokerError::Invalid(error.to_string()))?;
        Ok(options)
    }

    /// Refuses changes to a queue that its present use does not allow.
    ///
    /// These checks run before the change and take no lock. The change back to ordered delivery is checked under a
    /// lock, in `Store::configure_queue`.
    async fn check_options(&self, tenant: TenantId, request: &ConfigureRequest) -> BrokerResult<()> {
        let asked = request.apply(None).map_err(|error| BrokerError::Invalid(error.to_string()))?;
        if asked.ordered || !request.names("ordered") {
            return Ok(());
        }
        let facts = self.store.kind_facts(QueueName { tenant, name: &request.queue }).await?;
        let why = match (facts.conflating_group, facts.stream_query) {
            (Some(group), _) => format!("the group {group:?} uses conflation"),
            (_, Some(query)) => format!("the stream query {query:?} reads this queue"),
            _ => return Ok(()),
        };
        Err(BrokerError::Conflict(format!("ordered cannot be set to false while {why}")))
    }
}
