//! Guarded appends: the fast path for pushes, which stores messages in one statement without locking first.
//!
//! The broker takes each partition's last offset from a cache ([`Tails`]) and checks for duplicates in memory. The
//! statement stores a partition's messages only if its last offset is unchanged, which proves that the duplicate check
//! saw every message (invariant I9). All other cases, including a possible duplicate, use [`Append`](super::Append).

use std::time::Instant;

use chrono::Utc;

use super::tails::Tails;
use super::{Part, Partition, WriteContext, offsets_to_check, uncached_time_ranges, update_caches};
use crate::broker::messages::appended::AppendedPartitions;
use crate::broker::messages::hash_cache::DedupMemory;
use crate::broker::messages::meter::meter;
use crate::broker::messages::segment::{SEGMENT_BYTES_MAX, SEGMENT_MESSAGES_MAX};
use crate::ids::PartitionId;
use crate::store::messages::guarded::{GuardedSegment, NewLease};
use crate::store::messages::partitions::PartitionKey;
use crate::store::messages::segments::NewSegment;
use crate::store::{Store, StoreResult};

/// Builds one statement that appends messages to partitions. It skips any partition whose last offset differs from the
/// cached one.
#[derive(Debug)]
pub struct GuardedAppend<'a> {
    writing: &'a WriteContext,
    memory: &'a mut DedupMemory,
    tails: &'a mut Tails,
    partitions: Vec<Option<Partition>>,
    /// The compressed segments of each partition, filled in by `seal`.
    segments: Vec<Vec<NewSegment>>,
}

/// The result of [`GuardedAppend::commit`]. Partitions that another writer had changed were not written.
#[derive(Debug)]
pub struct GuardedOutcome {
    /// For each partition in the statement, whether its messages were stored.
    pub written: Vec<bool>,
    /// The partitions whose consumers must be woken.
    pub appended: AppendedPartitions,
    /// The partitions that the statement also leased to waiting pops, sorted, each with its delivery attempt number.
    pub leased: Vec<(PartitionId, i32)>,
}

impl<'a> GuardedAppend<'a> {
    pub fn new(writing: &'a WriteContext, memory: &'a mut DedupMemory, tails: &'a mut Tails) -> GuardedAppend<'a> {
        GuardedAppend { writing, memory, tails, partitions: Vec::new(), segments: Vec::new() }
    }

    /// Adds a partition to the statement and returns its index. Returns `None` if the partition's last offset is not
    /// cached, a message may be a duplicate, or the messages do not fit into one segment.
    ///
    /// Every `Part::nth` in `parts` must be 0, because the duplicate check runs on a list of only this partition.
    pub fn include(&mut self, key: &PartitionKey, parts: &[Part<'_>]) -> Option<usize> {
        let expected = self.tails.expected(key, self.memory.earliest_clock())?;
        let packed = || parts.iter().map(|part| part.packed);
        // Message ids must increase with the offset, so the first new id must be greater than the last stored one. The
        // broker may also have to replace ids, so all of them must be provisional (not yet seen by any client).
        let is_ordered = packed().find_map(|packed| packed.ids.first().copied()) > expected.last_id
            && packed().all(|packed| packed.has_provisional_ids);
        let fits = packed().map(|packed| packed.body.len()).sum::<usize>() < SEGMENT_BYTES_MAX
            && packed().map(|packed| packed.len()).sum::<usize>() < SEGMENT_MESSAGES_MAX;
        let mut partition = Partition::new(expected, self.writing.zstd_level);
        if !is_ordered || !fits || !packed().all(|packed| partition.accepts(packed)) {
            return None;
        }
        let now_ms = Utc::now().timestamp_millis();
        parts.iter().for_each(|part| partition.include(part, now_ms));
        if partition.needs_dedup_check()
            && self.memory.gap(partition.locked(), partition.lookback(), Instant::now()).is_some()
        {
            return None;
        }
        let alone = [Some(partition)];
        if !offsets_to_check(parts, &alone, self.memory).is_empty()
            || !uncached_time_ranges(parts, &alone, self.memory).is_empty()
        {
            return None;
        }
        self.partitions.extend(alone);
        Some(self.partitions.len() - 1)
    }

    /// Returns the partition at the index that `include` returned, so that the caller can add its messages.
    pub fn partition_mut(&mut self, nth: usize) -> Option<&mut Partition> {
        self.partitions.get_mut(nth)?.as_mut()
    }

    /// Compresses the added messages.
    pub fn seal(&mut self) {
        self.segments = self.partitions.iter_mut().flatten().map(Partition::take_segments).collect();
    }

    /// The segments that the statement will try to store.
    pub fn sealed(&self) -> impl Iterator<Item = GuardedSegment<'_>> {
        let included = self.partitions.iter().flatten().zip(&self.segments);
        included.filter_map(|(partition, segments)| match segments.as_slice() {
            [segment] => Some(GuardedSegment { expected: partition.locked(), segment }),
            _ => None,
        })
    }

    /// Runs the statement that stores the messages. It also tries to take `leases`, which must be sorted by partition.
    ///
    /// After `StoreError::OutcomeUnknown`, the statement may have committed or may still be running. A retry is safe
    /// if it first checks whether the messages were stored. If the retry stores them, it changes the partition's last
    /// offset, and the original statement then stores nothing.
    pub async fn commit(self, store: &Store, leases: &[NewLease]) -> StoreResult<GuardedOutcome> {
        let mut rows: Vec<GuardedSegment<'_>> = self.sealed().collect();
        rows.sort_unstable_by_key(|row| row.segment.partition);
        let generation = self.memory.generation();
        let commit = store.append_guarded(&rows, leases, generation, self.memory.earliest_clock()).await;
        let GuardedAppend { writing, memory, tails, partitions, segments } = self;
        let included = || partitions.iter().flatten();
        let commit = match commit {
            Ok(commit) => commit,
            Err(error) => {
                included().for_each(|partition| tails.require_lock(&partition.locked().key));
                return Err(error);
            }
        };
        let (mut written, mut landed, mut stored, mut stamps) = (Vec::new(), Vec::new(), Vec::new(), Vec::new());
        for (partition, segments) in included().zip(segments) {
            let clock = commit.clock.filter(|_| commit.stored.binary_search(&partition.id()).is_ok());
            written.push(clock.is_some());
            match clock {
                Some(clock) => {
                    landed.extend(partition.appended());
                    stored.extend(segments);
                    stamps.push(clock.max(partition.locked().last_write_at));
                }
                None => tails.require_lock(&partition.locked().key),
            }
        }
        meter().guarded_pushes.count(stored.len(), written.len());
        memory.validate(generation, generation, commit.clock);
        update_caches((memory, Some(tails)), &writing.cache, &partitions, &stored, &stamps, generation);
        Ok(GuardedOutcome { written, appended: AppendedPartitions::new(landed), leased: commit.leased })
    }
}
