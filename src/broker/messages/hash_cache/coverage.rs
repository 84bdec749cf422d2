//! Finds the offsets that the hash cache does not cover, and extends the cache over them in steps.

use std::ops::Range;
use std::time::{Duration, Instant};

use chrono::{DateTime, Utc};

use super::partition::just_after;
use super::recent::ROTATE_EVERY;
use super::{CLOCK_SLACK, DedupMemory, Second, ttl_seconds};
use crate::broker::messages::segment::SEGMENT_MESSAGES_MAX;
use crate::ids::{Offset, PartitionId};
use crate::store::messages::hashes::{HashesRead, HashesSince, StoredHashes};
use crate::store::messages::partitions::LockedPartition;
use crate::store::messages::segments::Span;

/// The most offsets that one step reads. Loading them takes a few milliseconds.
const STEP_MAX: usize = 65_536;

/// Where a gap lies, relative to the cached offsets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    /// The partition is not cached. The gap is the end of its log.
    Uncached,
    Newer,
    Older,
}

/// The next range of offsets to load. Read it from the database, and pass the result to [`DedupMemory::fill`].
#[derive(Debug)]
pub struct Gap {
    pub side: Side,
    pub read: HashesSince,
    lookback: Duration,
    last_write_at: DateTime<Utc>,
}

impl Gap {
    fn new(side: Side, locked: &LockedPartition, (first, end): (i64, i64), lookback: Duration) -> Gap {
        let span = Span { partition: locked.id, first: Offset(first.max(0)), last: Offset(end - 1) };
        let (since, last_write_at) = (locked.since(lookback + CLOCK_SLACK), locked.last_write_at);
        let read = HashesSince { span, since, dated_since: last_write_at - ROTATE_EVERY };
        Gap { side, read, lookback, last_write_at }
    }

    /// Shortens the gap if it shares a statement with many others.
    pub fn share(&mut self, gaps: usize) {
        let (span, length) = (&mut self.read.span, (4 * STEP_MAX / gaps).max(SEGMENT_MESSAGES_MAX) as i64);
        match self.side {
            Side::Newer => span.last = span.last.min(Offset(span.first.0 + length)),
            Side::Uncached | Side::Older => span.first = span.first.max(Offset(span.last.0 - length)),
        }
    }
}

/// Numbers the periods after which a partition closes a block. Each partition has its own phase, because the cache would
/// otherwise halve and double in every period.
fn period(partition: PartitionId, at: Second, length: Duration) -> u64 {
    const STRIDE: u64 = 7919;
    partition.0.unsigned_abs().wrapping_mul(STRIDE).wrapping_add(u64::from(at.0)) / (length.as_secs() + 1)
}

impl DedupMemory {
    /// Starts an empty entry at the initial offset of a partition that a commit has just created.
    pub fn start_new(&mut self, locked: &LockedPartition, window: Duration, now: Instant) {
        self.start(locked.id, window, now);
        if let Some(memory) = self.partitions.get_mut(&locked.id) {
            let initial_offset = locked.last_offset.next().0;
            (memory.first, memory.next) = (initial_offset, initial_offset);
        }
    }

    /// Starts an empty entry at the end of a partition whose keys have all left `window`, unless its entry is current.
    /// A commit must have confirmed `locked`.
    pub fn start_after(&mut self, locked: &LockedPartition, window: Duration, now: Instant) {
        let end = locked.last_offset.next();
        if self.next_offset(locked.id) == end {
            return;
        }
        self.start(locked.id, window, now);
        if let Some(memory) = self.partitions.get_mut(&locked.id) {
            (memory.first, memory.next, memory.covers_since) = (end.0, end.0, just_after(locked.last_write_at));
        }
    }

    /// Whether the cache covers every message of the partition that is at most `lookback` old. This also drops the
    /// partition's expired keys.
    pub fn covers(&mut self, locked: &LockedPartition, lookback: Duration, now: Instant) -> bool {
        if locked.last_offset == Offset::NONE {
            self.start(locked.id, lookback, now);
        }
        let this_second = self.second(now);
        let Some(memory) = self.partitions.get_mut(&locked.id) else { return false };
        memory.used = this_second;
        let kept = lookback + CLOCK_SLACK;
        // A guarded write may pass a row that is older than the cache, whose time would be too early for the block.
        let is_current = memory.next <= locked.last_offset.0 + 1;
        if is_current && memory.rotated != this_second {
            while let Some(dropped) = memory.drop_oldest(self.clock.max(locked.read_at) - kept) {
                self.entries -= dropped;
            }
            if period(locked.id, memory.rotated, kept) != period(locked.id, this_second, kept) {
                memory.close(memory.next, locked.last_write_at);
            }
            memory.rotated = this_second;
        }
        memory.next == locked.last_offset.0 + 1 && memory.reaches(locked.since(lookback))
    }

    /// Returns the next range to load. `None` means that the cache covers `lookback`, or has no space for older keys.
    pub fn gap(&mut self, locked: &LockedPartition, lookback: Duration, now: Instant) -> Option<Gap> {
        if self.covers(locked, lookback, now) {
            return None;
        }
        let end = locked.last_offset.0 + 1;
        let step = (self.budget.block_ids / 2).clamp(SEGMENT_MESSAGES_MAX, STEP_MAX);
        // Catching up is pointless if the newer keys alone would fill the cache.
        let behind_max = self.budget.ids_max().max(STEP_MAX) as i64;
        let cached = self.partitions.get(&locked.id).filter(|memory| (0..=behind_max).contains(&(end - memory.next)));
        let Some((first, next, held)) = cached.map(|memory| (memory.first, memory.next, memory.len())) else {
            return Some(Gap::new(Side::Uncached, locked, (end - step as i64, end), lookback));
        };
        if next < end {
            return Some(Gap::new(Side::Newer, locked, (next, end.min(next + STEP_MAX as i64)), lookback));
        }
        // Old dated keys take no memory, so a partition that has few other keys is covered even in a full cache.
        let length = if held == 0 { STEP_MAX } else { step };
        (held < step / 2 || self.make_room(now))
            .then(|| Gap::new(Side::Older, locked, (first - length as i64, first), lookback))
    }

    /// Returns the older rows that may be at most `lookback` old, but are not cached. The caller must search them in
    /// PostgreSQL. Call this after [`DedupMemory::gap`] has returned `None`.
    pub fn uncovered(&self, locked: &LockedPartition, lookback: Duration) -> Option<HashesSince> {
        let end = match self.partitions.get(&locked.id) {
            Some(memory) if memory.reaches(locked.since(lookback)) => return None,
            Some(memory) => memory.first,
            None => locked.last_offset.0 + 1,
        };
        let read = Gap::new(Side::Older, locked, (0, end), lookback).read;
        Some(HashesSince { dated_since: read.since, ..read })
    }

    /// Caches what the database returned for `gap`.
    pub fn fill(&mut self, gap: &Gap, read: &HashesRead, now: Instant) {
        let covers_since = read.earlier_at.map_or(DateTime::<Utc>::MIN_UTC, just_after);
        self.extend(gap, read.offsets.clone(), covers_since, &read.rows, now);
    }

    /// Returns the offset after the partition's cached keys, or 0 if the partition is not cached.
    pub fn next_offset(&self, partition: PartitionId) -> Offset {
        Offset(self.partitions.get(&partition).map_or(0, |memory| memory.next))
    }

    /// Caches rows that were read together with the partition's row. They must be all rows from the offset `from` that
    /// were committed within the deduplication window plus `CLOCK_SLACK`, in offset order.
    pub fn learn(&mut self, locked: &LockedPartition, from: Offset, rows: &[StoredHashes], now: Instant) {
        let (next, end) = (self.next_offset(locked.id), locked.last_offset.next());
        if from > next || next >= end {
            return;
        }
        let side = if next == Offset(0) { Side::Uncached } else { Side::Newer };
        let window = Duration::from_secs(u64::from(locked.window_seconds.unsigned_abs()));
        let gap = Gap::new(side, locked, (next.0, end.0), window);
        let rows = rows.split_at(rows.partition_point(|row| row.base_offset < next)).1;
        // Any rows between `next` and `start` have expired, and so have all rows before them.
        let start = rows.first().map_or(end, |row| row.base_offset);
        self.extend(&gap, start..end, gap.read.since, rows, now);
    }

    /// Adds the rows of a gap. They lie in `offsets`, and all earlier rows were committed before `covers_since`.
    fn extend(
        &mut self,
        gap: &Gap,
        offsets: Range<Offset>,
        covers_since: DateTime<Utc>,
        rows: &[StoredHashes],
        now: Instant,
    ) {
        let HashesSince { span, since, dated_since } = gap.read;
        let first = if covers_since <= since { offsets.start } else { span.first };
        // The covered range must have no hole, so it starts again after messages that expired without being read.
        let starts_again = gap.side == Side::Uncached || gap.side == Side::Newer && first > span.first;
        if starts_again {
            self.start(span.partition, gap.lookback, now);
        }
        self.latest = self.latest.max(gap.last_write_at);
        let block_ids = self.budget.block_ids;
        let Some(memory) = self.partitions.get_mut(&span.partition) else { return };
        for row in rows.iter().filter(|row| row.is_dated) {
            self.recent.add(span.partition, row.base_offset, &row.hashes, gap.last_write_at);
            memory.dated_until = memory.dated_until.max(gap.last_write_at);
        }
        let end_of = |row: &StoredHashes| row.base_offset.0 + row.hashes.len() as i64;
        let unbroken_end =
            rows.iter().try_fold(offsets.start.0, |next, row| (row.base_offset.0 == next).then(|| end_of(row)));
        if unbroken_end.is_none_or(|end| end <= span.last.0) {
            // The read has left out old dated keys.
            memory.dated_since = memory.dated_since.max(dated_since);
        }
        let undated = rows.iter().filter(|row| !row.is_dated);
        if gap.side == Side::Older {
            for row in undated.rev() {
                self.entries += memory.prepend(row.base_offset, &row.hashes, block_ids);
            }
        } else {
            for row in undated {
                self.entries += memory.append(row.base_offset, &row.hashes, gap.last_write_at, block_ids);
            }
            memory.next = offsets.end.0;
        }
        if starts_again || gap.side == Side::Older {
            (memory.first, memory.covers_since) = (first.0, covers_since);
        }
        memory.ttl_seconds = memory.ttl_seconds.max(ttl_seconds(gap.lookback));
        if memory.len() > block_ids {
            self.large.insert(span.partition);
            while gap.side == Side::Newer && !self.has_room_for(0) && self.drop_oldest(span.partition) {}
        }
    }
}
