//! The hash cache: holds the deduplication keys of recent messages, so that most pushes need no query for duplicates.
//!
//! The cache never decides that a message is a duplicate. For a key, [`DedupMemory::candidates`] returns the offsets at which it may be
//! stored. No offset means that the key is new. Otherwise the writer reads those rows from PostgreSQL and applies the rule in
//! `append/duplicates.rs`. A false candidate therefore costs one query, which is why 64 of the 128 bits of a hash are enough. A missing
//! candidate would let a duplicate through, and the rest of this module exists to prevent that.
//!
//! # Staying complete
//!
//! Each push worker, transaction worker and timer task has its own [`DedupMemory`]. It uses the cache while it holds the
//! partition's row lock. The exception is `append/without_lock.rs`, whose statement verifies that the partition is unchanged.
//!
//! For each partition, the cache covers one range of offsets (`partition.rs`). [`DedupMemory::gap`] names the next step by which to extend
//! it: first over the messages that other writers have added, and then back to the start of the window, as far as the budget allows.
//! The writer must search PostgreSQL for its keys in the rest of the window ([`DedupMemory::uncovered`]).
//!
//! A writer adds its own keys ([`DedupMemory::add`]) only after its COMMIT has succeeded. A commit with an unknown outcome simply shows
//! up as a gap in the next write.
//!
//! After a restart or failover of PostgreSQL, the same offsets may hold other messages. [`DedupMemory::validate`] clears the cache in that
//! case, and also when the database clock was set back.
//!
//! # Staying small
//!
//! - The keys of a partition are kept in blocks. A block is closed once per window, so a key stays for one to two
//!   windows. A partition without pushes is dropped about a minute after its window.
//! - A key that is a UUIDv7 created about when it was stored is called *dated*. Its timestamp tells where in the log to search, so
//!   dated keys are cached for at most a minute (`recent.rs`). An older one is looked up in PostgreSQL by its timestamp
//!   ([`DedupMemory::dated_since`]).
//! - All caches of a broker share one [`DedupBudget`]. Above it, a partition loses its oldest block, or the older
//!   half of its only one. Idle and large partitions are chosen first.

mod budget;
mod coverage;
mod ids;
mod lending;
mod partition;
mod recent;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use chrono::{DateTime, Utc};
use foldhash::fast::RandomState;
use indexmap::IndexMap;

use super::segment::SEGMENT_MESSAGES_MAX;
use crate::ids::{IdTimestamps, Offset, PartitionId, TransactionHash};
use crate::store::messages::segments::SegmentKey;
pub use budget::DedupBudget;
pub use coverage::{Gap, Side};
use lending::Loan;
use partition::PartitionHashes;
use recent::Recent;

/// The approximate memory of one cached key, including its offset and unused table capacity.
const ENTRY_BYTES: usize = 24;
/// The approximate memory of one cached partition, excluding its keys.
const PARTITION_BYTES: usize = 160;
/// The number of partitions that are checked for expiry in each second with a write. That takes about a millisecond.
const SWEPT_PER_SECOND: usize = 32_768;
/// A partition that was not written for this long is evicted to free space for the older keys of another.
const IDLE_SECONDS: u32 = 60;
/// Keys are cached for this much longer than the deduplication window, because the broker's and the database's clocks
/// may differ. The database's clock may also be set back by this much without clearing the cache.
pub const CLOCK_SLACK: Duration = Duration::from_secs(30);

/// A time in whole seconds since the cache was created. It is rounded up, so entries expire slightly late and never
/// early.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Second(u32);

/// A cache of the deduplication keys of recent messages. Each task that writes messages has its own.
#[derive(Debug)]
pub struct DedupMemory {
    /// An `IndexMap` stores its entries densely, whereas a hash table would be half empty after each doubling.
    partitions: IndexMap<PartitionId, PartitionHashes, RandomState>,
    /// The partitions that have grown beyond one block. There can be only a few dozen.
    large: BTreeSet<PartitionId>,
    recent: Recent,
    /// When expired partitions were last dropped, and the number of entries that their sweep has yet to visit.
    swept: Second,
    unswept: usize,
    /// How many times the database had restarted or failed over when the cached keys were read.
    generation: u64,
    /// The latest time that the database's clock has shown.
    clock: DateTime<Utc>,
    /// No cached message was committed after this time.
    latest: DateTime<Utc>,
    /// How often the cache was cleared.
    resets: u64,
    /// Set if this cache is a part of another one (`lending.rs`).
    loan: Option<Loan>,
    made: Instant,
    entries: usize,
    budget: Arc<DedupBudget>,
    /// The size in bytes that this cache last reported to the budget.
    counted: usize,
}

impl Drop for DedupMemory {
    fn drop(&mut self) {
        self.budget.used.fetch_sub(self.counted, Ordering::Relaxed);
        self.budget.members.fetch_sub(usize::from(self.loan.is_none()), Ordering::Relaxed);
    }
}

impl DedupMemory {
    /// Creates an empty cache that shares `budget` with the broker's other caches.
    pub fn new(budget: &Arc<DedupBudget>) -> DedupMemory {
        DedupMemory::empty(budget, None)
    }

    fn empty(budget: &Arc<DedupBudget>, loan: Option<Loan>) -> DedupMemory {
        budget.members.fetch_add(usize::from(loan.is_none()), Ordering::Relaxed);
        let budget = budget.clone();
        DedupMemory {
            partitions: IndexMap::default(),
            large: BTreeSet::new(),
            recent: Recent::new(Instant::now()),
            swept: Second(0),
            unswept: 0,
            generation: 0,
            clock: DateTime::<Utc>::MIN_UTC,
            latest: DateTime::<Utc>::MIN_UTC,
            resets: 0,
            loan,
            made: Instant::now(),
            entries: 0,
            budget,
            counted: 0,
        }
    }

    fn second(&self, at: Instant) -> Second {
        let whole = at.saturating_duration_since(self.made).as_secs();
        Second(u32::try_from(whole).unwrap_or(u32::MAX).saturating_add(1))
    }

    /// Clears the cache if it may be wrong. Call this at the start of each transaction.
    ///
    /// `before` is the count of database restarts and failovers before the connection was acquired, and `since` is the
    /// count afterwards. If the count has changed, the same offsets may now hold other messages.
    ///
    /// `clock` is the database's time. If it was set back, messages that were too old to cache may be inside the
    /// deduplication window again.
    pub fn validate(&mut self, before: u64, since: u64, clock: Option<DateTime<Utc>>) {
        let clock = clock.unwrap_or(self.clock);
        if self.generation != since || clock + CLOCK_SLACK < self.clock {
            self.clear(clock);
        }
        self.generation = before;
        self.clock = self.clock.max(clock);
    }

    fn clear(&mut self, clock: DateTime<Utc>) {
        self.partitions.clear();
        self.large.clear();
        self.recent = Recent::new(Instant::now());
        self.entries = 0;
        (self.clock, self.latest) = (clock, DateTime::<Utc>::MIN_UTC);
        self.resets += 1;
    }

    /// Returns how many times the database had restarted or failed over when the cached keys were read.
    pub fn generation(&self) -> u64 {
        self.generation
    }

    /// Returns the earliest time that the database's clock may show for this cache to be valid. If the clock is set
    /// back further, keys that the cache has dropped may be inside the deduplication window again.
    pub fn earliest_clock(&self) -> DateTime<Utc> {
        self.clock.max(DateTime::UNIX_EPOCH) - CLOCK_SLACK
    }

    /// Starts an empty cache entry for a partition, replacing any existing one.
    pub fn start(&mut self, partition: PartitionId, lookback: Duration, now: Instant) {
        self.put(partition, PartitionHashes::new(self.second(now), ttl_seconds(lookback)));
    }

    /// Adds or replaces a partition's entry.
    fn put(&mut self, partition: PartitionId, memory: PartitionHashes) {
        self.entries += memory.len();
        if memory.len() > self.budget.block_ids {
            self.large.insert(partition);
        }
        if let Some(replaced) = self.partitions.insert(partition, memory) {
            self.entries = self.entries.saturating_sub(replaced.len());
        }
    }

    /// Caches the key hashes of a segment that was committed at `at`. `made` is the range of timestamps in its UUIDv7
    /// keys. The call does nothing if the cache lacks the partition's earlier keys. The next push then reads all
    /// missing keys.
    pub fn add(
        &mut self,
        key: SegmentKey,
        hashes: &[TransactionHash],
        made: IdTimestamps,
        at: DateTime<Utc>,
        now: Instant,
    ) {
        let ((partition, base), this_second) = (key, self.second(now));
        let Some(memory) = self.partitions.get_mut(&partition).filter(|memory| memory.next == base.0) else { return };
        self.latest = self.latest.max(at);
        if made.is_close_to(at) {
            self.recent.add(partition, base, hashes, at);
            memory.dated_until = memory.dated_until.max(at);
        } else {
            self.entries += memory.append(base, hashes, at, self.budget.block_ids);
            if memory.len() > self.budget.block_ids {
                self.large.insert(partition);
            }
        }
        (memory.next, memory.used) = (base.0 + hashes.len() as i64, this_second);
    }

    /// Returns the time from which the cache has all of the partition's fresh UUIDv7 keys. A key is fresh if it was
    /// generated shortly before it was stored. Such keys are cached only briefly. So if a pushed key's timestamp is
    /// earlier than the returned time, or close to it, the caller must also search PostgreSQL for duplicates.
    ///
    /// All other keys stay cached for the whole deduplication window. A partition without fresh keys never needs that
    /// search.
    pub fn dated_since(&self, partition: PartitionId) -> DateTime<Utc> {
        let since = |memory: &PartitionHashes| memory.dated_since.max(memory.dated_until.min(self.recent.since()));
        self.partitions.get(&partition).map_or(DateTime::<Utc>::MAX_UTC, since)
    }

    /// Returns the offsets at which a message with this key hash may be stored. If there are none, no cached message
    /// has the key.
    pub fn candidates(&self, partition: PartitionId, hash: TransactionHash) -> impl Iterator<Item = Offset> + '_ {
        let undated = self.partitions.get(&partition).into_iter().flat_map(move |memory| memory.offsets(hash));
        undated.chain(self.recent.offsets(partition, hash)).map(Offset)
    }

    /// Whether [`DedupMemory::candidates`] would return an offset for any of `hashes`.
    pub fn has_candidates(&self, partition: PartitionId, hashes: &[TransactionHash]) -> bool {
        self.partitions.get(&partition).is_some_and(|memory| memory.has_any(hashes))
            || self.recent.has_any(partition, hashes)
    }

    fn forget(&mut self, partition: PartitionId) {
        self.take(partition);
    }

    fn take(&mut self, partition: PartitionId) -> Option<PartitionHashes> {
        let memory = self.partitions.swap_remove(&partition)?;
        self.entries = self.entries.saturating_sub(memory.len());
        self.large.remove(&partition);
        Some(memory)
    }

    /// Drops the partition's oldest block. Returns false if only its newest keys are left.
    fn drop_oldest(&mut self, partition: PartitionId) -> bool {
        let memory = self.partitions.get_mut(&partition);
        let dropped = memory.and_then(|memory| memory.drop_oldest(DateTime::<Utc>::MAX_UTC));
        self.entries -= dropped.unwrap_or(0);
        dropped.is_some()
    }

    fn evict_from(&mut self, partition: PartitionId) {
        match self.partitions.get_mut(&partition).and_then(|memory| memory.drop_part(self.latest)) {
            Some(dropped) => self.entries -= dropped,
            None => self.forget(partition),
        }
    }

    /// Chooses among the large partitions and a random one, and returns whether the chosen one is idle. With a purely
    /// random choice, one growing partition would displace all the small ones.
    fn victim(&mut self, now: Instant) -> Option<(PartitionId, bool)> {
        self.large.retain(|id| self.partitions.get(id).is_some_and(|memory| memory.len() > self.budget.block_ids));
        let random = self.partitions.get_index(rand::random_range(0..self.partitions.len().max(1)));
        let choices = self.large.iter().filter_map(|id| self.partitions.get_key_value(id)).chain(random);
        let idle_before = Second(self.second(now).0.saturating_sub(IDLE_SECONDS));
        let (is_idle, _, partition) =
            choices.map(|(id, memory)| (memory.used < idle_before, memory.len(), *id)).max()?;
        Some((partition, is_idle))
    }

    fn has_room_for(&mut self, ids: usize) -> bool {
        self.count();
        self.budget.allows(self.counted + self.loan.map_or(0, |loan| loan.lender_bytes), ids * ENTRY_BYTES)
    }

    /// Returns whether older keys may be loaded, after evicting idle partitions if necessary. This requires more space than
    /// one eviction frees, so that an evicted block is not loaded again immediately.
    pub fn make_room(&mut self, now: Instant) -> bool {
        while !self.has_room_for(self.budget.block_ids + SEGMENT_MESSAGES_MAX) {
            let Some((partition, true)) = self.victim(now) else { return false };
            self.evict_from(partition);
        }
        true
    }

    /// Drops expired entries, and then evicts keys while the budget is exceeded.
    pub fn trim(&mut self, now: Instant) {
        if self.loan.is_some() {
            // The lender chooses among all of its partitions, once it has these back.
            return self.count();
        }
        self.recent.rotate(now, self.budget.dated_block_min());
        self.sweep(now);
        while !self.has_room_for(0) {
            if self.recent.len() * ENTRY_BYTES > self.counted / 2 {
                self.recent.drop_oldest(now);
                continue;
            }
            let Some((partition, _)) = self.victim(now) else { break };
            self.evict_from(partition);
        }
    }

    /// Drops the expired ones among the next partitions, once a second. A queue of expiry times would cost each of a
    /// fleet's messages several cache misses, whereas this reads memory in order.
    fn sweep(&mut self, now: Instant) {
        const CAPACITY_MIN: usize = 4096;
        let this_second = self.second(now);
        if std::mem::replace(&mut self.swept, this_second) == this_second {
            return;
        }
        let end = if self.unswept == 0 { self.partitions.len() } else { self.unswept };
        self.unswept = end.saturating_sub(SWEPT_PER_SECOND);
        // A removal moves the last entry, which a backward sweep has already passed.
        for index in (self.unswept..end).rev() {
            if let Some((&partition, memory)) = self.partitions.get_index(index)
                && memory.expires() < this_second
            {
                self.forget(partition);
            }
        }
        if self.partitions.capacity() > CAPACITY_MIN.max(4 * self.partitions.len()) {
            self.partitions.shrink_to(2 * self.partitions.len());
        }
    }

    fn count(&mut self) {
        let bytes = self.bytes();
        self.budget.used.fetch_add(bytes.wrapping_sub(self.counted), Ordering::Relaxed);
        self.counted = bytes;
    }

    /// The approximate size of the cache in bytes.
    pub fn bytes(&self) -> usize {
        (self.entries + self.recent.len()) * ENTRY_BYTES + self.partitions.len() * PARTITION_BYTES
    }
}

/// Returns the number of seconds for which an unused partition stays cached.
fn ttl_seconds(lookback: Duration) -> u32 {
    u32::try_from((lookback + CLOCK_SLACK * 2).as_secs()).unwrap_or(u32::MAX)
}
