//! Leases messages of unordered queues.
//!
//! All pops of a group go to the same worker, which takes candidates from the ready index on their behalf. A partition
//! is therefore never hidden from one pop while another is leasing from it.
//!
//! The pops that share a state in the ready index form a *round*, which needs one statement. The rounds that try only
//! one partition each, such as those of pops that name it, share a statement too.

use std::sync::Arc;
use std::time::Instant;

use futures_util::future::join;
use futures_util::{StreamExt, stream};
use indexmap::IndexMap;
use tokio::sync::oneshot;

use crate::broker::ack::undelivered::{LeaseReturns, Undelivered};
use crate::broker::ack::unordered::Unordered;
use crate::broker::catalog::queues::Queue;
use crate::broker::concurrency::batcher::{Batch, Batcher, Bounds};
use crate::broker::error::{BrokerError, BrokerResult};
use crate::broker::messages::reads::Reads;
use crate::broker::messages::reads::prefetch::PrefetchPlan;
use crate::broker::ready::{CHECK_DELAY_MAX, Hold, Readiness, Release};
use crate::broker::ready::{ReadyGroup, ReadyIndex, Taken};
use crate::ids::{GroupId, PartitionId};
use crate::store::catalog::groups::SeedWait;
use crate::store::unordered::takes::{CursorTake, Demand, Range, Receiving, Search, Takings};
use crate::store::{StoreError, StoreResult};

const WORKERS: usize = 4;
/// How many groups one worker serves concurrently.
const GROUPS_MAX: usize = 4;
/// The limits of one statement.
const POPS_MAX: usize = 256;
const MESSAGES_MAX: usize = 10_000;
const CANDIDATES_MAX: usize = 256;
/// A pop that has got nothing from this many statements returns empty.
const ROUNDS_MAX: u32 = 64;
/// A receive searches all partitions of a queue that has at most this many, and so does not depend on the ready index.
const LISTED_MAX: i32 = 100;
/// The same limit if the ready index is empty, but may not have heard from another broker yet.
const LISTED_IF_EMPTY_MAX: i32 = 1000;

/// One pop's request for messages.
#[derive(Clone, Debug)]
pub struct Take {
    pub queue: Queue,
    pub group: Arc<ReadyGroup>,
    pub demand: Demand,
    /// Whether the broker chose the batch, and may reduce it to share a backlog with other consumers.
    pub is_shared: bool,
    pub receiving: Option<Receiving>,
}

/// What a pop has leased.
#[derive(Debug, Default)]
pub struct Took {
    pub ranges: Vec<Range>,
    /// The messages that this pop must redrive before it responds.
    pub redrives: Vec<Range>,
    pub is_timer_due: bool,
    pub leases: Undelivered,
    /// Whether the cached queue or group is outdated.
    pub is_stale: bool,
}

#[derive(Debug)]
pub struct TakeJob {
    take: Take,
    rounds: u32,
    reply: oneshot::Sender<Result<Took, Arc<StoreError>>>,
}

/// The queues of the workers. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Takes(Arc<[Batcher<Taker>]>);

impl Takes {
    pub fn new(
        unordered: &Unordered,
        ready: &ReadyIndex,
        returns: &LeaseReturns,
        reads: &Reads,
        waiting_max: usize,
    ) -> Takes {
        let bounds = Bounds { workers: 1, waiting_max, jobs_max: POPS_MAX, weight_max: MESSAGES_MAX };
        let taker = || Taker {
            unordered: unordered.clone(),
            ready: ready.clone(),
            returns: returns.clone(),
            reads: reads.clone(),
        };
        Takes((0..WORKERS).map(|_| Batcher::new(taker(), bounds)).collect())
    }

    pub fn workers(&self) -> &[Batcher<Taker>] {
        &self.0
    }

    /// If the caller is cancelled, its request is discarded or its leases are released.
    pub async fn take(&self, take: Take) -> BrokerResult<Took> {
        let (reply, result) = oneshot::channel();
        self.0[take.group.id.0.unsigned_abs() as usize % WORKERS].submit(TakeJob { take, rounds: 0, reply })?;
        let lost = |_| BrokerError::Failed("the claim ended without a result; the connection is still usable".into());
        Ok(result.await.map_err(lost)??)
    }
}

#[derive(Debug)]
pub struct Taker {
    unordered: Unordered,
    ready: ReadyIndex,
    returns: LeaseReturns,
    reads: Reads,
}

/// Pops of one group, with the partitions that they will try.
struct Round<'a> {
    jobs: Vec<TakeJob>,
    demands: Vec<Demand>,
    queue: Queue,
    group: Arc<ReadyGroup>,
    receiving: Option<Receiving>,
    taken: Taken<'a>,
    /// The number of the group's long polls that are waiting.
    waiting: usize,
}

impl Round<'_> {
    /// Returns the round's only cursor. A round with several cannot share a statement, because it locks them in any order.
    fn only_cursor(&self) -> Option<CursorTake<'_>> {
        let (&[partition], None) = (self.taken.partitions(), self.receiving) else { return None };
        Some(CursorTake { queue: self.queue.id, group: self.group.id, partition, demands: &self.demands })
    }
}

impl Batch for Taker {
    type Job = TakeJob;
    type State = ();
    const SPAN: &'static str = "flush of claims";
    const OVERLOADED: &'static str = "too many pops in progress";

    fn state(&self) {}

    fn weight(job: &TakeJob) -> usize {
        usize::try_from(job.take.demand.messages).unwrap_or(1)
    }

    async fn run(&self, (): &mut (), jobs: Vec<TakeJob>) -> Vec<TakeJob> {
        let mut by_source: IndexMap<_, Vec<TakeJob>> = IndexMap::new();
        // A statement applies one limit on deliveries. Pops with another wait for the next batch, because a concurrent
        // round would hide the partitions from them.
        let mut later = Vec::new();
        for job in jobs.into_iter().filter(|job| !job.reply.is_closed()) {
            let round = by_source.entry((Arc::as_ptr(&job.take.group).addr(), job.take.receiving)).or_default();
            let limit = job.take.demand.deliveries_max;
            if round.first().is_none_or(|first| first.take.demand.deliveries_max == limit) {
                round.push(job);
            } else {
                later.push(job);
            }
        }
        let mut rounds: Vec<_> = by_source.into_values().filter_map(|jobs| self.prepare(jobs)).collect();
        if rounds.iter().filter_map(Round::only_cursor).count() < 2 {
            later.extend(self.run_each(rounds).await);
            return later;
        }
        let narrow = rounds.extract_if(.., |round| round.only_cursor().is_some()).collect();
        let (unserved, more) = Box::pin(join(self.run_together(narrow), self.run_each(rounds))).await;
        later.extend(unserved.into_iter().chain(more));
        later
    }
}

impl Taker {
    fn prepare(&self, jobs: Vec<TakeJob>) -> Option<Round<'_>> {
        let Take { queue, group, receiving, .. } = &jobs.last()?.take;
        let (queue, group, receiving) = (queue.clone(), group.clone(), *receiving);
        if receiving.is_none() && queue.profile.0.as_ref().is_some_and(|profile| profile.fifo) {
            group.ignore_order();
        }
        let (ready, waiting) = group.supply_and_demand();
        let is_shared = jobs.iter().any(|job| job.take.is_shared);
        let consumers = if is_shared { self.ready.consumers(&group, jobs.len()) } else { 1 };
        let share = |job: &TakeJob| match job.take.demand {
            demand if job.take.is_shared => Demand {
                partitions: demand.partitions.min(ready.max(1).div_ceil(consumers) as i64),
                shares: consumers.div_ceil(ready.max(1)) as i64,
                ..demand
            },
            demand => demand,
        };
        let demands: Vec<Demand> = jobs.iter().map(share).collect();
        // Some candidates turn out to be empty, so a pop tries twice as many in each round.
        let wanted =
            |(job, demand): (&TakeJob, &Demand)| (demand.partitions.min(demand.messages) as usize) << job.rounds.min(8);
        let count: usize = jobs.iter().zip(&demands).map(wanted).sum();
        let taken = self.ready.take_listed(&queue, &group, count.min(CANDIDATES_MAX));
        Some(Round { jobs, demands, queue, group, receiving, taken, waiting })
    }

    fn plan_prefetch<'d>(
        &self,
        partitions: impl Iterator<Item = PartitionId>,
        demands: impl Iterator<Item = &'d Demand>,
    ) -> Option<PrefetchPlan> {
        // A released message comes back as a first delivery in a range of its own.
        let messages: i64 = self.ready.has_peers().then(|| demands.map(|demand| demand.messages).sum())?;
        self.reads.plan_prefetch(partitions, messages, messages)
    }

    async fn run_each(&self, rounds: Vec<Round<'_>>) -> Vec<TakeJob> {
        let rounds: Vec<_> = rounds.into_iter().map(|round| self.run_alone(round)).collect();
        stream::iter(rounds).buffer_unordered(GROUPS_MAX).concat().await
    }

    async fn run_alone(&self, round: Round<'_>) -> Vec<TakeJob> {
        let Round { queue, group, demands, taken, .. } = &round;
        let leased = match round.receiving {
            None => self.lease(queue, group, taken.partitions(), demands).await,
            Some(rules) => Box::pin(self.receive(queue, group, taken.partitions(), demands, rules)).await,
        };
        self.respond(round, leased.map_err(Arc::new))
    }

    /// Serves rounds that have one cursor each with one statement.
    async fn run_together(&self, mut rounds: Vec<Round<'_>>) -> Vec<TakeJob> {
        rounds.sort_by_key(|round| round.only_cursor().map(|take| (take.partition, take.group)));
        let takes: Vec<_> = rounds.iter().filter_map(Round::only_cursor).collect();
        let plan =
            self.plan_prefetch(takes.iter().map(|take| take.partition), takes.iter().flat_map(|take| take.demands));
        let prefetch = plan.as_ref().map(PrefetchPlan::cached);
        let leased = match self.unordered.store.take_from_cursors(&takes, prefetch).await {
            // Nothing was committed, and a single round may be the cause.
            Err(StoreError::Refused { .. }) => return self.run_each(rounds).await,
            Err(error) => Err(error),
            Ok(all) => {
                let by_group: Vec<_> = takes.iter().map(|take| take.group).zip(&all).collect();
                self.follow_up(&by_group).await.map(|()| all)
            }
        };
        match leased.map_err(Arc::new) {
            Ok(all) => rounds.into_iter().zip(all).flat_map(|(round, own)| self.respond(round, Ok(own))).collect(),
            Err(error) => rounds.into_iter().flat_map(|round| self.respond(round, Err(error.clone()))).collect(),
        }
    }

    /// Sends the pops their results. Returns those that got nothing, although more may be available.
    fn respond(&self, round: Round<'_>, leased: Result<Takings, Arc<StoreError>>) -> Vec<TakeJob> {
        let Round { jobs, demands, queue, group, receiving, mut taken, waiting } = round;
        let mut takings = match leased {
            Ok(takings) => takings,
            Err(error) => {
                if let Some(partition) = taken.partitions().first() {
                    self.returns
                        .release_in_doubt(demands.iter().map(|demand| (*partition, group.id, demand.lease)).collect());
                }
                jobs.into_iter().for_each(|job| drop(job.reply.send(Err(error.clone()))));
                return Vec::new();
            }
        };
        let backlog: i64 = takings.visits.iter().map(|visit| visit.backlog).sum();
        // Without a limit on concurrency, only time frees a slot.
        let acks_end_limits =
            receiving.is_some_and(|rules| rules.in_order) || queue.options.max_concurrency_per_partition > 0;
        report(&mut taken, &takings, acks_end_limits);
        // The ready index wakes one pop per partition, but one partition can keep many busy.
        let batch = jobs.iter().map(|job| if job.take.is_shared { 1 } else { job.take.demand.messages }).max();
        (1..(backlog / batch.unwrap_or(1).max(1)).min(waiting as i64)).for_each(|_| group.pass_on());
        let has_more = backlog > 0
            || !takings.without_cursor.is_empty()
            || group.partition.is_none() && group.supply_and_demand().0 > 0;
        let is_stale = takings.is_stale || group.is_gone();
        takings.leased.resize(jobs.len(), Vec::new());
        let mut unserved = Vec::new();
        for (mut job, ranges) in jobs.into_iter().zip(takings.leased) {
            job.rounds += 1;
            let rounds_max = if job.take.demand.is_empty { ROUNDS_MAX } else { 2 };
            let redrives = std::mem::take(&mut takings.redrives);
            if ranges.is_empty() && redrives.is_empty() && has_more && !is_stale && job.rounds < rounds_max {
                unserved.push(job);
                continue;
            }
            let mut leases: Vec<_> =
                ranges.iter().map(|(range, _)| (range.partition, group.id, range.lease_id)).collect();
            leases.dedup();
            // If the client has disconnected, dropping the result releases the leases.
            let _ = job.reply.send(Ok(Took {
                ranges,
                redrives,
                is_timer_due: takings.is_timer_due,
                leases: Undelivered::new(leases, &self.returns),
                is_stale,
            }));
        }
        unserved
    }

    async fn receive(
        &self,
        queue: &Queue,
        group: &ReadyGroup,
        candidates: &[PartitionId],
        demands: &[Demand],
        rules: Receiving,
    ) -> StoreResult<Takings> {
        // A broker hears of every event that makes a message of a standard queue visible, and then wakes the poll.
        if candidates.is_empty() && rules.is_long_poll && !rules.in_order {
            return Ok(Takings::default());
        }
        let store = &self.unordered.store;
        let listed_max = if candidates.is_empty() && self.ready.has_peers() { LISTED_IF_EMPTY_MAX } else { LISTED_MAX };
        let plan = self.plan_prefetch(candidates.iter().copied(), demands.iter());
        let prefetch = plan.as_ref().map(PrefetchPlan::cached);
        let receive = |needs_cursors| {
            store.receive_messages(
                queue.id,
                group.id,
                Search { candidates, listed_max, needs_cursors },
                demands,
                rules,
                prefetch,
            )
        };
        let mut takings = match receive(true).await {
            Err(error) if error.is_conflict() || error.is_lock_timeout() => receive(true).await?,
            takings => takings?,
        };
        if !takings.without_cursor.is_empty() && takings.visits.is_empty() {
            let missing: Vec<_> = takings.without_cursor.iter().map(|partition| (group.id, *partition)).collect();
            store.seed_cursors(&missing, SeedWait::Short).await?;
            takings = receive(false).await?;
        }
        // The ready index must learn the new deadlines of partitions that it did not offer.
        for (range, _) in takings.leased.iter().flatten().filter(|(range, _)| !candidates.contains(&range.partition)) {
            self.ready.released(group.id, range.partition, Release::ENDED);
        }
        Ok(takings)
    }

    async fn lease(
        &self,
        queue: &Queue,
        group: &ReadyGroup,
        candidates: &[PartitionId],
        demands: &[Demand],
    ) -> StoreResult<Takings> {
        if candidates.is_empty() {
            return Ok(Takings::default());
        }
        let store = &self.unordered.store;
        let plan = self.plan_prefetch(candidates.iter().copied(), demands.iter());
        let prefetch = plan.as_ref().map(PrefetchPlan::cached);
        let takings = match store.take_messages(queue.id, group.id, candidates, demands, prefetch).await {
            Err(error) if error.is_conflict() || error.is_lock_timeout() => {
                store.take_messages(queue.id, group.id, candidates, demands, prefetch).await?
            }
            takings => takings?,
        };
        self.follow_up(&[(group.id, &takings)]).await?;
        Ok(takings)
    }

    /// Creates the cursors that were missing, and dead-letters the messages that have reached `maxDeliveries`.
    async fn follow_up(&self, by_group: &[(GroupId, &Takings)]) -> StoreResult<()> {
        let mut missing = Vec::new();
        for (group, takings) in by_group {
            missing.extend(takings.without_cursor.iter().map(|partition| (*group, *partition)));
            if let Some(lease) = takings.exhausted
                && let Err(error) = Box::pin(self.unordered.give_up(lease)).await
            {
                tracing::warn!(%error, "could not give up a message that reached maxDeliveries; will retry");
            }
        }
        if !missing.is_empty() {
            self.unordered.store.seed_cursors(&missing, SeedWait::Short).await?;
        }
        Ok(())
    }
}

/// Tells the ready index when to offer each partition again. Those that were not visited keep their turn.
fn report(taken: &mut Taken<'_>, takings: &Takings, acks_end_limits: bool) {
    for visit in &takings.visits {
        if !taken.partitions().contains(&visit.partition) {
            continue;
        }
        let readiness = match visit.wait {
            _ if visit.backlog > 0 => Readiness::Again,
            Some(wait) => {
                let hold = Hold {
                    until: Some(Instant::now() + wait),
                    more: visit.is_limited || wait <= CHECK_DELAY_MAX,
                    eager: !visit.is_limited,
                    awaits_ack: if visit.is_limited { acks_end_limits } else { visit.has_unfinished },
                    lease: None,
                };
                if takings.blocked.contains(&visit.partition) {
                    Readiness::Blocked(hold)
                } else {
                    Readiness::Hold(hold)
                }
            }
            None => Readiness::Empty,
        };
        taken.settle(visit.partition, readiness);
    }
    taken.put_first();
}
