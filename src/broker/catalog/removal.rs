//! Deletes the remaining rows of deleted queues and consumer groups, in short transactions.
//!
//! The rows are already unreachable. The request that deleted the queue or group spends up to one second on them before
//! it responds. A background task on any broker finishes the rest.

use std::time::{Duration, Instant};

use metrics::gauge;

use crate::broker::error::BrokerResult;
use crate::metrics as names;
use crate::store::Store;
use crate::store::removals::{RemovalId, Removed, StepBounds};

/// Limits one deletion transaction to a few milliseconds of work.
const STEP: StepBounds = StepBounds { partitions_max: 128, rows_max: 2_000, bytes_max: 8 << 20 };
/// The delay before retrying a step that was blocked by another transaction's lock.
const BUSY_BACKOFF: Duration = Duration::from_millis(10);

/// Spends about `time` deleting the leftover rows of deleted queues and groups. The queues and groups are handled in
/// random order, so that one whose deletion keeps failing cannot block the others.
pub async fn work(store: &Store, time: Duration) -> BrokerResult<()> {
    let end = Instant::now() + time;
    let removals = store.unfinished_removals().await?;
    gauge!(names::REMOVALS).set(removals.len() as f64);
    let mut failed = None;
    for removal in removals {
        while Instant::now() < end {
            store.limit_wal().await;
            match store.remove_some(removal, STEP).await {
                Ok(Removed::Some) => {}
                Ok(Removed::Busy | Removed::Everything) => break,
                Err(error) => {
                    failed = Some(error);
                    break;
                }
            }
        }
    }
    failed.map_or(Ok(()), |error| Err(error.into()))
}

/// Spends up to one second deleting the leftover rows of just-deleted queues or groups. Errors are only logged, because
/// the rows are already unreachable and a background task will retry.
pub async fn finish(store: &Store, removals: &[RemovalId]) {
    const TIME_LIMIT: Duration = Duration::from_secs(1);
    let end = Instant::now() + TIME_LIMIT;
    for removal in removals {
        while Instant::now() < end {
            store.limit_wal().await;
            match store.remove_some(*removal, STEP).await {
                Ok(Removed::Some) => {}
                Ok(Removed::Busy) => tokio::time::sleep(BUSY_BACKOFF).await,
                Ok(Removed::Everything) => break,
                Err(error) => {
                    tracing::warn!(%error, "could not remove all rows of a deleted queue or group; a background task will finish");
                    return;
                }
            }
        }
    }
}

/// Works on all unfinished removals for about `time`, and returns whether none is left.
pub async fn finish_all(store: &Store, time: Duration) -> BrokerResult<bool> {
    let end = Instant::now() + time;
    loop {
        let removals = store.unfinished_removals().await?;
        if removals.is_empty() || Instant::now() >= end {
            return Ok(removals.is_empty());
        }
        finish(store, &removals).await;
        tokio::time::sleep(BUSY_BACKOFF * 10).await;
    }
}
