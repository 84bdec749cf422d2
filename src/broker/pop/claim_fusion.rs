//! Claim fusion: takes the leases of all concurrent pops in one SQL statement (`store/pop/claims.rs`).
//!
//! The statement skips rows that are already locked. If a row becomes locked while it runs, it waits at most 100 ms. It
//! commits asynchronously, which is safe because a lease that is lost in a database crash only causes a redelivery.

use std::sync::Arc;
use std::time::{Duration, Instant};

use foldhash::{HashMap, HashMapExt, HashSet, HashSetExt};
use tokio::sync::oneshot;

use super::guarded::GuardedClaims;
use super::meter::meter;
use crate::broker::ack::undelivered::{Lease, LeaseReturns, Undelivered};
use crate::broker::concurrency::batcher::{Batch, Batcher, Bounds, retry_or_fail_jobs};
use crate::broker::error::{BrokerError, BrokerResult};
use crate::broker::messages::reads::Reads;
use crate::broker::messages::reads::prefetch::PrefetchPlan;
use crate::broker::ready::ReadyIndex;
use crate::config::Config;
use crate::ids::{GroupId, PartitionId};
use crate::store::pop::claims::{Claim, ClaimOutcome, ClaimOutcomes};
use crate::store::pop::prefetch::Prefetch;
use crate::store::{Store, StoreError, StoreResult};

/// The maximum number of partitions that one statement tries to lease, over all the pops that share it.
const CANDIDATES_MAX: usize = 256;

impl Claim {
    /// Builds a second lease request for the partitions that have no cursor yet, and removes them from `outcomes`.
    ///
    /// Returns `None` if there are no such partitions. If the pop has already reached its limits, this marks the
    /// partitions as `LeftOver` (not leased) instead, and also returns `None`.
    fn retry_without_cursors(&self, outcomes: &mut ClaimOutcomes) -> Option<Claim> {
        let mut left = (self.messages_max, self.partitions_max);
        for (_, outcome) in outcomes.iter() {
            if let ClaimOutcome::Claimed(claimed, _) = outcome {
                left.0 -= if self.conflating { 1 } else { claimed.last.0 - claimed.first.0 + 1 };
                left.1 = if claimed.is_suspect { 0 } else { left.1 - 1 };
            }
        }
        let spent = left.0 <= 0 || left.1 <= 0;
        let mut again = Vec::new();
        for (partition, outcome) in outcomes.iter_mut().filter(|(_, outcome)| *outcome == ClaimOutcome::NoCursor) {
            let lease_id = self.candidates.iter().find(|(candidate, _)| candidate == partition);
            again.extend(lease_id.copied());
            *outcome = ClaimOutcome::LeftOver;
        }
        if spent || again.is_empty() {
            return None;
        }
        outcomes.retain(|(partition, _)| !again.iter().any(|(p, _)| p == partition));
        // A cursor that was only expected to be missing can be at a suspect, which must be delivered alone.
        let takes_suspect = self.takes_suspect && self.candidates.len() == 1;
        Some(Claim { candidates: again, messages_max: left.0, partitions_max: left.1, takes_suspect, ..*self })
    }

    /// Moves the results in `leased` to `outcomes`, and deducts the new leases from this request's limits. If a limit
    /// is reached, the partitions that were not tried get the outcome `LeftOver` (not leased).
    fn take(&mut self, leased: ClaimOutcomes, outcomes: &mut ClaimOutcomes) {
        let mut gone: HashSet<PartitionId> = HashSet::with_capacity(leased.len());
        for (partition, outcome) in &leased {
            if let ClaimOutcome::Claimed(claimed, _) = outcome {
                self.messages_max -= claimed.last.0 - claimed.first.0 + 1;
                self.partitions_max -= 1;
            }
            gone.insert(*partition);
        }
        outcomes.extend(leased);
        self.candidates.retain(|(partition, _)| !gone.contains(partition));
        if self.messages_max <= 0 || self.partitions_max <= 0 {
            outcomes.extend(self.candidates.drain(..).map(|(partition, _)| (partition, ClaimOutcome::LeftOver)));
        }
    }
}

/// A pop's queued request to lease partitions, with the channel for its result.
#[derive(Debug)]
pub struct ClaimJob {
    claim: Claim,
    reply: oneshot::Sender<Result<ClaimResult, Arc<StoreError>>>,
}

/// The outcome for each partition that a pop tried to lease, and a guard that releases the new leases on drop.
type ClaimResult = (ClaimOutcomes, Undelivered);

/// Queues the lease requests of concurrent pops, so that they share one statement. Clones share the same queue.
pub type ClaimFusion = Batcher<Flush>;

impl ClaimFusion {
    pub fn over(
        store: &Store,
        returns: &LeaseReturns,
        ready: &ReadyIndex,
        reads: &Reads,
        config: &Config,
    ) -> ClaimFusion {
        let (workers, waiting_max) = (config.pop.pop_workers, config.limits.requests_waiting_max);
        let bounds = Bounds { workers, waiting_max, jobs_max: usize::MAX, weight_max: CANDIDATES_MAX };
        let guarded = GuardedClaims::new(config.push.guarded_writes);
        let (ready, reads) = (ready.clone(), reads.clone());
        Batcher::new(Flush { store: store.clone(), returns: returns.clone(), ready, reads, guarded }, bounds)
    }

    /// Tries to lease the partitions in `claim`, and returns an outcome for each. If the caller is cancelled, the
    /// request is discarded, or its leases are released if it has already run.
    pub async fn claim(&self, claim: Claim) -> BrokerResult<(ClaimOutcomes, Undelivered)> {
        let started = Instant::now();
        let (reply, receiver) = oneshot::channel();
        self.submit(ClaimJob { claim, reply })?;
        let result = receiver.await.map_err(|_| {
            BrokerError::Failed("the claim ended without a result; the connection is still usable".into())
        })??;
        meter().claim_seconds.record(started.elapsed().as_secs_f64());
        Ok(result)
    }
}

/// The batch worker that takes the leases of many pops in one statement.
#[derive(Debug)]
pub struct Flush {
    store: Store,
    returns: LeaseReturns,
    ready: ReadyIndex,
    reads: Reads,
    guarded: GuardedClaims,
}

impl Batch for Flush {
    type Job = ClaimJob;
    type State = ();
    const SPAN: &'static str = "flush of claims";
    const OVERLOADED: &'static str = "too many pops in progress";

    fn state(&self) {}

    fn weight(job: &ClaimJob) -> usize {
        job.claim.candidates.len()
    }

    async fn run(&self, (): &mut (), jobs: Vec<ClaimJob>) -> Vec<ClaimJob> {
        let (now, later) = split(jobs);
        if now.is_empty() {
            return later;
        }
        let claims: Vec<&Claim> = now.iter().map(|job| &job.claim).collect();
        meter().claim_flush_pops.record(claims.len() as f64);
        match self.claim(&claims).await {
            Ok(outcomes) => {
                let later =
                    if later.is_empty() { later } else { respond_from_outcomes(later, &seen(&claims, &outcomes)) };
                for (job, outcomes) in now.into_iter().zip(outcomes) {
                    self.respond(job, outcomes);
                }
                return later;
            }
            Err(error) => {
                let alone = async |job: ClaimJob| {
                    let outcomes = self.claim(&[&job.claim]).await;
                    (job, outcomes)
                };
                retry_or_fail_jobs(error, now, alone, |job, outcomes| match outcomes {
                    Ok(mut outcomes) => self.respond(job, outcomes.pop().unwrap_or_default()),
                    // Sending fails only if the client has disconnected, which is harmless.
                    Err(error) => drop(job.reply.send(Err(error))),
                })
                .await;
            }
        }
        later
    }
}

impl Flush {
    /// Sends the outcomes to the pop. If its client has disconnected, the result is dropped, which releases the leases.
    fn respond(&self, job: ClaimJob, outcomes: ClaimOutcomes) {
        let group = job.claim.group;
        let leases = outcomes.iter().filter_map(|(partition, outcome)| match outcome {
            ClaimOutcome::Claimed(claimed, _) => Some((*partition, group, claimed.lease_id)),
            _ => None,
        });
        let leases = Undelivered::new(leases.collect(), &self.returns);
        let _ = job.reply.send(Ok((outcomes, leases)));
    }

    /// Takes the leases for several pops, and returns each pop's outcomes. On failure, leases already taken are
    /// released.
    async fn claim(&self, claims: &[&Claim]) -> StoreResult<Vec<ClaimOutcomes>> {
        let claimed = self.claim_with_follow_ups(claims).await;
        if claimed.as_ref().is_err_and(StoreError::is_connection) {
            self.returns.release_in_doubt(leases_of(claims));
        }
        claimed
    }

    /// Runs the statement that takes the leases, then any follow-up statements, and returns each pop's outcomes.
    async fn claim_with_follow_ups(&self, claims: &[&Claim]) -> StoreResult<Vec<ClaimOutcomes>> {
        let plan = self.plan_prefetch(claims);
        let prefetch = plan.as_ref().map(PrefetchPlan::cached);
        let mut outcomes = self.claim_existing(claims, prefetch).await?;
        if let Err(error) = self.run_follow_ups(claims, &mut outcomes, prefetch).await {
            // The first statement has already committed its leases. Release them, because the pops will start over.
            self.returns.release(&leases_of(claims)).await?;
            return Err(error);
        }
        outcomes.iter().for_each(|outcomes| meter().claimed(outcomes));
        Ok(outcomes)
    }

    fn plan_prefetch(&self, claims: &[&Claim]) -> Option<PrefetchPlan> {
        // With conflation, a lease covers a backlog of any size.
        if !self.ready.has_peers() || claims.iter().any(|claim| claim.conflating) {
            return None;
        }
        let partitions = || claims.iter().flat_map(|claim| &claim.candidates).map(|(partition, _)| *partition);
        let messages = claims.iter().map(|claim| claim.messages_max).sum();
        self.reads.plan_prefetch(partitions(), partitions().count() as i64, messages)
    }

    /// Makes the first attempt to lease. It needs no statement if none of the cursors is expected to exist.
    async fn claim_existing(&self, claims: &[&Claim], prefetch: Prefetch<'_>) -> StoreResult<Vec<ClaimOutcomes>> {
        let firsts = claims.iter().filter(|claim| self.store.expects_no_cursors(claim)).count();
        if firsts == claims.len() {
            let missing = |claim: &&Claim| -> ClaimOutcomes {
                claim.candidates.iter().map(|(partition, _)| (*partition, ClaimOutcome::NoCursor)).collect()
            };
            return Ok(claims.iter().map(missing).collect());
        }
        let guarded = if firsts == 0 { self.guarded.claim(&self.store, claims, prefetch).await? } else { None };
        match guarded {
            Some(outcomes) if outcomes.iter().any(|outcomes| !outcomes.is_empty()) => Ok(outcomes),
            _ => self.store.claim(claims, prefetch).await,
        }
    }

    /// Runs up to three more statements after the first attempt to lease:
    ///
    /// 1. Retry the requests whose compare-and-set on the cursor failed.
    /// 2. Create and lease the cursors that are missing.
    /// 3. Retry the partitions for which step 2 returned no outcome.
    async fn run_follow_ups(
        &self,
        claims: &[&Claim],
        outcomes: &mut [ClaimOutcomes],
        prefetch: Prefetch<'_>,
    ) -> StoreResult<()> {
        // A request has no outcomes if its compare-and-set on the cursor failed. Retry such requests with row locks.
        let open = claims.iter().zip(outcomes.iter_mut()).filter(|(_, outcomes)| outcomes.is_empty());
        let (requests, open): (Vec<_>, Vec<_>) = open.map(|(claim, outcomes)| (*claim, outcomes)).unzip();
        if !requests.is_empty() {
            open.into_iter()
                .zip(self.store.claim(&requests, prefetch).await?)
                .for_each(|(open, outcomes)| *open = outcomes);
        }
        let mut again: Vec<(usize, Claim)> = claims
            .iter()
            .zip(outcomes.iter_mut())
            .enumerate()
            .filter_map(|(nth, (claim, outcomes))| claim.retry_without_cursors(outcomes).map(|again| (nth, again)))
            .collect();
        if !again.is_empty() {
            let firsts: Vec<_> = again.iter().map(|(_, claim)| claim).collect();
            let leased = match self.store.claim_first(&firsts, prefetch).await {
                // The idle connection had been closed, so nothing was sent.
                Err(StoreError::Closed { .. }) => self.store.claim_first(&firsts, prefetch).await?,
                leased => leased?,
            };
            for ((nth, claim), leased) in again.iter_mut().zip(leased) {
                if let Some(outcomes) = outcomes.get_mut(*nth) {
                    claim.take(leased, outcomes);
                }
            }
            again.retain(|(_, claim)| !claim.candidates.is_empty());
        }
        if !again.is_empty() {
            let requests: Vec<_> = again.iter().map(|(_, claim)| claim).collect();
            for ((nth, _), more) in again.iter().zip(self.store.claim(&requests, prefetch).await?) {
                if let Some(outcomes) = outcomes.get_mut(*nth) {
                    outcomes.extend(more);
                }
            }
        }
        seal_emptied(&self.store, claims, outcomes).await
    }
}

/// Returns every lease that these requests may have taken.
fn leases_of(claims: &[&Claim]) -> Vec<Lease> {
    claims
        .iter()
        .flat_map(|c| c.candidates.iter().map(|(partition, lease_id)| (*partition, c.group, *lease_id)))
        .collect()
}

async fn seal_emptied(store: &Store, claims: &[&Claim], outcomes: &[ClaimOutcomes]) -> StoreResult<()> {
    let emptied: Vec<_> = claims
        .iter()
        .zip(outcomes)
        .flat_map(|(claim, outcomes)| outcomes.iter().map(|(partition, outcome)| (claim.group, *partition, outcome)))
        .filter(|(.., outcome)| **outcome == ClaimOutcome::Emptied)
        .map(|(group, partition, _)| (group, partition))
        .collect();
    if emptied.is_empty() { Ok(()) } else { store.seal_cursors(&emptied).await }
}

/// Returns the lease requests to run now, and those that must wait because an earlier request wants the same cursor.
/// Requests of cancelled pops are dropped.
fn split(jobs: Vec<ClaimJob>) -> (Vec<ClaimJob>, Vec<ClaimJob>) {
    if matches!(jobs.as_slice(), [only] if !only.reply.is_closed()) {
        return (jobs, Vec::new());
    }
    let mut wanted: HashSet<(GroupId, PartitionId)> = HashSet::with_capacity(jobs.len());
    jobs.into_iter().filter(|job| !job.reply.is_closed()).partition(|job| {
        let keys = job.claim.candidates.iter().map(|(partition, _)| (job.claim.group, *partition));
        let free = !keys.clone().any(|key| wanted.contains(&key));
        if free {
            wanted.extend(keys);
        }
        free
    })
}

/// Predicts, for each cursor that a statement has just tried to lease, the outcome of trying it again immediately.
fn seen(claims: &[&Claim], outcomes: &[ClaimOutcomes]) -> HashMap<(PartitionId, GroupId), ClaimOutcome> {
    let mut seen = HashMap::new();
    for (claim, outcomes) in claims.iter().zip(outcomes) {
        for (partition, outcome) in outcomes {
            let outcome = match outcome {
                // The statement did not try this partition, because the pop had reached its limits. Nothing can be
                // predicted.
                ClaimOutcome::LeftOver | ClaimOutcome::SuspectNext => continue,
                // A second attempt would find the lease that was just taken.
                ClaimOutcome::Claimed(..) => {
                    ClaimOutcome::NotYet(Duration::from_secs(u64::try_from(claim.lease_seconds).unwrap_or(0)))
                }
                other => other.clone(),
            };
            seen.insert((*partition, claim.group), outcome);
        }
    }
    seen
}

/// Responds to single-partition lease requests without a query, and returns the remaining requests. `seen` holds the
/// outcomes that the last statement implies for its cursors. They are recent enough, because that statement was sent
/// after these requests were queued.
fn respond_from_outcomes(jobs: Vec<ClaimJob>, seen: &HashMap<(PartitionId, GroupId), ClaimOutcome>) -> Vec<ClaimJob> {
    let mut left = Vec::new();
    for job in jobs {
        let known = match job.claim.candidates.as_slice() {
            [(partition, _)] => seen.get(&(*partition, job.claim.group)).map(|outcome| (*partition, outcome.clone())),
            _ => None,
        };
        match known {
            Some(outcome) => {
                let outcomes = vec![outcome];
                meter().claimed(&outcomes);
                let _ = job.reply.send(Ok((outcomes, Undelivered::default())));
            }
            None => left.push(job),
        }
    }
    left
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::Offset;
    use crate::store::pop::claims::Claimed;

    const GROUP: GroupId = GroupId(3);

    fn claim(partitions: &[i64]) -> Claim {
        Claim {
            group: GROUP,
            candidates: partitions.iter().map(|p| (PartitionId(*p), crate::ids::LeaseId(uuid::Uuid::nil()))).collect(),
            messages_max: 10,
            partitions_max: 10,
            lease_seconds: 60,
            delay_seconds: 0,
            window_seconds: 0,
            window_messages: 0,
            conflating: false,
            deliveries_max: 0,
            fallback_deliveries_max: 0,
            takes_suspect: true,
            by_label: false,
        }
    }

    fn job(partitions: &[i64]) -> (ClaimJob, oneshot::Receiver<Result<ClaimResult, Arc<StoreError>>>) {
        let (reply, receiver) = oneshot::channel();
        (ClaimJob { claim: claim(partitions), reply }, receiver)
    }

    #[test]
    fn many_claims_of_one_partition_need_one_statement() {
        let (jobs, answers): (Vec<_>, Vec<_>) = (0..5).map(|_| job(&[7])).unzip();
        let (now, later) = split(jobs);
        assert_eq!((now.len(), later.len()), (1, 4));
        let claimed = Claimed {
            partition: PartitionId(7),
            name: "p".into(),
            committed: Offset(-1),
            first: Offset(0),
            last: Offset(0),
            lease_id: crate::ids::LeaseId(uuid::Uuid::nil()),
            attempt: 1,
            excused_attempts: 0,
            is_suspect: false,
            segments: Default::default(),
        };
        let outcomes = vec![vec![(PartitionId(7), ClaimOutcome::Claimed(claimed, false))]];
        let claims: Vec<&Claim> = now.iter().map(|job| &job.claim).collect();
        assert!(respond_from_outcomes(later, &seen(&claims, &outcomes)).is_empty());
        for mut receiver in answers.into_iter().skip(1) {
            let wait = ClaimOutcome::NotYet(Duration::from_secs(60));
            assert_eq!(receiver.try_recv().unwrap().unwrap().0, [(PartitionId(7), wait)]);
        }
    }

    #[test]
    fn what_a_budget_left_over_and_what_wants_several_partitions_is_tried_again() {
        let (lone, _lone) = job(&[7]);
        let (wide, _wide) = job(&[7, 8]);
        let first = claim(&[8, 7]);
        let outcomes = vec![vec![(PartitionId(8), ClaimOutcome::Empty), (PartitionId(7), ClaimOutcome::LeftOver)]];
        assert_eq!(respond_from_outcomes(vec![lone, wide], &seen(&[&first], &outcomes)).len(), 2);
    }
}
