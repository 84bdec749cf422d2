//! `minPopWaitTime`: an under-full waiting pop of several messages gives more of them time to come.
//!
//! It holds no lease, no connection, no lock and no turn to claim meanwhile, and takes no partition. The pops of one group that
//! gather at the same time share one count, which is made anew only when something can have changed.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use tokio::sync::{Mutex, Notify};
use tokio_util::sync::CancellationToken;

use crate::broker::concurrency::turns::in_turn;
use crate::broker::error::BrokerResult;
use crate::broker::ready::{ReadyGroup, ReadyIndex};
use crate::ids::PartitionId;
use crate::store::Store;

/// Shortest pause between two counts: a stream of messages is not counted one by one.
const COUNT_EVERY: Duration = Duration::from_millis(20);
/// Most partitions that are counted.
const PARTITIONS_MAX: usize = 64;

/// What the gathering pops of one group share.
#[derive(Debug, Default)]
pub struct Gathering {
    arrivals: AtomicU64,
    arrived: Notify,
    counted: Mutex<Option<Counted>>,
}

/// How many messages were deliverable.
#[derive(Debug)]
struct Counted {
    partitions: Vec<PartitionId>,
    batch: i64,
    arrivals: u64,
    messages: i64,
    /// When `delayedProcessing` lets the next one through.
    until: Option<Instant>,
}

/// What one pop wants.
#[derive(Clone, Copy, Debug)]
pub struct Wanted {
    /// Messages that fill it.
    pub batch: i64,
    /// Partitions that it takes at most.
    pub partitions: i64,
    /// Seconds for which `delayedProcessing` hides a message, `<= 0` off.
    pub delay_seconds: i32,
    /// When it goes with what is there.
    pub until: Instant,
}

impl Gathering {
    /// Something was marked as ready: more may be deliverable.
    pub fn arrived(&self) {
        self.arrivals.fetch_add(1, Ordering::AcqRel);
        self.arrived.notify_waiters();
    }

    /// Messages that a claim would find in these partitions, and when time alone will have changed that.
    async fn count(
        &self,
        store: &Store,
        group: &ReadyGroup,
        partitions: &[PartitionId],
        wanted: &Wanted,
    ) -> BrokerResult<(i64, Option<Instant>)> {
        let mut counted = in_turn(self.counted.lock()).await?;
        // Before the count: what arrives while it is made is counted again.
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
        let (messages, next) =
            store.count_deliverable(group.id, partitions, wanted.batch, wanted.delay_seconds).await?;
        let until = next.map(|wait| Instant::now() + wait);
        let partitions = partitions.to_vec();
        *counted = Some(Counted { partitions, batch: wanted.batch, arrivals, messages, until });
        Ok((messages, until))
    }
}

/// Waits until the batch can be filled or the time is up; at once if nothing is there. Answers how long it waited, if it did.
pub async fn gather(
    store: &Store,
    ready: &ReadyIndex,
    group: &Arc<ReadyGroup>,
    wanted: Wanted,
    stop: &CancellationToken,
) -> BrokerResult<Option<Duration>> {
    let started = Instant::now();
    let mut waited = None;
    let gathering = group.gathering();
    loop {
        let mut arrived = std::pin::pin!(gathering.arrived.notified());
        arrived.as_mut().enable();
        let candidates = ready.first_ready(group, (wanted.partitions.max(1) as usize).min(PARTITIONS_MAX)).await?;
        if candidates.is_empty() || Instant::now() >= wanted.until || stop.is_cancelled() {
            return Ok(waited);
        }
        let (messages, changes_at) = gathering.count(store, group, &candidates, &wanted).await?;
        if messages == 0 || messages >= wanted.batch {
            return Ok(waited);
        }
        let look_at = changes_at.map_or(wanted.until, |at| at.max(Instant::now() + COUNT_EVERY).min(wanted.until));
        tokio::select! {
            () = arrived => tokio::time::sleep_until(wanted.until.min(Instant::now() + COUNT_EVERY).into()).await,
            () = tokio::time::sleep_until(look_at.into()) => {}
            () = stop.cancelled() => {}
        }
        waited = Some(started.elapsed());
    }
}
