//! Implements `minPopWaitTime`: a long poll that would get less than a full batch waits briefly for more messages.
//!
//! During this wait, the pop holds no lease, connection, lock or permit, and keeps no partition from other pops.
//! Concurrent pops of one group share a cached count of the available messages, which is queried again only if it may
//! have changed.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use tokio::sync::{Mutex, Notify};
use tokio_util::sync::CancellationToken;

use crate::broker::concurrency::lock_timeout::with_lock_timeout;
use crate::broker::error::BrokerResult;
use crate::ids::{GroupId, PartitionId};
use crate::store::Store;

/// The minimum interval between two queries that count available messages, so that not every push causes one.
const COUNT_EVERY: Duration = Duration::from_millis(20);
/// How many partitions, at most, are counted when a pop checks whether a full batch is available.
const PARTITIONS_MAX: usize = 64;

/// The state shared by a consumer group's pops while they wait for a fuller batch.
#[derive(Debug, Default)]
pub struct Gathering {
    arrivals: AtomicU64,
    arrived: Notify,
    counted: Mutex<Option<Counted>>,
}

/// A cached count of deliverable messages, with the inputs for which it is valid.
#[derive(Debug)]
struct Counted {
    partitions: Vec<PartitionId>,
    batch: i64,
    arrivals: u64,
    messages: i64,
    /// The time at which `delayedProcessing` releases the next message, which invalidates the count.
    until: Option<Instant>,
}

/// The batch that a pop is waiting to fill.
#[derive(Clone, Copy, Debug)]
pub struct Wanted {
    /// The number of messages in a full batch.
    pub batch: i64,
    /// The maximum number of partitions that the pop leases.
    pub partitions: i64,
    /// The queue option `delayedProcessing`, in seconds. Zero or less disables it.
    pub delay_seconds: i32,
    /// The time at which the pop stops waiting and takes the available messages.
    pub until: Instant,
}

impl Gathering {
    /// Invalidates the cached count and wakes the waiting pops, because more messages may be deliverable.
    pub fn arrived(&self) {
        self.arrivals.fetch_add(1, Ordering::AcqRel);
        self.arrived.notify_waiters();
    }

    /// Returns the number of deliverable messages in these partitions, and the time at which the next delayed message
    /// becomes deliverable.
    async fn count(
        &self,
        store: &Store,
        group: GroupId,
        partitions: &[PartitionId],
        wanted: &Wanted,
    ) -> BrokerResult<(i64, Option<Instant>)> {
        let mut counted = with_lock_timeout(self.counted.lock()).await?;
        // Read the counter before the query, so that a push during the query invalidates the result.
        let arrivals = self.arrivals.load(Ordering::Acquire);
        let holds = |known: &&Counted| {
            known.arrivals == arrivals
                && known.batch >= wanted.batch
                && known.partitions == partitions
                && known.until.is_none_or(|until| until > Instant::now())
        };
        if let Some(known) = counted.as_ref().filter(holds) {
            return Ok((known.messages, known.until));
        }
        *counted = None;
        let (messages, next) = store.count_deliverable(group, partitions, wanted.batch, wanted.delay_seconds).await?;
        let until = next.map(|wait| Instant::now() + wait);
        let partitions = partitions.to_vec();
        *counted = Some(Counted { partitions, batch: wanted.batch, arrivals, messages, until });
        Ok((messages, until))
    }

    /// Waits until a full batch is available or `wanted.until` has passed, but does not wait if there are no messages at
    /// all. Returns the time spent waiting, or `None` if it did not wait.
    pub async fn gather<F: Future<Output = BrokerResult<Vec<PartitionId>>>>(
        &self,
        store: &Store,
        group: GroupId,
        first_ready: impl Fn(usize) -> F,
        wanted: Wanted,
        stop: &CancellationToken,
    ) -> BrokerResult<Option<Duration>> {
        let started = Instant::now();
        let mut waited = None;
        loop {
            let mut arrived = std::pin::pin!(self.arrived.notified());
            arrived.as_mut().enable();
            let candidates = first_ready((wanted.partitions.max(1) as usize).min(PARTITIONS_MAX)).await?;
            if candidates.is_empty() || Instant::now() >= wanted.until || stop.is_cancelled() {
                return Ok(waited);
            }
            let (messages, changes_at) = self.count(store, group, &candidates, &wanted).await?;
            if messages == 0 || messages >= wanted.batch {
                return Ok(waited);
            }
            let recount_at =
                changes_at.map_or(wanted.until, |at| at.max(Instant::now() + COUNT_EVERY).min(wanted.until));
            tokio::select! {
                () = arrived => tokio::time::sleep_until(wanted.until.min(Instant::now() + COUNT_EVERY).into()).await,
                () = tokio::time::sleep_until(recount_at.into()) => {}
                () = stop.cancelled() => {}
            }
            waited = Some(started.elapsed());
        }
    }
}
