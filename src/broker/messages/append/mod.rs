//! Writes messages to their partitions. Pushes, transactions, timers, replayed dead letters and spooled messages all
//! use [`Append`]. The only exception is the single-statement push in `guarded.rs`.
//!
//! 1. `begin` locks the key-value entries and timers that the transaction changes, then the partitions in id order.
//! 2. `look_up` finds the messages that are already stored (`duplicates.rs`).
//! 3. `add` assigns offsets to the new messages. Their ids and timestamps increase with the offset (`order.rs`).
//! 4. `finish` inserts the segments, commits, and returns the partitions whose consumers must be woken.
//!
//! Other writes that must commit with the messages, such as cursor updates, use [`Append::tx`].

mod creation;
mod duplicates;
mod guarded;
mod order;
mod tails;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use chrono::{DateTime, Utc};
use uuid::Uuid;

pub use creation::PartitionCreation;
pub(in crate::broker) use creation::retry_on_creation_conflict;

use super::cache::{OpenSegment, SegmentCache};
use super::hash_cache::{DedupBudget, DedupMemory, Gap};
use super::segment::{FrameError, Frames};
use crate::broker::concurrency::long_work;
use crate::broker::messages::appended::AppendedPartitions;
use crate::broker::messages::meter::meter;
use crate::ids::{IdTimestamps, Offset, PartitionId, TransactionHash};
use crate::store::error::corrupt;
use crate::store::messages::hashes::StoredHashes;
use crate::store::messages::partitions::{LockedPartition, PartitionKey};
use crate::store::messages::segments::{AppendTx, AppendTxOptions, NewSegment, SegmentKey, SegmentRow, Span};
use crate::store::names::NameLock;
use crate::store::{Store, StoreError, StoreResult};
pub use duplicates::{Original, Part, Partition, Stored};
pub use guarded::GuardedAppend;
pub use tails::Tails;

/// An age greater than that of any stored message. Passing it as a query's maximum age disables that filter.
const UNLIMITED_AGE: Duration = Duration::from_secs(10 * 365 * 86_400);
/// The maximum number of segments per query when reading the ids of stored messages.
const SEGMENTS_PER_READ: usize = 1000;

/// The settings and shared caches that every writer of messages needs.
#[derive(Clone, Debug)]
pub struct WriteContext {
    pub zstd_level: i32,
    /// The cache from which pops read segments. Writers add each segment to it after the commit.
    pub cache: SegmentCache,
    /// The memory budget that all deduplication hash caches share.
    pub dedup: Arc<DedupBudget>,
}

/// A database transaction that appends messages to partitions. Dropping it rolls the transaction back and leaves the
/// caches unchanged.
#[derive(Debug)]
pub struct Append<'a> {
    writing: &'a WriteContext,
    memory: &'a mut DedupMemory,
    /// The writer's cache of each partition's last offset, if it has one. It is updated after the commit.
    tails: Option<&'a mut Tails>,
    tx: AppendTx,
    /// The number of database restarts and failovers that the broker had seen when the transaction began.
    generation: u64,
    keys: Vec<PartitionKey>,
    /// One entry for each of `keys`, in the same order. `None` if the partition's queue was deleted.
    partitions: Vec<Option<Partition>>,
    /// The segments that the transaction has inserted, and their timestamps.
    written: (Vec<NewSegment>, Vec<DateTime<Utc>>),
}

/// The result of [`Append::finish`], unless it definitely failed.
#[derive(Debug)]
pub enum Finished {
    /// The commit is durable, or there was nothing to store.
    Done(AppendedPartitions),
    /// The response to the `COMMIT` was lost, so its outcome is unknown.
    Lost(LostCommit),
}

/// A commit with an unknown outcome, and the data needed to find out whether it happened.
#[derive(Debug)]
pub struct LostCommit {
    pub error: StoreError,
    /// The PostgreSQL transaction id, if it is known.
    pub xid: Option<u64>,
    /// The partition and base offset of the first segment that the transaction inserted.
    pub segment: Option<(PartitionId, Offset)>,
    /// The partitions whose consumers must be woken if the commit succeeded.
    pub appended: AppendedPartitions,
}

impl<'a> Append<'a> {
    /// Begins the transaction and takes its locks: first `names` (advisory locks for key-value entries and timers),
    /// then the partitions `keys` in id order. Missing partitions are created when messages are stored in them.
    ///
    /// `names` and `keys` must be sorted, and `keys` must not contain duplicates.
    pub async fn begin(
        store: &Store,
        writing: &'a WriteContext,
        memory: &'a mut DedupMemory,
        keys: Vec<PartitionKey>,
        names: &[NameLock],
        opening: AppendTxOptions,
        creation: PartitionCreation,
    ) -> StoreResult<Append<'a>> {
        let generation = store.generation().current();
        let (tx, locked) = lock_all(store, &keys, names, opening, creation).await?;
        let clock = locked.iter().find(|partition| !partition.is_new).map(|partition| partition.read_at);
        memory.validate(generation, store.generation().current(), clock);
        let mut partitions: Vec<Option<Partition>> = keys.iter().map(|_| None).collect();
        for locked in locked {
            let slot = keys.binary_search(&locked.key).ok().and_then(|nth| partitions.get_mut(nth));
            if let Some(slot) = slot {
                *slot = Some(Partition::new(locked, writing.zstd_level));
            }
        }
        Ok(Append { writing, memory, tails: None, tx, generation, keys, partitions, written: Default::default() })
    }

    /// Sets the cache of last offsets that is updated after the commit.
    pub fn with_tails(self, tails: Option<&'a mut Tails>) -> Append<'a> {
        Append { tails, ..self }
    }

    /// Returns the transaction, for other writes that must commit with the messages.
    pub fn tx(&mut self) -> &mut AppendTx {
        &mut self.tx
    }

    /// Returns the index of a partition key, as used by [`Append::partition`].
    pub fn index_of(&self, key: &PartitionKey) -> Option<usize> {
        self.keys.binary_search(key).ok()
    }

    /// Returns the partition at this index, or `None` if its queue was deleted.
    pub fn partition(&self, nth: usize) -> Option<&Partition> {
        self.partitions.get(nth)?.as_ref()
    }

    pub fn partition_mut(&mut self, nth: usize) -> Option<&mut Partition> {
        self.partitions.get_mut(nth)?.as_mut()
    }

    /// Iterates over the locked partitions with their indexes.
    pub fn partitions(&self) -> impl Iterator<Item = (usize, &Partition)> {
        self.partitions.iter().enumerate().filter_map(|(nth, partition)| Some((nth, partition.as_ref()?)))
    }

    /// Finds stored messages with the same deduplication keys as the new messages in `parts`. An in-memory cache
    /// suggests possible matches. Each one is confirmed in the database under the partition's lock, so that
    /// deduplication is exact (invariant I9).
    ///
    /// Call this once, with all messages that may be added.
    pub async fn look_up(&mut self, parts: &[Part<'_>]) -> StoreResult<()> {
        let Append { memory, partitions, tx, .. } = self;
        let now_ms = Utc::now().timestamp_millis();
        for part in parts {
            if let Some(Some(partition)) = partitions.get_mut(part.nth) {
                partition.include(part, now_ms);
            }
        }
        let now = Instant::now();
        let probed = partitions.iter().flatten().filter(|partition| partition.needs_dedup_check());
        let gaps: Vec<Gap> =
            probed.filter_map(|partition| memory.gap(partition.locked(), partition.lookback(), now)).collect();
        if !gaps.is_empty() {
            let whole = gaps.iter().filter(|gap| gap.is_whole()).count();
            meter().dedup_window_reads.increment(whole as u64);
            meter().dedup_offset_reads.increment((gaps.len() - whole) as u64);
            let wanted: Vec<_> = gaps.iter().map(Gap::read).collect();
            let read = tx.hashes_since(&wanted).await?;
            memory.fill(gaps, &read, Instant::now());
        }
        let locations = offsets_to_check(parts, partitions, memory);
        let earlier = uncached_time_ranges(parts, partitions, memory);
        if locations.is_empty() && earlier.is_empty() {
            return Ok(());
        }
        let mut runs = Vec::new();
        if !locations.is_empty() {
            meter().dedup_candidates.increment(locations.len() as u64);
            runs = tx.hashes_at(&locations).await?;
            let found: HashSet<PartitionId> = runs.iter().map(|run| run.partition).collect();
            meter().dedup_candidate_reads.increment(found.len() as u64);
        }
        if !earlier.is_empty() {
            let searched: HashSet<PartitionId> = earlier.iter().map(|(span, ..)| span.partition).collect();
            meter().dedup_earlier_reads.increment(searched.len() as u64);
            let requested = parts.iter().flat_map(|part| part.packed.hashes.iter().copied()).collect();
            runs.extend(tx.dated_between(&earlier, &requested).await?);
        }
        self.take_originals(parts, &runs).await
    }

    /// Records which stored messages have the same key as a new one, and reads their ids. `runs` holds the stored key
    /// hashes. Segments are read in batches, so that the partition locks are not held for one round trip per match.
    async fn take_originals(&mut self, parts: &[Part<'_>], runs: &[StoredHashes]) -> StoreResult<()> {
        let nth_of: HashMap<PartitionId, usize> =
            self.partitions().map(|(nth, partition)| (partition.id(), nth)).collect();
        let requested: HashSet<(usize, TransactionHash)> =
            parts.iter().flat_map(|part| part.packed.hashes.iter().map(|hash| (part.nth, *hash))).collect();
        let placed = runs.iter().filter_map(|run| Some((*nth_of.get(&run.partition)?, run)));
        let wanted: Vec<(usize, &StoredHashes)> =
            placed.filter(|(nth, run)| run.hashes.iter().any(|hash| requested.contains(&(*nth, *hash)))).collect();
        let mut rest = wanted.as_slice();
        while !rest.is_empty() {
            let next = rest.iter().take(SEGMENTS_PER_READ);
            let locations: Vec<SegmentKey> = next.map(|(_, run)| (run.partition, run.base_offset)).collect();
            let segments = self.tx.segments_at(&locations).await?;
            let (read, left) = rest.split_at(segments.len().min(rest.len()));
            rest = left;
            for ((nth, run), segment) in read.iter().zip(segments) {
                let ids = segment.as_ref().map(StoredIds::of).transpose()?.unwrap_or_default();
                let Some(partition) = self.partition_mut(*nth) else { continue };
                for (offset, hash) in (run.base_offset.0..).map(Offset).zip(&run.hashes) {
                    if requested.contains(&(*nth, *hash)) {
                        let id = ids.id_at(run.partition, offset).unwrap_or_default();
                        partition.found(*hash, Original { offset, id, age: run.age });
                    }
                }
            }
        }
        // An earlier attempt whose `COMMIT` response was lost may have stored these messages. Look for their ids in the
        // segments themselves, because a queue without deduplication may already have deleted their key hashes.
        let mut ids = StoredIds::default();
        for part in parts {
            for ((at, id), hash) in part.tried.iter().zip(&part.packed.ids).zip(&part.packed.hashes) {
                let Some(at) = at.filter(|at| *at > Offset::NONE) else { continue };
                let is_open =
                    |partition: &&Partition| at <= partition.locked().last_offset && !partition.has_found(*hash, at);
                let Some(partition) = self.partition(part.nth).filter(is_open).map(Partition::id) else { continue };
                if ids.id_at(partition, at).is_none()
                    && let Some(segment) = self.tx.segments_at(&[(partition, at)]).await?.pop().flatten()
                {
                    ids = StoredIds::of(&segment)?;
                }
                if ids.id_at(partition, at) == Some(*id)
                    && let Some(partition) = self.partition_mut(part.nth)
                {
                    partition.found(*hash, Original { offset: at, id: *id, age: UNLIMITED_AGE });
                }
            }
        }
        Ok(())
    }

    /// Inserts the added messages, so that later statements of the transaction can read them. No messages may be added
    /// afterwards.
    pub async fn write(&mut self) -> StoreResult<()> {
        let mut segments: Vec<NewSegment> = Vec::new();
        let open_bytes = self.partitions.iter().flatten().map(Partition::uncompressed_bytes).sum();
        long_work::on_bytes(open_bytes, || {
            segments.extend(self.partitions.iter_mut().flatten().flat_map(Partition::take_segments));
        });
        if !segments.is_empty() {
            let stamps = self.tx.insert_segments(&segments).await?;
            self.written = (segments, stamps);
        }
        Ok(())
    }

    /// Inserts the added messages and commits. Set `has_other_writes` if anything was written through [`Append::tx`].
    /// An error means that nothing was committed.
    pub async fn finish(mut self, has_other_writes: bool) -> StoreResult<Finished> {
        self.write().await?;
        let landed =
            AppendedPartitions::new(self.partitions.iter().flatten().filter_map(Partition::appended).collect());
        let (segments, stamps) = self.written;
        if segments.is_empty() && !has_other_writes {
            self.tx.confirm_reads().await?;
            self.memory.trim(Instant::now());
            return Ok(Finished::Done(landed));
        }
        let xid = self.tx.xid();
        match self.tx.commit().await {
            Ok(()) => {}
            Err(error @ StoreError::OutcomeUnknown { .. }) => {
                let segment = segments.first().map(|segment| (segment.partition, segment.base_offset));
                return Ok(Finished::Lost(LostCommit { error, xid, segment, appended: landed }));
            }
            Err(error) => return Err(error),
        }
        let state = (self.memory, self.tails);
        update_caches(state, &self.writing.cache, &self.partitions, &segments, &stamps, self.generation);
        Ok(Finished::Done(landed))
    }
}

/// Returns the offsets to read from PostgreSQL to rule out duplicates: those where the cache has a matching key hash,
/// and those that an earlier attempt may have written.
fn offsets_to_check(
    parts: &[Part<'_>],
    partitions: &[Option<Partition>],
    memory: &DedupMemory,
) -> Vec<(PartitionId, Offset, Duration)> {
    let mut locations = Vec::new();
    for part in parts {
        let Some(Some(partition)) = partitions.get(part.nth) else { continue };
        let (id, last) = (partition.id(), partition.locked().last_offset);
        let tried = part.tried.iter().flatten().filter(|at| **at <= last);
        locations.extend(tried.map(|at| (id, *at, UNLIMITED_AGE)));
        if partition.needs_dedup_check() {
            let candidates = part.packed.hashes.iter().flat_map(|hash| memory.candidates(id, *hash));
            locations.extend(candidates.map(|at| (id, at, partition.lookback())));
        }
    }
    locations
}

/// Returns the time ranges in which PostgreSQL must be searched for duplicates. This is needed when a deduplication key
/// is a UUIDv7 whose timestamp is older than the cache covers. Any earlier message with that key was stored at about
/// that timestamp.
fn uncached_time_ranges(
    parts: &[Part<'_>],
    partitions: &[Option<Partition>],
    memory: &DedupMemory,
) -> Vec<(Span, DateTime<Utc>, DateTime<Utc>)> {
    let mut wanted: BTreeMap<usize, Vec<DateTime<Utc>>> = BTreeMap::new();
    for part in parts {
        let probed = partitions.get(part.nth).into_iter().flatten().find(|partition| partition.needs_dedup_check());
        let Some(partition) = probed else { continue };
        let cached_since = memory.dated_since(partition.id());
        // Messages stored before this time are outside the deduplication window.
        let outside = partition.locked().since(partition.lookback());
        let earliest = outside.checked_sub_signed(IdTimestamps::SLACK).unwrap_or(outside);
        let latest = cached_since.checked_add_signed(IdTimestamps::SLACK).unwrap_or(cached_since);
        for at in part.packed.key_timestamps.iter().flatten() {
            if (earliest..=latest).contains(at) {
                wanted.entry(part.nth).or_default().push(*at);
            }
        }
    }
    let mut reads = Vec::new();
    for (nth, made) in wanted {
        let Some(Some(partition)) = partitions.get(nth) else { continue };
        let span = Span { partition: partition.id(), first: Offset(0), last: partition.locked().last_offset };
        reads.extend(IdTimestamps::spans(made).into_iter().map(|(from, until)| (span, from, until)));
    }
    reads
}

async fn begin_with(store: &Store, names: &[NameLock], opening: AppendTxOptions) -> StoreResult<AppendTx> {
    let mut tx = store.begin_append(opening).await?;
    if !names.is_empty() {
        tx.lock_names(names).await?;
    }
    Ok(tx)
}

/// Begins a transaction, locks the existing partitions in id order, and allocates ids for the missing ones.
async fn lock_all(
    store: &Store,
    keys: &[PartitionKey],
    names: &[NameLock],
    opening: AppendTxOptions,
    creation: PartitionCreation,
) -> StoreResult<(AppendTx, Vec<LockedPartition>)> {
    let mut tx = begin_with(store, names, opening).await?;
    if keys.is_empty() {
        return Ok((tx, Vec::new()));
    }
    let mut locked = tx.lock_partitions(keys).await?;
    if locked.len() < keys.len() {
        let existing: HashSet<&PartitionKey> = locked.iter().map(|partition| &partition.key).collect();
        let missing: Vec<PartitionKey> = keys.iter().filter(|key| !existing.contains(key)).cloned().collect();
        if creation.is_with_messages()
            && let Some(new) = tx.allocate_partitions(&missing).await?
        {
            locked.extend(new);
            return Ok((tx, locked));
        }
        tx.rollback().await?;
        store.create_partitions(&missing).await?;
        tx = begin_with(store, names, opening).await?;
        locked = tx.lock_partitions(keys).await?;
    }
    Ok((tx, locked))
}

/// Adds committed segments to the caches of deduplication keys, segments and last offsets. Call this only after a
/// successful commit. If the outcome is unknown, the next write reads the missing keys from the database.
fn update_caches(
    (memory, tails): (&mut DedupMemory, Option<&mut Tails>),
    cache: &SegmentCache,
    partitions: &[Option<Partition>],
    segments: &[NewSegment],
    stamps: &[DateTime<Utc>],
    generation: u64,
) {
    meter().segments.increment(segments.len() as u64);
    if let Some(tails) = tails {
        // `segments` and `partitions` are in the same partition order, so one pass pairs them up.
        let mut written = segments.iter().zip(stamps).peekable();
        for partition in partitions.iter().flatten() {
            let own = std::iter::from_fn(|| written.next_if(|(segment, _)| segment.partition == partition.id()));
            if let Some((last, at)) = own.last() {
                tails.wrote(partition.locked(), last, *at);
            }
        }
    }
    let now = Instant::now();
    // Skip the key hashes of queues that do not deduplicate. If deduplication is switched on later, they are read from
    // the database.
    let mut unprobed = HashSet::new();
    for partition in partitions.iter().flatten() {
        if partition.window().is_zero() {
            unprobed.insert(partition.id());
        } else if partition.locked().is_new && partition.last_offset() > Offset::NONE {
            memory.start(partition.id(), partition.window(), now);
        }
    }
    for (segment, created_at) in segments.iter().zip(stamps) {
        if !unprobed.contains(&segment.partition) {
            let key = (segment.partition, segment.base_offset);
            memory.add(key, &segment.hashes, segment.id_times, *created_at, now);
        }
        let segment = OpenSegment {
            partition: segment.partition,
            base_offset: segment.base_offset,
            message_count: segment.hashes.len(),
            created_at: *created_at,
            frames: Frames::of_body(segment.body.clone()),
        };
        cache.add(segment, generation);
    }
    memory.trim(now);
}

/// The ids of the messages in one stored segment.
#[derive(Default)]
struct StoredIds {
    partition: Option<PartitionId>,
    base: i64,
    ids: Vec<Uuid>,
}

impl StoredIds {
    fn of(segment: &SegmentRow) -> StoreResult<StoredIds> {
        let torn = |error: FrameError| corrupt("log_segments", error.to_string());
        let frames = Frames::open(&segment.frames).map_err(torn)?;
        let ids = frames.iter().map(|frame| frame.map(|frame| frame.id)).collect::<Result<_, _>>().map_err(torn)?;
        Ok(StoredIds { partition: Some(segment.partition), base: segment.base_offset.0, ids })
    }

    /// Returns the id of the message at this offset, or `None` if the offset is not in this segment.
    fn id_at(&self, partition: PartitionId, offset: Offset) -> Option<Uuid> {
        let index = usize::try_from(offset.0 - self.base).ok()?;
        self.ids.get(index).copied().filter(|_| self.partition == Some(partition))
    }
}
