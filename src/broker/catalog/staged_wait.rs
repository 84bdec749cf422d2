//! Waits until a broker has stored the messages that `queen.push` committed before a request.
//!
//! A position at the end of a queue must lie after those messages, and they have no offsets until they are stored.

use std::time::{Duration, Instant};

use crate::broker::error::{BrokerError, BrokerResult};
use crate::ids::TenantId;
use crate::store::Store;
use crate::store::staged::backlog::{StagedIds, StagedScope};

/// Long enough for one broker to take over the staged messages from another that hangs.
const WAIT_MAX: Duration = Duration::from_secs(5);
/// A dashboard must stay usable during a backlog.
const READ_WAIT_MAX: Duration = Duration::from_millis(250);
const POLL_INTERVALS: (Duration, Duration) = (Duration::from_millis(2), Duration::from_millis(200));

#[derive(Debug)]
pub(super) struct StagedWait {
    begun: Instant,
    /// The oldest staged message at the first poll.
    first: Option<i64>,
    /// The next poll looks for the staged messages up to this id.
    pub(super) id_max: i64,
}

impl StagedWait {
    pub(super) fn begin() -> StagedWait {
        StagedWait { begun: Instant::now(), first: None, id_max: i64::MAX }
    }

    /// Sleeps after a poll that found messages.
    ///
    /// At the time limit, the client is told to retry if the backlog is moving. If it is not, as during push maintenance,
    /// the wait ends: a consumer that got no position would miss everything that is pushed meanwhile.
    pub(super) async fn pause(&mut self, found: StagedIds) -> BrokerResult<()> {
        let (first, elapsed) = (*self.first.get_or_insert(found.first), self.begun.elapsed());
        if elapsed < WAIT_MAX {
            self.id_max = self.id_max.min(found.last);
            tokio::time::sleep((elapsed / 4).clamp(POLL_INTERVALS.0, POLL_INTERVALS.1)).await;
        } else if found.first > first {
            return Err(BrokerError::overloaded("earlier messages from queen.push are still being stored", 1));
        } else {
            self.id_max = 0;
        }
        Ok(())
    }
}

pub(in crate::broker) async fn until_stored(store: &Store, scope: StagedScope<'_>) -> BrokerResult<()> {
    let mut wait = StagedWait::begin();
    while let Some(found) = store.staged_ids(scope, wait.id_max).await? {
        wait.pause(found).await?;
    }
    Ok(())
}

/// Waits only briefly, and leaves it to the read itself to report an unavailable database.
pub(in crate::broker) async fn before_read(store: &Store, tenant: TenantId, queue: Option<&str>) {
    let stored = Box::pin(until_stored(store, StagedScope { tenant, queue, partition: None }));
    if let Ok(Err(error)) = tokio::time::timeout(READ_WAIT_MAX, stored).await {
        tracing::debug!(%error, "could not wait for the messages from queen.push before a read");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn at_the_time_limit_only_a_moving_backlog_fails_the_request() {
        let mut wait = StagedWait::begin();
        wait.pause(StagedIds { first: 1, last: 9 }).await.unwrap();
        assert_eq!(wait.id_max, 9);
        wait.begun -= WAIT_MAX;
        assert!(wait.pause(StagedIds { first: 5, last: 20 }).await.is_err());
        wait.pause(StagedIds { first: 1, last: 20 }).await.unwrap();
        assert_eq!(wait.id_max, 0);
    }
}
