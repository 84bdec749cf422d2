//! Leases partitions for a pop, until the pop's limits are reached. The candidates come from the *ready index*, an
//! in-memory list of partitions that may have messages. To *claim* a partition means to run the statement that leases
//! it.
//!
//! On a queue with `maxDeliveries`, each expired lease counts as a failed delivery. The broker cannot tell which
//! message of the batch crashed the consumer. If it kept redelivering the whole batch, every message in it would become
//! a dead letter. For its last two allowed deliveries, a message is therefore delivered alone. Such a message is called
//! a *suspect*. If the broker chooses the batch, so is a message that has failed or expired twice, or is on its last retry.
//!
//! A pop that already has messages ends in front of a suspect, and the next pop starts with it. Suspects and healthy
//! partitions are thus served in turn.
//!
//! One process may run many pops, and its crash expires all of their leases. A suspect's last allowed delivery, its
//! *last chance*, therefore never overlaps with a lease on another suspect of the group. The claim statement enforces
//! this across brokers (`queen.admit_suspect`).

mod claims;
mod filtered;
mod fusion;
mod guarded;
mod takes;

use std::fmt::Debug;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;

use super::delivery::ClaimedSpan;
use super::limits::{Allowances, Budget, RATE_WAIT_MIN};
use super::request::{PopRequest, ReceiveRules, Scope};
use crate::broker::ack::AckPipeline;
use crate::broker::ack::undelivered::Undelivered;
use crate::broker::autopilot::Autopilot;
use crate::broker::catalog::filter::GroupFilter;
use crate::broker::catalog::queues::{Queue, QueueDirectory};
use crate::broker::concurrency::detached::Detached;
use crate::broker::error::{BrokerError, BrokerResult};
use crate::broker::ready::{Hold, LeaseTerms, Readiness, ReadyGroup, ReadyIndex};
use crate::ids::{LeaseId, PartitionId};
use crate::store::Store;
use crate::store::cursors::claims::general::{Claim, ClaimOutcome, ClaimOutcomes, WINDOW_MESSAGES};
use crate::store::unordered::takes::Demand;
pub use claims::Claims;
pub use filtered::{check_filter_allowed, refuse_filter};
pub use fusion::ClaimFusion;
pub use takes::{Take, Takes, Took};

/// The maximum number of partitions that a pop tries to lease in one statement.
const CANDIDATES_MAX: i64 = 64;
/// How long a pop waits before it retries a partition whose next message has reached `maxDeliveries` but could not be
/// dead-lettered.
const EXHAUSTED_RETRY: Duration = Duration::from_secs(1);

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
    pub ack: AckPipeline,
    /// Leases the messages of unordered queues.
    pub takes: Takes,
    pub receiver: Arc<dyn Receiver>,
    /// Enforces `maxConcurrency` and `maxMessagesPerSecond`.
    pub allowances: Allowances,
}

/// Leases the messages of a pop that has [`ReceiveRules`]. It is implemented in `broker/sqs`, which builds on pops.
pub trait Receiver: Debug + Send + Sync {
    fn receive<'a>(
        &'a self,
        take: Take,
        rules: &'a ReceiveRules,
        is_long_poll: bool,
    ) -> BoxFuture<'a, BrokerResult<Took>>;
}

/// One queue from which a pop leases messages, with the pop's consumer group.
#[derive(Clone, Copy)]
pub struct Source<'a> {
    pub request: &'a PopRequest,
    pub queue: &'a Queue,
    pub group: &'a Arc<ReadyGroup>,
    /// Whether the group reads only the newest message of each partition.
    pub conflating: bool,
    pub filter: Option<&'a Arc<GroupFilter>>,
    /// The result of [`Leaser::shared_lease`].
    pub shared_lease: Option<LeaseId>,
}

impl Source<'_> {
    fn lease_seconds(&self) -> i64 {
        self.request.lease_seconds_on(&self.queue.options)
    }

    /// How many of `messages` will probably fit into `maxBytes`, judging by the group's last delivery. The read enforces the
    /// limit exactly.
    fn fitting(&self, messages: i64) -> i64 {
        let Some(bytes_max) = self.request.worker.bytes_max else { return messages };
        let fitting = bytes_max.checked_div(self.group.message_bytes.load(Ordering::Relaxed));
        fitting.and_then(|count| i64::try_from(count.max(1)).ok()).map_or(messages, |count| count.min(messages))
    }

    /// Builds the request to lease `candidates`, from the pop's parameters and the queue's options.
    fn claim(&self, candidates: Vec<(PartitionId, LeaseId)>, budget: Budget, takes_suspect: bool) -> Claim {
        let options = &self.queue.options;
        Claim {
            group: self.group.id,
            candidates,
            messages_max: budget.messages,
            partitions_max: budget.partitions,
            lease_seconds: self.lease_seconds(),
            delay_seconds: options.delayed_processing,
            window_seconds: options.window_buffer,
            window_messages: WINDOW_MESSAGES,
            conflating: self.conflating,
            deliveries_max: self.request.deliveries_max(options).unwrap_or(options.max_deliveries),
            takes_suspect,
            by_label: matches!(self.request.scope, Scope::Labels(_)),
        }
    }
}

impl Leaser {
    /// Leases messages until `budget` is spent or none is left, and adds them to `claims`.
    pub async fn lease(&self, source: Source<'_>, budget: &mut Budget, claims: &mut Claims) -> BrokerResult<()> {
        let Source { request, queue, group, .. } = source;
        let (asked, earlier) = (budget.messages, claims.spans.len());
        let fitting = source.fitting(asked);
        budget.messages = fitting;
        if queue.is_paused_for(&request.group) {
            self.ready.close_gate_until_resumed(queue, group);
        } else if queue.options.limits_groups() {
            Box::pin(self.lease_within_limits(source, budget, claims)).await?;
        } else {
            self.lease_up_to(source, budget, claims).await?;
        }
        // One pop applies one filter, so a pop by label ends with this queue.
        if claims.wanted.is_some() {
            budget.messages = 0;
        }
        match claims.spans.get_mut(earlier..).and_then(<[_]>::last_mut) {
            Some(last) => last.is_cut = fitting < asked && budget.messages <= 0 && claims.has_more,
            // The next queue of a pop by label may have smaller messages.
            None if budget.messages == fitting => budget.messages = asked,
            None => {}
        }
        Ok(())
    }

    /// Leases no more than the pop's share of `maxConcurrency` and `maxMessagesPerSecond`.
    async fn lease_within_limits(
        &self,
        source: Source<'_>,
        budget: &mut Budget,
        claims: &mut Claims,
    ) -> BrokerResult<()> {
        let Source { request, queue, group, .. } = source;
        // A pop that waited for the scan during its round would keep long polls from timing out.
        if !group.is_scanned() && !self.ready.scanner.await_first(group, claims.deadline.scan_wait()).await? {
            return Ok(());
        }
        let Some(mut share) = self.allowances.share(queue, group, *budget).await? else {
            claims.gone = claims.gone.or(group.is_gone().then_some(group.id));
            return Ok(());
        };
        let (earlier, allowed) = (claims.spans.len(), share.budget.messages);
        self.lease_up_to(source, &mut share.budget, claims).await?;
        let spans = claims.spans.get(earlier..).unwrap_or_default();
        let Some(partition) = spans.first().map(|span| span.claimed.partition) else { return Ok(()) };
        spans.iter().for_each(|span| budget.spend(span));
        // An `autoAck` pop of an ordered queue needs a free slot, but does not occupy it.
        let occupying = if request.auto_ack && queue.options.ordered { &[] } else { spans };
        let leases: Vec<_> = occupying.iter().map(|span| (span.claimed.partition, span.claimed.lease_id)).collect();
        // A pop with a filter leases more than it delivers.
        let messages = spans.iter().map(ClaimedSpan::message_count).sum::<i64>().min(allowed);
        if share.spend(leases, messages).await?.is_exceeded() {
            // Dropping the claims releases their leases.
            let spent = std::mem::take(&mut claims.spent);
            (*claims, budget.messages) = (Claims { spent, ..Claims::default() }, 0);
            self.ready.close_gate(group, RATE_WAIT_MIN);
            return Ok(());
        }
        if queue.options.max_messages_per_second > 0 {
            claims.spent.push(claims.leases.guard_tokens(group.id, partition, messages));
        }
        // The gate woke only this pop, and the allowance may suffice for another.
        group.pass_on();
        Ok(())
    }

    async fn lease_up_to(&self, source: Source<'_>, budget: &mut Budget, claims: &mut Claims) -> BrokerResult<()> {
        let (wanted, earlier) = (*budget, claims.spans.len());
        let mut widened = source.filter.map(|filter| filtered::widen(source, filter, wanted));
        let budget = widened.as_mut().unwrap_or(budget);
        if source.queue.options.ordered {
            self.claim_ready(source, budget, claims).await?;
        } else {
            Box::pin(self.take_unordered(source, budget, claims)).await?;
        }
        if let Some(filter) = source.filter {
            claims.expect_filter(earlier, filter, wanted);
        }
        Ok(())
    }

    /// Leases partitions of an ordered queue, in rounds of candidates from the ready index.
    async fn claim_ready(&self, source: Source<'_>, budget: &mut Budget, claims: &mut Claims) -> BrokerResult<()> {
        let Source { request, queue, group, conflating, .. } = source;
        let lease_time = Duration::from_secs(source.lease_seconds() as u64);
        let by_label = matches!(request.scope, Scope::Labels(_));
        // Some candidate partitions turn out to be empty. The first round tries as many as the pop needs, and each
        // further round tries twice as many.
        let mut spread = 1;
        // Spare candidates are costly: the statement reads them, and they are hidden from other pops meanwhile.
        let is_wide = budget.partitions.min(budget.messages) > 1 && claims.spans.is_empty();
        let mut tries_one = is_wide && group.is_one_partition_enough();
        while !budget.is_spent() && !claims.deadline.has_passed() {
            let mut count = 1;
            if !std::mem::take(&mut tries_one) {
                count = (budget.partitions.min(budget.messages) * spread).min(CANDIDATES_MAX);
                spread = (spread * 2).min(CANDIDATES_MAX);
            }
            let mut taken = self.ready.take(queue, group, count as usize, claims.deadline.scan_wait()).await?;
            if taken.partitions().is_empty() {
                claims.gone = claims.gone.or(group.is_gone().then_some(group.id));
                return Ok(());
            }
            let (candidates, started) = (taken.partitions().to_vec(), Instant::now());
            // A lease of one partition is cheaper to take, renew and acknowledge. No other partition can join it.
            let is_lone = candidates.len() == 1 && claims.spans.is_empty() && !by_label && group.is_drained();
            let source = Source { shared_lease: source.shared_lease.filter(|_| !is_lone), ..source };
            let (outcomes, leases) = self.claim(source, &candidates, *budget, claims.spans.is_empty()).await?;
            claims.leases.add(leases);
            let mut has_suspect = false;
            for (partition, outcome) in outcomes {
                if let Some(verdict) = verdict(queue, lease_time, &outcome) {
                    taken.settle(partition, verdict);
                }
                match outcome {
                    ClaimOutcome::Claimed(claimed, has_more) => {
                        claims.has_more = has_more && !claimed.is_suspect;
                        has_suspect |= claimed.is_suspect;
                        let span = ClaimedSpan {
                            conflating,
                            ..ClaimedSpan::new(queue, group.id, claimed, Default::default())
                        };
                        budget.spend(&span);
                        if is_wide && claims.spans.is_empty() {
                            group.record_first_lease(budget.messages <= 0);
                        }
                        claims.spans.push(span);
                        claims.deadline.note_claim(started, lease_time);
                    }
                    ClaimOutcome::SuspectNext => has_suspect = true,
                    ClaimOutcome::NoCursor => claims.gone = Some(group.id),
                    _ => {}
                }
            }
            // The partitions that were not leased keep their turn.
            taken.put_first();
            if has_suspect && let Some(last) = claims.spans.last() {
                budget.messages = 0;
                claims.is_before_suspect = !last.claimed.is_suspect && last.group != group.id;
            }
            if is_lone && !claims.spans.is_empty() {
                return Ok(());
            }
            // Stop if the queue's options have changed. With stale options, the same partitions would be retried
            // forever. A named partition is tried once, because every arriving pop offers it again.
            if claims.gone == Some(group.id) || group.partition.is_some() || !self.ready.has_current_options(queue) {
                return Ok(());
            }
        }
        Ok(())
    }

    /// Leases the partitions, and skips any messages that have reached `maxDeliveries`. If messages were skipped and
    /// the pop has no others (`is_empty`), it tries once more.
    ///
    /// Missing cursors are created, so the outcome `NoCursor` means that the consumer group has been deleted.
    async fn claim(
        &self,
        source: Source<'_>,
        partitions: &[PartitionId],
        budget: Budget,
        is_empty: bool,
    ) -> BrokerResult<(ClaimOutcomes, Undelivered)> {
        let Source { request, queue, group, conflating, shared_lease, .. } = source;
        let lease_on =
            |p| shared_lease.unwrap_or_else(|| self.marked(self.store.ids().lease_on(p), request, conflating));
        let claim_once = || {
            let candidates = partitions.iter().map(|p| (*p, lease_on(*p))).collect();
            self.claim_fusion.claim(source.claim(candidates, budget, is_empty))
        };
        let (outcomes, leases) = claim_once().await?;
        let has_claimed = outcomes.iter().any(|(_, outcome)| matches!(outcome, ClaimOutcome::Claimed(..)));
        if queue.was_unordered
            && outcomes.iter().any(|(_, outcome)| matches!(outcome, ClaimOutcome::NotYet(_)))
            && Box::pin(self.store.restore_order(group.id, partitions)).await?
            && !has_claimed
        {
            return Box::pin(claim_once()).await;
        }
        let exhausted = outcomes.iter().filter_map(|(partition, outcome)| match outcome {
            ClaimOutcome::Exhausted(exhausted) => Some((*partition, *exhausted)),
            _ => None,
        });
        let exhausted: Vec<_> = exhausted.collect();
        if !exhausted.is_empty() {
            // The dead letters are stored even if the client disconnects.
            let pauses = request.pauses_after_crashes(&queue.options);
            let giving_up = Detached::new(self.ack.clone().give_up(
                request.group.clone(),
                exhausted,
                pauses,
                source.filter.is_some(),
            ));
            giving_up.await.map_err(|error| BrokerError::Failed(error.to_string()))?;
            if is_empty && !has_claimed {
                return Box::pin(claim_once()).await;
            }
        }
        Ok((outcomes, leases))
    }

    /// Leases single messages of an unordered queue.
    async fn take_unordered(&self, source: Source<'_>, budget: &mut Budget, claims: &mut Claims) -> BrokerResult<()> {
        let Source { request, queue, group, conflating, .. } = source;
        check_conflation(queue, conflating)?;
        let lease = claims.spans.first().map(|span| span.claimed.lease_id);
        let demand = Demand {
            lease: lease.unwrap_or_else(|| self.marked(self.store.ids().unordered_lease(), request, false)),
            seconds: request.receive.as_ref().map_or(source.lease_seconds(), |rules| rules.visibility_seconds.into()),
            messages: budget.messages,
            partitions: budget.partitions,
            shares: 1,
            is_empty: lease.is_none(),
            deliveries_max: request.deliveries_max(&queue.options),
        };
        let is_shared = self.is_paced(request, false);
        let took = loop {
            let is_last = group.is_scanned()
                || !Box::pin(self.ready.scanner.await_first(group, claims.deadline.scan_wait())).await?;
            let take = Take { queue: queue.clone(), group: group.clone(), demand, is_shared, receiving: None };
            let took = match &request.receive {
                None => self.takes.take(take).await?,
                Some(rules) => self.receiver.receive(take, rules, request.wait).await?,
            };
            if is_last || took.is_stale || !took.ranges.is_empty() || !demand.is_empty {
                break took;
            }
        };
        if took.is_stale {
            self.queues.forget(queue.qualified_name());
            claims.gone = Some(group.id);
        }
        claims.leases.add(took.leases);
        for (claimed, times) in took.ranges {
            let span = ClaimedSpan::new(queue, group.id, claimed, times);
            budget.spend(&span);
            claims.spans.push(span);
        }
        Ok(())
    }

    /// Describes the lease that a push may take on behalf of this pop while it waits (a *hand-over*). Returns `None`
    /// unless the pop is a long poll of a whole queue, without `autoAck` and without an option that affects delivery.
    pub fn hand_over_terms(&self, source: Source<'_>, budget: Budget) -> Option<LeaseTerms> {
        let Source { request, queue, group, conflating, .. } = source;
        let is_plain = source.claim(Vec::new(), budget, true).has_plain_options() && queue.is_plain_for(&request.group);
        let wants_lease = request.wait && !request.auto_ack && queue.options.min_pop_wait_time <= 0;
        // Autopilot divides the partitions among the consumers when the messages arrive, so its earlier choice is outdated.
        let is_width_fixed = budget.partitions == 1 || !request.delegated.partitions;
        (is_plain && wants_lease && is_width_fixed && request.scope.partition().is_none()).then(|| LeaseTerms {
            is_paced: self.is_paced(request, conflating),
            is_detailed: request.wants_details,
            queue: queue.clone(),
            group: group.id,
            messages_max: budget.messages,
            partitions_max: budget.partitions,
            seconds: source.lease_seconds(),
        })
    }

    /// Returns the lease id that all partitions of a pop share. A pop whose `width` is one partition has none, because
    /// its lease id is derived from the partition id.
    pub fn shared_lease(&self, request: &PopRequest, width: i64, conflating: bool) -> Option<LeaseId> {
        (width > 1).then(|| self.marked(self.store.ids().lease_on_many(), request, conflating))
    }

    /// Records in a new lease id what acks and later claims must know about its pop.
    fn marked(&self, lease: LeaseId, request: &PopRequest, conflating: bool) -> LeaseId {
        lease
            .paced_if(self.is_paced(request, conflating))
            .detailed_if(request.wants_details)
            .auto_ack_if(request.auto_ack)
    }

    /// Whether the broker chooses the size of the pop's batch.
    fn is_paced(&self, request: &PopRequest, conflating: bool) -> bool {
        !conflating && self.autopilot.chooses_batch(request.delegated)
    }
}

/// Decides from a lease attempt's outcome when pops should try the partition again. `None` means immediately.
fn verdict(queue: &Queue, lease_time: Duration, outcome: &ClaimOutcome) -> Option<Readiness> {
    match outcome {
        ClaimOutcome::Claimed(claimed, more) => {
            Some(Readiness::Hold(Hold::leased(Instant::now() + lease_time, *more, claimed.lease_id.mark())))
        }
        ClaimOutcome::Empty | ClaimOutcome::Emptied | ClaimOutcome::Gone => Some(Readiness::Empty),
        ClaimOutcome::NotYet(wait) => {
            let (until, eager) = (Instant::now() + *wait, queue.options.window_buffer > 0);
            Some(Readiness::Hold(Hold { eager, ..Hold::backlog(until) }))
        }
        ClaimOutcome::Exhausted(_) => Some(Readiness::Hold(Hold::backlog(Instant::now() + EXHAUSTED_RETRY))),
        ClaimOutcome::LeftOver | ClaimOutcome::NoCursor | ClaimOutcome::SuspectNext => None,
        ClaimOutcome::SuspectBlocked => Some(Readiness::Blocked(Hold { until: None, ..Hold::backlog(Instant::now()) })),
    }
}

pub fn check_conflation(queue: &Queue, conflating: bool) -> BrokerResult<()> {
    let refused = || format!("conflation needs an ordered queue, but {:?} has ordered: false", queue.name);
    if conflating && !queue.options.ordered { Err(BrokerError::Invalid(refused())) } else { Ok(()) }
}
