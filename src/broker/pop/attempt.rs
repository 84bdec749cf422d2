//! Runs one attempt of a pop from a named queue. An attempt finds the consumer group, leases partitions, and reads
//! their messages. On the group's first pop, it also registers the group on the queue.
//!
//! [`PopPath::attempt`] contains the common case. The rare cases are in `detours.rs`. Their futures are boxed so that
//! they do not enlarge the future of every pop.

use std::time::{Duration, Instant};

use super::call::PopCall;
use super::claim::{self, Budget, Claimer};
use super::hand_over::{self, HandedLease};
use super::response::Served;
use super::source::Source;
use super::unordered::conflation_refused;
use super::{Attempt, EmptyPoll, Leaser, PopPath, PopRequest, Popped, Scope, Sizes};
use crate::broker::catalog::groups::{Policy, Subscriber};
use crate::broker::catalog::queues::{self, Queue};
use crate::broker::error::BrokerResult;
use crate::broker::ready::{ReadyGroup, WakeKey};
use crate::ids::{GroupId, LeaseId};
use crate::store::catalog::groups::Registration;

/// How often a long poll tries again during the group's first scan, so that a failed scan is resumed.
const SCAN_POLL_INTERVAL: Duration = Duration::from_secs(2);

impl PopPath {
    pub(super) async fn attempt(
        &self,
        call: &mut PopCall,
        is_first: bool,
        handed: Option<Box<HandedLease>>,
    ) -> BrokerResult<Attempt> {
        let request = &call.request;
        let (name, partition) = match &request.scope {
            Scope::Labels(labels) => return Box::pin(self.attempt_labels(request, labels, call.deadline)).await,
            Scope::Queue(name) => (name, None),
            Scope::Partition(name, partition) => (name, Some(partition)),
        };
        let removals = self.ready.removals();
        let queue = match self.queues.cached_named(name.borrow()) {
            Some(queue) => Some(queue),
            None if request.receive.is_some() => Box::pin(self.queues.find(name.borrow())).await?,
            // Only the first attempt may create the queue, so that a waiting pop does not re-create a deleted queue.
            None => Box::pin(self.read_queue(request, name, is_first && partition.is_none())).await?,
        };
        if request.receive.is_some()
            && queue.as_ref().is_none_or(|queue| queue.options.ordered || queue.profile.0.is_none())
        {
            return Ok(Attempt::Served(Popped::default()));
        }
        let Some(mut queue) = queue else {
            call.has_missed_queue = true;
            let policy = Policy { conflation: request.conflation == Some(true), conflict: false };
            let keys = vec![WakeKey::Queue(name.clone())];
            return Ok(Attempt::Nothing(EmptyPoll { keys, policy, ..EmptyPoll::default() }));
        };
        if !queue.options.ordered && request.conflation == Some(true) {
            return Err(conflation_refused(&queue));
        }
        let Some(row) = self.groups.register(queue.id, &request.group, self.wanted_on(call, &queue)).await? else {
            self.queues.forget(queue.qualified_name());
            return Ok(Attempt::StaleCache);
        };
        call.registered_on = Some(queue.id);
        if queue.options.group_expiry_seconds > 0 {
            Box::pin(self.groups.record_use(row.id, queue.options.group_expiry_seconds)).await?;
        }

        let mut policy = Policy::default();
        policy.add(request.conflation, row.conflation);
        if queue.is_paused_for(&request.group) {
            // Delivery is paused, so wait only for queue-wide events such as a resume. Waiting on the consumer group
            // would wake this pop for every partition that has messages.
            let keys = vec![WakeKey::Options(queue.id), WakeKey::Member(row.id)];
            let again_after = Some(claim::PAUSED_POLL_INTERVAL);
            return Ok(Attempt::Nothing(EmptyPoll { keys, again_after, policy, ..EmptyPoll::default() }));
        }
        let group = if let Some(name) = partition {
            let Some(id) = Box::pin(self.partitions.find(queue.id, name)).await? else {
                let keys =
                    vec![WakeKey::Partition(queue.id, name.clone()), WakeKey::Whole(queue.id), WakeKey::Member(row.id)];
                return Ok(Attempt::Nothing(EmptyPoll { keys, policy, ..EmptyPoll::default() }));
            };
            let is_last = !request.wait || Instant::now() >= call.deadline;
            // On an unordered queue, pops that share a state also share a statement, and never hide messages from each other.
            if is_last && queue.options.ordered {
                ReadyGroup::private(queue.id, row.id, id)
            } else {
                self.ready.partition(queue.id, row.id, id, is_first || is_last)
            }
        } else {
            self.ready.group(queue.id, row.id)
        };
        if !request.wait && self.ready.has_peers() {
            group.recall_deferred();
        }
        let is_named = partition.is_some();
        let again_after = (is_named && self.ready.removals() != removals).then_some(Duration::ZERO);
        let sizes = if row.conflation { request.sizes } else { self.autopilot.sizes(request, &queue, &group) };
        let sizes = if is_named { Sizes { partitions: Some(1), ..sizes } } else { sizes };
        if queue.options.min_pop_wait_time > 0 && !is_named {
            if !row.conflation {
                Box::pin(self.wait_for_more(request, sizes, &queue, &group, call.deadline)).await?;
            }
            // Reload the queue, because it may have been paused during `minPopWaitTime`.
            queue = Box::pin(self.queues.find_by_id(queue.id)).await?.unwrap_or(queue);
        }

        let handed = handed.and_then(|lease| lease.into_claims(&queue, &row));
        let (is_handed, widest) = (handed.is_some(), sizes.width(row.conflation));
        let is_paced = !row.conflation && self.autopilot.chooses_batch(request);
        let lease_id = (!is_handed && widest > 1).then(|| self.store.ids().lease_on_many().paced_if(is_paced));
        let mut claims = handed.unwrap_or_default();
        let claimer = self.leaser.claimer(request, &queue, lease_id, row.conflation);
        if !is_handed {
            claims.deadline.timeout = request.wait.then_some(call.deadline);
            let mut budget = Budget { messages: sizes.batch, partitions: widest };
            if queue.is_plain_for(&request.group) {
                claimer.claim_ready(&queue, &group, &mut budget, &mut claims).await?;
            } else {
                let source = Source { request, queue: &queue, group: &group };
                Box::pin(self.leaser.claim_within_limits(source, &claimer, &mut budget, &mut claims)).await?;
            }
        }

        let gone = claims.gone;
        Ok(match (self.deliverer.serve(request, claims, lease_id).await?, gone) {
            (Served::Messages(answer), _) => {
                let chosen = if row.conflation { None } else { self.autopilot.chosen(request, sizes, &group) };
                Attempt::Served(Popped { delivery: Some(answer), policy, chosen })
            }
            (Served::Skipped, _) => Attempt::Skipped(policy),
            (Served::Nothing, Some(group)) => self.forget_groups(request, &[group]),
            (Served::Nothing, None) => {
                let terms = if is_named { None } else { hand_over::terms(request, &queue, &row, sizes, is_paced) };
                let again_after = again_after.or((!group.is_scanned()).then_some(SCAN_POLL_INTERVAL));
                Attempt::Nothing(EmptyPoll { groups: vec![group], terms, again_after, policy, ..EmptyPoll::default() })
            }
        })
    }

    /// Forgets groups that the pop found deleted. Each call scans the caches, so pass all of them at once.
    pub(super) fn forget_groups(&self, request: &PopRequest, gone: &[GroupId]) -> Attempt {
        self.groups.forget_groups(gone);
        self.groups.forget_subscriptions_of(Subscriber::of(request.scope.tenant(), &request.group));
        gone.iter().for_each(|group| self.ready.forget_group(*group));
        Attempt::StaleCache
    }

    /// Returns the settings to store for a new consumer group: its start position, and whether it receives only the
    /// newest message of each partition (conflation). Conflation is off by default. A pop of one named partition
    /// applies no default, so that a later pop can decide.
    pub(super) fn wanted(&self, request: &PopRequest) -> Registration {
        let undeclared = if matches!(request.scope, Scope::Partition(..)) { None } else { Some(false) };
        let start = request.subscription.start(&request.group, self.subscription_default);
        Registration { start, conflation: request.conflation.or(undeclared) }
    }
}

impl Leaser {
    pub(super) fn claimer<'a>(
        &'a self,
        request: &'a PopRequest,
        queue: &Queue,
        lease_id: Option<LeaseId>,
        conflating: bool,
    ) -> Claimer<'a> {
        Claimer {
            store: &self.store,
            fusion: &self.claim_fusion,
            ready: &self.ready,
            grants: &self.grants,
            group_name: &request.group,
            shared_lease_id: lease_id,
            is_paced: !conflating && self.autopilot.chooses_batch(request),
            lease_seconds: queues::lease_seconds(request.lease_seconds, &queue.options),
            is_auto_ack: request.auto_ack,
            conflating,
            by_label: matches!(request.scope, Scope::Labels(_)),
        }
    }
}
