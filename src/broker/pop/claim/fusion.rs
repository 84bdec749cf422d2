//! Claim fusion: concurrent pops share the statements that take their leases (`store/cursors/claims/general.rs`).
//!
//! [`Flush::claim`] runs the statements, each for the candidates that the earlier ones have left open. Usually one is
//! enough. They skip rows that are already locked, and wait at most 100 ms for a row that becomes locked meanwhile. They
//! commit asynchronously, which is safe because a lease that is lost in a database crash only causes a redelivery.

use std::sync::Arc;
use std::time::{Duration, Instant};

use foldhash::{HashMap, HashMapExt, HashSet, HashSetExt};
use tokio::sync::oneshot;

use super::guarded::GuardedClaims;
use crate::broker::ack::undelivered::{Lease, LeaseReturns, Undelivered};
use crate::broker::concurrency::batcher::{Batch, Batcher, Bounds, retry_or_fail_jobs};
use crate::broker::error::{BrokerError, BrokerResult};
use crate::broker::messages::reads::Reads;
use crate::broker::messages::reads::prefetch::PrefetchPlan;
use crate::broker::pop::meter::meter;
use crate::broker::ready::ReadyIndex;
use crate::config::Config;
use crate::ids::{GroupId, PartitionId};
use crate::store::cursors::claims::general::{Claim, ClaimOutcome, ClaimOutcomes};
use crate::store::{Store, StoreError, StoreResult};

/// The maximum number of partitions that one statement tries to lease, over all the pops that share it.
const CANDIDATES_MAX: usize = 256;

/// A pop's queued request to lease partitions, with the channel for its result.
#[derive(Debug)]
pub struct ClaimJob {
    /// The candidates that have no outcome yet, and what is left of the pop's limits.
    claim: Claim,
    outcomes: ClaimOutcomes,
    /// Whether the remaining candidates probably have no cursors.
    lacks_cursors: bool,
    reply: oneshot::Sender<Result<ClaimResult, Arc<StoreError>>>,
}

impl ClaimJob {
    /// Records a statement's outcomes, and deducts its leases from the pop's limits.
    fn record(&mut self, outcomes: ClaimOutcomes) {
        let claim = &mut self.claim;
        for (partition, outcome) in &outcomes {
            claim.candidates.retain(|(candidate, _)| candidate != partition);
            if let ClaimOutcome::Claimed(claimed, _) = outcome {
                claim.messages_max -= if claim.conflating { 1 } else { claimed.last.0 - claimed.first.0 + 1 };
                claim.partitions_max = if claimed.is_suspect { 0 } else { claim.partitions_max - 1 };
                claim.takes_suspect = false;
            }
        }
        self.outcomes.extend(outcomes);
        if claim.messages_max <= 0 || claim.partitions_max <= 0 {
            self.outcomes.extend(claim.candidates.drain(..).map(|(partition, _)| (partition, ClaimOutcome::LeftOver)));
        }
    }

    /// Returns a guard that releases the leases taken so far when it is dropped.
    fn guard_leases(&self, returns: &LeaseReturns) -> Undelivered {
        let leases = self.outcomes.iter().filter_map(|(partition, outcome)| match outcome {
            ClaimOutcome::Claimed(claimed, _) => Some((*partition, self.claim.group, claimed.lease_id)),
            _ => None,
        });
        Undelivered::new(leases.collect(), returns)
    }
}

/// Returns the jobs that have candidates left and satisfy `is_wanted`.
fn open_jobs(jobs: &mut [ClaimJob], is_wanted: impl Fn(&ClaimJob) -> bool) -> Vec<&mut ClaimJob> {
    jobs.iter_mut().filter(|job| !job.claim.candidates.is_empty() && is_wanted(job)).collect()
}

fn claims_of<'a>(jobs: &'a [&mut ClaimJob]) -> Vec<&'a Claim> {
    jobs.iter().map(|job| &job.claim).collect()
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
        self.submit(ClaimJob { claim, outcomes: Vec::new(), lacks_cursors: false, reply })?;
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
        let (mut now, later) = split(jobs);
        if now.is_empty() {
            return later;
        }
        meter().claim_flush_pops.record(now.len() as f64);
        for job in &mut now {
            job.lacks_cursors = self.store.expects_no_cursors(&job.claim);
        }
        if let Err(error) = self.claim(&mut now).await {
            if error.is_connection() {
                self.returns.release_in_doubt(now.iter().flat_map(possible_leases).collect());
            }
            // A job that is retried keeps the leases that earlier statements have taken.
            let alone = async |mut job: ClaimJob| {
                let result = self.claim(std::slice::from_mut(&mut job)).await;
                if result.as_ref().is_err_and(StoreError::is_connection) {
                    self.returns.release_in_doubt(possible_leases(&job).collect());
                }
                (job, result)
            };
            retry_or_fail_jobs(error, now, alone, |job, result| self.respond(job, result)).await;
            return later;
        }
        let later = if later.is_empty() { later } else { respond_from_outcomes(later, &seen(&now)) };
        now.into_iter().for_each(|job| self.respond(job, Ok(())));
        later
    }
}

impl Flush {
    /// Sends the result to the pop. If it is an error, or the client has disconnected, the leases are released.
    fn respond(&self, job: ClaimJob, result: Result<(), Arc<StoreError>>) {
        let leases = job.guard_leases(&self.returns);
        meter().claimed(&job.outcomes);
        let _ = job.reply.send(result.map(|()| (job.outcomes, leases)));
    }

    /// Finds an outcome for every candidate of the jobs, with as few of these statements as possible:
    ///
    /// 1. The guarded claim leases the plain cursors.
    /// 2. The general claim decides about the others, and finds out which are missing.
    /// 3. The first claim creates and leases the missing cursors.
    /// 4. The general claim decides about those that step 3 has not leased.
    async fn claim(&self, jobs: &mut [ClaimJob]) -> StoreResult<()> {
        let plan = self.plan_prefetch(jobs);
        let prefetch = plan.as_ref().map(PrefetchPlan::cached);

        let mut open = open_jobs(jobs, |job| !job.lacks_cursors && job.claim.has_plain_options());
        if !open.is_empty()
            && let Some(found) = self.guarded.claim(&self.store, &claims_of(&open), prefetch).await?
        {
            let leased =
                found.iter().flatten().filter(|(_, outcome)| matches!(outcome, ClaimOutcome::Claimed(..))).count();
            open.iter_mut().zip(found).for_each(|(job, outcomes)| job.record(outcomes));
            self.guarded.record(leased, open.iter().map(|job| job.claim.candidates.len()).sum());
        }

        let open = open_jobs(jobs, |job| !job.lacks_cursors);
        if !open.is_empty() {
            let claims = claims_of(&open);
            let found = retry_if_closed(|| self.store.claim(&claims, prefetch)).await?;
            for (job, mut outcomes) in open.into_iter().zip(found) {
                outcomes.retain(|(_, outcome)| *outcome != ClaimOutcome::NoCursor);
                job.record(outcomes);
                job.lacks_cursors = true;
            }
        }

        let open = open_jobs(jobs, |_| true);
        if !open.is_empty() {
            let claims = claims_of(&open);
            let found = retry_if_closed(|| self.store.claim_first(&claims, prefetch)).await?;
            open.into_iter().zip(found).for_each(|(job, outcomes)| job.record(outcomes));
        }

        let open = open_jobs(jobs, |_| true);
        if !open.is_empty() {
            let claims = claims_of(&open);
            let found = retry_if_closed(|| self.store.claim(&claims, prefetch)).await?;
            open.into_iter().zip(found).for_each(|(job, outcomes)| job.record(outcomes));
        }
        self.seal_emptied(jobs).await
    }

    fn plan_prefetch(&self, jobs: &[ClaimJob]) -> Option<PrefetchPlan> {
        // With conflation, a lease covers a backlog of any size.
        if !self.ready.has_peers() || jobs.iter().any(|job| job.claim.conflating) {
            return None;
        }
        let partitions = || jobs.iter().flat_map(|job| &job.claim.candidates).map(|(partition, _)| *partition);
        let messages = jobs.iter().map(|job| job.claim.messages_max).sum();
        self.reads.plan_prefetch(partitions(), partitions().count() as i64, messages)
    }

    async fn seal_emptied(&self, jobs: &[ClaimJob]) -> StoreResult<()> {
        let mut emptied = Vec::new();
        for job in jobs {
            let outcomes = job.outcomes.iter().filter(|(_, outcome)| *outcome == ClaimOutcome::Emptied);
            emptied.extend(outcomes.map(|(partition, _)| (job.claim.group, *partition)));
        }
        if emptied.is_empty() { Ok(()) } else { self.store.seal_cursors(&emptied).await }
    }
}

/// The pool does not test connections before use, so one may have been closed while it was idle. Nothing was sent then.
async fn retry_if_closed<T, F: Future<Output = StoreResult<T>>>(statement: impl Fn() -> F) -> StoreResult<T> {
    match statement().await {
        Err(StoreError::Closed { .. }) => statement().await,
        result => result,
    }
}

/// Returns the leases that a statement may have taken for the job, if its response was lost.
fn possible_leases(job: &ClaimJob) -> impl Iterator<Item = Lease> {
    job.claim.candidates.iter().map(|(partition, lease_id)| (*partition, job.claim.group, *lease_id))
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
fn seen(jobs: &[ClaimJob]) -> HashMap<(PartitionId, GroupId), ClaimOutcome> {
    let mut seen = HashMap::new();
    for ClaimJob { claim, outcomes, .. } in jobs {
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
    use crate::store::cursors::claims::general::Claimed;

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
            takes_suspect: true,
            by_label: false,
        }
    }

    fn job(partitions: &[i64]) -> (ClaimJob, oneshot::Receiver<Result<ClaimResult, Arc<StoreError>>>) {
        let (reply, receiver) = oneshot::channel();
        (ClaimJob { claim: claim(partitions), outcomes: Vec::new(), lacks_cursors: false, reply }, receiver)
    }

    #[test]
    fn many_claims_of_one_partition_need_one_statement() {
        let (jobs, answers): (Vec<_>, Vec<_>) = (0..5).map(|_| job(&[7])).unzip();
        let (mut now, later) = split(jobs);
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
        now[0].record(vec![(PartitionId(7), ClaimOutcome::Claimed(claimed, false))]);
        assert!(respond_from_outcomes(later, &seen(&now)).is_empty());
        for mut receiver in answers.into_iter().skip(1) {
            let wait = ClaimOutcome::NotYet(Duration::from_secs(60));
            assert_eq!(receiver.try_recv().unwrap().unwrap().0, [(PartitionId(7), wait)]);
        }
    }

    #[test]
    fn what_a_budget_left_over_and_what_wants_several_partitions_is_tried_again() {
        let (lone, _lone) = job(&[7]);
        let (wide, _wide) = job(&[7, 8]);
        let (mut first, _first) = job(&[8, 7]);
        first.record(vec![(PartitionId(8), ClaimOutcome::Empty), (PartitionId(7), ClaimOutcome::LeftOver)]);
        assert_eq!(respond_from_outcomes(vec![lone, wide], &seen(&[first])).len(), 2);
    }
}
