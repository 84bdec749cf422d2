//! What was stored a moment ago under ids that say when they were made, of all partitions of one shard or lane.
//!
//! The broker itself and some clients make such an id (UUID version 7) right before a push. Whoever pushes one that was just made need
//! only look here: what was stored long ago cannot have it. So these ids are remembered for a minute and not for a window, and the rate
//! that deduplication bears does not depend on the length of the window. [`MadeAt::is_when`](crate::ids::MadeAt::is_when) tells which ids
//! of what is stored these are; all others are in [`crate::broker::messages::hash_cache`].

use std::time::{Duration, Instant};

use chrono::{DateTime, Utc};

use super::ids::Ids;
use crate::ids::{Offset, PartitionId, TransactionHash};

/// They are kept for one to two of these. Longer than between an id's making and its push, with [`crate::ids::MadeAt::SLACK`].
pub(super) const KEPT: Duration = Duration::from_secs(30);

/// Two generations, told apart by our clock. How far back they go is said in commit times, which are the database's.
#[derive(Debug)]
pub(super) struct Recent {
    older: Ids,
    newer: Ids,
    newer_since: Instant,
    /// The latest commit time of anything that was ever taken in, and what it was when the newer generation began.
    latest: DateTime<Utc>,
    latest_of_older: DateTime<Utc>,
    /// What was committed after this, and taken in, is here.
    since: DateTime<Utc>,
}

impl Recent {
    pub(super) fn new(now: Instant) -> Recent {
        let never = DateTime::<Utc>::MIN_UTC;
        Recent {
            older: Ids::default(),
            newer: Ids::default(),
            newer_since: now,
            latest: never,
            latest_of_older: never,
            since: never,
        }
    }

    pub(super) fn len(&self) -> usize {
        self.older.len() + self.newer.len()
    }

    pub(super) fn since(&self) -> DateTime<Utc> {
        self.since
    }

    /// Takes in what was committed at consecutive offsets, no later than `at`.
    pub(super) fn add(&mut self, partition: PartitionId, base: Offset, hashes: &[TransactionHash], at: DateTime<Utc>) {
        self.latest = self.latest.max(at);
        self.newer.reserve(hashes.len());
        for (offset, hash) in (base.0..).zip(hashes) {
            self.newer.add(key(partition, *hash), offset);
        }
    }

    /// The offsets at which this hash may be stored.
    pub(super) fn offsets(&self, partition: PartitionId, hash: TransactionHash) -> impl Iterator<Item = i64> + '_ {
        let key = key(partition, hash);
        self.older.offsets(key).chain(self.newer.offsets(key))
    }

    /// Forgets the older generation once the newer one is old enough, or at once if there `is_no_room`.
    pub(super) fn rotate(&mut self, now: Instant, is_no_room: bool) {
        if !is_no_room && now.saturating_duration_since(self.newer_since) < KEPT {
            return;
        }
        self.older = std::mem::take(&mut self.newer);
        if !is_no_room {
            // As many will come again: a table that doubles under a full load holds up a flush.
            self.newer.reserve(self.older.len());
        }
        self.since = self.latest_of_older;
        self.latest_of_older = self.latest;
        self.newer_since = now;
    }
}

/// One table for all partitions: an id may be in several.
fn key(partition: PartitionId, hash: TransactionHash) -> u64 {
    const FAR: u64 = 0xd6e8_feb8_6659_fd93;
    (hash.0 as u64) ^ partition.0.unsigned_abs().wrapping_mul(FAR)
}
