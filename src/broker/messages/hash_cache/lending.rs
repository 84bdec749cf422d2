//! Lends a few partitions of a hash cache to a write that runs concurrently with the cache's owner.
//!
//! The owner simply lacks these partitions meanwhile, so it stays correct even if they never come back.

use std::time::Instant;

use super::DedupMemory;
use crate::ids::{PartitionId, TransactionHash};

/// The state of the lending cache at the time of the loan.
#[derive(Clone, Copy, Debug)]
pub(super) struct Loan {
    /// Counts toward the borrower's share of the budget.
    pub lender_bytes: usize,
    resets: u64,
}

impl DedupMemory {
    /// Moves partitions into a new cache. It may be asked only for the hashes that `wanted` lists with each of them.
    pub fn lend(&mut self, wanted: &[(PartitionId, &[TransactionHash])], now: Instant) -> DedupMemory {
        let taken: Vec<_> = wanted.iter().filter_map(|(id, _)| Some((*id, self.take(*id)?))).collect();
        self.count();
        let mut lent = DedupMemory::empty(&self.budget, Some(Loan { lender_bytes: self.counted, resets: self.resets }));
        (lent.generation, lent.clock, lent.latest, lent.made) = (self.generation, self.clock, self.latest, self.made);
        lent.recent = self.recent.excerpt(wanted, now);
        for (partition, memory) in taken {
            lent.put(partition, memory);
        }
        lent.count();
        // The borrower cannot evict the idle partitions that stay here.
        self.make_room(now);
        lent
    }

    /// Takes back the result of [`Self::lend`], with all that it has cached since.
    pub fn take_back(&mut self, mut lent: DedupMemory, now: Instant) {
        if lent.loan.is_none_or(|loan| loan.resets != self.resets) {
            return;
        }
        if lent.resets > 0 || lent.generation != self.generation {
            // The borrower has noticed a failover or a step of the clock.
            self.generation = lent.generation;
            return self.clear(lent.clock);
        }
        (self.clock, self.latest) = (self.clock.max(lent.clock), self.latest.max(lent.latest));
        self.recent.merge(&lent.recent);
        for (partition, memory) in std::mem::take(&mut lent.partitions) {
            // A partition was not lent if its id was unknown. Its entry here is still valid, and may cover more.
            if self.partitions.get(&partition).is_none_or(|own| own.len() <= memory.len()) {
                self.put(partition, memory);
            }
        }
        drop(lent);
        self.trim(now);
    }
}
