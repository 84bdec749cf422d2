//! Decides when pops take their leases with a cheap compare-and-set (the *guarded* statement, `store/pop/guarded.rs`).
//!
//! The statement fails if the cursor is leased, delayed or locked, or if retention has deleted its next message. The
//! pop then needs a second statement. This is common for a group's first pop of a partition, for empty partitions, and
//! when brokers compete. After failures, the broker therefore tries the compare-and-set less often, with exponential
//! backoff.

use std::sync::atomic::{AtomicU32, Ordering};

use crate::broker::messages::meter::meter;
use crate::store::pop::claims::{Claim, ClaimOutcomes};
use crate::store::pop::prefetch::Prefetch;
use crate::store::{Store, StoreError, StoreResult};

/// After repeated failures, the broker takes leases without trying a compare-and-set, for at most this many batches of
/// pops.
const BACKOFF_MAX: u32 = 64;

/// Takes leases with a cheap compare-and-set, and tries that less often while it keeps failing.
#[derive(Debug)]
pub(super) struct GuardedClaims {
    is_on: bool,
    /// How many of the next batches of pops will not try the compare-and-set.
    skips: AtomicU32,
    /// The value for `skips` after the next failed compare-and-set. Failures double it, and successes halve it.
    backoff: AtomicU32,
}

impl GuardedClaims {
    pub(super) fn new(is_on: bool) -> GuardedClaims {
        GuardedClaims { is_on, skips: AtomicU32::new(0), backoff: AtomicU32::new(0) }
    }

    /// Tries to take the leases with a compare-and-set. Returns one list of outcomes per request, which is empty if the
    /// request got no lease. Returns `None` if the statement was not run or timed out on a lock.
    pub(super) async fn claim(
        &self,
        store: &Store,
        requests: &[&Claim],
        prefetch: Prefetch<'_>,
    ) -> StoreResult<Option<Vec<ClaimOutcomes>>> {
        let skip = |skips: u32| skips.checked_sub(1);
        if !self.is_on
            || !requests.iter().all(|request| request.is_plain())
            || self.skips.try_update(Ordering::Relaxed, Ordering::Relaxed, skip).is_ok()
        {
            return Ok(None);
        }
        let claimed = match store.claim_guarded(requests, prefetch).await {
            // The idle connection had been closed, so nothing was sent.
            Err(StoreError::Closed { .. }) => return Ok(None),
            Err(error) if error.is_lock_timeout() => return Ok(None),
            claimed => claimed?,
        };
        let applied = claimed.iter().flatten().count();
        meter().guarded_claims.count(applied, requests.len());
        let backoff = self.backoff.load(Ordering::Relaxed);
        if applied == requests.len() {
            self.backoff.store(backoff / 2, Ordering::Relaxed);
        } else {
            self.skips.store(backoff, Ordering::Relaxed);
            self.backoff.store((2 * backoff + 1).min(BACKOFF_MAX), Ordering::Relaxed);
        }
        Ok(Some(claimed.into_iter().map(Vec::from_iter).collect()))
    }
}
