//! Waits until a broker has stored the messages that `queen.push` committed before a request.
//!
//! They have no offsets until they are stored, so a read would miss them, and a seek to the end would stop before them.
//! At the time limit such a request continues without them, because a backlog can last indefinitely.
//!
//! A write to an ordered queue, a follow-up and a FIFO send must not overtake them. The statement that locks or appends
//! to the partition looks for staged messages. Only if it finds some, the writer waits in [`StagedWaits`], and then writes
//! without that check, because whatever is staged by then was committed after the write began. At the time limit, the
//! write is refused or spooled.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use chrono::{DateTime, Utc};
use tokio::sync::Semaphore;

use crate::broker::concurrency::batcher::Bounds;
use crate::broker::concurrency::shared_statement::{Connections, Outputs, Request, SharedStatement};
use crate::broker::error::{BrokerError, BrokerResult};
use crate::ids::TenantId;
use crate::store::messages::partitions::PartitionKey;
use crate::store::staged::backlog::{StagedCutoff, StagedScope};
use crate::store::{Store, StoreResult};

pub const BEHIND_STAGED: &str = "earlier messages from queen.push are not stored yet";

/// Long enough for one broker to take over the staged messages from another that hangs.
const STORING_MAX: Duration = Duration::from_secs(5);
/// The limit for reads and first pops.
pub(super) const WAIT_MAX: Duration = Duration::from_millis(250);
/// An estimate of the bytes with which a poll names a partition.
const PARTITION_BYTES: usize = 128;
const POLL_INTERVALS: (Duration, Duration) = (Duration::from_millis(2), Duration::from_millis(50));

#[derive(Debug)]
pub(super) struct StagedWait {
    begun: Instant,
    limit: Duration,
    /// The next poll looks for the staged messages up to this id. `None` after the time limit.
    pub(super) id_max: Option<i64>,
}

impl StagedWait {
    pub(super) fn begin(limit: Duration) -> StagedWait {
        StagedWait { begun: Instant::now(), limit, id_max: Some(i64::MAX) }
    }

    /// Sleeps after a poll that found messages. Later polls ignore the messages after `last_id`.
    pub(super) async fn pause(&mut self, last_id: i64) {
        let has_time = self.sleep().await;
        self.id_max = self.id_max.map(|id| id.min(last_id)).filter(|_| has_time);
    }

    /// Sleeps until the next poll, and returns whether there is time for one.
    async fn sleep(&self) -> bool {
        let elapsed = self.begun.elapsed();
        let interval = (elapsed / 4).clamp(POLL_INTERVALS.0, POLL_INTERVALS.1);
        tokio::time::sleep(interval.min(self.limit.saturating_sub(elapsed))).await;
        self.begun.elapsed() < self.limit
    }
}

pub(in crate::broker) async fn before_seek(store: &Store, scope: StagedScope<'_>) -> StoreResult<()> {
    Box::pin(until_stored(store, scope, STORING_MAX)).await
}

pub(in crate::broker) async fn before_read(store: &Store, tenant: TenantId, queue: Option<&str>) -> StoreResult<()> {
    Box::pin(until_stored(store, StagedScope { tenant, queue, partition: None }, WAIT_MAX)).await
}

async fn until_stored(store: &Store, scope: StagedScope<'_>, limit: Duration) -> StoreResult<()> {
    let mut wait = StagedWait::begin(limit);
    while let Some(id_max) = wait.id_max {
        let Some(last_id) = store.last_staged_id(scope, id_max).await? else { break };
        wait.pause(last_id).await;
    }
    Ok(())
}

/// The partitions for which one write waits.
#[derive(Clone, Debug)]
pub struct Awaited(Arc<[StagedCutoff]>);

impl Request for Awaited {
    type Output = Vec<Option<DateTime<Utc>>>;

    fn bytes(&self) -> usize {
        self.0.len() * PARTITION_BYTES
    }

    fn execute<'a>(store: &'a Store, requests: &'a [Awaited]) -> Outputs<'a, Self::Output> {
        Box::pin(async move {
            let cutoffs: Vec<&StagedCutoff> = requests.iter().flat_map(|request| request.0.iter()).collect();
            let mut found = store.staged_by(&cutoffs).await?.into_iter();
            Ok(requests.iter().map(|request| found.by_ref().take(request.0.len()).collect()).collect())
        })
    }
}

/// Lets all waiting writes share their polls.
pub type StagedWaits = SharedStatement<Awaited>;

impl StagedWaits {
    pub fn over(store: &Store) -> StagedWaits {
        let connections =
            Connections { store: store.clone(), permits: Arc::new(Semaphore::new(1)), wait_max: STORING_MAX };
        connections.share(Bounds { workers: 1, waiting_max: 8192, jobs_max: 1024, weight_max: 1 << 20 })
    }

    /// Waits until the partitions' staged messages are stored, and returns the partitions that still have some at the time
    /// limit. A write that was `accepted` earlier waits only for the messages up to that time, and only briefly, because the
    /// broker itself retries it.
    pub async fn held_back(
        &self,
        keys: Vec<PartitionKey>,
        accepted: Option<DateTime<Utc>>,
    ) -> StoreResult<HashSet<PartitionKey>> {
        let wait = StagedWait::begin(if accepted.is_some() { WAIT_MAX } else { STORING_MAX });
        let mut awaited: Arc<[StagedCutoff]> = keys.into_iter().map(|key| (key, accepted)).collect();
        loop {
            let cutoffs = self.call(Awaited(awaited.clone())).await?;
            let left = awaited.iter().zip(cutoffs).filter(|(_, cutoff)| cutoff.is_some());
            awaited = left.map(|((key, _), cutoff)| (key.clone(), cutoff)).collect();
            if awaited.is_empty() || !wait.sleep().await {
                return Ok(awaited.iter().map(|(key, _)| key.clone()).collect());
            }
        }
    }

    /// Like [`StagedWaits::held_back`], for a write that needs all of its partitions and cannot use the spool.
    pub async fn before_write(&self, keys: Vec<PartitionKey>) -> BrokerResult<()> {
        let is_free = self.held_back(keys, None).await?.is_empty();
        if is_free { Ok(()) } else { Err(BrokerError::overloaded(BEHIND_STAGED, 1)) }
    }
}
