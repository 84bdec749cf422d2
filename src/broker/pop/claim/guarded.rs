//! Decides when pops take their leases with a cheap compare-and-set (the *guarded* statement, `store/cursors/claims/guarded.rs`).
//!
//! The statement fails if the cursor is leased, delayed or locked, or if retention has deleted its next message. The
//! pop then needs a second statement. This is common for a group's first pop of a partition, for redeliveries, and
//! when brokers compete. While most attempts fail, the broker therefore tries the compare-and-set less often, with
//! exponential backoff.

use std::sync::atomic::{AtomicU32, Ordering};

use crate::broker::messages::meter::meter;
use crate::store::cursors::claims::general::{Claim, ClaimOutcomes};
use crate::store::cursors::claims::prefetch::Prefetch;
use crate::store::{Store, StoreError, StoreResult};

/// After repeated failures, the broker takes leases without trying a compare-and-set, for at most this many batches of
/// pops.
const BACKOFF_MAX: u32 = 64;

/// Takes leases with a cheap compare-and-set, and tries that less often while it keeps failing.
#[derive(Debug)]
pub struct GuardedClaims {
    is_on: bool,
    /// How many of the next batches of pops will not try the compare-and-set.
    skips: AtomicU32,
    /// The value for `skips` after the next failed compare-and-set. Failures double it, and successes halve it.
    backoff: AtomicU32,
}

impl GuardedClaims {
    pub fn new(is_on: bool) -> GuardedClaims {
        GuardedClaims { is_on, skips: AtomicU32::new(0), backoff: AtomicU32::new(0) }
    }

    /// Tries to take the leases with a compare-and-set. Returns the outcomes that it has found for each request.
    /// Returns `None` if the statement was not run or timed out on a lock.
    pub async fn claim(
        &self,
        store: &Store,
        requests: &[&Claim],
        prefetch: Prefetch<'_>,
    ) -> StoreResult<Option<Vec<ClaimOutcomes>>> {
        let skip = |skips: u32| skips.checked_sub(1);
        if !self.is_on || self.skips.try_update(Ordering::Relaxed, Ordering::Relaxed, skip).is_ok() {
            return Ok(None);
        }
        match store.claim_guarded(requests, prefetch).await {
            // The idle connection had been closed, so nothing was sent.
            Err(StoreError::Closed { .. }) => Ok(None),
            Err(error) if error.is_lock_timeout() => Ok(None),
            found => found.map(Some),
        }
    }

    /// Records how many partitions a compare-and-set has leased, and how many it has left to the general claim. It has
    /// paid off unless it has left more, so a few redeliveries do not make all other pops expensive.
    pub fn record(&self, leased: usize, left: usize) {
        meter().guarded_claims.count(leased, leased + left);
        let backoff = self.backoff.load(Ordering::Relaxed);
        if leased >= left {
            self.backoff.store(backoff / 2, Ordering::Relaxed);
        } else {
            self.skips.store(backoff, Ordering::Relaxed);
            self.backoff.store((2 * backoff + 1).min(BACKOFF_MAX), Ordering::Relaxed);
        }
    }
}
