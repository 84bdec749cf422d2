//! Writes messages to their partitions. Pushes, transactions, timers, replayed dead letters and spooled messages all
//! use [`Append`]. The only exception is the single-statement push in `without_lock.rs`.
//!
//! 1. `begin` locks the key-value entries and timers that the transaction changes, then the partitions in id order.
//! 2. `look_up` finds the messages that are already stored (`lookup.rs`, `retries.rs`, `duplicates.rs`).
//! 3. `add` assigns offsets to the new messages. Their ids and timestamps increase with the offset (`order.rs`).
//! 4. `finish` inserts the segments, commits, and returns the partitions whose consumers must be woken.
//!
//! Other writes that must commit with the messages, such as cursor updates, use [`Append::tx`].

mod creation;
mod duplicates;
mod lookup;
mod order;
mod originals;
mod retries;
mod tails;
mod without_lock;

use std::cell::LazyCell;
use std::sync::Arc;
use std::time::Instant;

use chrono::{DateTime, Utc};
use foldhash::HashSet;

pub use creation::PartitionCreation;
pub(in crate::broker) use creation::retry_on_creation_conflict;

use super::cache::{OpenSegment, SegmentCache};
use super::hash_cache::{DedupBudget, DedupMemory};
use super::segment::Frames;
use crate::broker::concurrency::long_work;
use crate::broker::messages::appended::AppendedPartitions;
use crate::broker::messages::meter::meter;
use crate::ids::{Offset, PartitionId};
use crate::store::messages::partitions::{LockedPartition, PartitionKey};
use crate::store::messages::segments::{AppendTx, AppendTxOptions, NewSegment};
use crate::store::names::NameLock;
use crate::store::{Store, StoreError, StoreResult};
pub use duplicates::{Part, Partition, Stored};
pub use originals::Original;
pub use tails::Tails;
pub use without_lock::GuardedAppend;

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
    pub fn with_tails(self, mut tails: Option<&'a mut Tails>) -> Append<'a> {
        if let Some(tails) = &mut tails {
            self.partitions.iter().flatten().for_each(|partition| tails.locked(partition.locked()));
        }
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
    let now = Instant::now();
    if let Some(tails) = tails {
        tails.expire(memory, now);
        // `segments` and `partitions` are in the same partition order, so one pass pairs them up.
        let mut written = segments.iter().zip(stamps).peekable();
        for partition in partitions.iter().flatten() {
            let own = std::iter::from_fn(|| written.next_if(|(segment, _)| segment.partition == partition.id()));
            if let Some((last, at)) = own.last() {
                tails.wrote(partition.locked(), last, *at);
            }
        }
    }
    let stored = LazyCell::new(|| segments.iter().map(|segment| segment.partition).collect::<HashSet<_>>());
    // Skip the key hashes of queues that do not deduplicate. If deduplication is switched on later, they are read from
    // the database.
    let mut unprobed = HashSet::default();
    for partition in partitions.iter().flatten() {
        if partition.window().is_zero() {
            unprobed.insert(partition.id());
        } else if partition.locked().is_new && partition.last_offset() > partition.locked().last_offset {
            memory.start_new(partition.locked(), partition.window(), now);
        } else if partition.has_only_expired_keys() && stored.contains(&partition.id()) {
            memory.start_after(partition.locked(), partition.window(), now);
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
