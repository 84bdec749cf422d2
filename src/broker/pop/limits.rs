//! How much a pop may take. It has its own [`Budget`], and shares with the group's other pops what `maxConcurrency` and
//! `maxMessagesPerSecond` leave to the group ([`Allowances`]).
//!
//! The pops of a group are served in rounds, so that they share statements and do not compete for the same allowance. A
//! round reads the allowance, gives each pop a share, waits until the pops have leased, and records their leases. If
//! another broker has used the allowance meanwhile, the pops release their leases. No database lock is held between
//! these steps, and acks cost nothing extra.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::delivery::ClaimedSpan;
use super::request::PopRequest;
use crate::broker::autopilot::Autopilot;
use crate::broker::catalog::queues::Queue;
use crate::broker::concurrency::detached::Detached;
use crate::broker::concurrency::lock_timeout::with_lock_timeout;
use crate::broker::error::{BrokerError, BrokerResult};
use crate::broker::ready::{ReadyGroup, ReadyIndex};
use crate::ids::{GroupId, LeaseId, PartitionId};
use crate::pinning;
use crate::store::cursors::claims::allowances::Allowance;
use crate::store::{Store, StoreError};

/// How often a group at `maxConcurrency` is checked. An ack ends the wait earlier, but an expiry does not.
const FULL_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The shortest wait for `maxMessagesPerSecond`, so that a high rate is delivered in batches.
pub(super) const RATE_WAIT_MIN: Duration = Duration::from_millis(20);

/// Sending fails only if the client has disconnected, which is harmless.
type Reply<T> = oneshot::Sender<Result<T, Arc<StoreError>>>;
/// A group, and the database generation in which its id is valid.
type Key = (GroupId, Option<u64>);

/// The number of messages and partitions that a pop may still take.
#[derive(Clone, Copy, Debug)]
pub struct Budget {
    pub messages: i64,
    pub partitions: i64,
}

impl Budget {
    /// Returns what a pop may take from one queue. The autopilot chooses nothing for a group with conflation.
    pub(super) fn of(
        request: &PopRequest,
        autopilot: &Autopilot,
        queue: &Queue,
        group: &ReadyGroup,
        conflating: bool,
    ) -> Budget {
        let sizes = if conflating { request.sizes } else { request.sizes_with(autopilot, queue, group) };
        let partitions = if request.scope.partition().is_some() { 1 } else { sizes.width(conflating) };
        Budget { messages: sizes.batch, partitions }
    }

    pub fn is_spent(&self) -> bool {
        self.messages <= 0 || self.partitions <= 0
    }

    pub(super) fn spend(&mut self, span: &ClaimedSpan) {
        self.messages -= span.message_count();
        self.partitions -= 1;
        if span.claimed.is_suspect {
            self.messages = 0;
        }
    }
}

/// Clones share the same state.
#[derive(Clone, Debug)]
pub struct Allowances {
    store: Store,
    ready: ReadyIndex,
    /// The pops that wait for the next round. A group has an entry for as long as a task runs its rounds.
    waiting: Arc<Mutex<HashMap<Key, Vec<Request>>>>,
}

#[derive(Debug)]
struct Request {
    queue: Queue,
    group: Arc<ReadyGroup>,
    wanted: Budget,
    reply: Reply<Option<Share>>,
}

impl Request {
    /// The most slots of `maxConcurrency` that the pop can use.
    fn slots(&self) -> i64 {
        let Budget { messages, partitions } = self.wanted;
        if self.queue.options.ordered { partitions.min(messages) } else { messages }
    }
}

/// What one pop may lease. Its round waits until the share is spent or dropped.
#[derive(Debug)]
pub(super) struct Share {
    pub(super) budget: Budget,
    report: oneshot::Sender<Spending>,
}

#[derive(Debug)]
struct Spending {
    leases: Vec<(PartitionId, LeaseId)>,
    messages: i64,
    reply: Reply<Allowance>,
}

impl Share {
    /// Records what the pop has leased, and returns what is left. If that is exceeded, the pop must release its leases.
    pub(super) async fn spend(self, leases: Vec<(PartitionId, LeaseId)>, messages: i64) -> BrokerResult<Allowance> {
        let (reply, receiver) = oneshot::channel();
        let _ = self.report.send(Spending { leases, messages, reply });
        receive(receiver).await
    }
}

async fn receive<T>(receiver: oneshot::Receiver<Result<T, Arc<StoreError>>>) -> BrokerResult<T> {
    let lost = |_| BrokerError::Failed("the limit check ended without a result; the connection is still usable".into());
    Ok(with_lock_timeout(receiver).await?.map_err(lost)??)
}

impl Allowances {
    pub fn new(store: &Store, ready: &ReadyIndex) -> Allowances {
        Allowances { store: store.clone(), ready: ready.clone(), waiting: Arc::default() }
    }

    /// Waits for a share of at most `wanted`. Returns `None` if the group has no messages or is at a limit.
    pub(super) async fn share(
        &self,
        queue: &Queue,
        group: &Arc<ReadyGroup>,
        wanted: Budget,
    ) -> BrokerResult<Option<Share>> {
        let (reply, receiver) = oneshot::channel();
        let (key, mut is_first) = ((group.id, pinning::pinned()), false);
        let request = Request { queue: queue.clone(), group: group.clone(), wanted, reply };
        let create = || {
            is_first = true;
            Vec::new()
        };
        self.waiting.lock().entry(key).or_insert_with(create).push(request);
        if is_first {
            drop(Detached::new(self.clone().run_rounds(key)));
        }
        receive(receiver).await
    }

    async fn run_rounds(self, key: Key) {
        let mut requests = Vec::new();
        loop {
            {
                let mut waiting = self.waiting.lock();
                requests.append(waiting.entry(key).or_default());
                if requests.is_empty() {
                    waiting.remove(&key);
                    return;
                }
            }
            // A panic fails only the pops of its round.
            requests = Detached::new(self.clone().round(key.0, requests)).await.unwrap_or_default();
        }
    }

    /// Returns the requests for which the other shares have left nothing.
    async fn round(self, group: GroupId, mut requests: Vec<Request>) -> Vec<Request> {
        let is_idle = |state: &ReadyGroup| state.is_scanned() && state.supply_and_demand().0 == 0;
        for request in requests.extract_if(.., |request| request.reply.is_closed() || is_idle(&request.group)) {
            let _ = request.reply.send(Ok(None));
        }
        let Some(queue) = requests.last().map(|request| request.queue.clone()) else { return requests };
        let slots = requests.iter().map(Request::slots).fold(0, i64::saturating_add);
        let mut left = match self.store.spend_allowance(group, &queue.options, &[], 0, slots).await.map_err(Arc::new) {
            Ok(allowance) => allowance,
            Err(error) => {
                requests.into_iter().for_each(|request| drop(request.reply.send(Err(error.clone()))));
                return Vec::new();
            }
        };
        let (mut reports, mut unserved) = (Vec::new(), Vec::new());
        for request in requests {
            match time_to_wait(left, &queue) {
                None => {
                    let (report, receiver) = oneshot::channel();
                    let budget = reserve(&mut left, request.wanted, request.queue.options.ordered);
                    let _ = request.reply.send(Ok(Some(Share { budget, report })));
                    reports.push(receiver);
                }
                Some(wait) if reports.is_empty() => {
                    self.ready.close_gate(&request.group, wait);
                    let _ = request.reply.send(Ok(None));
                }
                Some(_) => unserved.push(request),
            }
        }
        self.record(group, &queue, reports).await;
        unserved
    }

    async fn record(&self, group: GroupId, queue: &Queue, reports: Vec<oneshot::Receiver<Spending>>) {
        let mut spendings = Vec::new();
        for report in reports {
            spendings.extend(report.await);
        }
        if spendings.is_empty() {
            return;
        }
        let leases: Vec<_> = spendings.iter().flat_map(|spending| &spending.leases).copied().collect();
        let messages = spendings.iter().map(|spending| spending.messages).sum();
        let left = self.store.spend_allowance(group, &queue.options, &leases, messages, 0).await.map_err(Arc::new);
        let has_spent_tokens = left.as_ref().is_ok_and(|left| left.tokens_left.is_some() && !left.is_exceeded());
        let mut unused = 0;
        for Spending { messages, reply, .. } in spendings {
            if reply.send(left.clone()).is_err() && has_spent_tokens {
                unused += messages;
            }
        }
        if unused > 0
            && let Err(error) = self.store.refund_tokens(group, unused).await
        {
            tracing::debug!(%error, "could not return the tokens of a disconnected client");
        }
    }
}

/// Returns `None` if the allowance has room for a message.
fn time_to_wait(left: Allowance, queue: &Queue) -> Option<Duration> {
    if let Some(tokens) = left.tokens_left.filter(|tokens| *tokens < 1.0) {
        let seconds = (1.0 - tokens) / f64::from(queue.options.max_messages_per_second);
        return Some(Duration::try_from_secs_f64(seconds).unwrap_or_default().max(RATE_WAIT_MIN));
    }
    left.slots_left.is_some_and(|slots| slots < 1).then_some(FULL_POLL_INTERVAL)
}

/// Reduces `budget` to what is left, and deducts it.
fn reserve(left: &mut Allowance, mut budget: Budget, is_ordered: bool) -> Budget {
    if let Some(tokens) = &mut left.tokens_left {
        budget.messages = budget.messages.min(*tokens as i64);
        *tokens -= budget.messages as f64;
    }
    if let Some(slots) = &mut left.slots_left {
        let messages = budget.messages;
        let counted = if is_ordered { &mut budget.partitions } else { &mut budget.messages };
        *counted = (*counted).min(*slots).min(messages);
        *slots -= (*counted).max(0);
    }
    budget
}
