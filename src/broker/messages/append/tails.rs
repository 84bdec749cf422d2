//! Caches each partition's last offset after a push worker has written to it. The worker's next write can then be one
//! statement, which succeeds only if that offset is unchanged (`without_lock.rs`).
//!
//! That statement is wasted if another writer has appended in between. A worker that expects other writers therefore
//! uses the shared append, which tolerates them, but costs PostgreSQL more.
//!
//! Beyond [`TAILS_MIN`] partitions, the cache takes memory from the deduplication budget. It does so only for partitions
//! that are written again, because many workloads write to each partition once.

use std::sync::Arc;
use std::time::{Duration, Instant};

use chrono::{DateTime, TimeDelta, Utc};
use foldhash::fast::RandomState;
use indexmap::IndexMap;
use uuid::Uuid;

use crate::broker::messages::hash_cache::{CLOCK_SLACK, DedupBudget, DedupMemory};
use crate::ids::{Offset, PartitionId, QueueId};
use crate::store::messages::partitions::{LockedPartition, PartitionKey};
use crate::store::messages::segments::NewSegment;

/// The number of partitions that a worker caches regardless of the budget, and of how long they are idle.
const TAILS_MIN: usize = 32_768;
/// The approximate memory of one cached partition.
const TAIL_BYTES: usize = 104;
/// A partition expires after this long without a write, or after its deduplication window if that is longer. Devices
/// often report minutes apart, and a single expired one adds a read to its whole push.
const IDLE_SECONDS: i32 = 3600;
/// A sweep for expired partitions has this many steps, with at least a second between them.
const SWEEP_STEPS: usize = 64;
/// A worker expects other writers until this many statements in a row have met none. Without peers, the other writers
/// are this broker's transactions and timers.
const QUIET_ALONE: u16 = 8;
const QUIET_WITH_PEERS: u16 = 1024;

/// The queue id and the hash of the partition name.
type ShortKey = (QueueId, [u8; 16]);

/// The last known state of each partition.
#[derive(Debug)]
pub struct Tails {
    by_key: IndexMap<ShortKey, Tail, RandomState>,
    budget: Arc<DedupBudget>,
    /// Retention has recently emptied a partition that was idle for about this long. A write to such a partition needs
    /// the more expensive statement that registers it for retention again.
    emptied_after: Option<TimeDelta>,
    /// The number of shared appends since the worker last noticed another writer.
    quiet: u16,
    sweep_step: usize,
    sweep_due: Instant,
}

#[derive(Clone, Copy, Debug)]
struct Tail {
    id: PartitionId,
    last_offset: Offset,
    last_write_at: DateTime<Utc>,
    last_id: Uuid,
    window_seconds: i32,
    encrypts: bool,
    /// Whether the last write created the partition.
    is_new: bool,
    /// Whether the next write must read the row again.
    is_stale: bool,
}

impl Tail {
    fn of(row: &LockedPartition, is_stale: bool) -> Tail {
        Tail {
            id: row.id,
            last_offset: row.last_offset,
            last_write_at: row.last_write_at,
            last_id: row.last_id.unwrap_or(Uuid::max()),
            window_seconds: row.window_seconds,
            encrypts: row.encrypts,
            is_new: row.is_new,
            is_stale,
        }
    }
}

fn short(key: &PartitionKey) -> ShortKey {
    (key.queue, xxhash_rust::xxh3::xxh3_128(key.name.as_bytes()).to_le_bytes())
}

impl Drop for Tails {
    fn drop(&mut self) {
        self.budget.release(self.by_key.len().saturating_sub(TAILS_MIN) * TAIL_BYTES);
    }
}

impl Tails {
    pub fn new(budget: &Arc<DedupBudget>) -> Tails {
        let budget = budget.clone();
        Tails {
            by_key: IndexMap::default(),
            budget,
            emptied_after: None,
            quiet: QUIET_ALONE,
            sweep_step: 0,
            sweep_due: Instant::now(),
        }
    }

    /// Returns the cached copy of the partition's row. Returns `None` if there is none, or if a guard has
    /// failed since. `asked_at` is [`DedupMemory::earliest_clock`].
    pub(super) fn expected(&self, key: &PartitionKey, asked_at: DateTime<Utc>) -> Option<LockedPartition> {
        let tail = self.by_key.get(&short(key)).filter(|tail| !tail.is_stale)?;
        Some(LockedPartition {
            id: tail.id,
            key: key.clone(),
            last_offset: tail.last_offset,
            is_listed: self.emptied_after.is_none_or(|idle| asked_at + CLOCK_SLACK - tail.last_write_at < idle),
            is_new: false,
            window_seconds: tail.window_seconds,
            encrypts: tail.encrypts,
            last_write_at: tail.last_write_at,
            last_id: Some(tail.last_id),
            read_at: asked_at,
        })
    }

    /// Returns the id that the partition had at this worker's last write.
    pub fn id(&self, key: &PartitionKey) -> Option<PartitionId> {
        self.by_key.get(&short(key)).map(|tail| tail.id)
    }

    pub(super) fn expects_others(&self, has_peers: bool) -> bool {
        self.quiet < if has_peers { QUIET_WITH_PEERS } else { QUIET_ALONE }
    }

    /// Counts a shared append. Call this before [`Self::wrote`], which restarts the count if there was another writer.
    pub(super) fn count_shared(&mut self) {
        self.quiet = self.quiet.saturating_add(1);
    }

    /// Whether partitions that this worker has written to may have been evicted.
    pub(super) fn may_have_evicted(&self) -> bool {
        self.by_key.len() >= TAILS_MIN
    }

    /// Records a locked partition even if nothing is written now, because its hashes may get cached up to this offset.
    pub(super) fn locked(&mut self, row: &LockedPartition) {
        let key = short(&row.key);
        match self.by_key.get_mut(&key).filter(|tail| tail.id == row.id) {
            Some(tail) if tail.last_offset != row.last_offset => {
                *tail = Tail::of(row, row.last_id.is_none());
                self.quiet = 0;
            }
            None if !row.is_new => self.insert(key, Tail::of(row, true)),
            _ => {}
        }
    }

    /// Updates the cache after a commit. `before` is the partition's previous row, and `last` the last segment written.
    pub(super) fn wrote(&mut self, before: &LockedPartition, last: &NewSegment, at: DateTime<Utc>) {
        let key = short(&before.key);
        let last_offset = Offset(last.base_offset.0 + last.hashes.len() as i64 - 1);
        let written = Tail { last_offset, last_write_at: at, last_id: last.last_id, ..Tail::of(before, false) };
        let Some(tail) = self.by_key.get_mut(&key) else { return self.insert(key, written) };
        // For a stale entry, `before` comes from the database and not from this cache.
        if tail.is_stale && !before.is_new && !before.is_listed && before.last_offset > Offset::NONE {
            let idle = (at - before.last_write_at) * 3 / 4;
            self.emptied_after = self.emptied_after.into_iter().chain([idle]).min();
        }
        if tail.id == before.id && tail.last_offset != before.last_offset {
            self.quiet = 0;
        }
        *tail = written;
    }

    /// Adds or replaces an entry. If the cache cannot grow, a random other one is evicted.
    fn insert(&mut self, key: ShortKey, tail: Tail) {
        let count = self.by_key.len();
        let has_grown = self.by_key.insert(key, tail).is_none();
        if has_grown && count >= TAILS_MIN && (tail.is_new || !self.budget.reserve(TAIL_BYTES)) {
            self.by_key.swap_remove_index(rand::random_range(0..count));
        }
    }

    /// Runs the next step of the sweep for idle partitions, if it is due. `memory` supplies the database's time.
    pub(super) fn expire(&mut self, memory: &DedupMemory, now: Instant) {
        if now < self.sweep_due {
            return;
        }
        (self.sweep_step, self.sweep_due) = ((self.sweep_step + 1) % SWEEP_STEPS, now + Duration::from_secs(1));
        let (count, clock) = (self.by_key.len(), memory.earliest_clock());
        let is_idle =
            |tail: &Tail| (clock - tail.last_write_at).num_seconds() > i64::from(tail.window_seconds.max(IDLE_SECONDS));
        for index in (self.sweep_step..count).step_by(SWEEP_STEPS).rev() {
            if self.by_key.len() > TAILS_MIN && self.by_key.get_index(index).is_some_and(|(_, tail)| is_idle(tail)) {
                self.by_key.swap_remove_index(index);
            }
        }
        self.budget.release((count - self.by_key.len()) * TAIL_BYTES);
        if self.sweep_step == 0 {
            self.emptied_after = None;
            if self.by_key.capacity() > 4 * count {
                self.by_key.shrink_to(2 * count);
            }
        }
    }

    /// Returns a copy that holds only these partitions.
    pub fn excerpt<'k>(&self, keys: impl Iterator<Item = &'k PartitionKey>) -> Tails {
        let mut excerpt = Tails::new(&self.budget);
        excerpt.quiet = self.quiet;
        for (key, tail) in keys.filter_map(|key| self.by_key.get_key_value(&short(key))) {
            excerpt.insert(*key, *tail);
        }
        excerpt
    }

    /// Adopts the entries of an excerpt that has been used for a write.
    pub fn merge(&mut self, excerpt: &Tails) {
        self.emptied_after = self.emptied_after.into_iter().chain(excerpt.emptied_after).min();
        self.quiet = self.quiet.min(excerpt.quiet);
        for (key, tail) in &excerpt.by_key {
            self.insert(*key, *tail);
        }
    }

    /// Records a failed guard. The next write reads the partition.
    pub(super) fn distrust(&mut self, key: &PartitionKey) {
        if let Some(tail) = self.by_key.get_mut(&short(key)) {
            tail.is_stale = true;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cache_grows_within_the_budget_and_shrinks_when_partitions_are_idle() {
        let budget = DedupBudget::new(4 * 1000 * TAIL_BYTES);
        let (mut tails, mut memory) = (Tails::new(&budget), DedupMemory::new(&budget));
        for (is_new, extra) in [(true, 0), (false, 1000)] {
            for n in 0..2 * TAILS_MIN as u128 {
                tails.insert(
                    (QueueId(1), n.to_le_bytes()),
                    Tail { is_new, ..Tail::of(&LockedPartition::for_test(0), false) },
                );
            }
            assert_eq!((tails.by_key.len(), budget.used()), (TAILS_MIN + extra, extra * TAIL_BYTES));
        }
        for (seconds, extra) in [(3500, 1000), (3700, 0)] {
            memory.validate(0, 0, DateTime::from_timestamp(seconds, 0));
            for _ in 0..SWEEP_STEPS {
                tails.expire(&memory, tails.sweep_due);
            }
            assert_eq!((tails.by_key.len(), budget.used()), (TAILS_MIN + extra, extra * TAIL_BYTES));
        }
    }
}
