//! The one way in which messages are stored, whoever brings them: pushes, replays of dead letters, transactions, the disk
//! spool.
//!
//! ```text
//! begin    lock names of keys and timers, then the partitions in id order
//! look up  what of the messages is stored already (`duplicates.rs` has the rule)
//! add      give the others offsets (`order.rs` keeps ids and times in offset order)
//! finish   store them, COMMIT; then say where they landed
//! ```
//! Whatever else is to commit with the messages (cursors, dead letters, marks of the spool) goes through [`Append::tx`].

mod duplicates;
mod guarded;
mod order;
mod tails;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use chrono::{DateTime, Utc};
use uuid::Uuid;

use super::cache::{OpenSegment, SegmentCache};
use super::hash_cache::{DedupBudget, DedupMemory, Gap};
use super::segment::{FrameError, Frames};
use super::unknown_commits::UnknownCommits;
use crate::broker::concurrency::long_work;
use crate::broker::messages::landed::Landed;
use crate::broker::messages::meter::meter;
use crate::ids::{MadeAt, Offset, PartitionId, TransactionHash};
use crate::store::catalog::queues::corrupt;
use crate::store::messages::hashes::StoredHashes;
use crate::store::messages::partitions::{LockedPartition, PartitionKey};
use crate::store::messages::segments::{AppendTx, NewSegment, Opening, SegmentKey, SegmentRow, Span};
use crate::store::names::NameLock;
use crate::store::{Store, StoreError, StoreResult};
pub use duplicates::{Original, Part, Partition, Stored};
pub use guarded::GuardedAppend;
pub use tails::Tails;

/// Longer ago than anything is kept: for a place that is known, whenever it was written.
const EVER: Duration = Duration::from_secs(10 * 365 * 86_400);
/// Segments of one read of ids.
const SEGMENTS_AT_ONCE: usize = 1000;

/// How segments are made, and where the newest are kept.
#[derive(Clone, Debug)]
pub struct Writing {
    /// zstd level.
    pub zstd_level: i32,
    /// Takes what was committed.
    pub cache: SegmentCache,
    /// What memories of transaction ids may take.
    pub dedup: Arc<DedupBudget>,
    /// Receives the commits whose response was lost.
    pub unknown_commits: UnknownCommits,
}

/// Where partitions that do not exist are made. At first with their first messages, in one transaction. That fails as
/// [`StoreError::Overtaken`] when somebody else makes one meanwhile, and is tried again (`until_made!`); after some tries
/// they are made beforehand, in a transaction of their own.
#[derive(Clone, Copy, Debug, Default)]
pub struct Making {
    overtaken: u32,
}

impl Making {
    /// Times that a flush may be overtaken before it makes its partitions beforehand.
    const OVERTAKEN_MAX: u32 = 3;

    /// After being overtaken.
    pub fn again(self) -> Making {
        Making { overtaken: self.overtaken.saturating_add(1) }
    }

    fn is_with_messages(self) -> bool {
        self.overtaken < Making::OVERTAKEN_MAX
    }
}

/// Runs `$flush`, again each time that somebody else makes one of its partitions meanwhile. `$making` says to it where to make
/// them. (No function: rustc cannot tell that the future of an async closure which borrows can be sent.)
macro_rules! until_made {
    (|$making:ident| $flush:expr) => {{
        let mut $making = $crate::broker::messages::append::Making::default();
        loop {
            match $flush.await {
                Err($crate::store::StoreError::Overtaken) => $making = $making.again(),
                flushed => break flushed,
            }
        }
    }};
}
pub(in crate::broker) use until_made;

/// The transaction of one flush. Dropping it rolls everything back, and its memory is as it was.
#[derive(Debug)]
pub struct Append<'a> {
    writing: &'a Writing,
    memory: &'a mut DedupMemory,
    /// Receives the new ends of the partitions, if the writer also makes guarded appends.
    tails: Option<&'a mut Tails>,
    tx: AppendTx,
    /// The store's when the transaction began.
    generation: u64,
    keys: Vec<PartitionKey>,
    /// By the place of their keys.
    partitions: Vec<Option<Partition>>,
    /// The segments that the transaction has inserted, and their timestamps.
    written: (Vec<NewSegment>, Vec<DateTime<Utc>>),
}

/// How a flush ended that did not fail.
#[derive(Debug)]
pub enum Finished {
    /// Durable, or there was nothing to store.
    Done(Landed),
    /// The answer to the COMMIT was lost.
    Lost(LostCommit),
}

/// A commit that happened or did not.
#[derive(Debug)]
pub struct LostCommit {
    /// What broke.
    pub error: StoreError,
    /// The transaction.
    pub xid: Option<u64>,
    /// The first segment that it was to store.
    pub segment: Option<(PartitionId, Offset)>,
    /// Where messages are if it did happen.
    pub landed: Landed,
}

impl<'a> Append<'a> {
    /// Locks the partitions of these keys in id order; those that do not exist are made when messages are stored in them.
    /// `keys` come sorted, each once. Before them, names of keys and timers are locked (`store/names.rs`), sorted too.
    pub async fn begin(
        store: &Store,
        writing: &'a Writing,
        memory: &'a mut DedupMemory,
        keys: Vec<PartitionKey>,
        names: &[NameLock],
        opening: Opening,
        making: Making,
    ) -> StoreResult<Append<'a>> {
        let generation = store.generation().now();
        let (tx, locked) = lock_all(store, &keys, names, opening, making).await?;
        let clock = locked.iter().find(|partition| !partition.is_new).map(|partition| partition.asked_at);
        memory.follow(generation, store.generation().now(), clock);
        let mut partitions: Vec<Option<Partition>> = keys.iter().map(|_| None).collect();
        for locked in locked {
            let slot = keys.binary_search(&locked.key).ok().and_then(|nth| partitions.get_mut(nth));
            if let Some(slot) = slot {
                *slot = Some(Partition::new(locked, writing.zstd_level));
            }
        }
        Ok(Append { writing, memory, tails: None, tx, generation, keys, partitions, written: Default::default() })
    }

    /// Records the new ends of the partitions in `tails` after the commit.
    pub fn with_tails(self, tails: Option<&'a mut Tails>) -> Append<'a> {
        Append { tails, ..self }
    }

    /// For what is to commit with the messages.
    pub fn tx(&mut self) -> &mut AppendTx {
        &mut self.tx
    }

    /// The place of a key.
    pub fn place_of(&self, key: &PartitionKey) -> Option<usize> {
        self.keys.binary_search(key).ok()
    }

    /// The partition at this place; `None`: its queue is gone.
    pub fn partition(&self, nth: usize) -> Option<&Partition> {
        self.partitions.get(nth)?.as_ref()
    }

    /// The same, to add messages.
    pub fn partition_mut(&mut self, nth: usize) -> Option<&mut Partition> {
        self.partitions.get_mut(nth)?.as_mut()
    }

    /// The partitions, with their places.
    pub fn partitions(&self) -> impl Iterator<Item = (usize, &Partition)> {
        self.partitions.iter().enumerate().filter_map(|(nth, partition)| Some((nth, partition.as_ref()?)))
    }

    /// Finds what of these messages is stored: the memory names places, and rows read under the partition locks tell (I9).
    /// Everything that will be added must have been looked up, in one call.
    pub async fn look_up(&mut self, parts: &[Part<'_>]) -> StoreResult<()> {
        let Append { memory, partitions, tx, .. } = self;
        let now_ms = Utc::now().timestamp_millis();
        for part in parts {
            if let Some(Some(partition)) = partitions.get_mut(part.nth) {
                partition.include(part, now_ms);
            }
        }
        let now = Instant::now();
        let probed = partitions.iter().flatten().filter(|partition| partition.is_probed());
        let gaps: Vec<Gap> =
            probed.filter_map(|partition| memory.gap(partition.locked(), partition.back(), now)).collect();
        if !gaps.is_empty() {
            let whole = gaps.iter().filter(|gap| gap.is_whole()).count();
            meter().dedup_window_reads.increment(whole as u64);
            meter().dedup_offset_reads.increment((gaps.len() - whole) as u64);
            let wanted: Vec<_> = gaps.iter().map(Gap::read).collect();
            let read = tx.hashes_since(&wanted).await?;
            memory.fill(gaps, &read, Instant::now());
        }
        let places = places_of(parts, partitions, memory);
        let earlier = earlier_than_remembered(parts, partitions, memory);
        if places.is_empty() && earlier.is_empty() {
            return Ok(());
        }
        let mut runs = Vec::new();
        if !places.is_empty() {
            meter().dedup_candidates.increment(places.len() as u64);
            runs = tx.hashes_at(&places).await?;
            let found: HashSet<PartitionId> = runs.iter().map(|run| run.partition).collect();
            meter().dedup_candidate_reads.increment(found.len() as u64);
        }
        if !earlier.is_empty() {
            let searched: HashSet<PartitionId> = earlier.iter().map(|(span, ..)| span.partition).collect();
            meter().dedup_earlier_reads.increment(searched.len() as u64);
            let asked = parts.iter().flat_map(|part| part.packed.hashes.iter().copied()).collect();
            runs.extend(tx.dated_between(&earlier, &asked).await?);
        }
        self.take_originals(parts, &runs).await
    }

    /// Keeps those that are asked for, with their ids. Many segments are read at once: whoever repeats together what he sent one by one
    /// must not hold the partition for a round trip each.
    async fn take_originals(&mut self, parts: &[Part<'_>], runs: &[StoredHashes]) -> StoreResult<()> {
        let nth_of: HashMap<PartitionId, usize> =
            self.partitions().map(|(nth, partition)| (partition.id(), nth)).collect();
        let asked: HashSet<(usize, TransactionHash)> =
            parts.iter().flat_map(|part| part.packed.hashes.iter().map(|hash| (part.nth, *hash))).collect();
        let placed = runs.iter().filter_map(|run| Some((*nth_of.get(&run.partition)?, run)));
        let wanted: Vec<(usize, &StoredHashes)> =
            placed.filter(|(nth, run)| run.hashes.iter().any(|hash| asked.contains(&(*nth, *hash)))).collect();
        let mut rest = wanted.as_slice();
        while !rest.is_empty() {
            let next = rest.iter().take(SEGMENTS_AT_ONCE);
            let places: Vec<SegmentKey> = next.map(|(_, run)| (run.partition, run.base_offset)).collect();
            let segments = self.tx.segments_at(&places).await?;
            let (read, left) = rest.split_at(segments.len().min(rest.len()));
            rest = left;
            for ((nth, run), segment) in read.iter().zip(segments) {
                let ids = segment.as_ref().map(StoredIds::of).transpose()?.unwrap_or_default();
                let Some(partition) = self.partition_mut(*nth) else { continue };
                for (offset, hash) in (run.base_offset.0..).map(Offset).zip(&run.hashes) {
                    if asked.contains(&(*nth, *hash)) {
                        let id = ids.id_at(run.partition, offset).unwrap_or_default();
                        partition.found(*hash, Original { offset, id, age: run.age });
                    }
                }
            }
        }
        // A lost commit shows in the messages themselves: where no window keeps their hashes, those go first.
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
                    partition.found(*hash, Original { offset: at, id: *id, age: EVER });
                }
            }
        }
        Ok(())
    }

    /// Inserts what was added, so that the transaction can read it. Nothing may be added afterwards.
    pub async fn write(&mut self) -> StoreResult<()> {
        let mut segments: Vec<NewSegment> = Vec::new();
        let open_bytes = self.partitions.iter().flatten().map(Partition::open_bytes).sum();
        long_work::on_bytes(open_bytes, || {
            segments.extend(self.partitions.iter_mut().flatten().flat_map(Partition::take_segments));
        });
        if !segments.is_empty() {
            let stamps = self.tx.insert_segments(&segments).await?;
            self.written = (segments, stamps);
        }
        Ok(())
    }

    /// Stores what was added and makes everything durable; `rides_along`: something else was written through
    /// [`Append::tx`]. An error means that nothing was committed.
    pub async fn finish(mut self, rides_along: bool) -> StoreResult<Finished> {
        self.write().await?;
        let landed = Landed::new(self.partitions.iter().flatten().filter_map(Partition::landed).collect());
        let (segments, stamps) = self.written;
        if segments.is_empty() && !rides_along {
            self.tx.rollback().await?;
            self.memory.trim(Instant::now());
            return Ok(Finished::Done(landed));
        }
        let xid = self.tx.xid();
        match self.tx.commit().await {
            Ok(()) => {}
            Err(error @ StoreError::OutcomeUnknown { .. }) => {
                self.writing.unknown_commits.add(xid, self.generation, &landed, Vec::new());
                let segment = segments.first().map(|segment| (segment.partition, segment.base_offset));
                return Ok(Finished::Lost(LostCommit { error, xid, segment, landed }));
            }
            Err(error) => return Err(error),
        }
        remember((self.memory, self.tails), &self.writing.cache, &self.partitions, &segments, &stamps, self.generation);
        Ok(Finished::Done(landed))
    }
}

/// Where PostgreSQL is to look: candidates of the memory, and places that an earlier try may have written.
fn places_of(
    parts: &[Part<'_>],
    partitions: &[Option<Partition>],
    memory: &DedupMemory,
) -> Vec<(PartitionId, Offset, Duration)> {
    let mut places = Vec::new();
    for part in parts {
        let Some(Some(partition)) = partitions.get(part.nth) else { continue };
        let (id, last) = (partition.id(), partition.locked().last_offset);
        let tried = part.tried.iter().flatten().filter(|at| **at <= last);
        places.extend(tried.map(|at| (id, *at, EVER)));
        if partition.is_probed() {
            let candidates = part.packed.hashes.iter().flat_map(|hash| memory.candidates(id, *hash));
            places.extend(candidates.map(|at| (id, at, partition.back())));
        }
    }
    places
}

/// Where ids that were made a while ago may be stored beside what is remembered: about when they were made.
fn earlier_than_remembered(
    parts: &[Part<'_>],
    partitions: &[Option<Partition>],
    memory: &DedupMemory,
) -> Vec<(Span, DateTime<Utc>, DateTime<Utc>)> {
    let mut wanted: BTreeMap<usize, Vec<DateTime<Utc>>> = BTreeMap::new();
    for part in parts {
        let probed = partitions.get(part.nth).into_iter().flatten().find(|partition| partition.is_probed());
        let Some(partition) = probed else { continue };
        let remembered = memory.dated_since(partition.id());
        // What was stored before that is outside the window.
        let outside = partition.locked().since(partition.back());
        let earliest = outside.checked_sub_signed(MadeAt::SLACK).unwrap_or(outside);
        let latest = remembered.checked_add_signed(MadeAt::SLACK).unwrap_or(remembered);
        for at in part.packed.made.iter().flatten() {
            if (earliest..=latest).contains(at) {
                wanted.entry(part.nth).or_default().push(*at);
            }
        }
    }
    let mut reads = Vec::new();
    for (nth, made) in wanted {
        let Some(Some(partition)) = partitions.get(nth) else { continue };
        let span = Span { partition: partition.id(), first: Offset(0), last: partition.locked().last_offset };
        reads.extend(MadeAt::spans(made).into_iter().map(|(from, until)| (span, from, until)));
    }
    reads
}

async fn begin_with(store: &Store, names: &[NameLock], opening: Opening) -> StoreResult<AppendTx> {
    let mut tx = store.begin_append(opening).await?;
    if !names.is_empty() {
        tx.lock_names(names).await?;
    }
    Ok(tx)
}

/// Locks every partition that can exist, in id order, and allots keys to missing ones.
async fn lock_all(
    store: &Store,
    keys: &[PartitionKey],
    names: &[NameLock],
    opening: Opening,
    making: Making,
) -> StoreResult<(AppendTx, Vec<LockedPartition>)> {
    let mut tx = begin_with(store, names, opening).await?;
    if keys.is_empty() {
        return Ok((tx, Vec::new()));
    }
    let mut locked = tx.lock_partitions(keys).await?;
    if locked.len() < keys.len() {
        let existing: HashSet<&PartitionKey> = locked.iter().map(|partition| &partition.key).collect();
        let missing: Vec<PartitionKey> = keys.iter().filter(|key| !existing.contains(key)).cloned().collect();
        if making.is_with_messages()
            && let Some(new) = tx.allot_partitions(&missing).await?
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

/// Takes what was committed into the memories. Only then: what a lost commit may have stored shows as offsets above what
/// the deduplication memory covers.
fn remember(
    (memory, tails): (&mut DedupMemory, Option<&mut Tails>),
    cache: &SegmentCache,
    partitions: &[Option<Partition>],
    segments: &[NewSegment],
    stamps: &[DateTime<Utc>],
    generation: u64,
) {
    meter().segments.increment(segments.len() as u64);
    if let Some(tails) = tails {
        // Both lists are in the order of the partitions' keys.
        let mut written = segments.iter().zip(stamps).peekable();
        for partition in partitions.iter().flatten() {
            let own = std::iter::from_fn(|| written.next_if(|(segment, _)| segment.partition == partition.id()));
            if let Some((last, at)) = own.last() {
                tails.wrote(partition.locked(), last, *at);
            }
        }
    }
    let now = Instant::now();
    // What nobody probes for is not worth the room: it is read if that changes.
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
            memory.add(key, &segment.hashes, segment.made, *created_at, now);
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

/// Ids of the messages of one segment.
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

    /// `None`: it is not in this segment.
    fn id_at(&self, partition: PartitionId, offset: Offset) -> Option<Uuid> {
        let index = usize::try_from(offset.0 - self.base).ok()?;
        self.ids.get(index).copied().filter(|_| self.partition == Some(partition))
    }
}
