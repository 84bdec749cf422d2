//! Guarded appends: the fast path for pushes, which stores messages in one statement without locking first.
//!
//! The broker takes each partition's last offset from a cache ([`Tails`]), or from one read without locks that also
//! fetches the hashes it lacks. It then checks for duplicates in memory. The statement stores a partition's messages only
//! if its last offset is unchanged, which proves that the duplicate check saw every message (invariant I9). Where
//! other writers are expected, a *shared append* checks their messages in PostgreSQL, and stores the new ones after them.
//! All other cases, including a possible duplicate, use [`Append`](super::Append).

use std::time::{Duration, Instant};

use chrono::{DateTime, Utc};
use smallvec::SmallVec;
use uuid::Uuid;

use super::lookup::are_known_new;
use super::order::NewSegments;
use super::tails::Tails;
use super::{Part, Partition, WriteContext, update_caches};
use crate::broker::messages::appended::AppendedPartitions;
use crate::broker::messages::hash_cache::{CLOCK_SLACK, DedupMemory};
use crate::broker::messages::meter::meter;
use crate::broker::messages::packed::{Packed, StagedOrder};
use crate::broker::messages::segment::{Frames, SEGMENT_BYTES_MAX, SEGMENT_MESSAGES_MAX};
use crate::ids::{Offset, PartitionId};
use crate::store::messages::append_statements::{GuardedSegment, NewLease, StagedKey};
use crate::store::messages::partition_reads::PartitionRead;
use crate::store::messages::partitions::{LockedPartition, PartitionKey};
use crate::store::messages::segments::{NewSegment, next_millisecond};
use crate::store::messages::shared::{Placement, placement_of};
use crate::store::{Store, StoreResult};

/// A read of up to this many partitions fetches their hashes even if they may already be cached.
const SMALL_READ: usize = 4;

/// Builds one statement that appends messages to partitions. It skips any partition whose guard fails.
#[derive(Debug)]
pub struct GuardedAppend<'a> {
    writing: &'a WriteContext,
    memory: &'a mut DedupMemory,
    tails: &'a mut Tails,
    is_shared: bool,
    has_follow_ups: bool,
    /// The generation of the database in which partitions were read, if any were.
    read_in: Option<u64>,
    partitions: Vec<Option<Partition>>,
    /// The compressed segments of each partition, filled in by `seal`.
    segments: Vec<NewSegments>,
    /// The rows of `queen.staged_messages` that the statement deletes if it writes their partition.
    staged: Vec<(StagedKey, PartitionId)>,
}

/// The result of [`GuardedAppend::commit`].
#[derive(Debug)]
pub struct GuardedOutcome {
    /// For each partition in the statement, how many offsets later than expected its messages were stored, if they were.
    pub shifts: Vec<Option<i64>>,
    /// The partitions whose consumers must be woken.
    pub appended: AppendedPartitions,
    /// The partitions that the statement also leased to waiting pops, sorted, each with its delivery attempt number.
    pub leased: Vec<(PartitionId, i32)>,
    /// Sorted by partition. Empty unless the append was shared.
    pub placements: Vec<Placement>,
}

impl<'a> GuardedAppend<'a> {
    pub fn new(
        writing: &'a WriteContext,
        memory: &'a mut DedupMemory,
        tails: &'a mut Tails,
        has_peers: bool,
    ) -> GuardedAppend<'a> {
        let is_shared = tails.expects_others(has_peers);
        GuardedAppend {
            writing,
            memory,
            tails,
            is_shared,
            has_follow_ups: false,
            read_in: None,
            partitions: Vec::with_capacity(1),
            segments: Vec::new(),
            staged: Vec::new(),
        }
    }

    /// Whether the statement tolerates other writers. It no longer does once it includes a new partition or a follow-up.
    pub fn is_shared(&self) -> bool {
        self.is_shared
    }

    /// Whether the statement can hold these messages of one partition. They must fit into one segment, and the broker
    /// must be free to replace their ids.
    pub fn can_hold<'p>(mut packed: impl Iterator<Item = &'p Packed> + Clone) -> bool {
        packed.clone().map(|packed| packed.body.len()).sum::<usize>() < SEGMENT_BYTES_MAX
            && packed.clone().map(Packed::len).sum::<usize>() < SEGMENT_MESSAGES_MAX
            && packed.all(|packed| packed.has_provisional_ids)
    }

    /// Returns the partition's state after this worker's last write, unless it is unknown or probably outdated.
    pub fn cached(&self, key: &PartitionKey) -> Option<LockedPartition> {
        self.tails.expected(key, self.memory.earliest_clock())
    }

    /// Whether [`Self::read`] could help to include a partition that could not be included from the caches.
    pub fn is_worth_reading(&self, key: &PartitionKey) -> bool {
        self.cached(key).is_none_or(|row| self.missing_hashes(&row).is_some())
    }

    /// Returns the offset from which the cache lacks the partition's newest hashes, if it lacks any that are needed.
    fn missing_hashes(&self, row: &LockedPartition) -> Option<Offset> {
        let next = self.memory.next_offset(row.id);
        (!row.is_new && row.window_seconds != 0 && next <= row.last_offset).then_some(next)
    }

    /// Reads the current state of the partitions, and caches their hashes. A result is `None` if the queue is deleted or
    /// fenced.
    pub async fn read(&mut self, store: &Store, keys: &[&PartitionKey]) -> StoreResult<Vec<Option<LockedPartition>>> {
        // The hash cache can hold more partitions than `Tails`, but finds them only by id. A busy worker with that many
        // partitions first reads just the rows, so that it does not read cached windows again with every push.
        let unknown = (!self.tails.may_have_evicted() || keys.len() <= SMALL_READ).then_some(Offset(0));
        let from = |key: &PartitionKey| self.tails.id(key).map(|id| self.memory.next_offset(id)).or(unknown);
        let wanted: Vec<_> = keys.iter().map(|&key| (key, from(key))).collect();
        let mut rows = self.read_once(store, &wanted).await?;
        let (mut slots, mut again) = (Vec::new(), Vec::new());
        for (slot, (key, asked)) in rows.iter_mut().zip(wanted) {
            let missing = slot.as_ref().filter(|row| has_recent_keys(row)).and_then(|row| self.missing_hashes(row));
            if missing.is_some() && asked != missing {
                slots.push(slot);
                again.push((key, missing));
            }
        }
        if !again.is_empty() {
            let newer = self.read_once(store, &again).await?;
            slots.into_iter().zip(newer).for_each(|(slot, row)| *slot = row);
        }
        Ok(rows)
    }

    async fn read_once(
        &mut self,
        store: &Store,
        wanted: &[(&PartitionKey, Option<Offset>)],
    ) -> StoreResult<Vec<Option<LockedPartition>>> {
        let generation = *self.read_in.get_or_insert(store.generation().current());
        let reads = store.read_for_append(wanted, CLOCK_SLACK).await?;
        let clock = reads.iter().flatten().next().map(|read| read.row.read_at);
        self.memory.validate(generation, store.generation().current(), clock);
        let now = Instant::now();
        for (read, (_, from)) in reads.iter().zip(wanted) {
            let from = from.unwrap_or(Offset(0));
            // The hashes are useless if they start too late, because the cache was just cleared or the partition was replaced.
            if let Some(PartitionRead { row, hashes: Some(hashes) }) = read
                && self.missing_hashes(row).is_some_and(|missing| from <= missing)
            {
                let counter = if from == Offset(0) { &meter().dedup_window_reads } else { &meter().dedup_offset_reads };
                counter.increment(1);
                self.memory.learn(row, from, hashes, now);
            }
        }
        Ok(reads.into_iter().map(|read| Some(read?.row)).collect())
    }

    /// Adds a partition to the statement and returns its index, or `None` if a message may be a duplicate or would be out
    /// of order. The messages must satisfy [`Self::can_hold`].
    pub fn include(&mut self, expected: LockedPartition, parts: &[Part<'_>]) -> Option<usize> {
        // Messages must sort by (millisecond, id). The statement checks that the clock has reached `read_at`.
        let first_id = parts.iter().find_map(|part| part.packed.ids.first().copied());
        let is_ordered = expected.last_id.is_some() && first_id > expected.last_id
            || expected.is_new
            || expected.last_offset == Offset::NONE
            || expected.read_at >= next_millisecond(expected.last_write_at);
        let mut partition = Partition::new(expected, self.writing.zstd_level);
        if !is_ordered || !parts.iter().all(|part| partition.accepts(part.packed)) {
            return None;
        }
        let now_ms = Utc::now().timestamp_millis();
        parts.iter().for_each(|part| partition.include(part, now_ms));
        if !are_known_new(parts, &partition, self.memory) {
            return None;
        }
        self.has_follow_ups |= parts.iter().any(|part| part.packed.staged_order == StagedOrder::FollowUp);
        self.is_shared &= !partition.locked().is_new && !self.has_follow_ups;
        self.partitions.push(Some(partition));
        Some(self.partitions.len() - 1)
    }

    /// Makes the statement store only messages from `queen.push`, and delete their `rows`. Returns the partition to
    /// add them to, or `None` if they need a transaction. Their ids must ascend, so that they form one segment.
    pub fn include_staged(&mut self, key: &PartitionKey, part: Part<'_>, rows: &[StagedKey]) -> Option<&mut Partition> {
        let fits = part.packed.body.len() < SEGMENT_BYTES_MAX && part.packed.len() < SEGMENT_MESSAGES_MAX;
        let expected = self.cached(key).filter(|_| fits)?;
        let id = expected.id;
        let nth = self.include(expected, &[part])?;
        self.is_shared = false;
        self.staged.extend(rows.iter().map(|row| (*row, id)));
        self.partition_mut(nth)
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
            [segment] => {
                Some(GuardedSegment { expected: partition.locked(), segment, has_follow_ups: self.has_follow_ups })
            }
            _ => None,
        })
    }

    /// Runs the statement that stores the messages. It also tries to take `leases`, which must be sorted by partition.
    ///
    /// After `StoreError::OutcomeUnknown`, the statement may have committed or may still be running. A retry is safe
    /// if it first checks whether the messages were stored. If the retry stores them, it changes the partition's last
    /// offset, and the original statement then stores nothing. A shared append recognizes the retry by its hashes instead,
    /// so the retry must keep the message ids.
    pub async fn commit(mut self, store: &Store, leases: &[NewLease]) -> StoreResult<GuardedOutcome> {
        self.staged.sort_unstable();
        let mut rows: Vec<GuardedSegment<'_>> = self.sealed().collect();
        rows.sort_unstable_by_key(|row| row.segment.partition);
        let generation = self.memory.generation();
        let not_before = rows.iter().map(|row| row.expected.read_at).fold(self.memory.earliest_clock(), DateTime::max);
        let first_ids = self.is_shared.then(|| rows.iter().map(|row| first_id(row.segment)).collect());
        let commit = store.append_guarded(&rows, leases, generation, not_before, first_ids, &self.staged).await;
        let GuardedAppend { writing, memory, tails, is_shared, mut partitions, segments, .. } = self;
        let commit = match commit {
            Ok(commit) => commit,
            Err(error) => {
                partitions.iter().flatten().for_each(|partition| tails.distrust(&partition.locked().key));
                return Err(error);
            }
        };
        if is_shared {
            tails.count_shared();
        }
        memory.validate(generation, generation, commit.clock);
        let count = partitions.len();
        let (mut shifts, mut landed) = (Vec::with_capacity(count), Vec::with_capacity(count));
        let mut stored = NewSegments::with_capacity(count);
        let mut stamps: SmallVec<DateTime<Utc>, 1> = SmallVec::with_capacity(count);
        for (partition, mut segments) in partitions.iter_mut().flatten().zip(segments) {
            let Some(clock) = commit.clock.filter(|_| commit.stored.binary_search(&partition.id()).is_ok()) else {
                tails.distrust(&partition.locked().key);
                shifts.push(None);
                continue;
            };
            let placement = placement_of(&commit.placements, partition.id());
            if let Some(placement) = placement.filter(|placement| placement.shift > 0) {
                catch_up(memory, partition, placement);
                segments.iter_mut().for_each(|segment| segment.base_offset.0 += placement.shift);
            }
            let (shift, at) = placement.map_or((0, clock), |placement| (placement.shift, placement.stored_at));
            shifts.push(Some(shift));
            landed.extend(partition.appended());
            stored.extend(segments);
            stamps.push(at.max(partition.locked().last_write_at));
        }
        meter().guarded_pushes.count(stored.len(), shifts.len());
        update_caches((memory, Some(tails)), &writing.cache, &partitions, &stored, &stamps, generation);
        let appended = AppendedPartitions::new(landed);
        Ok(GuardedOutcome { shifts, appended, leased: commit.leased, placements: commit.placements })
    }
}

/// Whether a partition that was just read has messages within its deduplication window.
fn has_recent_keys(row: &LockedPartition) -> bool {
    row.last_write_at >= row.since(Duration::from_secs(row.window_seconds.unsigned_abs().into()) + CLOCK_SLACK)
}

fn first_id(segment: &NewSegment) -> Uuid {
    Frames::of_body(segment.body.clone()).iter().flatten().next().map(|frame| frame.id).unwrap_or_default()
}

/// Brings the expected row and the cached hashes to the state in which a shared append found the partition.
fn catch_up(memory: &mut DedupMemory, partition: &mut Partition, placement: &Placement) {
    let (from, now) = (partition.locked().last_offset.next(), Instant::now());
    if partition.needs_dedup_check() && partition.has_only_expired_keys() {
        memory.start_after(partition.locked(), partition.window(), now);
    }
    partition.shift(placement.shift, placement.previous_at);
    if partition.needs_dedup_check() {
        meter().dedup_offset_reads.increment(1);
        memory.learn(partition.locked(), from, &placement.others, now);
    }
}
