//! The pop path: leases partitions to a consumer and returns their messages.
//!
//! 1. `attempt.rs` finds the queue and the consumer group, and registers the group on its first pop.
//! 2. `claim.rs` picks partitions that may have messages, and `claim_fusion.rs` leases them ([`Leaser`]).
//! 3. `serve.rs` reads the leased messages and adds the leases to the lease registry ([`Deliverer`]).
//!
//! An `autoAck` pop takes the same steps, and then acknowledges its lease before it responds (`auto_ack.rs`).
//!
//! This file implements long polling. A pop that finds no messages waits without a database connection, and polls again
//! when a message is pushed, a lease is released or a deadline passes.

mod ack_hints;
pub mod allowances;
mod attempt;
pub mod auto_ack;
pub mod autopilot;
mod by_label;
pub mod call;
pub mod claim;
pub mod claim_fusion;
mod deadline;
pub mod delivery;
pub mod details;
mod detours;
pub mod discovery;
mod empty_polls;
pub mod follow_ups;
pub mod grants;
mod guarded;
mod hand_over;
mod limits;
pub mod meter;
mod new_groups;
pub mod partition_lookups;
mod refunds;
pub mod request;
mod response;
mod serve;
mod shrinking;
pub mod skipping;
mod source;
pub mod span;
mod undecryptable;
mod unfinished;
mod unordered;

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio_util::sync::CancellationToken;

use crate::broker::ack::undelivered::LeaseReturns;
use crate::broker::autopilot::batches::Pacing;
use crate::broker::catalog::groups::{GroupDirectory, Policy};
use crate::broker::catalog::queues::QueueDirectory;
use crate::broker::concurrency::memory::Memory;
use crate::broker::error::{BrokerError, BrokerResult};
use crate::broker::limits::Limits;
use crate::broker::messages::encryption::Encryption;
use crate::broker::messages::reads::Reads;
use crate::broker::ready::Feed;
use crate::broker::ready::LeaseTerms;
use crate::broker::ready::Parking;
use crate::broker::ready::{ReadyGroup, ReadyIndex, WakeKey};
use crate::broker::statistics::counters::Activity;
use crate::broker::unordered::Unordered;
use crate::broker::unordered::takes::Takes;
use crate::config::SubscriptionMode;
use crate::pinning;
use crate::store::Store;
pub use crate::store::catalog::labels::Labels;
use autopilot::Autopilot;
use call::PopCall;
use claim_fusion::ClaimFusion;
use discovery::Discovery;
use grants::Grants;
use hand_over::{HandedLease, ParkedPop};
use meter::{count_by_queue, meter};
pub use request::{BATCH_MAX, Delegated, PopRequest, ReceiveRules, Scope, Sizes, TIMEOUT_MAX, WorkerRules};
pub use response::{PopDelivery, Popped};
use skipping::Skipping;
pub use unfinished::Unfinished;
pub use unordered::Receiver;

/// The components that serve pops on one broker.
#[derive(Clone, Debug)]
pub struct PopPath {
    pub store: Store,
    pub queues: QueueDirectory,
    pub groups: GroupDirectory,
    pub partitions: partition_lookups::PartitionLookups,
    pub ready: ReadyIndex,
    /// Chooses the limits of pops that pass `autopilot=true`.
    pub autopilot: Autopilot,
    pub discovery: Discovery,
    pub limits: Limits,
    /// Limits the number of long polls.
    pub parking: Parking,
    pub auto_ack_lease: Arc<auto_ack::AutoAckLease>,
    pub leaser: Leaser,
    pub deliverer: Deliverer,
    pub pacing: Pacing,
    /// Releases the leases of clients that have disconnected.
    pub lease_returns: LeaseReturns,
    /// Collects the per-queue statistics.
    pub activity: Arc<Activity>,
    /// Is cancelled at shutdown, which makes all long polls return.
    pub stop: CancellationToken,
    /// Where a new consumer group starts reading if its pop does not specify a subscription mode.
    pub subscription_default: SubscriptionMode,
}

/// Leases messages for a pop whose queue and consumer group are known.
#[derive(Clone, Debug)]
pub struct Leaser {
    pub store: Store,
    pub queues: QueueDirectory,
    pub ready: ReadyIndex,
    pub autopilot: Autopilot,
    /// Leases the partitions of ordered queues.
    pub claim_fusion: ClaimFusion,
    /// Dead-letters the messages that have reached `maxDeliveries`.
    pub grants: Grants,
    /// Leases the messages of unordered queues.
    pub takes: Takes,
    pub receiver: Arc<dyn Receiver>,
    /// Enforces `maxConcurrency` and `maxMessagesPerSecond`.
    pub allowances: allowances::Allowances,
}

/// Reads the messages that a pop has leased, and builds its delivery.
#[derive(Clone, Debug)]
pub struct Deliverer {
    pub store: Store,
    pub ready: ReadyIndex,
    /// Reads the leased messages from the cache or the database.
    pub reads: Reads,
    pub encryption: Encryption,
    /// The memory budget for responses.
    pub memory: Memory,
    /// Adds granted leases to the lease registry, to speed up their acks.
    pub grants: Grants,
    pub setbacks: details::SetbackReads,
    pub follow_up_checks: follow_ups::FollowUpChecks,
    /// A dead letter can be replayed for only one consumer group. This moves the other groups' cursors past such
    /// messages.
    pub skipping: Skipping,
    /// Releases the leased partitions from which nothing is delivered.
    pub lease_returns: LeaseReturns,
    /// Releases the leased messages of unordered queues that are not delivered.
    pub unordered: Unordered,
}

/// Describes a poll that found no messages, and the events that should wake the pop if it waits.
#[derive(Default)]
pub(super) struct EmptyPoll {
    policy: Policy,
    groups: Vec<Arc<ReadyGroup>>,
    keys: Vec<WakeKey>,
    feed: Option<Arc<Feed>>,
    again_after: Option<Duration>,
    /// The terms of the lease that this pop wants. While the pop waits, a push can use them to lease new messages to
    /// the pop.
    terms: Option<LeaseTerms>,
}

/// The result of one attempt to lease messages.
pub(super) enum Attempt {
    Served(Popped),
    Nothing(EmptyPoll),
    /// The cached queue or group was stale. The next attempt reads it again, and registers the group if necessary.
    StaleCache,
    /// The attempt found only dead letters that were replayed for other consumer groups, and skipped them, or it
    /// lost the lease of an `autoAck` pop. More messages may follow.
    Skipped(Policy),
}

/// The result of checking once for messages, after any internal retries.
enum PollResult {
    Served(Popped),
    Empty(EmptyPoll),
}

/// A pop fails once this many attempts in one poll have found that its consumer group or queue was deleted.
const GONE_MAX: usize = 8;
/// A pop skips dead letters that were replayed for other consumer groups. After skipping for this long, it reports that
/// it found no messages.
const SKIPPING_MAX: Duration = Duration::from_secs(5);

impl PopPath {
    /// Calls [`PopPath::advance`], and counts the pop in the metrics and statistics once it has finished.
    pub async fn pop(&self, call: &mut PopCall) -> BrokerResult<Option<Popped>> {
        let mut popped = match self.advance(call).await {
            Ok(None) => return Ok(None),
            Ok(Some(popped)) => Ok(popped),
            Err(error) => Err(error),
        };
        if let Ok(Popped { delivery: Some(PopDelivery { lease: Some(lease), delivered, .. }), .. }) = &popped
            && lease.is_paced()
            && let Some(span) = delivered.first().map(|part| &part.span)
        {
            let parts = delivered.iter().filter_map(|part| Some((*part.hashes.last()?, part.hashes.len() as i64)));
            let seconds = call.request.lease_seconds_on(&span.queue.options).unsigned_abs();
            let is_repeat = delivered.iter().all(|part| part.span.claimed.attempt > 1);
            self.pacing.delivered(*lease, span.group, parts.collect(), Duration::from_secs(seconds), is_repeat);
        }
        if let Ok(Popped { delivery: Some(delivery), .. }) = &mut popped {
            ack_hints::add(&self.ready, &call.request, delivery);
        }
        meter().popped(&call.request, &popped);
        count_by_queue(&self.activity, &self.queues, &call.request, &popped);
        popped.map(Some)
    }

    /// Whether the pop must fail instead of waiting or reporting an empty queue, because other brokers may have stored
    /// messages of which this one cannot learn. Only pops with `details=true` do, because the consumers of Queen MQ's
    /// JavaScript client end on the error.
    pub(super) fn is_cut_off(&self, request: &PopRequest) -> bool {
        request.wants_details && self.store.generation().silence().is_outage()
    }

    /// Polls for messages. Returns `None` if the pop must wait, in which case the caller awaits [`PopCall::due`] and
    /// calls this again. At its deadline or at shutdown, the pop returns without messages.
    ///
    /// This is cancel safe: if the client disconnects, nothing leaks, and no lease outlasts its normal expiry
    /// (invariant I15). The state of an attempt is boxed, so that it uses no memory while the pop waits.
    async fn advance(&self, call: &mut PopCall) -> BrokerResult<Option<Popped>> {
        if let Some(policy) = call.end_wait_if_stopping() {
            return Ok(Some(Popped { policy, ..Popped::default() }));
        }
        let (is_first, mut woken) = call.begin_poll();
        if woken.is_some() && self.is_cut_off(&call.request) {
            return Err(BrokerError::CutOff);
        }
        let handed = woken.as_mut().and_then(ParkedPop::leave);
        let polled = self.poll(call, is_first, handed).await;
        // If this pop was woken, it consumes the wake-up even when the poll failed. Otherwise the wake-up would pass to
        // another waiting pop, which would fail too. A background task wakes the waiting pops again within half a
        // second.
        if let Some(mut woken) = woken {
            woken.parked.consume_wake_up();
        }
        let mut empty = match polled? {
            PollResult::Served(popped) => return Ok(Some(popped)),
            PollResult::Empty(_) if self.is_cut_off(&call.request) => return Err(BrokerError::CutOff),
            PollResult::Empty(empty) => empty,
        };
        if is_first && call.request.worker.reports_unfinished {
            call.unstored = Some(Box::pin(self.unstored(&call.request)).await?);
        }
        if !call.request.wait || Instant::now() >= call.deadline || self.stop.is_cancelled() {
            if undecryptable::must_fail(&call.request, &empty) {
                return Err(BrokerError::MissingKey);
            }
            let unfinished = match call.unstored {
                Some(unstored) => Some(Box::pin(self.unfinished(&call.request, unstored)).await?),
                None => None,
            };
            return Ok(Some(Popped { policy: empty.policy, unfinished, ..Popped::default() }));
        }
        if call.tenant_slot.is_none() {
            call.tenant_slot = self.limits.of(call.request.scope.tenant()).map(|limited| limited.park()).transpose()?;
        }
        loop {
            let parked = self.parking.park(empty.groups, &self.ready, empty.keys, empty.feed, empty.terms)?;
            let mut again_after = empty.again_after;
            // An event such as the creation of the queue may have happened before this pop joined the wait list. Poll
            // once more, so that the event is not missed.
            if parked.is_keyed() {
                let auto_ack = call.request.auto_ack;
                let poll = self.poll(call, false, None);
                let polled = tokio::select! {
                    biased;
                    polled = poll => polled?,
                    // At shutdown, abandon the poll, which releases its leases. An `autoAck` poll must finish instead,
                    // or its messages would be lost.
                    () = self.stop.cancelled(), if !auto_ack => {
                        return Ok(Some(Popped { policy: empty.policy, ..Popped::default() }));
                    }
                };
                match polled {
                    PollResult::Served(popped) => return Ok(Some(popped)),
                    PollResult::Empty(again) if !parked.waits_for(&again.keys) => {
                        // The queue or partition was created or deleted since the last poll. Register the pop again,
                        // because different events must now wake it.
                        empty = again;
                        continue;
                    }
                    PollResult::Empty(again) => again_after = again.again_after,
                }
            }
            call.park(ParkedPop::new(parked, &self.lease_returns), empty.policy, again_after, self.stop.clone());
            return Ok(None);
        }
    }

    /// Polls for messages once. It retries if the cached queue or consumer group was stale, or if it found only
    /// messages meant for other groups.
    async fn poll(
        &self,
        call: &mut PopCall,
        is_first: bool,
        mut handed: Option<Box<HandedLease>>,
    ) -> BrokerResult<PollResult> {
        let (mut gone, mut skipping_since, mut may_check) = (0, None, !call.request.wait);
        let auto_acking = call.request.auto_ack.then(|| (Instant::now(), self.parking.count_auto_ack()));
        while gone < GONE_MAX {
            if auto_acking.is_some() {
                call.request.lease_seconds = Some(self.auto_ack_lease.seconds());
            }
            let generation = self.store.generation().current();
            let attempt = Box::pin(pinning::scope(Some(generation), self.attempt(call, is_first, handed.take()))).await;
            // After a failover, the attempt's ids may belong to another queue, so start again from the names.
            // An `autoAck` pop that may have consumed messages must report that instead.
            if self.store.generation().current() != generation
                && !matches!(attempt, Ok(Attempt::Served(_)))
                && !(call.request.auto_ack && matches!(attempt, Err(BrokerError::OutcomeUnknown)))
            {
                continue;
            }
            match attempt? {
                Attempt::Served(popped) => return Ok(PollResult::Served(popped)),
                Attempt::Nothing(empty) => {
                    if !(std::mem::take(&mut may_check) && Box::pin(self.await_checks(&empty)).await?) {
                        return Ok(PollResult::Empty(empty));
                    }
                }
                Attempt::StaleCache => gone += 1,
                Attempt::Skipped(policy) => {
                    if let Some((since, _)) = &auto_acking {
                        self.auto_ack_lease.record_loss(since.elapsed());
                    }
                    if skipping_since.get_or_insert_with(Instant::now).elapsed() > SKIPPING_MAX {
                        let again_after = Some(Duration::ZERO);
                        return Ok(PollResult::Empty(EmptyPoll { policy, again_after, ..EmptyPoll::default() }));
                    }
                }
            }
        }
        let group = &call.request.group;
        Err(BrokerError::Failed(format!(
            "group {group:?} or its queue was deleted repeatedly; the connection is still usable"
        )))
    }
}
