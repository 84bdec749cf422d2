//! The pop path: claim, read, deliver; or park until something may be there.

pub mod autopilot;
mod by_label;
pub mod call;
pub mod claim;
pub mod claim_fusion;
pub mod delivery;
pub mod discovery;
pub mod grants;
pub mod lease_lists;
pub mod meter;
pub mod request;
mod shrinking;
pub mod skipping;
pub mod undelivered;

use std::sync::Arc;
use std::time::{Duration, Instant};

use chrono::TimeDelta;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;

use crate::broker::catalog::groups::{GroupDirectory, Policy};
use crate::broker::catalog::queues::{self, Queue, QueueDirectory};
use crate::broker::concurrency::memory::{Memory, Purpose};
use crate::broker::error::{BrokerError, BrokerResult};
use crate::broker::limits::Limits;
use crate::broker::messages::reads::{Reads, Segments};
use crate::broker::ready::gathering::{self, Wanted};
use crate::broker::ready::label_feed::Feed;
use crate::broker::ready::parking::Parking;
use crate::broker::ready::{ReadyGroup, ReadyIndex, WakeKey};
use crate::broker::statistics::counters::Activity;
use crate::config::SubscriptionMode;
use crate::ids::{GroupId, LeaseId, PartitionId, QueueName};
use crate::store::Store;
use crate::store::catalog::groups::{GroupRow, Registration, StartAt};
pub use crate::store::catalog::labels::Labels;
use crate::store::pop::auto_ack::{AutoAckTx, LeaseList};
use autopilot::Autopilot;
use call::PopCall;
use claim::{Budget, Claimer, Claims};
use claim_fusion::ClaimFusion;
use delivery::Delivered;
use discovery::Discovery;
use grants::Grants;
use meter::{count_by_queue, meter};
pub use request::{BATCH_MAX, Delegated, PopAnswer, PopRequest, Popped, Scope, Sizes, TIMEOUT_MAX};
use shrinking::ends_by_group;
use skipping::Skipping;
use undelivered::{LeaseReturns, Undelivered};

/// The pop path of one broker.
#[derive(Clone, Debug)]
pub struct PopPath {
    /// The store.
    pub store: Store,
    /// Queue rows.
    pub queues: QueueDirectory,
    /// Group keys.
    pub groups: GroupDirectory,
    /// Ready partitions.
    pub ready: ReadyIndex,
    /// Told of every lease that was granted.
    pub grants: Grants,
    /// Chooses the sizes that pops leave open.
    pub autopilot: Autopilot,
    /// Queues by label.
    pub discovery: Discovery,
    /// What tenants are allowed.
    pub limits: Limits,
    /// Bounds of parked and claiming pops.
    pub parking: Parking,
    /// Claims of leasing pops.
    pub claim_fusion: ClaimFusion,
    /// Takes back leases whose clients left.
    pub lease_returns: LeaseReturns,
    /// Moves groups past messages that were replayed for another group.
    pub skipping: Skipping,
    /// Writes down leases on several partitions.
    pub lease_lists: lease_lists::LeaseLists,
    /// Reads of what was claimed.
    pub reads: Reads,
    /// What answers take.
    pub memory: Memory,
    /// What happened to each queue.
    pub activity: Arc<Activity>,
    /// `autoAck` pops that claim at the same time: those that may begin.
    pub claims: Arc<Semaphore>,
    /// How many that are at most.
    pub claims_max: usize,
    /// Fires when parked pops are to be answered.
    pub stop: CancellationToken,
    /// Where a named group starts that says nothing itself.
    pub subscription_default: SubscriptionMode,
}

/// What one look found to wait for.
pub(super) struct Miss {
    policy: Policy,
    groups: Vec<Arc<ReadyGroup>>,
    keys: Vec<WakeKey>,
    feed: Option<Arc<Feed>>,
    again_after: Option<Duration>,
}

/// What one look came to.
pub(super) enum Attempt {
    Served(Popped),
    Nothing(Miss),
    /// The cached queue or group was out of date: the next attempt reads it again, and registers the group if need be.
    FirstContact,
    /// It found only messages for other groups, and moved past them. Messages for this group may follow.
    Skipped(Policy),
}

/// What came of the claims of one look.
pub(super) enum Served {
    Answer(PopAnswer),
    Nothing,
    /// See [`Attempt::Skipped`].
    Skipped,
}

/// Looks of one pop that may find its group deleted, one after the other.
const GONE_MAX: usize = 8;
/// How long one look goes on skipping messages for other groups.
const SKIPPING_MAX: Duration = Duration::from_secs(5);
/// How much older than its queue a message may seem, because the clock was set back.
const CLOCK_STEP: TimeDelta = TimeDelta::minutes(1);

impl PopPath {
    /// [`PopPath::advance`], counted once it is answered.
    pub async fn pop(&self, call: &mut PopCall) -> BrokerResult<Option<Popped>> {
        let popped = match self.advance(call).await {
            Ok(None) => return Ok(None),
            Ok(Some(popped)) => Ok(popped),
            Err(error) => Err(error),
        };
        meter().popped(&call.request, &popped);
        count_by_queue(&self.activity, &self.queues, &call.request, &popped);
        popped.map(Some)
    }

    /// Answers the pop (without messages at its deadline, or when the broker stops), or parks it: `None`, and [`PopCall::due`] says
    /// when to ask again.
    /// Dropping the call (the client hung up) parks, claims and leaks nothing; a claim already sent ends by expiry (I15).
    /// What a look needs lives in a box of its own, gone while the pop is parked.
    async fn advance(&self, call: &mut PopCall) -> BrokerResult<Option<Popped>> {
        if let Some(policy) = call.give_up() {
            return Ok(Some(Popped { policy, ..Popped::default() }));
        }
        let (is_first, woken) = call.begin_look();
        let looked = self.look(call, is_first).await;
        // Also after a failure: the next one would fail likewise. `ReadyIndex` comes back to it in a moment.
        if let Some(woken) = woken {
            woken.looked();
        }
        let mut miss = match looked? {
            Ok(popped) => return Ok(Some(popped)),
            Err(miss) => miss,
        };
        if !call.request.wait || Instant::now() >= call.deadline || self.stop.is_cancelled() {
            return Ok(Some(Popped { policy: miss.policy, ..Popped::default() }));
        }
        if call.place.is_none() {
            call.place = self.limits.of(call.request.scope.tenant()).map(|limited| limited.park()).transpose()?;
        }
        loop {
            let parked = self.parking.park(miss.groups, &self.ready, miss.keys, miss.feed)?;
            let mut again_after = miss.again_after;
            // A pop that waits by name was not listed while it looked: look once more now that it is.
            if parked.is_keyed() {
                let auto_ack = call.request.auto_ack;
                let look = self.look(call, false);
                let looked = tokio::select! {
                    biased;
                    looked = look => looked?,
                    // What it may have leased is given back; what it acknowledges must reach its client.
                    () = self.stop.cancelled(), if !auto_ack => {
                        return Ok(Some(Popped { policy: miss.policy, ..Popped::default() }));
                    }
                };
                match looked {
                    Ok(popped) => return Ok(Some(popped)),
                    Err(again) if !parked.waits_for(&again.keys) => {
                        // Its queue or partition was made or deleted between the two looks: other news concern it now.
                        miss = again;
                        continue;
                    }
                    Err(again) => again_after = again.again_after,
                }
            }
            call.park(parked, miss.policy, again_after, self.stop.clone());
            return Ok(None);
        }
    }

    /// One look, repeated if the group turns out to have been deleted, or has only skipped messages.
    async fn look(&self, call: &mut PopCall, is_first: bool) -> BrokerResult<Result<Popped, Miss>> {
        let (mut gone, mut skipping_since) = (0, None);
        while gone < GONE_MAX {
            match Box::pin(self.attempt(call, is_first)).await? {
                Attempt::Served(popped) => return Ok(Ok(popped)),
                Attempt::Nothing(miss) => return Ok(Err(miss)),
                Attempt::FirstContact => gone += 1,
                Attempt::Skipped(policy) => {
                    if skipping_since.get_or_insert_with(Instant::now).elapsed() > SKIPPING_MAX {
                        return Ok(Err(Miss { again_after: Some(Duration::ZERO), ..Miss::new(policy) }));
                    }
                }
            }
        }
        let group = &call.request.group;
        Err(BrokerError::Failed(format!(
            "group {group:?} or its queue was deleted repeatedly; the connection is still usable"
        )))
    }

    pub(super) fn forget_group(&self, group: GroupId) -> Attempt {
        self.groups.forget_groups(&[group]);
        self.ready.forget_group(group);
        Attempt::FirstContact
    }

    /// What this pop stores if it is its group's first. A pop of one partition decides conflation only if it declares it.
    pub(super) fn wanted(&self, request: &PopRequest) -> Registration {
        let undeclared = if matches!(request.scope, Scope::Partition(..)) { None } else { Some(false) };
        let start = request.subscription.start(&request.group, self.subscription_default);
        Registration { start, conflation: request.conflation.or(undeclared) }
    }

    async fn attempt(&self, call: &mut PopCall, is_first: bool) -> BrokerResult<Attempt> {
        let request = &call.request;
        let (name, partition) = match &request.scope {
            Scope::Labels(labels) => return self.attempt_labels(request, labels).await,
            Scope::Queue(name) => (name, None),
            Scope::Partition(name, partition) => (name, Some(partition)),
        };
        let mut wanted = self.wanted(request);
        // A pop that was already waiting when its queue was deleted does not bring the queue back.
        let queue = if is_first && partition.is_none() {
            Box::pin(self.find_or_create(name)).await?
        } else {
            Box::pin(self.queues.find_or_subscribe(name, &request.group, wanted)).await?
        };
        let Some(queue) = queue else {
            let policy = Policy { conflation: request.conflation == Some(true), conflict: false };
            return Ok(Attempt::Nothing(Miss { keys: vec![WakeKey::Queue(name.clone())], ..Miss::new(policy) }));
        };
        // The queue was deleted and created again before this waiting pop could subscribe to its name.
        if wanted.start == StartAt::End && call.registered_on.is_some_and(|earlier| earlier != queue.id) {
            wanted.start = StartAt::Timestamp(queue.created_at - CLOCK_STEP);
        }
        let Some(row) = self.groups.register(queue.id, &request.group, wanted).await? else {
            self.queues.forget(queue.called());
            return Ok(Attempt::FirstContact);
        };
        call.registered_on = Some(queue.id);
        match partition {
            Some(partition) => self.attempt_partition(request, queue, row, partition).await,
            None => self.attempt_queue(request, queue, row, call.deadline).await,
        }
    }

    async fn find_or_create(&self, name: &QueueName) -> BrokerResult<Option<Queue>> {
        if let Some(queue) = self.queues.find(name.borrow()).await? {
            return Ok(Some(queue));
        }
        if let Some(limited) = self.limits.of(name.tenant) {
            Box::pin(limited.make_queues(vec![&name.name])).await?;
        }
        Ok(Box::pin(self.queues.find_or_create(name.tenant, &[&name.name])).await?.remove(&name.name))
    }

    /// Wildcard: the ready partitions of one queue.
    async fn attempt_queue(
        &self,
        request: &PopRequest,
        mut queue: Queue,
        row: GroupRow,
        deadline: Instant,
    ) -> BrokerResult<Attempt> {
        let mut policy = Policy::default();
        policy.add(request.conflation, row.conflation);
        let group = self.ready.group(queue.id, row.id);
        let mut sizes = request.sizes;
        if queue.paused_at.is_some() {
            // Not in the group's list: what is ready there would wake it again and again.
            let keys = vec![WakeKey::Whole(queue.id)];
            let again_after = Some(claim::PAUSED_LOOK_EVERY);
            return Ok(Attempt::Nothing(Miss { keys, again_after, ..Miss::new(policy) }));
        }
        if !row.conflation {
            sizes = self.autopilot.sizes(request, &group);
            Box::pin(self.wait_for_more(request, sizes, &queue, &group, deadline)).await?;
        }
        if queue.options.min_pop_wait_time > 0 {
            // It may have been paused while the pop gathered.
            queue = Box::pin(self.queues.find_by_id(queue.id)).await?.unwrap_or(queue);
        }
        let _permit = self.permit(request).await?;
        let mut auto = Box::pin(self.begin(request)).await?;
        let widest = sizes.width(row.conflation);
        let worker = (widest > 1).then(|| self.store.ids().lease_on_many());
        let mut claims = Claims::default();
        let mut budget = Budget { messages: sizes.batch, partitions: widest };
        let claimer = self.claimer(request, &queue, worker, row.conflation);
        claimer.claim_ready(&queue, &group, &mut budget, &mut auto, &mut claims).await?;
        let gone = claims.gone;
        match Box::pin(self.serve(request, claims, auto, worker)).await? {
            Served::Skipped => Ok(Attempt::Skipped(policy)),
            Served::Answer(answer) => {
                let chosen = if row.conflation { None } else { self.autopilot.chosen(request, sizes, &group) };
                Ok(Attempt::Served(Popped { answer: Some(answer), policy, chosen }))
            }
            Served::Nothing => Ok(match gone {
                Some(group) => self.forget_group(group),
                None => Attempt::Nothing(Miss { groups: vec![group], ..Miss::new(policy) }),
            }),
        }
    }

    async fn attempt_partition(
        &self,
        request: &PopRequest,
        queue: Queue,
        row: GroupRow,
        name: &str,
    ) -> BrokerResult<Attempt> {
        let mut policy = Policy::default();
        policy.add(request.conflation, row.conflation);
        let Some(partition) = self.store.find_partition(queue.id, name).await? else {
            let keys = vec![WakeKey::Partition(queue.id, name.to_owned()), WakeKey::Whole(queue.id)];
            return Ok(Attempt::Nothing(Miss { keys, ..Miss::new(policy) }));
        };
        let group = row.id;
        let _permit = self.permit(request).await?;
        let claimer = self.claimer(request, &queue, None, row.conflation);
        let mut budget = Budget { messages: request.sizes.batch, partitions: 1 };
        let mut auto = Box::pin(self.begin(request)).await?;
        let mut claims = Claims::default();
        let again_after =
            claimer.claim_partition(&queue, group, partition, &mut budget, &mut auto, &mut claims).await?;
        let gone = claims.gone;
        match Box::pin(self.serve(request, claims, auto, None)).await? {
            Served::Skipped => Ok(Attempt::Skipped(policy)),
            Served::Answer(answer) => Ok(Attempt::Served(Popped { answer: Some(answer), policy, chosen: None })),
            Served::Nothing => {
                if let Some(group) = gone {
                    return Ok(self.forget_group(group));
                }
                let keys = vec![WakeKey::Known(partition), WakeKey::Whole(queue.id)];
                Ok(Attempt::Nothing(Miss { keys, again_after, ..Miss::new(policy) }))
            }
        }
    }

    /// The turn of an `autoAck` pop, which holds a connection from its claim to its commit.
    pub(super) async fn permit(&self, request: &PopRequest) -> BrokerResult<Option<OwnedSemaphorePermit>> {
        Ok(if request.auto_ack { Some(self.parking.claim_permit(&self.claims).await?) } else { None })
    }

    pub(super) async fn begin(&self, request: &PopRequest) -> BrokerResult<Option<AutoAckTx>> {
        Ok(if request.auto_ack { Some(self.store.begin_auto_ack().await?) } else { None })
    }

    pub(super) fn claimer<'a>(
        &'a self,
        request: &'a PopRequest,
        queue: &Queue,
        worker: Option<LeaseId>,
        conflating: bool,
    ) -> Claimer<'a> {
        Claimer {
            store: &self.store,
            fusion: &self.claim_fusion,
            ready: &self.ready,
            grants: &self.grants,
            group_name: &request.group,
            shared_worker: worker,
            lease_seconds: queues::lease_seconds(request.lease_seconds, &queue.options),
            conflating,
        }
    }

    /// Reads what was claimed and makes the answer. There is none if nothing was, or if retention took it meanwhile.
    pub(super) async fn serve(
        &self,
        request: &PopRequest,
        mut claims: Claims<'_>,
        mut auto: Option<AutoAckTx>,
        shared_worker: Option<LeaseId>,
    ) -> BrokerResult<Served> {
        if claims.spans.is_empty() {
            // Nothing depends on the commit: what was learned holds, or an `autoAck` pop would look again for ever.
            claims.settle();
            return Ok(Served::Nothing);
        }
        claims.drop_overtaken();
        let others = claims.isolate_suspect();
        if !others.is_empty() {
            Box::pin(self.lease_returns.give_back(&others)).await?;
        }
        let spans = delivery::spans(&claims.spans);
        let Segments { by_span, held, bytes } = self.reads.read(&spans, auto.as_mut()).await?;
        let mut delivered =
            delivery::deliver(std::mem::take(&mut claims.spans), by_span, &request.group, self.reads.bytes_max())?;
        let has_skipped = delivered.iter().any(|part| part.skipped.is_some());
        if has_skipped && self.skipping.shorten_conflating(&mut delivered, &request.group).await? {
            claims.spans = delivered.into_iter().map(|part| part.span).collect();
            drop(held);
            return Box::pin(self.serve(request, claims, auto, shared_worker)).await;
        }
        // Before anything is committed that would be lost with the answer.
        let bytes = bytes + delivery::answer_bytes(&delivered, &request.group);
        let held = match held {
            Some(held) => self.memory.cover(held, Purpose::Request, bytes).await?,
            None => self.memory.take(Purpose::Request, bytes).await?,
        };
        match auto {
            None => {
                self.skipping.skip(&delivered).await?;
                self.shrink_leases(&delivered).await?;
            }
            Some(mut tx) => {
                for (group, ends) in ends_by_group(&delivered) {
                    tx.shrink(group, &ends).await?;
                }
                tx.commit().await?;
                // The messages are acknowledged, so the pop must not fail any more.
                if let Err(error) = self.skipping.skip(&delivered).await {
                    tracing::warn!(%error, "could not skip a message that was replayed for another group; will retry");
                }
                claims.settle();
                for part in delivered.iter().filter(|d| d.shrunk().is_some()) {
                    self.ready.mark(part.span.queue.id, part.span.claimed.partition);
                }
            }
        }
        delivered.retain(|part| part.end.is_some());
        let Some(first) = delivered.first() else {
            return Ok(if has_skipped { Served::Skipped } else { Served::Nothing });
        };
        if request.auto_ack {
            return Ok(Served::Answer(PopAnswer { lease: None, delivered, leases: Undelivered::default(), held }));
        }
        let lease = shared_worker.unwrap_or(first.span.claimed.worker);
        let seconds_of = |part: &Delivered| queues::lease_seconds(request.lease_seconds, &part.span.queue.options);
        if shared_worker.is_some() {
            let partitions: Vec<PartitionId> = delivered.iter().map(|d| d.span.claimed.partition).collect();
            // Queues may differ: it can be extended for as long as one of its partitions is leased.
            let seconds = delivered.iter().map(seconds_of).max().unwrap_or_default();
            self.lease_lists.record(LeaseList { lease, partitions, seconds }).await?;
        }
        let group: Arc<str> = request.group.as_str().into();
        for part in &delivered {
            self.grants.granted(&group, part, Duration::from_secs(seconds_of(part) as u64));
        }
        let leases = std::mem::take(&mut claims.leases);
        Ok(Served::Answer(PopAnswer { lease: Some(lease), delivered, leases, held }))
    }

    /// `minPopWaitTime` applies to waiting pops of several messages.
    async fn wait_for_more(
        &self,
        request: &PopRequest,
        sizes: Sizes,
        queue: &Queue,
        group: &Arc<ReadyGroup>,
        deadline: Instant,
    ) -> BrokerResult<()> {
        let wait = Duration::from_millis(u64::try_from(queue.options.min_pop_wait_time).unwrap_or(0));
        if wait.is_zero() || !request.wait || sizes.batch <= 1 {
            return Ok(());
        }
        let wanted = Wanted {
            batch: sizes.batch,
            partitions: sizes.width(false),
            delay_seconds: queue.options.delayed_processing,
            until: deadline.min(Instant::now() + wait),
        };
        let waited = gathering::gather(&self.store, &self.ready, group, wanted, &self.stop).await?;
        waited.into_iter().for_each(|waited| meter().fill_waited(waited));
        Ok(())
    }
}

impl Miss {
    fn new(policy: Policy) -> Miss {
        Miss { policy, groups: Vec::new(), keys: Vec::new(), feed: None, again_after: None }
    }

    /// Nothing in the queues of a label.
    pub(super) fn on_feed(policy: Policy, feed: Arc<Feed>) -> Miss {
        Miss { feed: Some(feed), ..Miss::new(policy) }
    }
}
