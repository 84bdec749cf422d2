//! The pop path. This file repeats a pop's attempts (`attempt.rs`), and makes it wait between them until something may be there.

mod attempt;
pub mod autopilot;
mod by_label;
pub mod call;
pub mod claim;
pub mod claim_fusion;
mod deadline;
pub mod delivery;
mod detours;
pub mod discovery;
pub mod grants;
mod guarded;
mod hand_over;
pub mod lease_lists;
pub mod meter;
pub mod request;
mod serve;
mod shrinking;
pub mod skipping;

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use crate::broker::ack::undelivered::LeaseReturns;
use crate::broker::catalog::groups::{GroupDirectory, Policy};
use crate::broker::catalog::queues::QueueDirectory;
use crate::broker::concurrency::memory::Memory;
use crate::broker::error::{BrokerError, BrokerResult};
use crate::broker::limits::Limits;
use crate::broker::messages::reads::Reads;
use crate::broker::ready::hand_over::LeaseTerms;
use crate::broker::ready::label_feed::Feed;
use crate::broker::ready::parking::Parking;
use crate::broker::ready::{ReadyGroup, ReadyIndex, WakeKey};
use crate::broker::statistics::counters::Activity;
use crate::config::SubscriptionMode;
use crate::store::Store;
pub use crate::store::catalog::labels::Labels;
use autopilot::Autopilot;
use call::PopCall;
use claim_fusion::ClaimFusion;
use discovery::Discovery;
use grants::Grants;
use hand_over::{HandedLease, ParkedPop};
use meter::{count_by_queue, meter};
pub use request::{BATCH_MAX, Delegated, PopAnswer, PopRequest, Popped, Scope, Sizes, TIMEOUT_MAX};
use skipping::Skipping;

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
    /// The lease that a push may take for the pop while it waits.
    terms: Option<LeaseTerms>,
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

/// Looks of one pop that may find its group deleted, one after the other.
const GONE_MAX: usize = 8;
/// How long one look goes on skipping messages for other groups.
const SKIPPING_MAX: Duration = Duration::from_secs(5);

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
        let (is_first, mut woken) = call.begin_look();
        let handed = woken.as_mut().and_then(ParkedPop::leave);
        let looked = self.look(call, is_first, handed).await;
        // Also after a failure: the next one would fail likewise. `ReadyIndex` comes back to it in a moment.
        if let Some(mut woken) = woken {
            woken.parked.looked();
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
            let parked = self.parking.park(miss.groups, &self.ready, miss.keys, miss.feed, miss.terms)?;
            let mut again_after = miss.again_after;
            // A pop that waits by name was not listed while it looked: look once more now that it is.
            if parked.is_keyed() {
                let auto_ack = call.request.auto_ack;
                let look = self.look(call, false, None);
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
            call.park(ParkedPop::new(parked, &self.lease_returns), miss.policy, again_after, self.stop.clone());
            return Ok(None);
        }
    }

    /// One look, repeated if the group turns out to have been deleted, or has only skipped messages.
    async fn look(
        &self,
        call: &mut PopCall,
        is_first: bool,
        mut handed: Option<Box<HandedLease>>,
    ) -> BrokerResult<Result<Popped, Miss>> {
        let (mut gone, mut skipping_since) = (0, None);
        while gone < GONE_MAX {
            match Box::pin(self.attempt(call, is_first, handed.take())).await? {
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
}

impl Miss {
    fn new(policy: Policy) -> Miss {
        Miss { policy, groups: Vec::new(), keys: Vec::new(), feed: None, again_after: None, terms: None }
    }

    /// Nothing in the queues of a label.
    pub(super) fn on_feed(policy: Policy, feed: Arc<Feed>) -> Miss {
        Miss { feed: Some(feed), ..Miss::new(policy) }
    }
}
