//! The memory limit of the caches that writers of messages keep.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use super::ENTRY_BYTES;
use crate::broker::messages::segment::SEGMENT_MESSAGES_MAX;

/// The memory limit that all of a broker's caches of deduplication keys share.
#[derive(Debug)]
pub struct DedupBudget {
    pub(super) used: AtomicUsize,
    pub(super) members: AtomicUsize,
    /// The part of `used` that holds last offsets (`append/tails.rs`) instead of keys.
    reserved: AtomicUsize,
    bytes_max: usize,
    /// The most keys in one block. Smaller blocks would make eviction more precise, but a lookup visits each of them.
    pub(super) block_ids: usize,
}

impl DedupBudget {
    /// Creates a budget of `bytes_max` bytes; 0 disables caching.
    pub fn new(bytes_max: usize) -> Arc<DedupBudget> {
        // A hash table is full at seven eighths of a power of two.
        let block_ids = (bytes_max / ENTRY_BYTES / 32).max(2 * SEGMENT_MESSAGES_MAX).next_power_of_two() / 8 * 7;
        Arc::new(DedupBudget {
            used: AtomicUsize::new(0),
            members: AtomicUsize::new(0),
            reserved: AtomicUsize::new(0),
            bytes_max,
            block_ids,
        })
    }

    pub(super) fn ids_max(&self) -> usize {
        self.bytes_max / ENTRY_BYTES
    }

    /// The approximate total size of the deduplication caches in bytes. Each cache reports its size after a write.
    pub fn used(&self) -> usize {
        self.used.load(Ordering::Relaxed)
    }

    /// Takes `bytes` away from the caches of keys. Returns false if that would leave them less than three quarters.
    pub fn reserve(&self, bytes: usize) -> bool {
        let grow = |reserved: usize| Some(reserved + bytes).filter(|total| *total <= self.bytes_max / 4);
        let is_granted = self.reserved.try_update(Ordering::Relaxed, Ordering::Relaxed, grow).is_ok();
        if is_granted {
            self.used.fetch_add(bytes, Ordering::Relaxed);
        }
        is_granted
    }

    /// Returns bytes that [`Self::reserve`] has granted.
    pub fn release(&self, bytes: usize) {
        self.reserved.fetch_sub(bytes, Ordering::Relaxed);
        self.used.fetch_sub(bytes, Ordering::Relaxed);
    }

    /// The size from which a block of dated keys is closed early. Small blocks are useful only if eviction is near.
    pub(super) fn dated_block_min(&self) -> usize {
        if self.used() > self.bytes_max / 2 { self.block_ids / 10 } else { self.block_ids - SEGMENT_MESSAGES_MAX }
    }

    /// Whether a cache of `bytes` may grow by `more`. A cache may always use an equal share of the budget.
    pub(super) fn allows(&self, bytes: usize, more: usize) -> bool {
        self.used() + more <= self.bytes_max
            || bytes + more
                <= (self.bytes_max - self.reserved.load(Ordering::Relaxed))
                    / self.members.load(Ordering::Relaxed).max(1)
    }
}
