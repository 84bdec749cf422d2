//! A cache of the decompressed segments that this broker has stored most recently. A consumer that keeps up reads no
//! messages from PostgreSQL.
//!
//! Partition ids are never reused, and a segment changes only when one of its messages is removed. The cache is read
//! only for offsets that a pop has just leased, so it never serves deleted messages. A failover can lose the latest
//! commits and reuse their offsets, so a restart or failover clears the cache.
//!
//! Before it changes a segment, a removal stores an eviction order, which each broker reads twice a second. A broker
//! that has not read it for [`TRUSTED_FOR`] does not use its cache, so the removal never has to wait longer than that.
//!
//! The cache is bounded in bytes, and evicts the oldest entries first.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use chrono::{DateTime, Utc};
use foldhash::HashMap;
use parking_lot::{Mutex, MutexGuard};

use super::segment::Frames;
use crate::ids::{Offset, PartitionId};
use crate::store::Generation;
use crate::store::messages::segments::Span;

const SHARDS: usize = 16;
/// The approximate overhead of an entry in the map and the eviction queue.
const ENTRY_BYTES: usize = 192;
pub const TRUSTED_FOR: Duration = Duration::from_secs(3);
/// How long after an eviction a push that committed before it may still try to add its segment. Without this limit, an
/// order from a clock that was ahead would keep the cache empty.
const LATE_ADD_MAX: Duration = Duration::from_secs(300);

/// A decompressed segment.
#[derive(Clone, Debug)]
pub struct OpenSegment {
    pub partition: PartitionId,
    /// The offset of the segment's first message.
    pub base_offset: Offset,
    pub message_count: usize,
    /// The time at which the segment was committed.
    pub created_at: DateTime<Utc>,
    pub frames: Frames,
}

impl OpenSegment {
    /// The offset of the segment's last message.
    pub fn last(&self) -> Offset {
        Offset(self.base_offset.0 + self.message_count as i64 - 1)
    }
}

/// A sharded cache of recently stored segments. Cheap to clone.
#[derive(Clone, Debug)]
pub struct SegmentCache {
    shards: Arc<[Mutex<Shard>]>,
    shard_bytes_max: usize,
    generation: Generation,
}

#[derive(Debug, Default)]
struct Shard {
    partitions: HashMap<PartitionId, VecDeque<OpenSegment>>,
    /// The eviction order: the partition id of each cached segment, oldest segment first.
    order: VecDeque<PartitionId>,
    bytes: usize,
    /// The count of database restarts and failovers when this shard was filled. A change clears the shard.
    generation: u64,
    /// `None` until the broker has booted.
    order_to_evict: Option<EvictionOrder>,
}

#[derive(Clone, Copy, Debug)]
struct EvictionOrder {
    /// The order covers the segments that were committed up to this time, in Unix microseconds.
    until_us: i64,
    first_read: Instant,
    last_read: Instant,
}

impl SegmentCache {
    /// Creates a cache of at most `bytes_max` bytes (0 disables it). A database restart or failover clears it.
    pub fn new(bytes_max: usize, generation: Generation) -> SegmentCache {
        let shards = (0..SHARDS).map(|_| Mutex::default()).collect();
        SegmentCache { shards, shard_bytes_max: bytes_max / SHARDS, generation }
    }

    /// Adds a committed segment. `generation` is the number of database restarts and failovers when the segment's
    /// transaction began. If that number has changed since, the segment is not added.
    pub fn add(&self, segment: OpenSegment, generation: u64) {
        let bytes = cost(&segment);
        if bytes > self.shard_bytes_max {
            return;
        }
        let mut shard = self.shard(segment.partition);
        let covers = |order: EvictionOrder| {
            segment.created_at.timestamp_micros() <= order.until_us && order.last_read - order.first_read < LATE_ADD_MAX
        };
        if shard.generation != generation || shard.order_to_evict.is_some_and(covers) {
            return;
        }
        while shard.bytes + bytes > self.shard_bytes_max {
            shard.evict();
        }
        shard.bytes += bytes;
        shard.order.push_back(segment.partition);
        // In a fleet, most partitions have one segment here, and the default capacity would be four.
        shard.partitions.entry(segment.partition).or_insert_with(|| VecDeque::with_capacity(1)).push_back(segment);
    }

    /// Returns the cached segments for the offset range `span`, or `None` if one is missing. It stops after the segment
    /// that takes the total over `bytes_max`.
    pub fn find(&self, span: Span, bytes_max: usize) -> Option<Vec<OpenSegment>> {
        let shard = self.shard(span.partition);
        let segments =
            shard.partitions.get(&span.partition).filter(|_| shard.generation == self.generation.of_job())?;
        if shard.order_to_evict.is_some_and(|order| order.last_read.elapsed() >= TRUSTED_FOR) {
            return None;
        }
        let from = segments.partition_point(|s| s.last() < span.first);
        let mut found = Vec::new();
        let (mut next, mut bytes) = (span.first, 0);
        for segment in segments.range(from..) {
            if segment.base_offset > next {
                return None;
            }
            next = Offset(segment.last().0 + 1);
            bytes += segment.frames.bytes();
            found.push(segment.clone());
            if next > span.last || bytes > bytes_max {
                return Some(found);
            }
        }
        None
    }

    /// Returns the offsets of the partition's newest consecutive segments in the cache.
    pub fn newest_span(&self, partition: PartitionId) -> Option<Span> {
        const SEGMENTS_MAX: usize = 256;
        let shard = self.shard(partition);
        let segments = shard.partitions.get(&partition)?;
        let last = segments.back()?.last();
        let mut first = last.next();
        for segment in segments.iter().rev().take(SEGMENTS_MAX) {
            if segment.last().next() != first {
                break;
            }
            first = segment.base_offset;
        }
        Some(Span { partition, first, last })
    }

    /// Clears the cache if the eviction order has changed. `asked_at` is a time before the query that read the order.
    pub fn apply_eviction(&self, until_us: i64, asked_at: Instant) {
        for shard in self.shards.iter() {
            let mut shard = shard.lock();
            match &mut shard.order_to_evict {
                Some(order) if order.last_read > asked_at => {}
                Some(order) if order.until_us == until_us => order.last_read = asked_at,
                _ => {
                    let order = EvictionOrder { until_us, first_read: asked_at, last_read: asked_at };
                    *shard = Shard { generation: shard.generation, order_to_evict: Some(order), ..Shard::default() };
                }
            }
        }
    }

    /// The current size of the cache in bytes.
    pub fn bytes(&self) -> usize {
        self.shards.iter().map(|shard| shard.lock().bytes).sum()
    }

    fn shard(&self, partition: PartitionId) -> MutexGuard<'_, Shard> {
        let nth = partition.0.rem_euclid(SHARDS as i64) as usize;
        // `rem_euclid` keeps the index in bounds.
        #[allow(clippy::indexing_slicing)]
        let mut shard = self.shards[nth].lock();
        let generation = self.generation.current();
        if shard.generation != generation {
            *shard = Shard { generation, order_to_evict: shard.order_to_evict, ..Shard::default() };
        }
        shard
    }
}

impl Shard {
    fn evict(&mut self) {
        let Some(partition) = self.order.pop_front() else {
            self.bytes = 0;
            return;
        };
        let Some(segments) = self.partitions.get_mut(&partition) else { return };
        if let Some(segment) = segments.pop_front() {
            self.bytes = self.bytes.saturating_sub(cost(&segment));
        }
        if segments.is_empty() {
            self.partitions.remove(&partition);
        }
    }
}

fn cost(segment: &OpenSegment) -> usize {
    segment.frames.bytes() + ENTRY_BYTES
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;
    use crate::broker::messages::segment::Frame;

    fn segment(partition: i64, base: i64, messages: usize, payload: usize) -> OpenSegment {
        let payload = vec![b'7'; payload];
        let mut body = Vec::new();
        for nth in 0..messages {
            let id = Uuid::from_u128(nth as u128);
            Frame { id, payload: &payload, ..Frame::default() }.pack(&mut body);
        }
        OpenSegment {
            partition: PartitionId(partition),
            base_offset: Offset(base),
            message_count: messages,
            created_at: DateTime::UNIX_EPOCH,
            frames: Frames::of_body(body.into()),
        }
    }

    fn bases(cache: &SegmentCache, first: i64, last: i64) -> Option<Vec<i64>> {
        let span = Span { partition: PartitionId(5), first: Offset(first), last: Offset(last) };
        cache.find(span, usize::MAX).map(|found| found.iter().map(|s| s.base_offset.0).collect())
    }

    #[test]
    fn a_span_is_found_only_if_all_of_its_offsets_are_cached() {
        let cache = SegmentCache::new(1 << 20, Generation::default());
        for (base, messages) in [(10, 3), (13, 2), (20, 5)] {
            cache.add(segment(5, base, messages, 10), 0);
        }
        assert_eq!(bases(&cache, 10, 14), Some(vec![10, 13]));
        assert_eq!(bases(&cache, 11, 12), Some(vec![10]));
        assert_eq!(bases(&cache, 14, 14), Some(vec![13]));
        assert_eq!(bases(&cache, 20, 24), Some(vec![20]));
        for (first, last) in [(9, 10), (14, 15), (13, 20), (15, 15), (24, 25), (25, 30)] {
            assert_eq!(bases(&cache, first, last), None, "{first}..={last}");
        }
    }

    #[test]
    fn a_new_generation_clears_the_cache_and_rejects_older_commits() {
        let generation = Generation::default();
        let cache = SegmentCache::new(1 << 20, generation.clone());
        cache.add(segment(5, 10, 3, 10), 0);
        assert_eq!(bases(&cache, 10, 10), Some(vec![10]));
        generation.advance();
        assert_eq!((bases(&cache, 10, 10), cache.bytes()), (None, 0));
        cache.add(segment(5, 10, 3, 10), 0);
        assert_eq!(bases(&cache, 10, 10), None);
        cache.add(segment(5, 10, 3, 10), 1);
        assert_eq!(bases(&cache, 10, 10), Some(vec![10]));
    }

    #[test]
    fn a_read_stops_at_its_byte_limit_but_not_before_the_first_segment() {
        let cache = SegmentCache::new(1 << 20, Generation::default());
        (0..4).for_each(|nth| cache.add(segment(5, nth, 1, 100), 0));
        let span = Span { partition: PartitionId(5), first: Offset(0), last: Offset(3) };
        assert_eq!(cache.find(span, 0).map(|found| found.len()), Some(1));
        assert_eq!(cache.find(span, 150).map(|found| found.len()), Some(2));
    }

    #[test]
    fn the_oldest_go_first_and_the_bound_holds() {
        let cache = SegmentCache::new(16 * 4096, Generation::default());
        for base in 0..100 {
            cache.add(segment(5, base, 1, 200), 0);
            cache.add(segment(21, base, 1, 200), 0);
        }
        assert!(cache.bytes() <= 4096 && cache.bytes() > 3000, "{}", cache.bytes());
        assert_eq!(bases(&cache, 99, 99), Some(vec![99]));
        assert_eq!(bases(&cache, 0, 0), None);
        cache.add(segment(5, 100, 1, 1 << 20), 0);
        assert_eq!(bases(&cache, 100, 100), None, "larger than its share");
        assert_eq!(bases(&cache, 99, 99), Some(vec![99]));
    }
}
