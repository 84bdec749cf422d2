//! The ack path: groups the items of a call, picks the road of each group, and answers after COMMIT.
//!
//! ```text
//! ack ── plan ──┬─ all completed, lease known here, all of it acked ── fusion ── one commit for many
//!               │        (partition actor: hit or miss)                   │ refused
//!               └─ anything else ── settle: full hash resolution ─────────┘
//! ```
//! The fast path and fusion can be switched off; the answers stay the same (I6).

mod backoff;
pub mod fusion;
pub mod item;
pub mod meter;
pub mod outcome;
pub mod plan;
pub mod registry;
pub mod resolve;
mod tally;
pub mod undelivered;

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use futures_util::{StreamExt, stream};
use tokio::sync::{Mutex, Semaphore};

use crate::broker::catalog::owners::Owners;
use crate::broker::concurrency::detached::Detached;
use crate::broker::concurrency::memory::{Held, Memory};
use crate::broker::concurrency::turns::in_turn;
use crate::broker::statistics::counters::Activity;
use crate::broker::statistics::minutes::Count;
use crate::config::{Config, FusionConfig};
use crate::ids::{GroupId, LeaseId, PartitionId, QueueId, TenantId};
use crate::spans;
use crate::store::Store;
use crate::store::ack::advances::OnLocked;
use crate::store::pop::claims::Exhausted;
use fusion::batch::Caps;
use fusion::{AckShard, Covered, Flushed, Flusher, ShardTools};
pub use item::{AckAnswer, AckError, AckItem, AckTarget, Acked, LeaseClaim, Release, ReleaseListener};
use meter::{AckMeter, Road};
use outcome::Change;
use plan::{Call, Group};
use registry::ActorDirectory;
pub use registry::lease::{Fingerprint, LeaseGrant};
use registry::lease::{Hit, Miss};
use registry::threads::Arbiters;
use resolve::decision::AckStatus;
use resolve::search::Search;
use resolve::{Settled, Settler};
use tally::Tally;

/// Partitions of one call that are under way at once.
const LANES_PER_CALL_MAX: usize = 1024;
/// Groups of one call in full resolution at once: one call must not take the whole pool.
const RESOLVED_PER_CALL_MAX: usize = 16;
/// Longest search for the outcome of a commit whose answer was lost.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);
/// Longest wait for the last flushes at shutdown.
const DRAIN_MAX: Duration = Duration::from_secs(10);

/// The ack path of this broker. A cheap clone.
#[derive(Clone)]
pub struct AckPipeline {
    inner: Arc<Inner>,
}

struct Inner {
    store: Store,
    settler: Settler,
    search: Search,
    flusher: Arc<Flusher>,
    /// The lease registry, unless it is switched off.
    home: Option<Arc<ActorDirectory>>,
    closing: AtomicBool,
    /// Held by the one group that is under way, in serial mode.
    serial: Option<Mutex<()>>,
    listener: Arc<dyn ReleaseListener>,
    meter: Arc<AckMeter>,
    activity: Arc<Activity>,
    checkout_timeout: Duration,
}

/// How far the fast path got.
enum Fast {
    Answered(Road, Settled),
    Resolve { in_doubt: bool },
}

impl fmt::Debug for AckPipeline {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AckPipeline").field("home", &self.inner.home).finish_non_exhaustive()
    }
}

impl AckPipeline {
    /// Starts the path, and the threads of its actors. `listener` hears of every (partition, group) that an ack made
    /// claimable, after COMMIT; `activity` of what was acknowledged. Must be called on the runtime of the database connections.
    pub fn start(
        store: Store,
        config: &Config,
        memory: Memory,
        listener: Arc<dyn ReleaseListener>,
        activity: Arc<Activity>,
    ) -> AckPipeline {
        let (ack, checkout_timeout) = (&config.fusion, config.postgres.checkout_timeout());
        let meter = Arc::new(AckMeter::new());
        let flusher = Arc::new(Flusher::new(store.clone(), LOOKUP_TIMEOUT, meter.clone()));
        let home =
            (ack.ack_registry && !ack.ack_serial).then(|| start_home(ack, &flusher, &listener, &meter)).flatten();
        let search = Search::new(store.clone(), memory.clone());
        let settler = Settler::new(store.clone(), search.clone(), memory, checkout_timeout, LOOKUP_TIMEOUT);
        let inner = Inner {
            store,
            settler,
            search,
            flusher,
            home,
            closing: AtomicBool::new(false),
            serial: ack.ack_serial.then(|| Mutex::new(())),
            listener,
            meter,
            activity,
            checkout_timeout,
        };
        AckPipeline { inner: Arc::new(inner) }
    }

    /// Acknowledges. One answer per item, in request order; errors are per item, never of the call (I5).
    ///
    /// The work goes on if the caller stops waiting, so that whoever waits for a released lease hears of it (I15), and keeps the
    /// memory of the call, `held`.
    pub async fn ack(&self, group_name: &str, items: Vec<AckItem>, held: Held) -> Vec<AckAnswer> {
        let count = items.len();
        meter::asked(count);
        let call = Call { group_name: group_name.into(), items };
        let inner = self.inner.clone();
        let work = Detached::new(spans::carried(async move {
            let _held = held;
            inner.run(call).await
        }));
        work.await.unwrap_or_else(|error| {
            tracing::error!(%error, "an ack request was aborted");
            vec![AckAnswer::refused(AckError::FlushFailed); count]
        })
    }

    /// [`AckPipeline::ack`] for what belongs to the tenant; the rest is refused, item by item.
    pub async fn ack_own(
        &self,
        owners: &Owners,
        tenant: TenantId,
        group_name: &str,
        items: Vec<AckItem>,
        held: Held,
    ) -> Vec<AckAnswer> {
        if !owners.are_separate() {
            return self.ack(group_name, items, held).await;
        }
        let named = items.iter().filter_map(|item| match item.target {
            AckTarget::Partition(wire) => Some(wire),
            AckTarget::NotUuid(_) => None,
        });
        let foreign = owners.refused(tenant, named).await;
        let is_foreign = |item: &AckItem| match &item.target {
            AckTarget::Partition(wire) => foreign.contains(wire),
            AckTarget::NotUuid(_) => tenant != TenantId::DEFAULT,
        };
        let refused: Vec<bool> = items.iter().map(is_foreign).collect();
        if !refused.contains(&true) {
            return self.ack(group_name, items, held).await;
        }
        let own = items.into_iter().zip(&refused).filter(|(_, refused)| !**refused).map(|(item, _)| item).collect();
        let mut answers = self.ack(group_name, own, held).await.into_iter();
        let answer = |refused: &bool| {
            let carried_out = if *refused { None } else { answers.next() };
            carried_out.unwrap_or_else(|| AckAnswer::refused(AckError::NotOwned))
        };
        refused.iter().map(answer).collect()
    }

    /// Whether granted leases are wanted here: without, their fingerprints need not be made.
    pub fn wants_grants(&self) -> bool {
        self.inner.home.is_some()
    }

    /// A pop leased a partition. Call it after the claim and before the lease id leaves the broker: the ack must not
    /// come first.
    pub fn granted(&self, grant: LeaseGrant) {
        if let Some(home) = &self.inner.home {
            home.granted(grant);
        }
    }

    /// The leases of this worker on these partitions live at least until `expires`.
    pub fn extended(&self, worker: LeaseId, partitions: &[PartitionId], expires: Instant) {
        if let Some(home) = &self.inner.home {
            home.extended(worker, partitions, expires);
        }
    }

    /// Gives up messages that a claim found to have reached `maxDeliveries`. After a failure, the next claim finds them again.
    pub async fn give_up(self, group_name: String, messages: Vec<(PartitionId, Exhausted)>) {
        let inner = &self.inner;
        for (partition, exhausted) in messages {
            let announce = |change| inner.announce(partition, change);
            match inner.settler.give_up(partition, &group_name, exhausted, announce).await {
                Ok(None) => {}
                Ok(Some(queue)) => {
                    inner.activity.count(Count::DeadLetters, 1);
                    inner.activity.touched(queue);
                }
                Err(error) => {
                    tracing::warn!(%error, %partition, "could not give up a message that reached maxDeliveries; will retry");
                    // The other messages would wait just as long for memory or a connection.
                    if error == AckError::Pool {
                        return;
                    }
                }
            }
        }
    }

    /// A transaction moved a cursor. Call it after COMMIT.
    pub fn settled(&self, partition: PartitionId, change: Change) {
        self.inner.announce(partition, change);
    }

    /// Searches stored hashes within the bounds of this path.
    pub fn search(&self) -> Search {
        self.inner.search.clone()
    }

    /// A seek or delete ended whatever lease this group holds on this partition.
    pub fn forget_lease(&self, partition: PartitionId, group: GroupId) {
        if let Some(home) = &self.inner.home {
            home.dropped(partition, group, None);
        }
    }

    /// The queue is gone. Costs as much as there are live leases.
    pub fn forget_queue(&self, queue: QueueId) {
        if let Some(home) = &self.inner.home {
            home.forget_queue(queue);
        }
    }

    /// The group is gone, or was moved on every partition. Costs as much as there are live leases.
    pub fn forget_group(&self, group: GroupId) {
        if let Some(home) = &self.inner.home {
            home.forget_group(group);
        }
    }

    /// Flushes what was taken in and ends the actors. Acks that come later still work, by full resolution.
    pub async fn shutdown(&self) {
        self.inner.closing.store(true, Ordering::Release);
        if let Some(home) = &self.inner.home {
            let drained = async {
                for shard in home.shards() {
                    shard.drain().await;
                }
            };
            if tokio::time::timeout(DRAIN_MAX, drained).await.is_err() {
                tracing::warn!(
                    "ack flushes were still in progress at shutdown; their messages will be redelivered when the leases expire"
                );
            }
            home.stop();
        }
    }
}

/// `None`, with a log line, if the system gives no thread: acks then take full resolution.
fn start_home(
    config: &FusionConfig,
    flusher: &Arc<Flusher>,
    listener: &Arc<dyn ReleaseListener>,
    meter: &Arc<AckMeter>,
) -> Option<Arc<ActorDirectory>> {
    let threads = std::thread::available_parallelism().map_or(1, |cores| cores.get().div_ceil(4));
    let started = Arbiters::start(threads)
        .and_then(|arbiters| Ok((arbiters, tokio::runtime::Handle::try_current().map_err(std::io::Error::other)?)));
    let (arbiters, runtime) = match started {
        Ok(started) => started,
        Err(error) => {
            tracing::error!(%error, "could not start the lease registry threads; acks will not use the fast path");
            return None;
        }
    };
    let tools = ShardTools {
        flusher: flusher.clone(),
        listener: listener.clone(),
        meter: meter.clone(),
        runtime,
        caps: Caps { rows_max: config.ack_fusion_rows_max, bytes_max: config.ack_fusion_bytes_max },
    };
    let count = if config.ack_fusion { config.ack_fusion_shards.max(1) } else { 0 };
    let shards =
        (0..count).map(|nth| AckShard::start(arbiters.of(nth), config.ack_fusion_queue_max, tools.clone())).collect();
    Some(ActorDirectory::new(arbiters, shards, config.ack_registry_bytes_max(), meter.clone()))
}

impl Inner {
    async fn run(&self, call: Call) -> Vec<AckAnswer> {
        let plan = plan::plan(&call, self.store.ids());
        let mut answers = plan.answers;
        let resolved = Semaphore::new(RESOLVED_PER_CALL_MAX);
        let (call, resolved) = (&call, &resolved);
        let mut tally = Tally::default();
        let mut told = |done: Vec<(Group, Settled)>| {
            for (group, settled) in done {
                tally.add(call, &group, &settled);
                for (nth, answer) in group.members().zip(settled.answers) {
                    answers[nth] = Some(answer);
                }
            }
        };
        let run_lane = |lane: Vec<Group>| async move {
            let mut done = Vec::with_capacity(lane.len());
            for group in lane {
                let settled = self.run_group(call, &group, resolved).await;
                done.push((group, settled));
            }
            done
        };
        let mut lanes = plan.lanes;
        if lanes.len() == 1
            && let Some(only) = lanes.pop()
        {
            // Most calls: a set of futures would cost more than the rest of the bookkeeping.
            told(run_lane(only).await);
        } else {
            let lanes_max = if self.serial.is_some() { 1 } else { LANES_PER_CALL_MAX };
            let mut lanes = stream::iter(lanes.into_iter().map(run_lane)).buffer_unordered(lanes_max);
            while let Some(done) = lanes.next().await {
                told(done);
            }
        }
        let answers: Vec<AckAnswer> =
            answers.into_iter().map(|a| a.unwrap_or_else(|| AckAnswer::refused(AckError::FlushFailed))).collect();
        let done = answers.iter().filter(|answer| answer.outcome.is_ok()).count();
        self.meter.items_done.increment(done as u64);
        self.meter.items_failed.increment((answers.len() - done) as u64);
        tally.note(&self.activity, answers.len());
        answers
    }

    async fn run_group(&self, call: &Call, group: &Group, resolved: &Semaphore) -> Settled {
        let started = Instant::now();
        let (road, settled) = match self.fast(call, group).await {
            Fast::Answered(road, settled) => (road, settled),
            Fast::Resolve { in_doubt } => {
                let _permit = resolved.acquire().await;
                // Boxed: inline it would make every group of every call some 30 KB, resolved or not.
                (Road::Resolved, Box::pin(self.resolve(call, group, in_doubt)).await)
            }
        };
        self.meter.answered(road, started.elapsed());
        settled
    }

    async fn resolve(&self, call: &Call, group: &Group, in_doubt: bool) -> Settled {
        let _alone = match &self.serial {
            Some(serial) => match in_turn(serial.lock()).await {
                Ok(alone) => Some(alone),
                Err(_) => return Settled::refused(group, None, AckError::Pool),
            },
            None => None,
        };
        let announce = |change| self.announce(group.partition, change);
        self.settler.settle(call, group, in_doubt, announce).await
    }

    /// After COMMIT: the registry entry is stale, and who waits for the partition may look.
    fn announce(&self, partition: PartitionId, Change { group, holder, release }: Change) {
        if let (Some(home), Some(holder)) = (&self.home, holder) {
            home.dropped(partition, group, Some(holder));
        }
        if let Some(release) = release {
            self.listener.released(partition, group, release);
        }
    }

    async fn fast(&self, call: &Call, group: &Group) -> Fast {
        let (home, worker) = match self.eligible(call, group) {
            Ok(found) => found,
            Err(miss) => return self.missed(miss),
        };
        let fingerprint = Fingerprint::of(group.items(call).filter_map(|item| item.transaction));
        // Nothing is held while waiting for a place, no connection and no lock.
        let room = match home.shard(group.partition) {
            None => None,
            Some(shard) => match shard.room(self.checkout_timeout).await {
                Some(room) => Some(room),
                None => return Fast::Answered(Road::Fused, Settled::refused(group, None, AckError::Pool)),
            },
        };
        match home.cover(group.partition, call.group_name.clone(), worker, fingerprint, room) {
            Err(miss) => self.missed(miss),
            Ok(answer) => match answer.await {
                Ok(Covered::Miss(miss)) => self.missed(miss),
                Ok(Covered::Hit(hit)) => {
                    let flushed =
                        Box::pin(self.flusher.advance(std::slice::from_ref(&hit.advance), OnLocked::Wait)).await;
                    let flushed = flushed.first().copied().unwrap_or(Flushed::Failed);
                    if flushed == Flushed::Committed {
                        let release = Release::Finished(Some(hit.advance.worker.mark()));
                        self.listener.released(group.partition, hit.advance.group, release);
                    }
                    self.flushed(Road::Positional, group, &hit, flushed)
                }
                Ok(Covered::Flushed(hit, flushed)) => self.flushed(Road::Fused, group, &hit, flushed),
                // An actor or a flush was torn down with the question in hand.
                Err(_) => Fast::Resolve { in_doubt: true },
            },
        }
    }

    /// What can be said without the actor.
    fn eligible(&self, call: &Call, group: &Group) -> Result<(&Arc<ActorDirectory>, LeaseId), Miss> {
        let home = self.home.as_ref().filter(|_| !self.closing.load(Ordering::Acquire)).ok_or(Miss::Off)?;
        let worker = match group.lease {
            LeaseClaim::Id(worker) => worker,
            LeaseClaim::Absent => return Err(Miss::NoLease),
            LeaseClaim::Foreign => return Err(Miss::Unknown),
        };
        if group.items(call).any(|item| item.status != AckStatus::Completed || item.transaction.is_none()) {
            return Err(Miss::Signal);
        }
        if home.knows(group.partition) { Ok((home, worker)) } else { Err(Miss::Unknown) }
    }

    fn missed(&self, miss: Miss) -> Fast {
        self.meter.missed(miss);
        Fast::Resolve { in_doubt: false }
    }

    fn flushed(&self, road: Road, group: &Group, hit: &Hit, flushed: Flushed) -> Fast {
        self.meter.hits.increment(1);
        let id = Some(hit.advance.group);
        match flushed {
            Flushed::Committed => {
                let done = AckAnswer { outcome: Ok(Acked::Done { dlq: false }), lease_released: true, conflated: None };
                let mut answers = vec![done; group.len()];
                if let Some(first) = answers.first_mut() {
                    first.conflated = hit.conflated;
                }
                Fast::Answered(road, Settled { answers, group: id })
            }
            Flushed::Refused => Fast::Resolve { in_doubt: false },
            Flushed::InDoubt => Fast::Resolve { in_doubt: true },
            Flushed::Failed => {
                // It may have been committed, or yet be.
                self.listener.released(group.partition, hit.advance.group, Release::Redeliver);
                Fast::Answered(road, Settled::refused(group, id, AckError::FlushFailed))
            }
            Flushed::NoConnection => Fast::Answered(road, Settled::refused(group, id, AckError::Pool)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bytes_of<'a, F>(_: fn(&'a Inner, &'a Call, &'a Group, &'a Semaphore) -> F) -> usize {
        size_of::<F>()
    }

    /// A call may have hundreds of groups under way at once (`LANES_PER_CALL_MAX`).
    #[test]
    fn a_group_under_way_is_small() {
        let bytes = bytes_of(Inner::run_group);
        assert!(bytes < 2048, "{bytes}");
    }
}
