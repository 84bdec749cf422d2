//! The domain: actors, decisions, policies. It knows no HTTP and no SQL.

pub mod ack;
pub mod admin;
pub mod catalog;
pub mod concurrency;
pub mod console;
mod cycles;
pub mod error;
pub mod gauges;
pub mod inspect;
pub mod kv;
pub mod limits;
pub mod messages;
pub mod notify;
pub mod pop;
pub mod push;
pub mod ready;
pub mod retention;
pub mod spool;
pub mod staged;
mod start;
pub mod statistics;
pub mod streams;
pub mod timers;
pub mod transaction;
pub mod transfer;

use std::sync::Arc;
use std::time::Duration;

use uuid::Uuid;

use crate::broker::ack::{AckAnswer, AckItem, AckPipeline, Acked};
use crate::broker::admin::audit::AuditTrail;
use crate::broker::admin::dead_letters::DeadLetters;
use crate::broker::admin::groups::GroupAdmin;
use crate::broker::admin::letter_jobs::LetterJobs;
use crate::broker::admin::maintenance::{Maintenance, Mode};
use crate::broker::catalog::options::ConfigureRequest;
use crate::broker::catalog::owners::Owners;
use crate::broker::catalog::queues::{Queue, QueueDirectory};
use crate::broker::concurrency::detached::to_the_end;
use crate::broker::concurrency::memory::{Held, Memory};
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
use crate::broker::limits::{Limited, Limits};
use crate::broker::messages::encryption::Encryption;
use crate::broker::messages::hash_cache::DedupBudget;
use crate::broker::messages::segment::Frame;
use crate::broker::notify::group_memory::GroupMemory;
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
use crate::broker::transaction::{Bundle, Committed, Refusal, Riders, TransactionPath};
use crate::ids::{LeaseId, QueueName, TenantId};
use crate::store::Store;
pub use crate::store::admin::queues::QueueSwitch;
use crate::store::pop::auto_ack::{Extended, LEASE_SECONDS_MAX};

/// Timers of a deleted queue that go in one transaction.
const TIMERS_AT_ONCE: i64 = 1000;

/// The only door that HTTP may use. A cheap clone; every method is a short delegation.
#[derive(Clone, Debug)]
pub struct Broker {
    store: Store,
    queues: QueueDirectory,
    owners: Owners,
    limits: Limits,
    audit: AuditTrail,
    memory: Memory,
    known: GroupMemory,
    late_changes: catalog::late_changes::LateChanges,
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
    /// `POST /api/v1/push`.
    pub async fn push(&self, items: &[PushItem<'_>], producer: Producer<'_>) -> BrokerResult<Vec<PushResult>> {
        if let Some(limited) = self.limits.of(producer.tenant) {
            Box::pin(self.admit(&limited, items, &[])).await?;
        }
        self.push.push(items, producer).await
    }

    /// Holds what is about to be stored, now or by timers, against the limits of its tenant.
    async fn admit(
        &self,
        limited: &Limited<'_>,
        items: &[PushItem<'_>],
        timers: &[timers::Operation],
    ) -> BrokerResult<()> {
        /// Id, flags and lengths of a stored message.
        const FRAME_BYTES: usize = 20;
        let mut queues: Vec<&str> = items.iter().map(|item| item.queue).collect();
        let mut bytes: usize =
            items.iter().map(|item| FRAME_BYTES + item.bytes() + item.transaction_id.map_or(0, str::len)).sum();
        for operation in timers {
            if let timers::Operation::Schedule { name, message, .. } = operation {
                queues.push(&name.queue);
                bytes += FRAME_BYTES + message.payload.len() + message.header_bytes();
            }
        }
        let count = queues.len();
        if count == 0 {
            return Ok(());
        }
        // A push that the spool can take does not fail for want of a count.
        if !(timers.is_empty() && self.drain.spool.takes_everything()) {
            match limited.make_queues(queues).await {
                Err(BrokerError::NoDatabase(error)) => {
                    tracing::debug!(%error, "the queues of a tenant are not counted")
                }
                made => made?,
            }
        }
        limited.messages(count, bytes)
    }

    /// The three pop routes: answered, or parked until [`PopCall::due`].
    pub async fn pop(&self, call: &mut PopCall) -> BrokerResult<Option<Popped>> {
        let popped = self.pop.pop(call).await?;
        if let Some(Popped { answer: Some(answer), .. }) = &popped {
            self.history.delivered(&call.request, answer);
        }
        Ok(popped)
    }

    /// The request's `subscriptionFrom`, if it is invalid and ignoring it would make a new group skip the backlog.
    pub fn unclear_start<'r>(&self, request: &'r pop::PopRequest) -> Option<&'r str> {
        request.subscription.unclear_start(&request.group, self.pop.subscription_default)
    }

    /// Whether an earlier pop has decided where the request's consumer group starts.
    pub async fn is_registered(&self, request: &pop::PopRequest) -> BrokerResult<bool> {
        self.pop.is_registered(request).await
    }

    /// Resolves when a parked pop should look again, or is to be refused because pops are paused or its tenant is being moved.
    pub async fn pop_due(&self, call: &PopCall) {
        tokio::select! {
            () = call.due() => {}
            () = self.maintenance().pops_refused(call.request.scope.tenant()) => {}
        }
    }

    /// Both ack routes: one answer per item, in order; no failure is the call's. `held` is the memory of the call.
    pub async fn ack(
        &self,
        tenant: TenantId,
        by: Option<&str>,
        group: &str,
        items: Vec<AckItem>,
        held: Held,
    ) -> Vec<AckAnswer> {
        let noted = self.history.is_kept(tenant).then(|| (Arc::from(group), items.clone()));
        let answers = self.ack.ack_own(&self.owners, tenant, group, items, held).await;
        if let Some((group, items)) = &noted {
            self.history
                .acked(by, items.iter().zip(&answers).map(|(item, answer)| (group, item, answer.outcome.clone())));
        }
        answers
    }

    /// `POST /api/v1/transaction`: everything in the bundle commits, or nothing (I10).
    pub async fn transact(
        &self,
        bundle: &Bundle<'_>,
        producer: Producer<'_>,
    ) -> BrokerResult<Result<Committed, Refusal>> {
        if let Some(limited) = self.limits.of(producer.tenant) {
            Box::pin(self.admit(&limited, &bundle.pushes, &bundle.riders.timers)).await?;
        }
        let verdict = self.transactions.transact(bundle, producer).await?;
        if let (Ok(committed), true) = (&verdict, self.history.is_kept(producer.tenant)) {
            let acks = bundle.acks.iter().zip(&committed.dead_lettered);
            self.history.acked(producer.sub, acks.map(|(ack, &dlq)| (&ack.group, &ack.item, Ok(Acked::Done { dlq }))));
        }
        Ok(verdict)
    }

    /// Whether a tenant may do this with keys and timers now. Nothing stands in the way of cancelling timers.
    pub async fn admit_state(&self, tenant: TenantId, demand: Demand) -> BrokerResult<Result<(), Denial>> {
        match (demand.keys, demand.sets_ms) {
            (false, None) => Ok(Ok(())),
            (true, _) if self.maintenance.is_on(Mode::Keys) => Ok(Err(Denial::KeysPaused)),
            (_, Some(_)) if self.maintenance.is_on(Mode::TimersSet) => Ok(Err(Denial::TimersPaused)),
            _ => self.kv_quotas.admit(tenant, demand).await,
        }
    }

    /// Operations on keys: what only reads takes no lock. Pages are read when the rest has happened.
    pub async fn change_keys(
        &self,
        riders: &Arc<Riders>,
        producer: Producer<'_>,
    ) -> BrokerResult<Result<Vec<kv::Answer>, Refusal>> {
        let (tenant, operations) = (producer.tenant, &riders.kv);
        if riders.only_read() {
            return self.keys.read(tenant, operations).await.map(Ok);
        }
        let mut answers = match self.transactions.change_state(riders, producer).await? {
            Ok(done) => done.kv,
            Err(refusal) => return Ok(Err(refusal)),
        };
        self.keys.fill_pages(tenant, operations, &mut answers).await?;
        Ok(Ok(answers))
    }

    /// One request about a lock.
    pub async fn lock(
        &self,
        name: &str,
        request: &kv::locks::Request,
        producer: Producer<'_>,
    ) -> BrokerResult<kv::locks::Outcome> {
        let writer = self.transactions.writer(producer);
        kv::locks::Lock { tenant: producer.tenant, name, keys: &self.keys, writer: &writer }.carry_out(request).await
    }

    /// Operations on timers.
    pub async fn change_timers(
        &self,
        riders: &Arc<Riders>,
        producer: Producer<'_>,
    ) -> BrokerResult<Result<Vec<timers::Answer>, Refusal>> {
        if let Some(limited) = self.limits.of(producer.tenant) {
            Box::pin(self.admit(&limited, &[], &riders.timers)).await?;
        }
        Ok(self.transactions.change_state(riders, producer).await?.map(|done| done.timers))
    }

    /// Whether the tenant may name this partition.
    pub async fn owns(&self, tenant: TenantId, partition: Uuid) -> bool {
        self.owners.refused(tenant, std::iter::once(partition)).await.is_empty()
    }

    /// `POST /api/v1/lease/:leaseId/extend`. `lease` is whatever text the client sent.
    pub async fn extend_lease(&self, tenant: TenantId, lease: &str, seconds: i64) -> BrokerResult<Extended> {
        let Some(lease) = LeaseId::parse(lease) else { return Ok(Extended::default()) };
        if !self.owners.holds(tenant, lease).await? {
            return Ok(Extended::default());
        }
        let seconds = seconds.clamp(1, LEASE_SECONDS_MAX);
        let extended = self.store.extend_lease(lease, seconds).await?;
        if extended.renewed > 0 {
            let expires = std::time::Instant::now() + std::time::Duration::from_secs(seconds.unsigned_abs());
            self.ack.extended(lease, &extended.partitions, expires);
        }
        Ok(extended)
    }

    /// `POST /api/v1/configure`.
    pub async fn configure(&self, tenant: TenantId, request: ConfigureRequest) -> BrokerResult<Queue> {
        let broker = self.clone();
        to_the_end(async move {
            let name = QueueName { tenant, name: request.queue.as_str() };
            let limited = broker.limits.of(tenant);
            let _turn = match &limited {
                Some(limited) => limited.room_for_queues(&mut vec![name.name]).await?,
                None => None,
            };
            let known = broker.queues.last_id(name);
            // Parsing has applied the request to nothing; applied to what the queue has, a stored value may still refuse it.
            let configured = broker.queues.configure(name, |present| request.apply(present)).await;
            match &configured {
                Ok(_) => broker.peers.configured(name),
                Err(_) => broker.forget_options(name.to_owned(), known, true),
            }
            let made = configured.as_ref().ok().and_then(|configured| configured.as_ref().ok()).map(|queue| queue.id);
            made.or(known).into_iter().for_each(|id| broker.ready.reconsider(id));
            broker.ready.wake_named(name);
            configured?.map_err(|error| BrokerError::Invalid(error.to_string()))
        })
        .await
    }

    /// Turns a switch of a queue: whether there is one. It holds here at once, and on other brokers when they have heard of it.
    pub async fn switch_queue(&self, name: QueueName<&str>, switch: QueueSwitch) -> BrokerResult<bool> {
        let (broker, name) = (self.clone(), name.to_owned());
        to_the_end(async move {
            let switched = broker.store.switch_queue(name.borrow(), switch).await;
            broker.forget_options(name.clone(), switched.as_ref().ok().copied().flatten(), switched.is_err());
            switched?;
            // Read again at once: the disk spool must know which queues encrypt.
            Ok(broker.queues.find(name.borrow()).await?.is_some())
        })
        .await
    }

    /// Makes every broker read the queue's options again. A change that has failed may have been committed, or may commit later.
    fn forget_options(&self, name: QueueName, id: Option<crate::ids::QueueId>, has_failed: bool) {
        let (queues, peers, ready) = (self.queues.clone(), self.peers.clone(), self.ready.clone());
        self.late_changes.invalidate(has_failed, move || {
            let known = queues.forget(name.borrow());
            peers.configured(name.borrow());
            id.or(known).into_iter().for_each(|id| ready.reconsider(id));
            ready.wake_named(name.borrow());
        });
    }

    /// `DELETE /api/v1/resources/queues/:queue`: whether it existed.
    pub async fn delete_queue(&self, name: QueueName<&str>) -> BrokerResult<bool> {
        let (broker, name) = (self.clone(), name.to_owned());
        to_the_end(async move {
            // Its timers first: one that came due in between would make the queue again.
            while broker.store.delete_timers(name.tenant, &name.name, TIMERS_AT_ONCE).await? == TIMERS_AT_ONCE as u64 {}
            let deleted = broker.store.delete_queue(name.borrow()).await;
            let id = deleted.as_ref().ok().and_then(|deleted| deleted.as_ref().map(|(id, _)| *id));
            let (queues, groups, peers) = (broker.queues.clone(), broker.known.clone(), broker.peers.clone());
            broker.late_changes.invalidate(deleted.is_err(), move || {
                for id in [queues.forget(name.borrow()), id].into_iter().flatten() {
                    groups.forget_queue(id);
                    peers.deleted(name.borrow(), id);
                }
            });
            let Some((_, removal)) = deleted? else { return Ok(false) };
            broker.peers.wait_until_heard().await;
            crate::broker::catalog::removal::finish(&broker.store, &[removal]).await;
            Ok(true)
        })
        .await
    }

    /// Finishes the ack flushes under way and ends the actors. Call it when no more requests come.
    pub async fn shutdown(&self) {
        self.ack.shutdown().await;
    }

    /// A real round trip to PostgreSQL.
    pub async fn ping(&self) -> BrokerResult<()> {
        self.store.ping().await.map_err(BrokerError::from)
    }

    /// What the payload of a message of this queue reads as, if that is not how it is stored.
    pub fn open_payload(&self, queue: QueueName<&str>, frame: &Frame<'_>) -> Option<Vec<u8>> {
        self.encryption.open_if(frame.encrypted, queue, frame.payload)
    }

    /// What tenants are allowed.
    pub fn limits(&self) -> &Limits {
        &self.limits
    }

    /// Who changed what.
    pub fn audit(&self) -> &AuditTrail {
        &self.audit
    }

    /// The ids of this database on the wire.
    pub fn ids(&self) -> crate::ids::IdSpace {
        self.store.ids()
    }

    /// The broker's own store, for tests that cannot wait for a background task.
    pub fn store(&self) -> &Store {
        &self.store
    }

    /// How long a pop waits that names no timeout.
    pub fn pop_timeout_default(&self) -> Duration {
        self.pop_timeout_default
    }

    /// What an operator may do to consumer groups.
    pub fn group_admin(&self) -> &GroupAdmin {
        &self.group_admin
    }

    /// Listings of consumer groups.
    pub fn group_list(&self) -> &GroupList {
        &self.group_list
    }

    /// The dead letters.
    pub fn dead_letters(&self) -> &DeadLetters {
        &self.dead_letters
    }

    /// The link to other brokers, for its background tasks.
    pub fn peers(&self) -> &Peers {
        &self.peers
    }

    /// Jobs on many dead letters.
    pub fn letter_jobs(&self) -> &LetterJobs {
        &self.letter_jobs
    }

    /// Deliveries and acks of single messages.
    pub fn history(&self) -> &MessageHistory {
        &self.history
    }

    /// Reads by offset.
    pub fn log_readers(&self) -> &LogReaders {
        &self.log_readers
    }

    /// The read side of the admin routes.
    pub fn inspection(&self) -> &Inspection {
        &self.inspection
    }

    /// What reads keys.
    pub fn keys(&self) -> &KeyReader {
        &self.keys
    }

    /// What tenants may keep of keys and timers.
    pub fn kv_quotas(&self) -> &Quotas {
        &self.kv_quotas
    }

    /// What looks at timers.
    pub fn timers(&self) -> &TimerList {
        &self.timers
    }

    /// What the pages for people show.
    pub fn console(&self) -> &Console {
        &self.console
    }

    /// Export, import, and the copy passes of a move.
    pub fn transfers(&self) -> &transfer::Transfers {
        &self.transfers
    }

    /// The maintenance modes.
    pub fn maintenance(&self) -> &Maintenance {
        &self.maintenance
    }

    /// The gauges of those queues as Prometheus exposition.
    pub fn watched_queues_exposition(&self) -> String {
        self.activity.watched().render(&self.ready.parked_by_queue())
    }

    /// What deletes in the background.
    pub fn retention(&self) -> &Retention {
        &self.retention
    }
}
