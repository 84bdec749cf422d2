//! The broker layer, which makes all decisions. It contains no HTTP handling and no SQL.

pub mod ack;
pub mod activity;
pub mod admin;
pub mod admission;
pub mod autopilot;
mod background;
pub mod catalog;
mod clock;
pub mod concurrency;
pub mod cycles;
pub mod dead_letters;
pub mod erasure;
pub mod error;
mod expiry;
pub mod job_actions;
pub mod kv;
pub mod limits;
pub mod messages;
pub mod notify;
pub mod pop;
pub mod push;
pub mod ready;
pub mod reports;
pub mod retention;
pub mod spool;
pub mod sqs;
pub mod staged;
mod start;
pub mod streams;
pub mod timers;
pub mod transaction;
pub mod transfer;

use std::sync::Arc;
use std::time::Duration;

use uuid::Uuid;

use crate::broker::ack::AckPipeline;
use crate::broker::ack::history::MessageHistory;
use crate::broker::ack::requests::Acks;
use crate::broker::activity::counters::Activity;
use crate::broker::admin::audit::AuditTrail;
use crate::broker::admin::groups::GroupAdmin;
use crate::broker::admin::maintenance::Maintenance;
use crate::broker::admin::queues::QueueAdmin;
use crate::broker::admin::stream_queries::StreamQueryAdmin;
use crate::broker::admission::Admission;
use crate::broker::catalog::holders::Holders;
use crate::broker::catalog::owners::Owners;
use crate::broker::catalog::queues::QueueDirectory;
use crate::broker::cycles::Cycles;
use crate::broker::dead_letters::DeadLetters;
use crate::broker::dead_letters::bulk::LetterJobs;
use crate::broker::erasure::Eraser;
use crate::broker::error::{BrokerError, BrokerResult};
use crate::broker::job_actions::JobActions;
use crate::broker::kv::KeyReader;
use crate::broker::kv::expiry::Expiry;
use crate::broker::kv::quotas::Quotas;
use crate::broker::limits::Limits;
use crate::broker::messages::encryption::Encryption;
use crate::broker::messages::key_record::KeyRecord;
use crate::broker::messages::segment::Frame;
use crate::broker::notify::peers::Peers;
use crate::broker::pop::{PopCall, PopPath, Popped};
use crate::broker::push::drain::Drain;
use crate::broker::push::{Producer, PushItem, PushPath, PushResult};
use crate::broker::ready::ReadyIndex;
use crate::broker::reports::console::Console;
pub use crate::broker::reports::gauges::Gauges;
use crate::broker::reports::inspect::Inspection;
use crate::broker::reports::inspect::fetch::LogReaders;
use crate::broker::reports::inspect::groups::GroupList;
use crate::broker::reports::statistics::minutes::Minutes;
use crate::broker::reports::{gauges, jobs, problems};
use crate::broker::retention::Retention;
use crate::broker::sqs::Sqs;
use crate::broker::staged::StagedWork;
use crate::broker::timers::TimerList;
use crate::broker::timers::fire::TimerFire;
use crate::broker::transaction::{Bundle, Committed, Refusal, StateOperations, TransactionPath};
use crate::ids::{QueueName, TenantId};
use crate::store::Store;

/// The facade through which the HTTP layer calls the broker. It holds the components and delegates to them, and no
/// component refers back to it. Clones share the same state.
#[derive(Clone, Debug)]
pub struct Broker {
    store: Store,
    queues: QueueDirectory,
    owners: Owners,
    holders: Holders,
    limits: Limits,
    audit: AuditTrail,
    admission: Admission,
    queue_admin: QueueAdmin,
    group_admin: GroupAdmin,
    group_list: GroupList,
    ready: ReadyIndex,
    peers: Peers,
    push: PushPath,
    pop: PopPath,
    ack: AckPipeline,
    acks: Acks,
    sqs: Arc<Sqs>,
    dead_letters: DeadLetters,
    transactions: TransactionPath,
    streams: streams::Streams,
    stream_query_admin: StreamQueryAdmin,
    cycles: Cycles,
    keys: KeyReader,
    key_expiry: Expiry,
    queue_expiry: Arc<expiry::QueueExpiry>,
    eraser: Arc<Eraser>,
    kv_quotas: Quotas,
    timers: TimerList,
    timer_fire: TimerFire,
    upkeep: retention::upkeep::Upkeep,
    gauges: Arc<gauges::GaugeSources>,
    encryption: Encryption,
    activity: Arc<Activity>,
    inspection: Inspection,
    log_readers: LogReaders,
    history: MessageHistory,
    jobs: Arc<jobs::Jobs>,
    job_actions: Arc<JobActions>,
    letter_jobs: LetterJobs,
    console: Console,
    problems: Arc<problems::Problems>,
    retention: Retention,
    maintenance: Maintenance,
    drain: Drain,
    staged: StagedWork,
    minutes: Minutes,
    transfers: transfer::Transfers,
    pop_timeout_default: Duration,
}

impl Broker {
    /// Stores the items, and returns one result per item. Those for an ordered queue fail instead of being spooled.
    pub async fn push(&self, items: &[PushItem<'_>], producer: Producer<'_>) -> BrokerResult<Vec<PushResult>> {
        self.push_or_spool(items, producer, push::Spooling::Unordered).await
    }

    /// Handles `POST /api/v1/push`, whose producer decides which items may go to the spool.
    pub async fn push_or_spool(
        &self,
        items: &[PushItem<'_>],
        producer: Producer<'_>,
        spooling: push::Spooling,
    ) -> BrokerResult<Vec<PushResult>> {
        self.admission.admit(producer.tenant, items, &[]).await?;
        self.push.push(items, producer, spooling).await
    }

    /// Makes one attempt at a pop. `None` means that the long poll must wait for [`Broker::pop_due`] and then try
    /// again.
    pub async fn pop(&self, call: &mut PopCall) -> BrokerResult<Option<Popped>> {
        let popped = self.pop.pop(call).await?;
        if let Some(Popped { delivery: Some(delivery), .. }) = &popped {
            delivery.record_in(&self.history, &call.request);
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

    /// Resolves when a waiting long poll should try again, or must be rejected because pops are paused, its tenant is
    /// being moved or the database is unavailable.
    pub async fn pop_due(&self, call: &PopCall) {
        tokio::select! {
            () = call.due() => {}
            () = self.maintenance().pops_refused(call.request.scope.tenant(), || self.pop.is_cut_off(&call.request)) => {}
        }
    }

    /// Handles `POST /api/v1/transaction`. All operations of the request commit atomically (invariant I10 in
    /// `docs/internals/architecture.md`).
    pub async fn transact(
        &self,
        bundle: &Bundle<'_>,
        producer: Producer<'_>,
    ) -> BrokerResult<Result<Committed, Refusal>> {
        self.admission.admit(producer.tenant, &bundle.pushes, &bundle.state_ops.timers).await?;
        let verdict = self.transactions.transact(bundle, producer).await?;
        transaction::ack_results::record(&self.acks, bundle, producer, &verdict).await;
        Ok(verdict)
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
        self.admission.admit(producer.tenant, &[], &state_ops.timers).await?;
        Ok(self.transactions.change_state(state_ops, producer).await?.map(|done| done.timers))
    }

    /// Whether the tenant may access the partition with this id.
    pub async fn owns(&self, tenant: TenantId, partition: Uuid) -> bool {
        self.owners.refused(tenant, std::iter::once(partition)).await.is_empty()
    }

    pub fn holders(&self) -> &Holders {
        &self.holders
    }

    /// Whether requests can belong to different tenants.
    pub fn has_tenants(&self) -> bool {
        self.owners.is_multi_tenant()
    }

    /// Deletes a stream query and its consumer group. Returns whether the query existed.
    pub async fn delete_stream_query(&self, tenant: TenantId, name: &str) -> BrokerResult<bool> {
        let existed = self.stream_query_admin.delete(tenant, name).await?;
        if existed {
            self.console.forget();
        }
        Ok(existed)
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

    pub fn gauges(&self) -> Gauges {
        self.gauges.sample()
    }

    /// Handles ack requests and lease extensions.
    pub fn acks(&self) -> &Acks {
        &self.acks
    }

    pub fn sqs(&self) -> &Sqs {
        &self.sqs
    }

    /// Manages stream queries and reads their state. [`Broker::cycles`] writes the state.
    pub fn streams(&self) -> &streams::Streams {
        &self.streams
    }

    pub fn cycles(&self) -> &Cycles {
        &self.cycles
    }

    pub fn queue_admin(&self) -> &QueueAdmin {
        &self.queue_admin
    }

    pub fn eraser(&self) -> &Eraser {
        &self.eraser
    }

    pub fn admission(&self) -> &Admission {
        &self.admission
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

    pub fn jobs(&self) -> &jobs::Jobs {
        &self.jobs
    }

    pub fn job_actions(&self) -> &JobActions {
        &self.job_actions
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

    pub fn problems(&self) -> &Arc<problems::Problems> {
        &self.problems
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

    /// Renders the per-queue gauges and the counters of groups in the Prometheus text format, for the queues that have their own metrics.
    pub fn watched_queues_exposition(&self) -> String {
        let watched = self.activity.watched();
        watched.render(&self.ready.parked_by_queue())
            + &watched.render_problems(&self.problems.by_queue())
            + watched.names_others().then(|| self.problems.held_jobs()).as_deref().map_or("", String::as_str)
            + &self.activity.render_groups()
    }

    pub fn key_record(&self) -> KeyRecord {
        KeyRecord { store: self.store.clone(), encryption: self.encryption.clone() }
    }

    pub fn retention(&self) -> &Retention {
        &self.retention
    }
}
