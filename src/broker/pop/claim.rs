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

use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::claim_fusion::ClaimFusion;
use super::deadline::Deadline;
use super::grants::Grants;
use super::span::ClaimedSpan;
use crate::broker::ack::undelivered::{Spent, Undelivered};
use crate::broker::catalog::queues::Queue;
use crate::broker::error::{BrokerError, BrokerResult};
use crate::broker::ready::{Hold, Readiness};
use crate::broker::ready::{ReadyGroup, ReadyIndex};
use crate::ids::{GroupId, LeaseId, PartitionId};
use crate::store::Store;
use crate::store::cursors::claims::general::{Claim, ClaimOutcome, ClaimOutcomes, Claimed, WINDOW_MESSAGES};

/// The maximum number of partitions that a pop tries to lease in one statement.
const CANDIDATES_MAX: i64 = 64;
/// How long a pop waits before it retries a partition whose next message has reached `maxDeliveries` but could not be
/// dead-lettered.
const EXHAUSTED_RETRY: Duration = Duration::from_secs(1);

/// The number of messages and partitions that a pop may still take.
#[derive(Clone, Copy, Debug)]
pub struct Budget {
    pub messages: i64,
    pub partitions: i64,
}

impl Budget {
    pub fn is_spent(&self) -> bool {
        self.messages <= 0 || self.partitions <= 0
    }

    pub(super) fn spend(&mut self, span: &ClaimedSpan) {
        self.messages -= span.claimed.last.0 - span.deliver_from().0 + 1;
        self.partitions -= 1;
        if span.claimed.is_suspect {
            self.messages = 0;
        }
    }
}

/// The messages that one pop has taken so far, and their leases.
#[derive(Debug, Default)]
pub struct Claims {
    /// The offset range taken from each partition, in the order in which they were taken.
    pub spans: Vec<ClaimedSpan>,
    /// Set to a consumer group that must be reloaded, because it was deleted or another broker has changed its
    /// conflation setting (delivery of only the newest message).
    pub gone: Option<GroupId>,
    /// Releases the leases if the pop is dropped before its response is sent.
    pub leases: Undelivered,
    /// The time after which the pop stops leasing more partitions.
    pub(super) deadline: Deadline,
    /// Whether the pop has taken nothing from its last queue, because a suspect is next there.
    pub(super) is_before_suspect: bool,
    /// The tokens of `maxMessagesPerSecond` that the pop has spent.
    pub(super) spent: Vec<Spent>,
    /// Whether a lease was dropped after its claim had listed the partition in `queen.leases`.
    pub(super) is_list_outdated: bool,
}

impl Claims {
    /// Keeps only the latest lease on each partition. A pop can lease a partition twice if the first lease expires, or
    /// is lost in a database crash, while the pop is still leasing others.
    pub fn drop_superseded(&mut self) {
        let count = self.spans.len();
        if count > 1 {
            let mut later = HashSet::with_capacity(count);
            self.spans.reverse();
            self.spans.retain(|span| later.insert(span.claimed.partition));
            self.is_list_outdated |= later.len() < count;
            self.spans.reverse();
        }
    }
}

/// The dependencies and settings with which one pop leases partitions.
#[derive(Debug)]
pub struct Claimer<'a> {
    pub store: &'a Store,
    pub fusion: &'a ClaimFusion,
    pub ready: &'a ReadyIndex,
    /// Used to move the cursor past messages that have reached `maxDeliveries`.
    pub grants: &'a Grants,
    pub group_name: &'a str,
    /// The lease id that all partitions of this pop share. It is `None` if the pop takes at most one partition, because
    /// the lease id is then derived from the partition id.
    pub shared_lease_id: Option<LeaseId>,
    pub lease_seconds: i64,
    pub fallback_deliveries_max: i32,
    /// Whether the broker chose the size of the batch.
    pub is_paced: bool,
    pub is_detailed: bool,
    pub is_auto_ack: bool,
    /// Whether the group reads only the newest message of each partition.
    pub conflating: bool,
    /// Whether the pop reads from all queues with a label.
    pub by_label: bool,
}

impl Claimer<'_> {
    fn span(&self, queue: &Queue, group: GroupId, claimed: Claimed) -> ClaimedSpan {
        ClaimedSpan { queue: queue.clone(), group, claimed, conflating: self.conflating, times: Default::default() }
    }

    /// Leases partitions that have messages for `group`, until the pop's limits (`budget`) are reached or none is left.
    pub async fn claim_ready(
        &self,
        queue: &Queue,
        group: &Arc<ReadyGroup>,
        budget: &mut Budget,
        claims: &mut Claims,
    ) -> BrokerResult<()> {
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
            let is_lone = candidates.len() == 1 && claims.spans.is_empty() && !self.by_label && group.is_drained();
            let claimer = Claimer { shared_lease_id: self.shared_lease_id.filter(|_| !is_lone), ..*self };
            let (outcomes, leases) = claimer.claim(queue, group.id, &candidates, *budget, claims).await?;
            claims.leases.add(leases);
            let mut has_suspect = false;
            for (partition, outcome) in outcomes {
                if let Some(verdict) = self.verdict(queue, &outcome) {
                    taken.settle(partition, verdict);
                }
                match outcome {
                    ClaimOutcome::Claimed(claimed, _) => {
                        has_suspect |= claimed.is_suspect;
                        let span = self.span(queue, group.id, claimed);
                        budget.spend(&span);
                        if is_wide && claims.spans.is_empty() {
                            group.record_first_lease(budget.messages <= 0);
                        }
                        claims.spans.push(span);
                        claims.deadline.note_claim(started, Duration::from_secs(self.lease_seconds as u64));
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
    /// the pop has no others, it tries once more.
    async fn claim(
        &self,
        queue: &Queue,
        group: GroupId,
        partitions: &[PartitionId],
        budget: Budget,
        claims: &Claims,
    ) -> BrokerResult<(ClaimOutcomes, Undelivered)> {
        let (outcomes, leases) = self.claim_once(queue, group, partitions, budget, claims).await?;
        if queue.was_unordered
            && outcomes.iter().any(|(_, outcome)| matches!(outcome, ClaimOutcome::NotYet(_)))
            && Box::pin(self.store.restore_order(group, partitions)).await?
            && !has_claimed(&outcomes)
        {
            return Box::pin(self.claim_once(queue, group, partitions, budget, claims)).await;
        }
        let exhausted = outcomes.iter().filter_map(|(partition, outcome)| match outcome {
            ClaimOutcome::Exhausted(exhausted) => Some((*partition, *exhausted)),
            _ => None,
        });
        let exhausted: Vec<_> = exhausted.collect();
        if exhausted.is_empty() {
            return Ok((outcomes, leases));
        }
        let has_claimed = has_claimed(&outcomes) || !claims.spans.is_empty();
        let giving_up = self.grants.give_up(self.group_name, exhausted);
        giving_up.await.map_err(|error| BrokerError::Failed(error.to_string()))?;
        if has_claimed {
            return Ok((outcomes, leases));
        }
        Box::pin(self.claim_once(queue, group, partitions, budget, claims)).await
    }

    /// Tries to lease the partitions, and returns each one's outcome. Missing cursors are created first, so the outcome
    /// `NoCursor` means that the consumer group has been deleted.
    async fn claim_once(
        &self,
        queue: &Queue,
        group: GroupId,
        partitions: &[PartitionId],
        budget: Budget,
        claims: &Claims,
    ) -> BrokerResult<(ClaimOutcomes, Undelivered)> {
        let ids = self.store.ids();
        let own_lease = |p| ids.lease_on(p).paced_if(self.is_paced).detailed_if(self.is_detailed);
        let lease_on = |p| self.shared_lease_id.unwrap_or_else(|| own_lease(p));
        let candidates = partitions.iter().map(|p| (*p, lease_on(*p).auto_ack_if(self.is_auto_ack))).collect();
        let claim = Claim {
            candidates,
            takes_suspect: claims.spans.is_empty(),
            by_label: self.by_label,
            deliveries_max: queue.options.max_deliveries.max(self.fallback_deliveries_max),
            ..claim_for(queue, group, budget, self.lease_seconds, self.conflating)
        };
        self.fusion.claim(claim).await
    }

    /// Decides from a lease attempt's outcome when pops should try the partition again. `None` means immediately.
    fn verdict(&self, queue: &Queue, outcome: &ClaimOutcome) -> Option<Readiness> {
        match outcome {
            ClaimOutcome::Claimed(claimed, more) => {
                let until = Instant::now() + Duration::from_secs(self.lease_seconds as u64);
                Some(Readiness::Hold(Hold::leased(until, *more, claimed.lease_id.mark())))
            }
            ClaimOutcome::Empty | ClaimOutcome::Emptied | ClaimOutcome::Gone => Some(Readiness::Empty),
            ClaimOutcome::NotYet(wait) => {
                let (until, eager) = (Instant::now() + *wait, queue.options.window_buffer > 0);
                Some(Readiness::Hold(Hold { eager, ..Hold::backlog(until) }))
            }
            ClaimOutcome::Exhausted(_) => Some(Readiness::Hold(Hold::backlog(Instant::now() + EXHAUSTED_RETRY))),
            ClaimOutcome::LeftOver | ClaimOutcome::NoCursor | ClaimOutcome::SuspectNext => None,
            ClaimOutcome::SuspectBlocked => {
                Some(Readiness::Blocked(Hold { until: None, ..Hold::backlog(Instant::now()) }))
            }
        }
    }
}

/// Builds a request to lease partitions, using the queue's options. The caller fills in the partitions to try.
pub(super) fn claim_for(queue: &Queue, group: GroupId, budget: Budget, lease_seconds: i64, conflating: bool) -> Claim {
    Claim {
        group,
        candidates: Vec::new(),
        messages_max: budget.messages,
        partitions_max: budget.partitions,
        lease_seconds,
        delay_seconds: queue.options.delayed_processing,
        window_seconds: queue.options.window_buffer,
        window_messages: WINDOW_MESSAGES,
        conflating,
        deliveries_max: queue.options.max_deliveries,
        takes_suspect: true,
        by_label: false,
    }
}

fn has_claimed(outcomes: &ClaimOutcomes) -> bool {
    outcomes.iter().any(|(_, outcome)| matches!(outcome, ClaimOutcome::Claimed(..)))
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;
    use crate::broker::catalog::queues::QueueDirectory;
    use crate::ids::{Offset, QueueId};

    #[tokio::test]
    async fn a_partition_that_one_pop_leased_twice_is_delivered_once_with_the_later_lease() {
        let queue = QueueDirectory::new(Store::unreachable(1, Duration::from_secs(1))).keep_for_test(QueueId(1));
        let span = |(partition, attempt)| ClaimedSpan {
            times: Default::default(),
            queue: queue.clone(),
            group: GroupId(1),
            conflating: false,
            claimed: Claimed {
                partition: PartitionId(partition),
                name: String::new(),
                committed: Offset(-1),
                first: Offset(0),
                last: Offset(0),
                lease_id: LeaseId(Uuid::nil()),
                attempt,
                excused_attempts: 0,
                is_suspect: false,
                segments: Default::default(),
            },
        };
        let mut claims = Claims { spans: [(7, 1), (8, 1), (7, 2)].map(span).into(), ..Claims::default() };
        claims.drop_superseded();
        let kept: Vec<_> = claims.spans.iter().map(|span| (span.claimed.partition.0, span.claimed.attempt)).collect();
        assert_eq!(kept, [(8, 1), (7, 2)]);
    }
}
