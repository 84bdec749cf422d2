//! Caches the recent deduplication keys that are UUIDv7s, for all partitions of one push worker.
//!
//! The broker and some clients generate such a key just before the push, so it cannot duplicate an old message. These
//! keys are therefore cached for at most a minute, and their memory does not grow with the deduplication window.
//!
//! [`IdTimestamps::is_close_to`](crate::ids::IdTimestamps::is_close_to) decides which keys belong here. The parent
//! module caches all others.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use chrono::{DateTime, Utc};

use super::ids::Ids;
use crate::ids::{Offset, PartitionId, TransactionHash};

/// A block of keys is closed after this long at the latest, and dropped this long after that. The interval must exceed
/// the usual delay between generating a key and pushing it, plus [`crate::ids::IdTimestamps::SLACK`].
pub(super) const ROTATE_EVERY: Duration = Duration::from_secs(30);
/// A full cache is divided into about this many blocks. Eviction drops one of them, and a lookup visits each.
const BLOCKS: usize = 8;

/// Keys that are dropped together.
#[derive(Debug)]
struct Block {
    ids: Ids,
    closed: Instant,
    /// The latest commit time of any key in this block or an earlier one.
    latest: DateTime<Utc>,
}

/// The recently stored deduplication keys that are UUIDv7s. The broker's clock decides when they expire. The `DateTime`
/// fields hold commit times by the database's clock.
#[derive(Debug)]
pub(super) struct Recent {
    /// The closed blocks, oldest first.
    older: VecDeque<Block>,
    older_len: usize,
    newer: Ids,
    newer_since: Instant,
    /// The latest commit time of any added key.
    latest: DateTime<Utc>,
    /// Every added key that was committed after this time is still cached.
    since: DateTime<Utc>,
}

impl Recent {
    pub(super) fn new(now: Instant) -> Recent {
        let never = DateTime::<Utc>::MIN_UTC;
        Recent {
            older: VecDeque::new(),
            older_len: 0,
            newer: Ids::default(),
            newer_since: now,
            latest: never,
            since: never,
        }
    }

    pub(super) fn len(&self) -> usize {
        self.older_len + self.newer.len()
    }

    pub(super) fn since(&self) -> DateTime<Utc> {
        self.since
    }

    /// Adds the hashes of messages at consecutive offsets from `base`, which were committed no later than `at`.
    pub(super) fn add(&mut self, partition: PartitionId, base: Offset, hashes: &[TransactionHash], at: DateTime<Utc>) {
        self.latest = self.latest.max(at);
        self.newer.reserve(hashes.len());
        for (offset, hash) in (base.0..).zip(hashes) {
            self.newer.add(key(partition, *hash), offset);
        }
    }

    /// Returns the offsets at which a key with this hash may be stored.
    pub(super) fn offsets(&self, partition: PartitionId, hash: TransactionHash) -> impl Iterator<Item = i64> + '_ {
        let key = key(partition, hash);
        self.maps().flat_map(move |ids| ids.offsets(key))
    }

    /// Whether any of `hashes` is cached.
    pub(super) fn has_any(&self, partition: PartitionId, hashes: &[TransactionHash]) -> bool {
        self.len() > 0 && self.maps().any(|ids| hashes.iter().any(|hash| ids.get(key(partition, *hash)).is_some()))
    }

    fn maps(&self) -> impl Iterator<Item = &Ids> {
        self.older.iter().map(|block| &block.ids).chain([&self.newer])
    }

    /// Drops the expired blocks. Closes the newest one if it is old, or has `block_min` keys and its share of all keys.
    pub(super) fn rotate(&mut self, now: Instant, block_min: usize) {
        let is_old = |at: Instant| now.saturating_duration_since(at) >= ROTATE_EVERY;
        while self.older.front().is_some_and(|block| is_old(block.closed)) {
            self.drop_oldest(now);
        }
        let keys = self.newer.len();
        if is_old(self.newer_since) || keys >= block_min.max(self.len() / BLOCKS) {
            self.close(now);
            // Reserve space for as many keys as the last block had, because growing the table under full load would
            // delay pushes.
            self.newer.reserve(keys);
        }
    }

    fn close(&mut self, now: Instant) {
        self.older_len += self.newer.len();
        self.older.push_back(Block { ids: std::mem::take(&mut self.newer), closed: now, latest: self.latest });
        self.newer_since = now;
    }

    pub(super) fn drop_oldest(&mut self, now: Instant) {
        if self.older.is_empty() {
            self.close(now);
        }
        if let Some(block) = self.older.pop_front() {
            self.older_len -= block.ids.len();
            self.since = block.latest;
        }
    }

    /// Returns a copy that holds only the `wanted` keys. It must not be rotated.
    pub(super) fn excerpt(&self, wanted: &[(PartitionId, &[TransactionHash])], now: Instant) -> Recent {
        let mut excerpt = Recent { latest: self.latest, since: self.since, ..Recent::new(now) };
        for &(partition, hashes) in wanted {
            for hash in hashes {
                let key = key(partition, *hash);
                if excerpt.newer.get(key).is_none() {
                    self.offsets(partition, *hash).for_each(|offset| excerpt.newer.add(key, offset));
                }
            }
        }
        excerpt.close(now);
        excerpt
    }

    /// Adds the keys that were added to `excerpt` after its creation.
    pub(super) fn merge(&mut self, excerpt: &Recent) {
        self.latest = self.latest.max(excerpt.latest);
        for (key, offset) in excerpt.newer.entries() {
            self.newer.add(key, offset);
        }
    }
}

/// Mixes the partition id into the hash, because all partitions share one table and a key may occur in several of them.
fn key(partition: PartitionId, hash: TransactionHash) -> u64 {
    const MULTIPLIER: u64 = 0xd6e8_feb8_6659_fd93;
    (hash.0 as u64) ^ partition.0.unsigned_abs().wrapping_mul(MULTIPLIER)
}
