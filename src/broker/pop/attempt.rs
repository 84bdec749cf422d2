//! Runs one attempt of a pop from a named queue. An attempt finds the consumer group, leases partitions, and reads
//! their messages. On the group's first pop, it also registers the group on the queue.
//!
//! [`PopPath::attempt`] calls the steps in order. The futures of rare cases, such as those in `detours.rs`, are boxed so
//! that they do not enlarge the future of every pop.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::call::PopCall;
use super::claim::{Budget, Claimer, Claims};
use super::hand_over::{self, HandedLease};
use super::response::Served;
use super::source::Source;
use super::unordered::conflation_refused;
use super::{Attempt, EmptyPoll, Leaser, PopPath, PopRequest, Popped, Scope, Sizes};
use crate::broker::catalog::groups::{Policy, Subscriber};
use crate::broker::catalog::queues::Queue;
use crate::broker::error::BrokerResult;
use crate::broker::ready::LeaseTerms;
use crate::broker::ready::ReadyGroup;
use crate::broker::statistics::recent_pops::PopKey;
use crate::ids::{GroupId, LeaseId, PartitionId, QueueName};
use crate::store::catalog::groups::{GroupRow, Registration};

fn pop_key(request: &PopRequest) -> PopKey {
    match &request.scope {
        Scope::Queue(queue) | Scope::Partition(queue, _) => PopKey::of_queue(queue.tenant, &request.group, &queue.name),
        Scope::Labels(labels) => {
            let [namespace, task] = [&labels.namespace, &labels.task].map(|label| label.as_deref().unwrap_or_default());
            PopKey::of_labels(labels.tenant, &request.group, namespace, task)
        }
    }
}

impl PopPath {
    pub(super) async fn attempt(
        &self,
        call: &mut PopCall,
        is_first: bool,
        handed: Option<Box<HandedLease>>,
    ) -> BrokerResult<Attempt> {
        self.activity.recent_pops().record(pop_key(&call.request));
        let name = match &call.request.scope {
            Scope::Labels(labels) => return Box::pin(self.attempt_labels(&call.request, labels, call.deadline)).await,
            Scope::Queue(name) | Scope::Partition(name, _) => name,
        };
        let removals = self.ready.removals();
        let queue = self.find_queue(&call.request, name, is_first).await?;
        if is_receive_without_sqs_queue(&call.request, queue.as_ref()) {
            return Ok(Attempt::Served(Popped::default()));
        }
        let Some(mut queue) = queue else {
            call.has_missed_queue = true;
            return Ok(Attempt::Nothing(EmptyPoll::until_queue_exists(&call.request, name)));
        };
        let Some(row) = self.register_group(call, &queue).await? else { return Ok(Attempt::StaleCache) };

        let request = &call.request;
        let mut policy = Policy::default();
        policy.add(request.conflation, row.conflation);
        if request.declines(policy) {
            return Ok(Attempt::Served(Popped { policy, ..Popped::default() }));
        }
        if queue.is_paused_for(&request.group) {
            return Ok(Attempt::Nothing(EmptyPoll::until_resumed(queue.id, row.id, policy)));
        }
        let group = if let Some(name) = request.scope.partition() {
            let Some(partition) = Box::pin(self.partitions.find(queue.id, name)).await? else {
                return Ok(Attempt::Nothing(EmptyPoll::until_partition_exists(queue.id, name, row.id, policy)));
            };
            self.ready_partition(call, &queue, row.id, partition, is_first)
        } else {
            self.ready.group(queue.id, row.id)
        };
        if !request.wait && self.ready.has_peers() {
            group.recall_deferred();
        }
        let is_named = request.scope.partition().is_some();
        let again_after = (is_named && self.ready.removals() != removals).then_some(Duration::ZERO);
        let sizes = self.choose_sizes(request, &queue, &group, row.conflation);
        if queue.options.min_pop_wait_time > 0 && !is_named {
            queue = self.wait_for_batch(call, queue, &group, sizes, row.conflation).await?;
        }

        let claims = match handed.and_then(|lease| lease.into_claims(&queue, &row)) {
            Some(claims) => claims,
            None => self.lease(call, &queue, &group, sizes, row.conflation).await?,
        };
        let gone = claims.gone;
        Ok(match (self.deliverer.serve(request, claims).await?, gone) {
            (Served::Messages(delivery), _) => {
                let chosen = if row.conflation { None } else { self.autopilot.chosen(request, sizes, &group) };
                Attempt::Served(Popped { delivery: Some(delivery), policy, chosen, unfinished: None })
            }
            (Served::Skipped, _) => Attempt::Skipped(policy),
            (Served::Nothing, Some(group)) => self.forget_groups(request, &[group]),
            (Served::Nothing, None) => {
                let terms = self.hand_over_terms(request, &queue, &row, sizes);
                Attempt::Nothing(EmptyPoll::until_ready(group, terms, again_after, policy))
            }
        })
    }

    /// Finds the queue in the cache or the database. An SQS receive neither creates a missing queue nor subscribes to it.
    async fn find_queue(&self, request: &PopRequest, name: &QueueName, is_first: bool) -> BrokerResult<Option<Queue>> {
        if let Some(queue) = self.queues.cached_named(name.borrow()) {
            return Ok(Some(queue));
        }
        if request.receive.is_some() {
            return Box::pin(self.queues.find(name.borrow())).await;
        }
        // Only the first attempt may create the queue, so that a waiting pop does not re-create a deleted queue.
        let creates = is_first && request.scope.partition().is_none();
        Box::pin(self.read_queue(request, name, creates)).await
    }

    /// Finds the consumer group, and registers it on its first pop. Returns `None` if the cached queue was stale.
    async fn register_group(&self, call: &mut PopCall, queue: &Queue) -> BrokerResult<Option<GroupRow>> {
        if !queue.options.ordered && call.request.conflation == Some(true) {
            return Err(conflation_refused(queue));
        }
        if call.request.guards_start()
            && !queue.options.ordered
            && !self.groups.is_known_on(queue.id, &call.request.group)
        {
            Box::pin(self.check_start(&call.request)).await?;
        }
        let Some(row) = self.groups.register(queue.id, &call.request.group, self.wanted_on(call, queue)).await? else {
            self.queues.forget(queue.qualified_name());
            return Ok(None);
        };
        call.registered_on = Some(queue.id);
        if queue.options.group_expiry_seconds > 0 {
            Box::pin(self.groups.record_use(row.id, queue.options.group_expiry_seconds)).await?;
        }
        Ok(Some(row))
    }

    /// Returns the state of the ready index for a pop of one named partition.
    fn ready_partition(
        &self,
        call: &PopCall,
        queue: &Queue,
        group: GroupId,
        partition: PartitionId,
        is_first: bool,
    ) -> Arc<ReadyGroup> {
        let is_last = !call.request.wait || Instant::now() >= call.deadline;
        // On an unordered queue, pops that share a state also share a statement, and never hide messages from each other.
        if is_last && queue.options.ordered {
            ReadyGroup::private(queue.id, group, partition)
        } else {
            self.ready.partition(queue.id, group, partition, is_first || is_last)
        }
    }

    /// Returns how many messages and partitions the pop may take. Autopilot does not apply to a group with conflation.
    fn choose_sizes(&self, request: &PopRequest, queue: &Queue, group: &ReadyGroup, conflating: bool) -> Sizes {
        let sizes = if conflating { request.sizes } else { self.autopilot.sizes(request, queue, group) };
        if request.scope.partition().is_some() { Sizes { partitions: Some(1), ..sizes } } else { sizes }
    }

    /// Applies `minPopWaitTime`, and returns the queue as it is afterwards, because it may have been paused meanwhile.
    async fn wait_for_batch(
        &self,
        call: &PopCall,
        queue: Queue,
        group: &Arc<ReadyGroup>,
        sizes: Sizes,
        conflating: bool,
    ) -> BrokerResult<Queue> {
        if !conflating {
            Box::pin(self.wait_for_more(&call.request, sizes, &queue, group, call.deadline)).await?;
        }
        Ok(Box::pin(self.queues.find_by_id(queue.id)).await?.unwrap_or(queue))
    }

    /// Leases messages up to `sizes`.
    async fn lease(
        &self,
        call: &PopCall,
        queue: &Queue,
        group: &Arc<ReadyGroup>,
        sizes: Sizes,
        conflating: bool,
    ) -> BrokerResult<Claims> {
        let request = &call.request;
        let mut budget = Budget { messages: sizes.batch, partitions: sizes.width(conflating) };
        let is_paced = self.leaser.is_paced(request, conflating);
        let lease_id = (budget.partitions > 1)
            .then(|| self.store.ids().lease_on_many().paced_if(is_paced).detailed_if(request.wants_details));
        let claimer = self.leaser.claimer(request, queue, lease_id, conflating);
        let mut claims = Claims::default();
        claims.deadline.timeout = request.wait.then_some(call.deadline);
        if queue.is_plain_for(&request.group) {
            claimer.claim_ready(queue, group, &mut budget, &mut claims).await?;
        } else {
            let source = Source { request, queue, group };
            Box::pin(self.leaser.claim_within_limits(source, &claimer, &mut budget, &mut claims)).await?;
        }
        Ok(claims)
    }

    /// Describes the lease that a push may take for this pop while it waits. A pop of a named partition gets none.
    fn hand_over_terms(&self, request: &PopRequest, queue: &Queue, row: &GroupRow, sizes: Sizes) -> Option<LeaseTerms> {
        if request.scope.partition().is_some() {
            return None;
        }
        hand_over::terms(request, queue, row, sizes, self.leaser.is_paced(request, row.conflation))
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

/// Whether the pop is an SQS receive, and its queue is missing or is not an SQS queue.
fn is_receive_without_sqs_queue(request: &PopRequest, queue: Option<&Queue>) -> bool {
    request.receive.is_some() && queue.is_none_or(|queue| queue.options.ordered || queue.profile.0.is_none())
}

impl Leaser {
    /// Whether the broker chooses the size of the pop's batch.
    fn is_paced(&self, request: &PopRequest, conflating: bool) -> bool {
        !conflating && self.autopilot.chooses_batch(request)
    }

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
            is_paced: self.is_paced(request, conflating),
            lease_seconds: request.lease_seconds_on(&queue.options),
            fallback_deliveries_max: request.fallback_deliveries_max(&queue.options),
            is_detailed: request.wants_details,
            is_auto_ack: request.auto_ack,
            conflating,
            by_label: matches!(request.scope, Scope::Labels(_)),
        }
    }
}
