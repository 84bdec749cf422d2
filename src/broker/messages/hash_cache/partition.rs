//! The cached deduplication keys of one partition. They cover one range of offsets, which grows at both ends and shrinks
//! from its start, a block at a time.

use chrono::{DateTime, TimeDelta, Utc};

use super::Second;
use super::ids::Ids;
use crate::ids::{Offset, TransactionHash};

/// A partition with up to this many keys is evicted whole, because a guarded write can read them again without a lock.
const UNDIVIDED_MAX: usize = 512;

/// The keys of consecutive messages, which are evicted together.
#[derive(Debug)]
struct Block {
    ids: Ids,
    /// The offset after the block's last message.
    end: i64,
    /// All of the block's messages were committed before this time.
    before: DateTime<Utc>,
}

/// Covers every row of `queen.log_txns` that starts in `first..next`. The struct is kept small, because there may be a
/// million of them.
#[derive(Debug)]
pub(super) struct PartitionHashes {
    /// The closed blocks, oldest first.
    older: Vec<Block>,
    newer: Ids,
    pub first: i64,
    /// Always the end of a row.
    pub next: i64,
    /// All rows that start below `first` were committed before this time.
    pub covers_since: DateTime<Utc>,
    /// The time since which all dated keys in the covered range were added to `Recent`.
    pub dated_since: DateTime<Utc>,
    /// The commit time of the latest key that was added to `Recent`.
    pub dated_until: DateTime<Utc>,
    /// When expired blocks were last dropped.
    pub rotated: Second,
    pub used: Second,
    /// How long this entry is kept after its last use. By then all its keys are outside the deduplication window.
    pub ttl_seconds: u32,
}

/// The next time that PostgreSQL can represent.
pub(super) fn just_after(at: DateTime<Utc>) -> DateTime<Utc> {
    at.checked_add_signed(TimeDelta::microseconds(1)).unwrap_or(at)
}

impl PartitionHashes {
    pub(super) fn new(now: Second, ttl_seconds: u32) -> PartitionHashes {
        let never = DateTime::<Utc>::MIN_UTC;
        PartitionHashes {
            older: Vec::new(),
            newer: Ids::default(),
            first: 0,
            next: 0,
            covers_since: never,
            dated_since: never,
            dated_until: never,
            rotated: now,
            used: now,
            ttl_seconds,
        }
    }

    fn maps(&self) -> impl Iterator<Item = &Ids> {
        self.older.iter().map(|block| &block.ids).chain([&self.newer])
    }

    pub(super) fn len(&self) -> usize {
        self.maps().map(Ids::len).sum()
    }

    pub(super) fn offsets(&self, hash: TransactionHash) -> impl Iterator<Item = i64> + '_ {
        self.maps().flat_map(move |ids| ids.offsets(hash.0 as u64))
    }

    /// Whether any of `hashes` is cached.
    pub(super) fn has_any(&self, hashes: &[TransactionHash]) -> bool {
        self.maps().any(|ids| hashes.iter().any(|hash| ids.get(hash.0 as u64).is_some()))
    }

    pub(super) fn expires(&self) -> Second {
        Second(self.used.0.saturating_add(self.ttl_seconds))
    }

    /// Whether no message below the covered range was committed at or after `since`.
    pub(super) fn reaches(&self, since: DateTime<Utc>) -> bool {
        self.first == 0 || self.covers_since <= since
    }

    /// Adds a row that follows all cached rows, and was committed no later than `at`. Returns the number of new entries.
    pub(super) fn append(
        &mut self,
        base: Offset,
        hashes: &[TransactionHash],
        at: DateTime<Utc>,
        block_ids: usize,
    ) -> usize {
        if self.newer.len() + hashes.len() > block_ids {
            self.close(base.0, at);
        }
        insert(&mut self.newer, base, hashes)
    }

    /// Adds a row that precedes all cached rows. Returns the number of new entries.
    pub(super) fn prepend(&mut self, base: Offset, hashes: &[TransactionHash], block_ids: usize) -> usize {
        if self.older.first().is_none_or(|block| block.ids.len() + hashes.len() > block_ids) {
            let end = base.0 + hashes.len() as i64;
            self.older.insert(0, Block { ids: Ids::default(), end, before: self.covers_since });
        }
        self.older.first_mut().map_or(0, |block| insert(&mut block.ids, base, hashes))
    }

    /// Turns the newest keys into a block. They lie below the offset `end`, and were committed no later than `at`.
    pub(super) fn close(&mut self, end: i64, at: DateTime<Utc>) {
        if self.newer.len() > 0 {
            self.older.reserve_exact(1);
            self.older.push(Block { ids: std::mem::take(&mut self.newer), end, before: just_after(at) });
        }
    }

    /// Drops the oldest block if all its messages were committed before `limit`. Returns its number of entries.
    pub(super) fn drop_oldest(&mut self, limit: DateTime<Utc>) -> Option<usize> {
        self.older.first().filter(|block| block.before <= limit)?;
        let block = self.older.remove(0);
        (self.first, self.covers_since) = (block.end, block.before);
        Some(block.ids.len())
    }

    /// Drops the oldest block, or else the older half of the keys, and returns the number of dropped entries. `None`
    /// means that too few keys are left. No cached message may have been committed after `latest`.
    pub(super) fn drop_part(&mut self, latest: DateTime<Utc>) -> Option<usize> {
        let before = self.newer.len();
        if !self.older.is_empty() || before <= UNDIVIDED_MAX {
            return self.drop_oldest(DateTime::<Utc>::MAX_UTC);
        }
        let (first, half) = self.newer.newer_half().filter(|(first, _)| *first > self.first)?;
        (self.newer, self.first, self.covers_since) = (half, first, just_after(latest));
        Some(before - self.newer.len())
    }
}

fn insert(ids: &mut Ids, base: Offset, hashes: &[TransactionHash]) -> usize {
    let before = ids.len();
    ids.reserve(hashes.len());
    for (offset, hash) in (base.0..).zip(hashes) {
        ids.add(hash.0 as u64, offset);
    }
    ids.len() - before
}
