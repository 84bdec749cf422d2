//! Waiting behind others who talk to the database. If it hangs, each of them gives up in time, but the nth would wait n times as long.

use std::time::Duration;

use crate::store::{StoreError, StoreResult};

/// Generous: work that is only slow should not be refused.
const PATIENCE: Duration = Duration::from_secs(30);

/// Waits for a lock or a permit. Who waits too long fares like one whom the database does not answer, and may try again.
pub async fn in_turn<F: Future>(turn: F) -> StoreResult<F::Output> {
    tokio::time::timeout(PATIENCE, turn)
        .await
        .map_err(|_| StoreError::no_answer("timed out waiting for other requests to finish"))
}
