//! Runs a pop from its request to its response.
//!
//! A pop *polls* once, or as a long poll again after each wait: when a message is pushed, a lease is released or a
//! deadline passes. A poll makes one *attempt*, or several if a cache was stale or its messages were not for this group.
//! An attempt finds the queue and the consumer group, and calls the [`Leaser`] and then the [`Deliverer`].

mod auto_ack;
mod call;
mod partition_lookups;
mod unfinished;

use std::sync::Arc;
use std::time::{Duration, Instant};

use chrono::TimeDelta;
use futures_util::FutureExt;
use tokio_util::sync::CancellationToken;

use super::by_label::{self, Discovery};
use super::claim::{Claims, Leaser, Source, check_conflation, check_filter_allowed, refuse_filter};
use super::deliver::{Deliverer, Served};
use super::delivery::ClaimedSpan;
use super::limits::Budget;
use super::meter::{count_by_queue, meter};
use super::request::{PopRequest, Scope};
use super::response::{Popped, Unfinished};
use crate::broker::ack::undelivered::LeaseReturns;
use crate::broker::activity::counters::Activity;
use crate::broker::activity::recent_pops::PopKey;
use crate::broker::autopilot::{Autopilot, Chosen};
use crate::broker::catalog::filter::FilterError;
use crate::broker::catalog::groups::{Group, GroupDirectory, Policy, Subscriber};
use crate::broker::catalog::queues::{Queue, QueueDirectory};
use crate::broker::error::{BrokerError, BrokerResult};
use crate::broker::limits::Limits;
use crate::broker::ready::Wanted;
use crate::broker::ready::{Parking, ReadyGroup, ReadyIndex, WakeKey};
use crate::config::SubscriptionMode;
use crate::ids::{GroupId, QUEUE_MODE_GROUP, QueueId, QueueName};
use crate::pinning;
use crate::store::Store;
use crate::store::catalog::groups::{Registration, StartAt};
use crate::store::catalog::labels::Labels;
pub use call::PopCall;
use call::{EmptyPoll, Waiting};
pub use partition_lookups::PartitionLookups;

/// A pop fails once this many attempts in one poll have found that its consumer group or queue was deleted.
const GONE_MAX: usize = 8;
/// A pop skips filtered messages, and dead letters that were replayed for other consumer groups. After skipping for this
/// long, it reports that it found no messages.
const SKIPPING_MAX: Duration = Duration::from_secs(5);
/// A long poll stops skipping filtered messages at its deadline, but not before this time.
const FILTERING_MIN: Duration = Duration::from_millis(100);
/// How often a long poll tries again during the group's first scan, so that a failed scan is resumed.
const SCAN_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// A margin for clock adjustments, which can give a message an earlier timestamp than its queue.
const CLOCK_STEP: TimeDelta = TimeDelta::minutes(1);

/// The components that serve pops on one broker.
#[derive(Clone, Debug)]
pub struct PopPath {
    pub store: Store,
    pub queues: QueueDirectory,
    pub groups: GroupDirectory,
    pub partitions: PartitionLookups,
    pub ready: ReadyIndex,
    /// Chooses the limits of pops that pass `autopilot=true`.
    pub autopilot: Autopilot,
    pub discovery: Arc<Discovery>,
    pub limits: Limits,
    /// Limits the number of long polls.
    pub parking: Parking,
    pub auto_ack_lease: Arc<auto_ack::AutoAckLease>,
    pub leaser: Leaser,
    pub deliverer: Deliverer,
    /// Releases the leases of clients that have disconnected.
    pub lease_returns: LeaseReturns,
    /// Collects the per-queue statistics.
    pub activity: Arc<Activity>,
    /// Is cancelled at shutdown, which makes all long polls return.
    pub stop: CancellationToken,
    /// Where a new consumer group starts reading if its pop does not specify a subscription mode.
    pub subscription_default: SubscriptionMode,
}

/// The result of one attempt to lease messages.
enum Attempt {
    Served(Popped),
    Nothing(EmptyPoll),
    /// The cached queue or group was stale. The next attempt reads it again, and registers the group if necessary.
    StaleCache,
    /// The attempt found only dead letters that were replayed for other consumer groups, and skipped them, or it
    /// lost the lease of an `autoAck` pop. More messages may follow.
    Skipped(Policy),
    /// The attempt has completed messages that do not match the group's filter. More messages may follow.
    Filtered(Policy),
}

impl Attempt {
    /// Waits for events of the queue instead of its messages.
    fn until(keys: Vec<WakeKey>, policy: Policy) -> Attempt {
        Attempt::Nothing(EmptyPoll { keys, policy, ..EmptyPoll::default() })
    }

    /// Waiting on the consumer group instead would wake the pop for every partition that has messages.
    fn until_resumed(queue: QueueId, group: GroupId, policy: Policy) -> Attempt {
        Attempt::until(vec![WakeKey::Options(queue), WakeKey::Member(group)], policy)
    }

    fn until_partition_exists(scope: &Scope, queue: QueueId, group: GroupId, policy: Policy) -> Attempt {
        let created = WakeKey::Partition(queue, scope.partition().unwrap_or_default().to_owned());
        Attempt::until(vec![created, WakeKey::Whole(queue), WakeKey::Member(group)], policy)
    }

    /// Responds immediately, even to a long poll.
    fn without_messages(policy: Policy) -> Attempt {
        Attempt::Served(Popped { policy, ..Popped::default() })
    }
}

/// The result of checking once for messages, after any internal retries.
enum PollResult {
    Served(Popped),
    Empty(EmptyPoll),
}

impl PopPath {
    /// Calls [`PopPath::advance`], and counts the pop in the metrics and statistics once it has finished.
    pub async fn pop(&self, call: &mut PopCall) -> BrokerResult<Option<Popped>> {
        let Some(popped) = self.advance(call).await.transpose() else { return Ok(None) };
        meter().popped(&call.request, &popped);
        count_by_queue(&self.activity, &self.queues, &call.request, &popped);
        popped.map(Some)
    }

    /// Polls for messages. Returns `None` if the pop must wait, in which case the caller awaits [`PopCall::due`] and
    /// calls this again. At its deadline or at shutdown, the pop returns without messages.
    ///
    /// This is cancel safe: if the client disconnects, nothing leaks, and no lease outlasts its normal expiry
    /// (invariant I15). The state of an attempt is boxed, so that it uses no memory while the pop waits.
    async fn advance(&self, call: &mut PopCall) -> BrokerResult<Option<Popped>> {
        // A woken pop keeps its entry in the wait list until the poll has ended.
        let (is_first, mut woken) = (!std::mem::replace(&mut call.has_polled, true), call.waiting.take());
        if let Some(waiting) = woken.as_ref().filter(|waiting| waiting.stop.is_cancelled()) {
            return Ok(Some(Popped { policy: waiting.policy, ..Popped::default() }));
        }
        if woken.is_some() && self.is_cut_off(&call.request) {
            return Err(BrokerError::CutOff);
        }
        let handed = woken.as_mut().and_then(Waiting::leave);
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
            call.unstored = Some(Box::pin(unfinished::unstored(&self.store, &call.request)).await?);
            let queues = Box::pin(self.queue_ids(&call.request.scope)).await?;
            call.has_staged_acks = Box::pin(self.store.has_staged_acks(&queues, &call.request.group)).await?;
        }
        if call.is_last_poll() || self.stop.is_cancelled() {
            return self.respond_empty(call, &empty).await.map(Some);
        }
        if call.tenant_slot.is_none() {
            call.tenant_slot = self.limits.of(call.request.scope.tenant()).map(|limited| limited.park()).transpose()?;
        }
        loop {
            let parked = self.parking.park(empty.groups, empty.keys, empty.feed, empty.terms)?;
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
            let until = again_after.map_or(call.deadline, |wait| call.deadline.min(Instant::now() + wait));
            let (returns, stop) = (self.lease_returns.clone(), self.stop.clone());
            call.waiting = Some(Waiting { parked, returns, policy: empty.policy, until, stop });
            return Ok(None);
        }
    }

    async fn respond_empty(&self, call: &PopCall, empty: &EmptyPoll) -> BrokerResult<Popped> {
        let request = &call.request;
        // The queue is not empty if this broker lacks the key of a message. As in `is_cut_off`, only pops with
        // `details=true` fail. A pop by label has no `groups` and never fails, because it also serves other queues.
        if request.wants_details && empty.groups.iter().any(|group| group.has_barred()) {
            return Err(BrokerError::MissingKey);
        }
        let mut unfinished = call.unstored.map(|found| if empty.has_unread { Unfinished::Arriving } else { found });
        if let Some(found) = &mut unfinished {
            // A worker ends if it is told that the rest is waiting, but an outstanding check may be about to release some.
            let is_checking = Box::pin(self.await_checks(empty)).now_or_never().is_none();
            let queues = Box::pin(self.queue_ids(&request.scope)).await?;
            *found =
                Box::pin(unfinished::add_stored(&self.store, &self.ready, &queues, &request.group, *found)).await?;
            if *found == Unfinished::Waiting && (is_checking || call.has_staged_acks) {
                *found = Unfinished::Arriving;
            }
        }
        Ok(Popped { policy: empty.policy, unfinished, ..Popped::default() })
    }

    /// Polls for messages once. It retries if the cached queue or consumer group was stale, or if it found only
    /// messages meant for other groups.
    async fn poll(
        &self,
        call: &mut PopCall,
        is_first: bool,
        mut handed: Option<Box<Claims>>,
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
                Attempt::Filtered(policy) => {
                    let is_due = call.request.wait && call.is_last_poll() || self.stop.is_cancelled();
                    let time_max = if is_due { FILTERING_MIN } else { SKIPPING_MAX };
                    if skipping_since.get_or_insert_with(Instant::now).elapsed() > time_max {
                        let again_after = Some(Duration::ZERO);
                        let empty = EmptyPoll { policy, again_after, has_unread: true, ..EmptyPoll::default() };
                        return Ok(PollResult::Empty(empty));
                    }
                }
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

    /// `handed` is the lease that a push has taken for the pop while it waited.
    async fn attempt(&self, call: &mut PopCall, is_first: bool, handed: Option<Box<Claims>>) -> BrokerResult<Attempt> {
        self.activity.recent_pops().record(pop_key(&call.request));
        let name = match &call.request.scope {
            Scope::Labels(labels) => return Box::pin(self.attempt_labels(call, labels)).await,
            Scope::Queue(name) | Scope::Partition(name, _) => name,
        };
        let removals = self.ready.removals();
        let Some(mut queue) = self.find_queue(&call.request, name, is_first).await? else {
            return Ok(without_queue(name.clone(), call));
        };
        let Some(Group { row, filter }) = self.register_group(call, &queue).await? else {
            return Ok(Attempt::StaleCache);
        };
        let (request, policy) = (&call.request, Policy::of(call.request.conflation, row.conflation));
        if request.declines(policy) {
            return Ok(Attempt::without_messages(policy));
        }
        if queue.is_paused_for(&request.group) {
            return Ok(Attempt::until_resumed(queue.id, row.id, policy));
        }
        let Some(group) = self.ready_group(call, &queue, row.id, is_first).await? else {
            return Ok(Attempt::until_partition_exists(&request.scope, queue.id, row.id, policy));
        };
        let again_after = self.retry_interval(request, removals);
        let budget = Budget::of(request, &self.autopilot, &queue, &group, row.conflation);
        if queue.options.min_pop_wait_time > 0 && request.scope.partition().is_none() {
            queue = Box::pin(self.wait_for_batch(call, queue, &group, budget, row.conflation)).await?;
        }

        let source = Source {
            request,
            queue: &queue,
            group: &group,
            conflating: row.conflation,
            filter: filter.as_ref(),
            shared_lease: None,
        };
        let claims = self.lease(source, budget, call.timeout(), handed).await?;
        let gone = claims.gone;
        Ok(match (self.deliverer.serve(request, claims).await?, gone) {
            (Served::Messages(delivery), _) => {
                let chosen = self.chosen(source, budget);
                Attempt::Served(Popped { delivery: Some(delivery), policy, chosen, unfinished: None })
            }
            (Served::Skipped, _) => Attempt::Skipped(policy),
            (Served::Filtered, _) => Attempt::Filtered(policy),
            (Served::Outdated(group), _) | (Served::Nothing, Some(group)) => self.forget_groups(request, &[group]),
            (Served::Nothing, None) => {
                let terms = self.leaser.hand_over_terms(source, budget);
                let again_after = again_after.or((!group.is_scanned()).then_some(SCAN_POLL_INTERVAL));
                Attempt::Nothing(EmptyPoll { groups: vec![group], terms, again_after, policy, ..EmptyPoll::default() })
            }
        })
    }

    /// A pop of a named partition must look it up again, instead of waiting, if any partition was removed since the ready
    /// index counted `removals`.
    fn retry_interval(&self, request: &PopRequest, removals: u64) -> Option<Duration> {
        (request.scope.partition().is_some() && self.ready.removals() != removals).then_some(Duration::ZERO)
    }

    /// Returns the limits that the response reports as the autopilot's choice.
    fn chosen(&self, Source { request, group, conflating, .. }: Source<'_>, budget: Budget) -> Option<Chosen> {
        if conflating {
            return None;
        }
        self.autopilot.chosen(request.delegated, request.wait, (budget.messages, budget.partitions), group)
    }

    async fn attempt_labels(&self, call: &PopCall, labels: &Labels) -> BrokerResult<Attempt> {
        let request = &call.request;
        if request.guards_start() && self.groups.subscribed_to_label(labels, &request.group).is_none() {
            Box::pin(self.check_start(request)).await?;
        }
        let (feed, stored) =
            Box::pin(self.discovery.subscribe(labels, &request.group, self.wanted(request), request.filter.as_ref()))
                .await?;
        let policy = feed.policy(request.conflation, stored.conflation == Some(true));
        if request.declines(policy) {
            return Ok(Attempt::without_messages(policy));
        }
        let mut claims = Claims::new(call.timeout());
        let (gone, higher_priority) =
            by_label::lease(&self.leaser, request, &feed, policy.conflation, &mut claims).await?;
        let served = Box::pin(self.deliverer.serve(request, claims)).await?;
        // If a group was deleted from one queue, it may have been deleted from many. Drop the cached entries of all
        // groups that were found missing, so that the pop is retried only once.
        let retry = (!gone.is_empty()).then(|| self.forget_groups(request, &gone));
        Ok(match (served, retry) {
            (Served::Messages(mut delivery), _) => {
                delivery.higher_priority = higher_priority;
                Attempt::Served(Popped { delivery: Some(delivery), policy, ..Popped::default() })
            }
            (Served::Outdated(group), _) => self.forget_groups(request, &[group]),
            (_, Some(retry)) => retry,
            (Served::Filtered, None) => Attempt::Filtered(policy),
            (Served::Skipped, None) => Attempt::Skipped(policy),
            (Served::Nothing, None) => Attempt::Nothing(EmptyPoll { policy, feed: Some(feed), ..EmptyPoll::default() }),
        })
    }

    /// Finds the queue in the cache or the database.
    async fn find_queue(&self, request: &PopRequest, name: &QueueName, is_first: bool) -> BrokerResult<Option<Queue>> {
        if request.receive.is_some() {
            return self.find_sqs_queue(name).await;
        }
        if let Some(queue) = self.queues.cached_named(name.borrow()) {
            return Ok(Some(queue));
        }
        // Only the first attempt may create the queue, so that a waiting pop does not re-create a deleted queue.
        let creates = is_first && request.scope.partition().is_none() && !request.is_restricted;
        Box::pin(self.read_queue(request, name, creates)).await
    }

    /// An SQS receive neither creates a missing queue nor subscribes to it, and treats a native queue as missing.
    async fn find_sqs_queue(&self, name: &QueueName) -> BrokerResult<Option<Queue>> {
        let queue = match self.queues.cached_named(name.borrow()) {
            None => Box::pin(self.queues.find(name.borrow())).await?,
            cached => cached,
        };
        Ok(queue.filter(|queue| !queue.options.ordered && queue.profile.0.is_some()))
    }

    /// Reads the queue from the database. If `creates` is true, it may create a missing one. Otherwise the consumer group
    /// is subscribed in advance, so that it misses no message when the queue is created later.
    async fn read_queue(&self, request: &PopRequest, name: &QueueName, creates: bool) -> BrokerResult<Option<Queue>> {
        let limited = self.limits.of(name.tenant).filter(|_| creates);
        let _creation_lock = match &limited {
            Some(limited) => limited.check_queue_limit(&mut vec![name.name.as_str()]).await?,
            None => None,
        };
        self.queues.find_or_subscribe(name, &request.group, self.wanted(request), creates).await
    }

    /// Finds the consumer group, and registers it on its first pop. Returns `None` if the cached queue or filter was stale.
    async fn register_group(&self, call: &mut PopCall, queue: &Queue) -> BrokerResult<Option<Group>> {
        check_conflation(queue, call.request.conflation == Some(true))?;
        check_filter_allowed(&call.request, queue, false)?;
        if call.request.guards_start() && !self.groups.is_known_on(queue.id, &call.request.group) {
            Box::pin(self.check_start(&call.request)).await?;
        }
        let (request, wanted) = (&call.request, self.wanted_on(call, queue));
        let Some(group) = self.groups.register(queue.id, &request.group, wanted, request.filter.as_ref()).await? else {
            self.queues.forget(queue.qualified_name());
            return Ok(None);
        };
        if group.filter.is_some() && request.conflation == Some(true) {
            return Err(FilterError::Conflation.into());
        } else if !request.accepts(group.filter.as_deref()) {
            Box::pin(refuse_filter(&self.store, request, queue, group.filter.as_deref())).await?;
            self.groups.forget_groups(&[group.row.id]);
            return Ok(None);
        }
        call.registered_on = Some(queue.id);
        if queue.options.group_expiry_seconds > 0 {
            Box::pin(self.groups.record_use(group.row.id, queue.options.group_expiry_seconds)).await?;
        }
        Ok(Some(group))
    }

    /// Returns the settings to store for a new consumer group: its start position, and whether it receives only the
    /// newest message of each partition (conflation). Conflation is off by default. A pop of one named partition
    /// applies no default, so that a later pop can decide.
    fn wanted(&self, request: &PopRequest) -> Registration {
        let undeclared = if matches!(request.scope, Scope::Partition(..)) { None } else { Some(false) };
        let start = request.subscription.start(&request.group, self.subscription_default);
        Registration { start, conflation: request.conflation.or(undeclared) }
    }

    /// Like [`PopPath::wanted`], except for a queue that was created or re-created while the pop waited. The group
    /// then starts at the new queue's first message, so that it misses nothing that was pushed meanwhile.
    fn wanted_on(&self, call: &PopCall, queue: &Queue) -> Registration {
        let mut wanted = self.wanted(&call.request);
        let is_new = call.registered_on.map_or(call.has_missed_queue, |earlier| earlier != queue.id);
        if wanted.start == StartAt::End && is_new {
            wanted.start = StartAt::Timestamp(queue.created_at - CLOCK_STEP);
        }
        wanted
    }

    /// Refuses to create a group that would repeat finished jobs, unless its consumer has chosen a start (`guardStart`).
    /// This queries the database, so call it only if the group or its subscription is not cached.
    async fn check_start(&self, request: &PopRequest) -> BrokerResult<()> {
        if self.is_registered(request).await? {
            return Ok(());
        }
        let name = |group: &str| match group {
            QUEUE_MODE_GROUP => "the default group".to_owned(),
            group => format!("the group {group}"),
        };
        let starts = if request.group == QUEUE_MODE_GROUP {
            "'all' runs every stored job (on the command line, --from start), and only a named group can skip them"
        } else {
            "'all' runs every stored job, and 'new' skips them all, including unfinished ones (on the command line, \
             --from start or --from end)"
        };
        for queues in self.queue_ids(&request.scope).await?.chunks(unfinished::QUEUES_MAX) {
            let age = request.worker.age.map(|(age, arrived)| age + arrived.elapsed());
            if let Some((queue, other)) = self.store.queue_with_finished_jobs(queues, &request.group, age).await? {
                return Err(BrokerError::Conflict(format!(
                    "{} is new on queue {queue}, and would repeat the jobs that {} has finished. Use that group, or \
                     state the new one's start: {starts}",
                    name(&request.group),
                    if request.is_restricted { "another group".to_owned() } else { name(&other) }
                )));
            }
        }
        Ok(())
    }

    /// Returns whether an earlier pop has already fixed where the group starts. This queries the database, so use it
    /// only on error paths.
    pub async fn is_registered(&self, request: &PopRequest) -> BrokerResult<bool> {
        let name = match &request.scope {
            Scope::Labels(labels) => return Ok(self.store.is_subscribed_to_label(labels, &request.group).await?),
            Scope::Queue(name) | Scope::Partition(name, _) => name,
        };
        let Some(queue) = self.queues.find(name.borrow()).await? else { return Ok(false) };
        Ok(self.store.find_group(queue.id, &request.group).await?.is_some_and(|group| group.registered))
    }

    /// Returns the existing queues from which a pop reads.
    async fn queue_ids(&self, scope: &Scope) -> BrokerResult<Vec<QueueId>> {
        Ok(match scope {
            Scope::Queue(name) | Scope::Partition(name, _) => {
                self.queues.find(name.borrow()).await?.map(|queue| queue.id).into_iter().collect()
            }
            Scope::Labels(labels) => {
                let (namespace, task) = (labels.namespace.as_deref(), labels.task.as_deref());
                let queues = self.store.find_queues_by_label(labels.tenant, namespace, task).await?;
                queues.into_iter().map(|(id, _)| id).collect()
            }
        })
    }

    /// Returns the state of the ready index from which the pop takes its candidates, or `None` if it names a partition
    /// that does not exist.
    async fn ready_group(
        &self,
        call: &PopCall,
        queue: &Queue,
        group: GroupId,
        is_first: bool,
    ) -> BrokerResult<Option<Arc<ReadyGroup>>> {
        let state = if let Some(name) = call.request.scope.partition() {
            let Some(partition) = Box::pin(self.partitions.find(queue.id, name)).await? else { return Ok(None) };
            let is_last = call.is_last_poll();
            // On an unordered queue, pops that share a state also share a statement, and never hide messages from each other.
            if is_last && queue.options.ordered {
                ReadyGroup::private(queue.id, group, partition)
            } else {
                self.ready.partition(queue.id, group, partition, is_first || is_last)
            }
        } else {
            self.ready.group(queue.id, group)
        };
        if !call.request.wait && self.ready.has_peers() {
            state.recall_deferred();
        }
        Ok(Some(state))
    }

    /// Lets a long poll for more than one message wait up to `minPopWaitTime` for a full batch. Returns the queue as it
    /// is afterwards, because it may have been paused meanwhile.
    async fn wait_for_batch(
        &self,
        call: &PopCall,
        queue: Queue,
        group: &Arc<ReadyGroup>,
        Budget { messages: batch, partitions }: Budget,
        conflating: bool,
    ) -> BrokerResult<Queue> {
        if call.request.wait && batch > 1 && !conflating {
            let wait = Duration::from_millis(u64::try_from(queue.options.min_pop_wait_time).unwrap_or(0));
            let until = call.deadline.min(Instant::now() + wait);
            let wanted = Wanted { batch, partitions, delay_seconds: queue.options.delayed_processing, until };
            let waited = self.ready.gather(group, wanted, &self.stop).await?;
            waited.into_iter().for_each(|waited| meter().fill_waited(waited));
        }
        Ok(self.queues.find_by_id(queue.id).await?.unwrap_or(queue))
    }

    /// Leases messages, unless a push has `handed` the pop a lease. That lease is released instead if the queue or the
    /// group has changed while the pop waited.
    async fn lease(
        &self,
        mut source: Source<'_>,
        mut budget: Budget,
        timeout: Option<Instant>,
        handed: Option<Box<Claims>>,
    ) -> BrokerResult<Claims> {
        let is_current = |span: &ClaimedSpan| Arc::ptr_eq(&span.queue, source.queue) && span.group == source.group.id;
        if let Some(mut claims) =
            handed.filter(|claims| !source.conflating && claims.spans.first().is_some_and(is_current))
        {
            meter().handed_over();
            if let Some(filter) = source.filter {
                claims.expect_filter(0, filter, budget);
            }
            return Ok(*claims);
        }
        source.shared_lease = self.leaser.shared_lease(source.request, budget.partitions, source.conflating);
        let mut claims = Claims::new(timeout);
        self.leaser.lease(source, &mut budget, &mut claims).await?;
        Ok(claims)
    }

    /// Forgets groups that the pop found deleted. Each call scans the caches, so pass all of them at once.
    fn forget_groups(&self, request: &PopRequest, gone: &[GroupId]) -> Attempt {
        self.groups.forget_groups(gone);
        self.groups.forget_subscriptions_of(Subscriber::of(request.scope.tenant(), &request.group));
        gone.iter().for_each(|group| self.ready.forget_group(*group));
        Attempt::StaleCache
    }

    /// Waits for the outstanding checks of the pop's groups, so that a pop without `wait` sees the effects of earlier acks.
    /// Returns whether the pop should try again. A pop of a named partition has just read that partition itself.
    async fn await_checks(&self, empty: &EmptyPoll) -> BrokerResult<bool> {
        let Some(feed) = &empty.feed else {
            let is_named = empty.groups.iter().any(|group| group.partition.is_some());
            return Ok(!is_named && self.ready.checker.await_checks(&empty.groups).await?);
        };
        let mut groups = self.ready.groups.unchecked(usize::MAX);
        groups.retain(|group| feed.includes(group));
        Ok(self.ready.checker.await_checks(&groups).await? || feed.ready() > 0)
    }

    /// Whether the pop must fail instead of waiting or reporting an empty queue, because other brokers may have stored
    /// messages of which this one cannot learn. Only pops with `details=true` do, because the consumers of Queen MQ's
    /// JavaScript client end on the error.
    pub fn is_cut_off(&self, request: &PopRequest) -> bool {
        request.wants_details && self.store.generation().silence().is_outage()
    }
}

fn pop_key(request: &PopRequest) -> PopKey {
    match &request.scope {
        Scope::Queue(queue) | Scope::Partition(queue, _) => PopKey::of_queue(queue.tenant, &request.group, &queue.name),
        Scope::Labels(labels) => {
            let [namespace, task] = [&labels.namespace, &labels.task].map(|label| label.as_deref().unwrap_or_default());
            PopKey::of_labels(labels.tenant, &request.group, namespace, task)
        }
    }
}

/// A pop waits for a missing queue to be created. An SQS receive returns immediately.
fn without_queue(name: QueueName, call: &mut PopCall) -> Attempt {
    if call.request.receive.is_some() {
        return Attempt::without_messages(Policy::default());
    }
    call.has_missed_queue = true;
    let policy = Policy { conflation: call.request.conflation == Some(true), conflict: false };
    Attempt::until(vec![WakeKey::Queue(name)], policy)
}
