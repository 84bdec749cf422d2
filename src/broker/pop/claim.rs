//! Claims: candidates of the ready index against the cursors of PostgreSQL, until the budget of a pop is used up.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::claim_fusion::{Claim, ClaimFusion};
use super::deadline::Deadline;
use super::grants::Grants;
use super::meter::meter;
use crate::broker::ack::undelivered::{Lease, Undelivered};
use crate::broker::catalog::queues::Queue;
use crate::broker::error::{BrokerError, BrokerResult};
use crate::broker::ready::group::Readiness;
use crate::broker::ready::{ReadyGroup, ReadyIndex, Taken};
use crate::ids::{GroupId, LeaseId, Offset, PartitionId};
use crate::store::Store;
use crate::store::catalog::groups::SeedWait;
use crate::store::pop::auto_ack::AutoAckTx;
use crate::store::pop::claims::{ClaimOutcome, ClaimOutcomes, Claimed};

/// Most candidates in one claim statement.
const CANDIDATES_MAX: i64 = 64;
/// Messages that release a `windowBuffer` partition early (`QUEEN_HOTLIST_WINDOW_BATCH`).
const WINDOW_MESSAGES: i64 = 100;
/// A pop that waits on a paused queue looks so often: word of the end of the pause may be lost.
pub(super) const PAUSED_LOOK_EVERY: Duration = Duration::from_secs(2);
/// Pause before a message that has reached `maxDeliveries` is claimed again, in case it could not be given up.
const EXHAUSTED_RETRY: Duration = Duration::from_secs(1);

/// What a pop may still take.
#[derive(Clone, Copy, Debug)]
pub struct Budget {
    /// Messages.
    pub messages: i64,
    /// Partitions.
    pub partitions: i64,
}

impl Budget {
    /// Whether nothing more may be taken.
    pub fn is_spent(&self) -> bool {
        self.messages <= 0 || self.partitions <= 0
    }

    fn spend(&mut self, span: &ClaimedSpan) {
        self.messages -= span.claimed.last.0 - span.deliver_from().0 + 1;
        self.partitions -= 1;
        if span.claimed.is_suspect {
            self.messages = 0;
        }
    }
}

/// A span that this pop owns.
#[derive(Clone, Debug)]
pub struct ClaimedSpan {
    /// The queue.
    pub queue: Queue,
    /// The group.
    pub group: GroupId,
    /// Span, worker, attempt.
    pub claimed: Claimed,
    /// Whether the group reads only the newest message of the span.
    pub conflating: bool,
}

impl ClaimedSpan {
    /// First offset to deliver.
    pub fn deliver_from(&self) -> Offset {
        if self.conflating { self.claimed.last } else { self.claimed.first }
    }
}

/// Everything that one pop has claimed so far.
#[derive(Debug, Default)]
pub struct Claims<'a> {
    /// The spans, in claim order.
    pub spans: Vec<ClaimedSpan>,
    /// A group that must be read again: it has been deleted, or another broker has decided its conflation.
    pub gone: Option<GroupId>,
    /// The leases of these spans.
    pub leases: Undelivered,
    /// When the pop stops looking for more.
    pub(super) deadline: Deadline,
    /// Of an `autoAck` pop: candidates that stay taken until the commit, with what to think of them then.
    held: Vec<(Taken<'a>, Vec<(PartitionId, Readiness)>)>,
}

impl Claims<'_> {
    /// Keeps the last lease on each partition. One that expires, or that a crash of the database undoes, while its pop goes on claiming
    /// can be had again by the same pop.
    pub fn drop_overtaken(&mut self) {
        if self.spans.len() > 1 {
            let mut later = HashSet::with_capacity(self.spans.len());
            self.spans.reverse();
            self.spans.retain(|span| !span.claimed.is_leased || later.insert(span.claimed.partition));
            self.spans.reverse();
        }
    }

    /// If a span is close to `maxDeliveries`, keeps only that span and returns the leases of the others, which must be given back.
    /// A consumer that dies of this pop then says nothing about any other message.
    ///
    /// The suspect wins over spans that were claimed before it, because it might never be the first candidate of a wide pop.
    pub fn isolate_suspect(&mut self) -> Vec<Lease> {
        let Some(nth) = self.spans.iter().position(|span| span.claimed.is_suspect) else { return Vec::new() };
        self.spans.swap(0, nth);
        self.spans.drain(1..).map(|span| (span.claimed.partition, span.group, span.claimed.worker)).collect()
    }

    /// The transaction of an `autoAck` pop has committed, or moved nothing. Dropped without this, its candidates are ready
    /// again.
    pub fn settle(&mut self) {
        for (mut taken, verdicts) in self.held.drain(..) {
            for (partition, verdict) in verdicts {
                taken.settle(partition, verdict);
            }
        }
    }
}

/// How one pop claims.
#[derive(Debug)]
pub struct Claimer<'a> {
    /// The store.
    pub store: &'a Store,
    /// Claims of leasing pops.
    pub fusion: &'a ClaimFusion,
    /// The ready index.
    pub ready: &'a ReadyIndex,
    /// Gives up messages that have reached `maxDeliveries`.
    pub grants: &'a Grants,
    /// The name of the consumer group.
    pub group_name: &'a str,
    /// One id for all partitions, or `None` for an id per partition: the pop takes one at most.
    pub shared_worker: Option<LeaseId>,
    /// Lease length in seconds.
    pub lease_seconds: i64,
    /// Whether the group reads only the newest message of each partition.
    pub conflating: bool,
}

impl<'a> Claimer<'a> {
    fn span(&self, queue: &Queue, group: GroupId, claimed: Claimed) -> ClaimedSpan {
        ClaimedSpan { queue: queue.clone(), group, claimed, conflating: self.conflating }
    }

    /// Claims from the ready partitions of one group.
    pub async fn claim_ready(
        &self,
        queue: &Queue,
        group: &Arc<ReadyGroup>,
        budget: &mut Budget,
        auto: &mut Option<AutoAckTx>,
        claims: &mut Claims<'a>,
    ) -> BrokerResult<()> {
        // As many candidates as may be claimed; more after a miss, so that a run of stale ones is soon behind.
        let mut spread = 1;
        while !budget.is_spent() && !claims.deadline.has_passed() {
            let count = (budget.partitions.min(budget.messages) * spread).min(CANDIDATES_MAX);
            spread = (spread * 2).min(CANDIDATES_MAX);
            let mut taken = self.ready.take(queue, group, count as usize, claims.deadline.scan_until()).await?;
            if taken.partitions().is_empty() {
                claims.gone = claims.gone.or(group.is_gone().then_some(group.id));
                return Ok(());
            }
            let (candidates, started) = (taken.partitions().to_vec(), Instant::now());
            let (outcomes, leases) = self.claim(queue, group.id, &candidates, *budget, auto, claims).await?;
            claims.leases.add(leases);
            let mut verdicts = Vec::new();
            for (partition, outcome) in outcomes {
                verdicts.extend(self.verdict(queue, &outcome).map(|verdict| (partition, verdict)));
                if outcome == ClaimOutcome::Unmet {
                    claims.gone = Some(group.id);
                }
                if let ClaimOutcome::Claimed(claimed, _) = outcome {
                    let span = self.span(queue, group.id, claimed);
                    budget.spend(&span);
                    claims.spans.push(span);
                    claims.deadline.note_claim(started, Duration::from_secs(self.lease_seconds as u64));
                }
            }
            if auto.is_some() {
                claims.held.push((taken, verdicts));
            } else {
                for (partition, verdict) in verdicts {
                    taken.settle(partition, verdict);
                }
            }
            // By options that hold no more it would claim the same partitions for ever: the next look has the new ones.
            if claims.gone == Some(group.id) || !self.ready.goes_by(queue) {
                return Ok(());
            }
        }
        Ok(())
    }

    /// Claims one named partition. Answers how long to wait if it is held.
    pub async fn claim_partition(
        &self,
        queue: &Queue,
        group: GroupId,
        partition: PartitionId,
        budget: &mut Budget,
        auto: &mut Option<AutoAckTx>,
        claims: &mut Claims<'a>,
    ) -> BrokerResult<Option<Duration>> {
        let mut wait = None;
        let (outcomes, leases) = self.claim(queue, group, &[partition], *budget, auto, claims).await?;
        claims.leases.add(leases);
        for (_, outcome) in outcomes {
            match outcome {
                ClaimOutcome::Claimed(claimed, _) => {
                    let span = self.span(queue, group, claimed);
                    budget.spend(&span);
                    claims.spans.push(span);
                }
                ClaimOutcome::NotYet(_) if queue.paused_at.is_some() => wait = Some(PAUSED_LOOK_EVERY),
                ClaimOutcome::NotYet(duration) => wait = Some(duration),
                ClaimOutcome::Exhausted(_) => wait = Some(EXHAUSTED_RETRY),
                ClaimOutcome::Unmet => claims.gone = Some(group),
                _ => {}
            }
        }
        Ok(wait)
    }

    /// Tries the partitions, and gives up the messages that have reached `maxDeliveries`. If that leaves the pop with nothing, it
    /// tries again for the messages after them.
    async fn claim(
        &self,
        queue: &Queue,
        group: GroupId,
        partitions: &[PartitionId],
        budget: Budget,
        auto: &mut Option<AutoAckTx>,
        claims: &Claims<'a>,
    ) -> BrokerResult<(ClaimOutcomes, Undelivered)> {
        let (outcomes, leases) = self.claim_once(queue, group, partitions, budget, auto, claims).await?;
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
        // The transaction of an `autoAck` pop has these cursors locked, so the work can only finish after it has ended.
        let is_auto_ack = auto.is_some();
        if is_auto_ack && has_claimed {
            return Ok((outcomes, leases));
        }
        if let Some(idle) = auto.take() {
            Box::pin(idle.give_up()).await?;
        }
        giving_up.await.map_err(|error| BrokerError::Failed(error.to_string()))?;
        if has_claimed {
            return Ok((outcomes, leases));
        }
        if is_auto_ack {
            *auto = Some(Box::pin(self.store.begin_auto_ack()).await?);
        }
        Box::pin(self.claim_once(queue, group, partitions, budget, auto, claims)).await
    }

    /// Tries the partitions, giving the group cursors where it has none yet. What is unmet even then has no group to meet.
    async fn claim_once(
        &self,
        queue: &Queue,
        group: GroupId,
        partitions: &[PartitionId],
        budget: Budget,
        auto: &mut Option<AutoAckTx>,
        claims: &Claims<'a>,
    ) -> BrokerResult<(ClaimOutcomes, Undelivered)> {
        let ids = self.store.ids();
        let candidates =
            partitions.iter().map(|p| (*p, self.shared_worker.unwrap_or_else(|| ids.lease_on(*p)))).collect();
        let claim = Claim { candidates, ..claim_for(queue, group, budget, self.lease_seconds, self.conflating) };
        if auto.is_none() {
            return self.fusion.claim(claim).await;
        }
        Ok((Box::pin(self.claim_auto_ack(claim, auto, claims)).await?, Undelivered::default()))
    }

    /// Claims in the transaction of an `autoAck` pop.
    async fn claim_auto_ack(
        &self,
        claim: Claim,
        auto: &mut Option<AutoAckTx>,
        claims: &Claims<'a>,
    ) -> BrokerResult<ClaimOutcomes> {
        let Some(tx) = auto else { return Ok(Vec::new()) };
        let started = Instant::now();
        let mut outcomes = tx.claim(&claim.request()).await?;
        if let Some(again) = claim.unmet(&mut outcomes) {
            if has_claimed(&outcomes) || !claims.spans.is_empty() {
                self.store.seed_cursors(&again.cursors(), SeedWait::Short).await?;
                for (partition, outcome) in tx.claim(&again.request()).await? {
                    let is_unmet = outcome == ClaimOutcome::Unmet;
                    outcomes.push((partition, if is_unmet { ClaimOutcome::LeftOver } else { outcome }));
                }
            } else if let Some(idle) = auto.take() {
                // Seeding may wait for rows, so this transaction lets go of all that it has.
                idle.give_up().await?;
                self.store.seed_cursors(&again.cursors(), SeedWait::Long).await?;
                let tx = auto.insert(self.store.begin_auto_ack().await?);
                outcomes.extend(tx.claim(&again.request()).await?);
            }
        }
        meter().claimed(&outcomes);
        meter().claim_seconds.record(started.elapsed().as_secs_f64());
        Ok(outcomes)
    }

    /// What the ready index should think of a partition after this outcome; `None` leaves it ready.
    fn verdict(&self, queue: &Queue, outcome: &ClaimOutcome) -> Option<Readiness> {
        match outcome {
            ClaimOutcome::Claimed(claimed, more) if claimed.is_leased => {
                let until = Instant::now() + Duration::from_secs(self.lease_seconds as u64);
                Some(Readiness::Hold { until, more: *more, eager: false, lease: Some(claimed.worker.mark()) })
            }
            ClaimOutcome::Claimed(_, true) => Some(Readiness::Again),
            ClaimOutcome::Claimed(_, false) | ClaimOutcome::Empty | ClaimOutcome::Emptied | ClaimOutcome::Gone => {
                Some(Readiness::Empty)
            }
            ClaimOutcome::NotYet(wait) => {
                let (until, eager) = (Instant::now() + *wait, queue.options.window_buffer > 0);
                Some(Readiness::Hold { until, more: true, eager, lease: None })
            }
            ClaimOutcome::Exhausted(_) => {
                Some(Readiness::Hold { until: Instant::now() + EXHAUSTED_RETRY, more: true, eager: false, lease: None })
            }
            ClaimOutcome::LeftOver | ClaimOutcome::Unmet => None,
        }
    }
}

/// A claim with the options of this queue, and no candidates yet.
pub(super) fn claim_for(queue: &Queue, group: GroupId, budget: Budget, lease_seconds: i64, conflating: bool) -> Claim {
    Claim {
        group,
        candidates: Vec::new(),
        messages_max: budget.messages,
        partitions_max: budget.partitions,
        lease_seconds,
        // In a pause nothing is old enough.
        delay_seconds: if queue.paused_at.is_some() { i32::MAX } else { queue.options.delayed_processing },
        window_seconds: queue.options.window_buffer,
        window_messages: WINDOW_MESSAGES,
        conflating,
        deliveries_max: queue.options.max_deliveries,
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
    use crate::ids::QueueId;

    #[tokio::test]
    async fn a_partition_that_one_pop_leased_twice_is_delivered_once_with_the_later_lease() {
        let queue = QueueDirectory::new(Store::unreachable(1, Duration::from_secs(1))).keep_for_test(QueueId(1));
        let span = |(partition, attempt)| ClaimedSpan {
            queue: queue.clone(),
            group: GroupId(1),
            conflating: false,
            claimed: Claimed {
                partition: PartitionId(partition),
                name: String::new(),
                committed: Offset(-1),
                first: Offset(0),
                last: Offset(0),
                worker: LeaseId(Uuid::nil()),
                attempt,
                is_leased: true,
                is_suspect: false,
            },
        };
        let mut claims = Claims { spans: [(7, 1), (8, 1), (7, 2)].map(span).into(), ..Claims::default() };
        claims.drop_overtaken();
        let kept: Vec<_> = claims.spans.iter().map(|span| (span.claimed.partition.0, span.claimed.attempt)).collect();
        assert_eq!(kept, [(8, 1), (7, 2)]);
    }
}
