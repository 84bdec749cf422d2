//! The ack pipeline: moves the cursors of consumer groups, and responds after COMMIT.
//!
//! A request enters at [`requests`], which passes the acks of unordered queues to [`unordered`], and reports the results to
//! [`pacing`] and [`history`]. Its items are grouped by partition and lease ([`plan`]). Each group then takes one of two paths:
//!
//! - **Fast path.** Most acks complete exactly the batch that a pop delivered. The broker recognizes them from its
//!   lease registry ([`registry`]), and advances the cursor without reading it. Concurrent acks share one commit
//!   ([`fusion`]).
//! - **Slow path.** The broker reads the cursor and the transaction id hashes of the leased messages, and decides the
//!   outcome of each item ([`resolve`]). This handles all other acks, and those whose fast update did not apply.
//!   Concurrent acks share the reads and the commit ([`statements`]).
//!
//! After the commit, the broker wakes the pops that wait for the partition. Switching off the lease registry or fusion
//! does not change any response (invariant I6). See `docs/internals/decisions/delivery.md` for the reasons behind this design.

mod automatic;
pub mod coverage;
mod fast;
pub mod fusion;
pub mod history;
pub mod item;
pub mod last_errors;
pub mod meter;
pub mod pacing;
pub mod plan;
pub mod registry;
pub mod requests;
pub mod resolve;
pub mod retries;
pub mod statements;
pub mod status;
mod tally;
pub mod undelivered;
pub mod unordered;

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use futures_util::{FutureExt, StreamExt, future, stream};
use smallvec::SmallVec;
use tokio::sync::{Mutex, Semaphore};

use crate::broker::activity::consumers::ConsumerWatch;
use crate::broker::activity::counters::Activity;
use crate::broker::concurrency::detached::Detached;
use crate::broker::concurrency::lock_timeout::with_lock_timeout;
use crate::broker::concurrency::memory::{Held, Memory};
use crate::config::{Config, FusionConfig};
use crate::ids::{GroupId, LeaseId, PartitionId, QueueId};
use crate::spans;
use crate::store::Store;
use crate::store::cursors::claims::general::Exhausted;
pub use fast::Fast;
use fusion::batch::Caps;
use fusion::{AckShard, Flusher, ShardTools};
pub use item::{AckError, AckItem, AckItemResult, AckTarget, Acked, PresentedLease, Release, ReleaseListener};
use meter::{AckMeter, AckPath};
use plan::{Call, ItemGroup, Plan};
use registry::LeaseRegistry;
pub use registry::lease::{Fingerprint, LeaseGrant};
use registry::threads::Arbiters;
use registry::unordered::{AckedMessage, MessagesGrant};
use resolve::exhausted::GivenUp;
pub use resolve::outcome;
use resolve::outcome::Change;
use resolve::search::Search;
use resolve::{Settled, Settler};
use statements::{PER_CALLER_MAX, Statements};
use tally::Tally;

/// The maximum number of partitions that one ack request processes concurrently.
const LANES_PER_CALL_MAX: usize = 1024;
/// How long the broker repeats a cursor update whose response was lost, in order to learn whether it committed.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);
/// How long shutdown waits for the queued acks to be committed.
const DRAIN_MAX: Duration = Duration::from_secs(10);

/// The entry point for acks. It also maintains the lease registry. Clones share the same state.
#[derive(Clone)]
pub struct AckPipeline {
    inner: Arc<Inner>,
}

struct Inner {
    store: Store,
    statements: Arc<Statements>,
    settler: Settler,
    search: Search,
    flusher: Arc<Flusher>,
    /// The leases that this broker has granted, or `None` if the registry is switched off.
    registry: Option<Arc<LeaseRegistry>>,
    closing: AtomicBool,
    /// A lock that makes acks run one at a time. It exists only if the `ack_serial` setting is on.
    serial: Option<Mutex<()>>,
    listener: Arc<dyn ReleaseListener>,
    meter: Arc<AckMeter>,
    activity: Arc<Activity>,
    consumers: ConsumerWatch,
    checkout_timeout: Duration,
}

impl fmt::Debug for AckPipeline {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AckPipeline").field("registry", &self.inner.registry).finish_non_exhaustive()
    }
}

impl AckPipeline {
    /// Starts the pipeline and its actor threads. It must be called on the runtime that owns the database connections.
    ///
    /// `listener` is called after each commit that makes a partition available again. `activity` receives the ack
    /// counts for the queue statistics.
    pub fn start(
        store: Store,
        config: &Config,
        memory: Memory,
        listener: Arc<dyn ReleaseListener>,
        activity: Arc<Activity>,
        sealer: last_errors::ErrorSealer,
    ) -> AckPipeline {
        let (ack, checkout_timeout) = (&config.fusion, config.postgres.checkout_timeout());
        let meter = Arc::new(AckMeter::new());
        let flusher = Arc::new(Flusher::new(store.clone(), LOOKUP_TIMEOUT, meter.clone()));
        let registry =
            (ack.ack_registry && !ack.ack_serial).then(|| start_registry(ack, &flusher, &listener, &meter)).flatten();
        let statements = Arc::new(Statements::new(&store, &memory, config));
        let search = Search::new(store.clone(), statements.clone(), memory);
        let settler = Settler::new(statements.clone(), search.clone(), sealer, checkout_timeout, LOOKUP_TIMEOUT);
        let inner = Inner {
            store,
            statements,
            settler,
            search,
            flusher,
            registry,
            closing: AtomicBool::new(false),
            serial: ack.ack_serial.then(|| Mutex::new(())),
            listener,
            meter,
            activity,
            consumers: ConsumerWatch::default(),
            checkout_timeout,
        };
        AckPipeline { inner: Arc::new(inner) }
    }

    /// Applies the acks, and returns one result per item in request order. Errors are reported per item, never for the
    /// whole request (invariant I5).
    ///
    /// If the caller is cancelled, the work still finishes, so that pops waiting for these partitions are woken
    /// (invariant I15). `held` is the request's memory reservation, and is kept until the work ends.
    pub async fn ack(&self, group_name: &str, items: Vec<AckItem>, held: Held) -> Vec<AckItemResult> {
        let count = items.len();
        let call = Call { group_name: group_name.into(), items };
        let inner = self.inner.clone();
        run_detached(
            count,
            held,
            async move { inner.run(&call, plan::plan(&call, inner.store.ids()), Vec::new()).await },
        )
        .await
    }

    /// Applies the acks that are left in `plan`, and merges their results with those in `done`.
    pub async fn complete(&self, call: &Call, plan: Plan, done: Vec<(ItemGroup, Settled)>) -> Vec<AckItemResult> {
        self.inner.run(call, plan, done).await
    }

    pub(in crate::broker) fn statements(&self) -> &Statements {
        &self.inner.statements
    }

    pub fn consumers(&self) -> &ConsumerWatch {
        &self.inner.consumers
    }

    /// Runs acks that call [`AckPipeline::try_fast`] for these partitions, so that they share a flush.
    pub async fn together<T>(&self, partitions: &[PartitionId], acks: impl Future<Output = T>) -> T {
        self.inner.together(partitions, acks).await
    }

    /// Tries only the fast path.
    pub async fn try_fast(&self, call: &Call, group: &ItemGroup) -> Fast {
        let started = Instant::now();
        let fast = self.inner.fast(call, group).await;
        if let Fast::Finished(path, _) = fast {
            self.inner.meter.record_duration(path, started.elapsed());
        }
        fast
    }

    /// Records the duration of a slow path that ran outside this pipeline.
    pub fn record_resolved(&self, took: Duration) {
        self.inner.meter.record_duration(AckPath::Resolved, took);
    }

    /// Like [`AckPipeline::granted`], for a lease on an unordered queue.
    pub fn granted_messages(&self, grant: MessagesGrant) {
        if let Some(registry) = &self.inner.registry {
            registry.granted_messages(grant);
        }
    }

    /// Returns whether the lease registry is on. If not, pops need not call [`AckPipeline::granted`].
    pub fn wants_grants(&self) -> bool {
        self.inner.registry.is_some()
    }

    /// Registers a lease that a pop has taken, to speed up its ack. Call this before the pop response is sent, so that
    /// the ack cannot arrive first.
    pub fn granted(&self, grant: LeaseGrant) {
        if let Some(registry) = &self.inner.registry {
            registry.granted(grant);
        }
    }

    /// Updates the lease registry after a lease was extended. The lease now lasts until at least `expires`.
    pub fn extended(&self, lease_id: LeaseId, partitions: &[PartitionId], expires: Instant) {
        if let Some(registry) = &self.inner.registry {
            registry.extended(lease_id, partitions, expires);
        }
    }

    /// Moves the cursor past messages that have reached `maxDeliveries`, and stores their dead letters. If this fails,
    /// the next pop finds the same messages and tries again. With `keeps_order`, named partitions are paused instead.
    pub async fn give_up(
        self,
        group_name: String,
        messages: Vec<(PartitionId, Exhausted)>,
        keeps_order: bool,
        has_filter: bool,
    ) {
        let inner = &self.inner;
        for chunk in messages.chunks(PER_CALLER_MAX) {
            let mut attempts = Vec::with_capacity(chunk.len());
            for &(partition, exhausted) in chunk {
                let announce = move |change| inner.announce(partition, change);
                attempts.push(inner.settler.give_up(
                    partition,
                    &group_name,
                    exhausted,
                    keeps_order,
                    has_filter,
                    announce,
                ));
            }
            let mut is_overloaded = false;
            for (given_up, (partition, _)) in future::join_all(attempts).await.into_iter().zip(chunk) {
                match given_up {
                    Ok(None) => {}
                    Ok(Some(GivenUp::Filed(queue, group))) => {
                        inner.activity.dead_lettered(group, 1);
                        inner.activity.touched(queue);
                    }
                    Ok(Some(GivenUp::Paused(queue))) => inner.activity.touched(queue),
                    Err(error) => {
                        tracing::warn!(%error, %partition, "could not give up a message that reached maxDeliveries; will retry");
                        is_overloaded |= error.is_connection();
                    }
                }
            }
            // Memory or connections are exhausted, so the remaining messages would time out too.
            if is_overloaded {
                return;
            }
        }
    }

    /// Drops the registered lease and wakes waiting pops after other code, such as a transaction request, has changed a
    /// cursor. Call this after COMMIT.
    pub fn settled(&self, partition: PartitionId, change: Change) {
        self.inner.announce(partition, change);
    }

    pub(in crate::broker) fn sealer(&self) -> &last_errors::ErrorSealer {
        &self.inner.settler.sealer
    }

    /// Counts messages that were finished without an ack request.
    pub(in crate::broker) fn count_completed(&self, messages: u64) {
        self.inner.meter.items_done.increment(messages);
    }

    /// Returns the service that finds messages by transaction id. All its users share one concurrency limit.
    pub fn search(&self) -> Search {
        self.inner.search.clone()
    }

    /// Removes the messages that the slow path has acknowledged from a registered unordered lease. `None` drops the lease.
    pub(in crate::broker) fn resolved_messages(
        &self,
        partition: PartitionId,
        lease: LeaseId,
        acked: Option<Vec<AckedMessage>>,
    ) {
        if let Some(registry) = &self.inner.registry {
            registry.resolved(partition, registry::partition::Resolved { lease, acked });
        }
    }

    /// Drops the group's registered lease on this partition, after a seek or deletion has ended the lease.
    pub fn forget_lease(&self, partition: PartitionId, group: GroupId) {
        if let Some(registry) = &self.inner.registry {
            registry.dropped(partition, group, None);
        }
    }

    /// Drops the registered leases of a deleted queue. The cost is linear in the number of all registered leases.
    pub fn forget_queue(&self, queue: QueueId) {
        if let Some(registry) = &self.inner.registry {
            registry.forget_queue(queue);
        }
    }

    /// Drops a consumer group's registered leases, after the group was deleted or all its cursors were moved. The cost
    /// is linear in the number of all registered leases.
    pub fn forget_group(&self, group: GroupId) {
        if let Some(registry) = &self.inner.registry {
            registry.forget_group(group);
        }
    }

    /// Commits the queued acks and stops the actors. Later acks still work, but without group commit.
    pub async fn shutdown(&self) {
        self.inner.closing.store(true, Ordering::Release);
        if let Some(registry) = &self.inner.registry {
            let drained = async {
                for shard in registry.shards() {
                    shard.drain().await;
                }
            };
            if tokio::time::timeout(DRAIN_MAX, drained).await.is_err() {
                tracing::warn!(
                    "ack flushes were still in progress at shutdown; their messages will be redelivered when the leases expire"
                );
            }
            registry.stop();
        }
    }
}

/// Runs an ack request of `count` items to its end, even if the caller is cancelled. It keeps `held` until then.
pub fn run_detached(
    count: usize,
    held: Held,
    work: impl Future<Output = Vec<AckItemResult>> + Send + 'static,
) -> impl Future<Output = Vec<AckItemResult>> {
    meter::count_request(count);
    let work = Detached::new(spans::in_current_trace(work.inspect(move |_| drop(held))));
    work.map(move |results| {
        results.unwrap_or_else(|error| {
            tracing::error!(%error, "an ack request was aborted");
            vec![AckItemResult::refused(AckError::FlushFailed); count]
        })
    })
}

/// Starts the lease registry and the group commit of acks. If their threads cannot be started, this logs an
/// error and returns `None`. Acks then still work, but more slowly.
fn start_registry(
    config: &FusionConfig,
    flusher: &Arc<Flusher>,
    listener: &Arc<dyn ReleaseListener>,
    meter: &Arc<AckMeter>,
) -> Option<Arc<LeaseRegistry>> {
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
    Some(LeaseRegistry::new(arbiters, shards, config.ack_registry_bytes_max(), meter.clone()))
}

impl Inner {
    async fn run(&self, call: &Call, plan: Plan, done: Vec<(ItemGroup, Settled)>) -> Vec<AckItemResult> {
        let mut results = plan.results;
        let resolved = Semaphore::new(PER_CALLER_MAX);
        let resolved = &resolved;
        let mut tally = Tally::default();
        let mut store_results = |(group, settled): (ItemGroup, Settled)| {
            tally.add(call, &group, &settled, &self.consumers);
            for (nth, result) in group.members().zip(settled.results) {
                results[nth] = Some(result);
            }
        };
        done.into_iter().for_each(&mut store_results);
        let run_lane = |lane: Vec<ItemGroup>| async move {
            let mut done: SmallVec<(ItemGroup, Settled), 1> = SmallVec::with_capacity(lane.len());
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
            // Most requests have one partition. Run it directly, which is much cheaper than a stream of futures.
            run_lane(only).await.into_iter().for_each(&mut store_results);
        } else if !lanes.is_empty() {
            let lanes_max = if self.serial.is_some() { 1 } else { LANES_PER_CALL_MAX };
            let partitions: Vec<_> = lanes.iter().filter_map(|lane| Some(lane.first()?.partition)).collect();
            let mut lanes = stream::iter(lanes.into_iter().map(run_lane)).buffer_unordered(lanes_max);
            let acks = async {
                while let Some(done) = lanes.next().await {
                    done.into_iter().for_each(&mut store_results);
                }
            };
            self.together(&partitions, acks).await;
        }
        let results: Vec<AckItemResult> =
            results.into_iter().map(|a| a.unwrap_or_else(|| AckItemResult::refused(AckError::FlushFailed))).collect();
        let done = results.iter().filter(|result| result.outcome.is_ok()).count();
        self.meter.items_done.increment(done as u64);
        self.meter.items_failed.increment((results.len() - done - tally.probes) as u64);
        tally.record(&self.activity, results.len());
        results
    }

    async fn run_group(&self, call: &Call, group: &ItemGroup, resolved: &Semaphore) -> Settled {
        let started = Instant::now();
        let (path, settled) = match self.fast(call, group).await {
            Fast::Finished(path, settled) => (path, settled),
            Fast::Resolve { in_doubt } => {
                let _permit = resolved.acquire().await;
                // Box this large future. Inlined, it would enlarge every ack, even those that never get here.
                (AckPath::Resolved, Box::pin(self.resolve(call, group, in_doubt)).await)
            }
        };
        self.meter.record_duration(path, started.elapsed());
        settled
    }

    async fn resolve(&self, call: &Call, group: &ItemGroup, in_doubt: bool) -> Settled {
        let _serial_lock = match &self.serial {
            Some(serial) => match with_lock_timeout(serial.lock()).await {
                Ok(lock) => Some(lock),
                Err(_) => return Settled::refused(group, None, AckError::Pool),
            },
            None => None,
        };
        let announce = |change| self.announce(group.partition, change);
        let mut settled = self.settler.settle(call, group, in_doubt, announce).await;
        let is_noop = |result: &AckItemResult| matches!(result.outcome, Ok(Acked::Noop));
        if settled.results.iter().any(is_noop) && self.statements.await_standby().await.is_err() {
            let noops = settled.results.iter_mut().filter(|result| is_noop(result));
            noops.for_each(|result| *result = AckItemResult::refused(AckError::FlushFailed));
        }
        settled
    }

    /// Publishes a committed cursor change: drops the stale registered lease, and wakes waiting pops.
    fn announce(&self, partition: PartitionId, Change { group, holder, release }: Change) {
        if let (Some(registry), Some(holder)) = (&self.registry, holder) {
            registry.dropped(partition, group, Some(holder));
        }
        if let Some(release) = release {
            self.listener.released(partition, group, release);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bytes_of<'a, F>(_: fn(&'a Inner, &'a Call, &'a ItemGroup, &'a Semaphore) -> F) -> usize {
        size_of::<F>()
    }

    /// The future that acks one partition must stay small, because a request can run hundreds of them concurrently.
    #[test]
    fn the_future_of_an_item_group_is_small() {
        let bytes = bytes_of(Inner::run_group);
        assert!(bytes < 2048, "{bytes}");
    }
}
