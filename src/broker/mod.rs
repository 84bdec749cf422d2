//! The broker layer, which makes all decisions. It contains no HTTP handling and no SQL.

pub mod ack;
mod acks;
pub mod admin;
mod admission;
mod background;
pub mod catalog;
mod clock;
pub mod concurrency;
mod configure;
pub mod console;
mod cycles;
pub mod erasure;
pub mod error;
mod expiry;
pub mod gauges;
pub mod inspect;
pub mod kv;
pub mod limits;
pub mod messages;
pub mod move_tasks;
pub mod notify;
pub mod pop;
pub mod profiles;
pub mod push;
pub mod ready;
pub mod receipts;
mod receiving;
pub mod retention;
mod sending;
pub mod spool;
pub mod staged;
mod start;
pub mod statistics;
pub mod streams;
pub mod timers;
pub mod transaction;
pub mod transfer;
pub mod unordered;

use std::sync::Arc;
use std::time::Duration;

use uuid::Uuid;

use crate::broker::ack::{AckPipeline, Acked};
use crate::broker::admin::audit::AuditTrail;
use crate::broker::admin::dead_letters::DeadLetters;
use crate::broker::admin::groups::GroupAdmin;
use crate::broker::admin::letter_jobs::LetterJobs;
use crate::broker::admin::maintenance::{Maintenance, Mode};
use crate::broker::catalog::options::ConfigureRequest;
use crate::broker::catalog::owners::Owners;
use crate::broker::catalog::queues::{Queue, QueueDirectory};
use crate::broker::concurrency::detached::run_to_completion;
use crate::broker::concurrency::memory::Memory;
use crate::broker::console::Console;
use crate::broker::error::{BrokerError, BrokerResult};
pub use crate::broker::gauges::Gauges;
use crate::broker::inspect::Inspection;
use crate::broker::inspect::fetch::LogReaders;
use crate::broker::inspect::groups::GroupList;
use crate::broker::inspect::history::MessageHistory;
use crate::broker::kv::KeyReader;
use crate::broker::kv::expiry::Expiry;
use crate::broker::kv::quotas::{Demand, Denial, Quotas};
use crate::broker::limits::Limits;
use crate::broker::messages::encryption::Encryption;
use crate::broker::messages::hash_cache::DedupBudget;
use crate::broker::messages::segment::Frame;
use crate::broker::notify::group_caches::GroupCaches;
use crate::broker::notify::peers::Peers;
use crate::broker::pop::call::PopCall;
use crate::broker::pop::{PopPath, Popped};
use crate::broker::push::drain::Drain;
use crate::broker::push::{Producer, PushItem, PushPath, PushResult};
use crate::broker::ready::ReadyIndex;
use crate::broker::retention::Retention;
use crate::broker::staged::StagedWork;
use crate::broker::statistics::counters::Activity;
use crate::broker::statistics::minutes::Minutes;
use crate::broker::timers::TimerList;
use crate::broker::timers::fire::TimerFire;
use crate::broker::transaction::{Bundle, Committed, Refusal, StateOperations, TransactionPath};
use crate::ids::{LeaseId, QueueName, TenantId};
use crate::store::Store;
pub use crate::store::admin::queues::QueueSwitch;
use crate::store::pop::auto_ack::{Extended, LEASE_SECONDS_MAX};

/// The number of timers that are deleted per transaction when their queue is deleted.
const TIMERS_PER_BATCH: i64 = 1000;

/// The facade through which the HTTP layer calls the broker. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Broker {
    store: Store,
    queues: QueueDirectory,
    owners: Owners,
    limits: Limits,
    audit: AuditTrail,
    memory: Memory,
    group_caches: GroupCaches,
    group_admin: GroupAdmin,
    group_list: GroupList,
    ready: ReadyIndex,
    peers: Peers,
    push: PushPath,
    pop: PopPath,
    ack: AckPipeline,
    dead_letters: DeadLetters,
    transactions: TransactionPath,
    streams: streams::Streams,
    keys: KeyReader,
    key_expiry: Expiry,
    expiry: Arc<expiry::ExpiryState>,
    kv_quotas: Quotas,
    timers: TimerList,
    timer_fire: TimerFire,
    upkeep: retention::upkeep::Upkeep,
    dedup: Arc<DedupBudget>,
    encryption: Encryption,
    activity: Arc<Activity>,
    inspection: Inspection,
    log_readers: LogReaders,
    history: MessageHistory,
    letter_jobs: LetterJobs,
    move_task_created: Arc<tokio::sync::Notify>,
    console: Console,
    retention: Retention,
    maintenance: Maintenance,
    drain: Drain,
    staged: StagedWork,
    minutes: Minutes,
    transfers: transfer::Transfers,
    pop_timeout_default: Duration,
}

impl Broker {
    /// Handles `POST /api/v1/push`, and returns one result per item.
    pub async fn push(&self, items: &[PushItem<'_>], producer: Producer<'_>) -> BrokerResult<Vec<PushResult>> {
        self.admit(producer.tenant, items, &[]).await?;
        self.push.push(items, producer).await
    }

    /// Makes one attempt at a pop. `None` means that the long poll must wait for [`Broker::pop_due`] and then try
    /// again.
    pub async fn pop(&self, call: &mut PopCall) -> BrokerResult<Option<Popped>> {
        let popped = self.pop.pop(call).await?;
        if let Some(Popped { delivery: Some(answer), .. }) = &popped {
            self.history.delivered(&call.request, answer);
        }
        Ok(popped)
    }

    /// Returns the request's `subscriptionFrom` text if it is invalid and the consumer group would therefore start at
    /// the end of the queue, skipping the existing messages.
    pub fn unclear_start<'r>(&self, request: &'r pop::PopRequest) -> Option<&'r str> {
        request.subscription.unclear_start(&request.group, self.pop.subscription_default)
    }

    /// Whether the request's consumer group already has a stored start position, from an earlier pop.
    pub async fn is_registered(&self, request: &pop::PopRequest) -> BrokerResult<bool> {
        self.pop.is_registered(request).await
    }

    /// Resolves when a waiting long poll should try again, or must be rejected because pops are paused or its tenant is
    /// being moved.
    pub async fn pop_due(&self, call: &PopCall) {
        tokio::select! {
            () = call.due() => {}
            () = self.maintenance().pops_refused(call.request.scope.tenant()) => {}
        }
    }

    /// Handles `POST /api/v1/transaction`. All operations of the request commit atomically (invariant I10 in
    /// `docs/ARCHITECTURE.md`).
    pub async fn transact(
        &self,
        bundle: &Bundle<'_>,
        producer: Producer<'_>,
    ) -> BrokerResult<Result<Committed, Refusal>> {
        self.admit(producer.tenant, &bundle.pushes, &bundle.state_ops.timers).await?;
        let verdict = self.transactions.transact(bundle, producer).await?;
        if verdict.is_ok() {
            self.pace_transaction(bundle).await;
        } else if matches!(verdict, Err(Refusal::InvalidLease)) {
            self.count_late_acks(bundle);
        }
        if let (Ok(committed), true) = (&verdict, self.history.is_enabled_for(producer.tenant)) {
            let acks = bundle.acks.iter().zip(&committed.dead_lettered);
            self.history.acked(producer.sub, acks.map(|(ack, &dlq)| (&ack.group, &ack.item, Ok(Acked::Done { dlq }))));
        }
        Ok(verdict)
    }

    /// Checks that a request's key-value and timer operations are not paused by an operator and fit the tenant's
    /// quotas. Cancelling timers is always allowed.
    pub async fn admit_state(&self, tenant: TenantId, demand: Demand) -> BrokerResult<Result<(), Denial>> {
        if demand.stores {
            self.limits.disk().admit_state()?;
        }
        match (demand.keys, demand.sets_ms) {
            (false, None) => Ok(Ok(())),
            (true, _) if self.maintenance.is_on(Mode::Keys) => Ok(Err(Denial::KeysPaused)),
            (_, Some(_)) if self.maintenance.is_on(Mode::TimersSet) => Ok(Err(Denial::TimersPaused)),
            _ => self.kv_quotas.admit(tenant, demand).await,
        }
    }

    /// Runs key-value operations. A read-only request takes no locks. Operations that list keys are read after the
    /// writes have committed.
    pub async fn change_keys(
        &self,
        state_ops: &Arc<StateOperations>,
        producer: Producer<'_>,
    ) -> BrokerResult<Result<Vec<kv::KeyResult>, Refusal>> {
        let (tenant, operations) = (producer.tenant, &state_ops.kv);
        if state_ops.only_read() {
            return self.keys.read(tenant, operations).await.map(Ok);
        }
        let mut answers = match self.transactions.change_state(state_ops, producer).await? {
            Ok(done) => done.kv,
            Err(refusal) => return Ok(Err(refusal)),
        };
        self.keys.fill_pages(tenant, operations, &mut answers).await?;
        Ok(Ok(answers))
    }

    /// Runs one operation on a distributed lock or semaphore.
    pub async fn lock(
        &self,
        name: &str,
        request: &kv::locks::Request,
        producer: Producer<'_>,
    ) -> BrokerResult<kv::locks::Outcome> {
        let writer = self.transactions.writer(producer);
        kv::locks::Lock { tenant: producer.tenant, name, keys: &self.keys, writer: &writer }.execute(request).await
    }

    /// Runs timer operations, after checking the tenant's limits.
    pub async fn change_timers(
        &self,
        state_ops: &Arc<StateOperations>,
        producer: Producer<'_>,
    ) -> BrokerResult<Result<Vec<timers::TimerResult>, Refusal>> {
        self.admit(producer.tenant, &[], &state_ops.timers).await?;
        Ok(self.transactions.change_state(state_ops, producer).await?.map(|done| done.timers))
    }

    /// Whether the tenant may access the partition with this id.
    pub async fn owns(&self, tenant: TenantId, partition: Uuid) -> bool {
        self.owners.refused(tenant, std::iter::once(partition)).await.is_empty()
    }

    /// Handles `POST /api/v1/lease/:leaseId/extend`. `lease` is unvalidated client input; a malformed id extends
    /// nothing.
    pub async fn extend_lease(&self, tenant: TenantId, lease: &str, seconds: i64) -> BrokerResult<Extended> {
        let Some(lease) = LeaseId::parse(lease) else { return Ok(Extended::default()) };
        if !self.owners.owns_lease(tenant, lease).await? {
            return Ok(Extended::default());
        }
        let seconds = seconds.clamp(1, LEASE_SECONDS_MAX);
        let extended = self.store.extend_lease(lease, Some(seconds)).await?;
        if extended.renewed > 0 {
            let expires = std::time::Instant::now() + std::time::Duration::from_secs(seconds.unsigned_abs());
            self.ack.extended(lease, &extended.partitions, expires);
        }
        Ok(extended)
    }

    /// Handles `POST /api/v1/configure`: creates or updates the queue, and notifies the other brokers.
    pub async fn configure(&self, tenant: TenantId, request: ConfigureRequest) -> BrokerResult<Queue> {
        self.check_options(tenant, &request).await?;
        let broker = self.clone();
        run_to_completion(async move {
            let name = QueueName { tenant, name: request.queue.as_str() };
            let limited = broker.limits.of(tenant);
            let _creation_lock = match &limited {
                Some(limited) => limited.check_queue_limit(&mut vec![name.name]).await?,
                None => None,
            };
            let known = broker.queues.last_id(name);
            // This can still fail on the stored options, because parsing validated the request only against the
            // defaults.
            let change = |present| configure::new_options(&request, present);
            let in_flight = "ordered cannot be set to true while messages are in flight or waiting for a retry";
            let configured = broker.queues.configure(name, change, BrokerError::Conflict(in_flight.to_owned())).await;
            match &configured {
                Ok(_) => broker.peers.configured(name),
                Err(_) => broker.forget_options(name, known),
            }
            let made = configured.as_ref().ok().and_then(|configured| configured.as_ref().ok()).map(|queue| queue.id);
            made.or(known).into_iter().for_each(|id| broker.ready.reconsider(id));
            broker.ready.wake_named(name);
            if let Ok(Ok(queue)) = &configured {
                broker.limits.queue_sizes().changed(name, queue.options.max_stored_bytes).await;
            }
            configured?
        })
        .await
    }

    /// Changes a per-queue switch, such as pausing, and returns whether the queue exists. The change applies
    /// immediately on this broker, and on the others once they are notified.
    pub async fn switch_queue(&self, name: QueueName<&str>, switch: QueueSwitch) -> BrokerResult<bool> {
        if matches!(switch, QueueSwitch::GroupPaused(_, true)) {
            self.require_upgraded_brokers("pausing a group").await?;
        }
        let (broker, name) = (self.clone(), name.to_owned());
        run_to_completion(async move {
            let switched = broker.store.switch_queue(name.borrow(), switch).await;
            broker.forget_options(name.borrow(), switched.as_ref().ok().copied().flatten());
            let is_found = switched?.is_some();
            // Reload the queue now, because the disk spool relies on the cache to know which queues are encrypted.
            Ok(broker.queues.find(name.borrow()).await?.is_some() && is_found)
        })
        .await
    }

    /// Makes every broker reload the queue's options after a change.
    fn forget_options(&self, name: QueueName<&str>, id: Option<crate::ids::QueueId>) {
        let known = self.queues.forget(name);
        self.peers.configured(name);
        id.or(known).into_iter().for_each(|id| self.ready.reconsider(id));
        self.ready.wake_named(name);
    }

    /// Handles `DELETE /api/v1/resources/queues/:queue`, and returns whether the queue existed or had timers.
    pub async fn delete_queue(&self, name: QueueName<&str>) -> BrokerResult<bool> {
        let (broker, name) = (self.clone(), name.to_owned());
        run_to_completion(async move {
            // Delete the timers first, because one that fired after the queue's deletion would create the queue again.
            let had_timers = broker.store.delete_timers(name.tenant, &name.name, TIMERS_PER_BATCH).await?;
            let deleted = broker.store.delete_queue(name.borrow()).await;
            let id = deleted.as_ref().ok().and_then(|deleted| deleted.as_ref().map(|(id, _)| *id));
            for id in [broker.queues.forget(name.borrow()), id].into_iter().flatten() {
                broker.group_caches.forget_queue(id);
                broker.peers.deleted(name.borrow(), id);
            }
            let Some((_, removal)) = deleted? else { return Ok(had_timers) };
            broker.limits.queue_sizes().changed(name.borrow(), 0).await;
            broker.peers.wait_until_received().await;
            crate::broker::catalog::removal::finish(&broker.store, &[removal]).await;
            Ok(true)
        })
        .await
    }

    /// Commits the acks in progress and stops the ack workers. Call this after the last request has finished.
    pub async fn shutdown(&self) {
        self.ack.shutdown().await;
    }

    /// Waits until the synchronous standby, if there is one, has every commit that is visible now.
    pub async fn await_standby(&self) -> BrokerResult<()> {
        Ok(self.store.await_standby().await?)
    }

    /// Checks the database with a real round trip.
    pub async fn ping(&self) -> BrokerResult<()> {
        self.store.ping().await.map_err(BrokerError::from)
    }

    /// Returns the decrypted payload of a message. `None` means that the stored payload should be returned unchanged.
    pub fn open_payload(&self, queue: QueueName<&str>, frame: &Frame<'_>) -> Option<Vec<u8>> {
        self.encryption.open_if(frame.encrypted, queue, frame.payload)
    }

    pub fn limits(&self) -> &Limits {
        &self.limits
    }

    pub fn audit(&self) -> &AuditTrail {
        &self.audit
    }

    /// The mapping between this database's integer keys and the UUIDs that clients see.
    pub fn ids(&self) -> crate::ids::IdSpace {
        self.store.ids()
    }

    /// Exposes the store to tests that cannot wait for a background task.
    pub fn store(&self) -> &Store {
        &self.store
    }

    /// The long-poll timeout for pops that do not specify one.
    pub fn pop_timeout_default(&self) -> Duration {
        self.pop_timeout_default
    }

    pub fn group_admin(&self) -> &GroupAdmin {
        &self.group_admin
    }

    pub fn group_list(&self) -> &GroupList {
        &self.group_list
    }

    pub fn dead_letters(&self) -> &DeadLetters {
        &self.dead_letters
    }

    pub fn peers(&self) -> &Peers {
        &self.peers
    }

    /// Background jobs that process dead letters in bulk.
    pub fn letter_jobs(&self) -> &LetterJobs {
        &self.letter_jobs
    }

    /// The recorded deliveries and acks of individual messages.
    pub fn history(&self) -> &MessageHistory {
        &self.history
    }

    /// Reads messages by offset, without a consumer group.
    pub fn log_readers(&self) -> &LogReaders {
        &self.log_readers
    }

    /// The read-only queries behind the admin routes.
    pub fn inspection(&self) -> &Inspection {
        &self.inspection
    }

    pub fn keys(&self) -> &KeyReader {
        &self.keys
    }

    pub fn kv_quotas(&self) -> &Quotas {
        &self.kv_quotas
    }

    pub fn timers(&self) -> &TimerList {
        &self.timers
    }

    /// Provides the queries behind the web console's pages.
    pub fn console(&self) -> &Console {
        &self.console
    }

    /// Handles exports, imports, and moving a tenant's data to another cell.
    pub fn transfers(&self) -> &transfer::Transfers {
        &self.transfers
    }

    pub fn maintenance(&self) -> &Maintenance {
        &self.maintenance
    }

    /// Renders the per-queue gauges in the Prometheus text format, for the queues that have their own metrics.
    pub fn watched_queues_exposition(&self) -> String {
        self.activity.watched().render(&self.ready.parked_by_queue())
    }

    pub fn retention(&self) -> &Retention {
        &self.retention
    }
}
