//! The hash cache: remembers the keys of recent messages, so that most pushes need no deduplication query.
//!
//! The cache never decides that a message is a duplicate. For a key, [`DedupMemory::candidates`] returns the offsets at which it may be
//! stored. No offset means that the key is new. Otherwise the flush reads those rows from PostgreSQL and applies the rule in
//! `append/duplicates.rs`. A false candidate therefore costs one query, which is why 64 of the 128 bits of a hash are enough. A missing
//! candidate would let a duplicate through, and the rest of this module exists to prevent that.
//!
//! # Staying complete
//!
//! Each push shard, transaction lane and timer task has its own [`DedupMemory`], and uses it only while it holds the partition lock, or
//! in a guarded append, whose statement confirms under that lock that the partition is unchanged.
//! For each partition, the cache knows the offset up to which it is complete. If the locked row shows a higher offset, another writer has
//! added messages. [`DedupMemory::gap`] then names the missing range, the flush reads it, and [`DedupMemory::fill`] adds it. For a
//! partition that is not cached, the gap is the whole deduplication window.
//!
//! A flush adds its own keys ([`DedupMemory::add`]) only after its COMMIT has succeeded. A commit with an unknown outcome simply shows
//! up as a gap in the next flush.
//!
//! After a restart or failover of PostgreSQL, the same offsets may hold other messages. [`DedupMemory::follow`] clears the cache in that
//! case, and also when the database clock was set back.
//!
//! # Staying small
//!
//! - The keys of a partition are kept in two generations. The older one is dropped when the newer one covers the window, so a key stays
//!   for one to two windows. A partition without pushes is dropped after two windows.
//! - A key that is a UUIDv7 created about when it was stored is called *dated*. Its timestamp tells where in the log to search, so
//!   dated keys are cached for at most a minute (`recent.rs`). An older one is looked up in PostgreSQL by its timestamp
//!   ([`DedupMemory::dated_since`]).
//! - All caches of a broker share one [`DedupBudget`]. Above it, randomly chosen partitions are evicted, and the next push to each of
//!   them reads its window again.

mod ids;
mod recent;
#[cfg(test)]
mod tests;

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use chrono::{DateTime, TimeDelta, Utc};
use foldhash::fast::RandomState;
use indexmap::IndexMap;

use crate::ids::{MadeAt, Offset, PartitionId, TransactionHash};
use crate::store::messages::hashes::{HashesSince, StoredHashes};
use crate::store::messages::partitions::LockedPartition;
use crate::store::messages::segments::{SegmentKey, Span};
use ids::Ids;
use recent::{KEPT, Recent};

/// Bytes that one remembered id costs about: key, offset, table slack.
const ENTRY_BYTES: usize = 24;
/// Bytes that one remembered partition costs beside its ids.
const PARTITION_BYTES: usize = 168;
/// Windows are judged by the database clock, ages here by ours: read and keep ids of a little longer. That one may be set back by so much,
/// too.
const CLOCK_SLACK: Duration = Duration::from_secs(30);

/// Whole seconds since the memory was made, rounded up: what is kept since then is kept a little longer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Second(u32);

/// Two generations: a rotation drops ids that are older than a window and never one that is younger. There may be a
/// million of these: 104 bytes each.
#[derive(Debug)]
struct Memory {
    older: Ids,
    newer: Ids,
    /// Every stored message committed since then and below `next` is remembered: nanoseconds since the memory was made.
    covers_since: i64,
    /// Every message that was committed since then under a dated id is remembered, as far as [`Recent`] goes back.
    dated_since: DateTime<Utc>,
    /// The latest commit of any that is there, or was.
    dated_until: DateTime<Utc>,
    next: i64,
    newer_since: Second,
    used: Second,
    /// How long after its last use nothing of it is inside the window any more, in seconds.
    keep: u32,
}

/// What is stored in a partition and not remembered. [`DedupMemory::fill`] takes it with what was read for it; one that is
/// dropped has changed nothing.
#[derive(Debug)]
pub struct Gap {
    partition: PartitionId,
    from: Offset,
    last: Offset,
    back: Duration,
    since: DateTime<Utc>,
    last_write_at: DateTime<Utc>,
}

impl Gap {
    /// What to read.
    pub fn read(&self) -> HashesSince {
        let span = Span { partition: self.partition, first: self.from, last: self.last };
        HashesSince { span, since: self.since, dated_since: self.dated_since() }
    }

    fn dated_since(&self) -> DateTime<Utc> {
        self.last_write_at.checked_sub_signed(TimeDelta::seconds(KEPT.as_secs() as i64)).unwrap_or(self.last_write_at)
    }

    /// Whether nothing at all is remembered of the partition.
    pub fn is_whole(&self) -> bool {
        self.from == Offset(0)
    }
}

/// The bound that all memories of a broker share: pushes and transactions take of it what they need.
#[derive(Debug)]
pub struct DedupBudget {
    used: AtomicUsize,
    members: AtomicUsize,
    bytes_max: usize,
}

impl DedupBudget {
    /// A bound in bytes; 0 remembers nothing.
    pub fn new(bytes_max: usize) -> Arc<DedupBudget> {
        Arc::new(DedupBudget { used: AtomicUsize::new(0), members: AtomicUsize::new(0), bytes_max })
    }

    /// Bytes held by all, about, as of each one's last flush.
    pub fn used(&self) -> usize {
        self.used.load(Ordering::Relaxed)
    }

    /// Whether a memory of this size must give some of it up: nobody is driven below an equal share.
    fn is_exceeded_by(&self, bytes: usize) -> bool {
        self.used() > self.bytes_max && bytes > self.bytes_max / self.members.load(Ordering::Relaxed).max(1)
    }
}

/// From `made` to so long before `at`.
fn nanoseconds(made: Instant, at: Instant, before: Duration) -> i64 {
    let whole = |time: Duration| i64::try_from(time.as_nanos()).unwrap_or(i64::MAX);
    whole(at.saturating_duration_since(made)).saturating_sub(whole(before))
}

impl Second {
    fn instant(self, made: Instant) -> Instant {
        made + Duration::from_secs(u64::from(self.0))
    }

    fn is_ahead_of(self, made: Instant, now: Instant) -> bool {
        self.instant(made) > now
    }
}

impl Memory {
    fn expires(&self) -> Second {
        Second(self.used.0.saturating_add(self.keep))
    }

    /// Everything below this offset is known.
    fn go_on(&mut self, next: i64, used: Second) {
        self.next = next;
        self.used = used;
    }

    /// Takes hashes in that were stored at consecutive offsets. Answers how many entries that makes more.
    fn insert(&mut self, base: Offset, hashes: &[TransactionHash]) -> usize {
        let before = self.newer.len();
        self.newer.reserve(hashes.len());
        for (offset, hash) in (base.0..).zip(hashes) {
            self.newer.add(hash.0 as u64, offset);
        }
        self.newer.len() - before
    }
}

/// The memory of one push shard or transaction lane.
#[derive(Debug)]
pub struct DedupMemory {
    /// Entries lie packed: a table of them would be half empty after each doubling.
    partitions: IndexMap<PartitionId, Memory, RandomState>,
    recent: Recent,
    expiry: VecDeque<(Second, PartitionId)>,
    /// The incarnation of the database that said what is remembered.
    generation: u64,
    /// The latest that its clock has shown.
    clock: DateTime<Utc>,
    made: Instant,
    entries: usize,
    budget: Arc<DedupBudget>,
    /// What the budget knows of it.
    counted: usize,
}

impl Drop for DedupMemory {
    fn drop(&mut self) {
        self.budget.used.fetch_sub(self.counted, Ordering::Relaxed);
        self.budget.members.fetch_sub(1, Ordering::Relaxed);
    }
}

impl DedupMemory {
    /// An empty memory that takes its share of the budget.
    pub fn new(budget: &Arc<DedupBudget>) -> DedupMemory {
        budget.members.fetch_add(1, Ordering::Relaxed);
        let budget = budget.clone();
        DedupMemory {
            partitions: IndexMap::default(),
            recent: Recent::new(Instant::now()),
            expiry: VecDeque::new(),
            generation: 0,
            clock: DateTime::<Utc>::MIN_UTC,
            made: Instant::now(),
            entries: 0,
            budget,
            counted: 0,
        }
    }

    fn second(&self, at: Instant) -> Second {
        let whole = at.saturating_duration_since(self.made).as_secs();
        Second(u32::try_from(whole).unwrap_or(u32::MAX).saturating_add(1))
    }

    /// A transaction begins: the store's generation `before` it had its connection, and `since`; and the database's clock, if it was
    /// asked. Another incarnation of the database may hold other messages at the same offsets: everything is forgotten. So it is when
    /// the clock was set back: what was outside the window as that was read may be inside.
    pub fn follow(&mut self, before: u64, since: u64, clock: Option<DateTime<Utc>>) {
        let clock = clock.unwrap_or(self.clock);
        if self.generation != since || clock + CLOCK_SLACK < self.clock {
            self.partitions.clear();
            self.recent = Recent::new(Instant::now());
            self.expiry.clear();
            self.entries = 0;
            self.clock = clock;
        }
        self.generation = before;
        self.clock = self.clock.max(clock);
    }

    /// The generation of the database that the cache describes.
    pub fn generation(&self) -> u64 {
        self.generation
    }

    /// The cache is complete only while the database's clock shows at least this time.
    pub fn earliest_clock(&self) -> DateTime<Utc> {
        self.clock.max(DateTime::UNIX_EPOCH) - CLOCK_SLACK
    }

    /// What to read before [`DedupMemory::candidates`] may be asked for a locked partition, about messages stored since `back` ago.
    pub fn gap(&mut self, locked: &LockedPartition, back: Duration, now: Instant) -> Option<Gap> {
        let (partition, last, last_write_at) = (locked.id, locked.last_offset, locked.last_write_at);
        let gap = |from| Gap { partition, from, last, back, since: locked.since(back + CLOCK_SLACK), last_write_at };
        let (made, this_second) = (self.made, self.second(now));
        let is_of_use =
            |memory: &&mut Memory| memory.next <= last.0 + 1 && memory.covers_since <= nanoseconds(made, now, back);
        let Some(memory) = self.partitions.get_mut(&partition).filter(is_of_use) else {
            if last == Offset::NONE {
                self.start(partition, back, now);
                return None;
            }
            return Some(gap(Offset(0)));
        };
        if memory.newer_since.instant(made) + back + CLOCK_SLACK < now {
            self.entries -= memory.older.len();
            memory.older = std::mem::take(&mut memory.newer);
            // What the older generation holds was committed after its own start.
            memory.covers_since = nanoseconds(made, memory.newer_since.instant(made), Duration::ZERO);
            memory.newer_since = this_second;
        }
        (memory.next <= last.0).then_some(gap(Offset(memory.next)))
    }

    /// Takes in what was read for gaps. `now` is after the read.
    pub fn fill(&mut self, gaps: Vec<Gap>, read: &[StoredHashes], now: Instant) {
        let this_second = self.second(now);
        for gap in gaps.iter().filter(|gap| gap.is_whole()) {
            self.start(gap.partition, gap.back, now);
        }
        let last_writes: HashMap<PartitionId, DateTime<Utc>> =
            gaps.iter().map(|gap| (gap.partition, gap.last_write_at)).collect();
        // Below what was read, and between, lies what is older than was asked for.
        let mut partial = HashSet::new();
        for run in read {
            let Some(memory) = self.partitions.get_mut(&run.partition) else { continue };
            if memory.next != run.base_offset.0 {
                partial.insert(run.partition);
            }
            match last_writes.get(&run.partition) {
                Some(at) if run.is_dated => {
                    self.recent.add(run.partition, run.base_offset, &run.hashes, *at);
                    memory.dated_until = memory.dated_until.max(*at);
                }
                _ => self.entries += memory.insert(run.base_offset, &run.hashes),
            }
            memory.go_on(run.base_offset.0 + run.hashes.len() as i64, this_second);
        }
        for gap in gaps {
            let Some(memory) = self.partitions.get_mut(&gap.partition) else { continue };
            if memory.next <= gap.last.0 || partial.contains(&gap.partition) {
                memory.covers_since = memory.covers_since.max(nanoseconds(self.made, now, gap.back));
                memory.dated_since = memory.dated_since.max(gap.dated_since());
            }
            memory.next = gap.last.0 + 1;
            memory.keep = memory.keep.max(keep(gap.back));
        }
    }

    /// A partition in which nothing is stored yet.
    pub fn start(&mut self, partition: PartitionId, back: Duration, now: Instant) {
        self.forget(partition);
        let this_second = self.second(now);
        let memory = Memory {
            older: Ids::default(),
            newer: Ids::default(),
            newer_since: this_second,
            covers_since: i64::MIN,
            dated_since: DateTime::<Utc>::MIN_UTC,
            dated_until: DateTime::<Utc>::MIN_UTC,
            used: this_second,
            keep: keep(back),
            next: 0,
        };
        self.expiry.push_back((memory.expires(), partition));
        self.partitions.insert(partition, memory);
    }

    /// Takes in what was committed here at `at`, under ids that were `made` then or another time. Where something below it is not
    /// remembered it changes nothing: that is a gap.
    pub fn add(&mut self, key: SegmentKey, hashes: &[TransactionHash], made: MadeAt, at: DateTime<Utc>, now: Instant) {
        let ((partition, base), this_second) = (key, self.second(now));
        let Some(memory) = self.partitions.get_mut(&partition).filter(|memory| memory.next == base.0) else { return };
        if made.is_when(at) {
            self.recent.add(partition, base, hashes, at);
            memory.dated_until = memory.dated_until.max(at);
        } else {
            self.entries += memory.insert(base, hashes);
        }
        memory.go_on(base.0 + hashes.len() as i64, this_second);
    }

    /// Since when everything is remembered that was stored in a partition under dated ids. An id that was made before that, or shortly
    /// after, may be stored where [`DedupMemory::candidates`] does not look. Where all come from a relay, or from a clock that is off, there
    /// are no dated ids and nothing to look for.
    pub fn dated_since(&self, partition: PartitionId) -> DateTime<Utc> {
        let since = |memory: &Memory| memory.dated_since.max(memory.dated_until.min(self.recent.since()));
        self.partitions.get(&partition).map_or(DateTime::<Utc>::MAX_UTC, since)
    }

    /// The offsets at which this hash may be stored; none = surely new.
    pub fn candidates(&self, partition: PartitionId, hash: TransactionHash) -> impl Iterator<Item = Offset> + '_ {
        let key = hash.0 as u64;
        let memory = self.partitions.get(&partition);
        let undated = memory.into_iter().flat_map(move |m| m.older.offsets(key).chain(m.newer.offsets(key)));
        undated.chain(self.recent.offsets(partition, hash)).map(Offset)
    }

    fn forget(&mut self, partition: PartitionId) {
        if let Some(memory) = self.partitions.swap_remove(&partition) {
            self.entries = self.entries.saturating_sub(memory.older.len() + memory.newer.len());
        }
    }

    /// Drops what is out of date, and whole partitions while the bound is exceeded.
    pub fn trim(&mut self, now: Instant) {
        self.recent.rotate(now, false);
        while self.expiry.front().is_some_and(|(at, _)| !at.is_ahead_of(self.made, now)) {
            let Some((_, partition)) = self.expiry.pop_front() else { break };
            let Some(memory) = self.partitions.get(&partition) else { continue };
            let expires = memory.expires();
            if expires.is_ahead_of(self.made, now) {
                self.expiry.push_back((expires, partition));
            } else {
                self.forget(partition);
            }
        }
        self.give_back();
        self.count();
        while self.budget.is_exceeded_by(self.counted) {
            if self.recent.len() * ENTRY_BYTES > self.counted / 2 {
                self.recent.rotate(now, true);
                self.count();
                continue;
            }
            if self.partitions.is_empty() {
                break;
            }
            // Any: whichever it is, its next push reads the window again.
            let victim = self.partitions.get_index(rand::random_range(0..self.partitions.len()));
            let Some(partition) = victim.map(|(partition, _)| *partition) else { break };
            self.forget(partition);
            self.count();
        }
    }

    /// Gives room back that a crowd has left behind.
    fn give_back(&mut self) {
        const ROOM_MIN: usize = 4096;
        if self.partitions.capacity() > ROOM_MIN.max(4 * self.partitions.len()) {
            self.partitions.shrink_to(2 * self.partitions.len());
        }
        // A partition that was dropped and began anew stands there twice.
        if self.expiry.len() > ROOM_MIN.max(4 * self.partitions.len()) {
            self.expiry = self.partitions.iter().map(|(partition, memory)| (memory.expires(), *partition)).collect();
            self.expiry.make_contiguous().sort_unstable();
        }
        if self.expiry.capacity() > ROOM_MIN.max(4 * self.expiry.len()) {
            self.expiry.shrink_to(2 * self.expiry.len());
        }
    }

    fn count(&mut self) {
        let bytes = self.bytes();
        self.budget.used.fetch_add(bytes.wrapping_sub(self.counted), Ordering::Relaxed);
        self.counted = bytes;
    }

    /// Bytes held, about.
    pub fn bytes(&self) -> usize {
        (self.entries + self.recent.len()) * ENTRY_BYTES + self.partitions.len() * PARTITION_BYTES
    }
}

/// For how many seconds a partition that is not used is worth remembering.
fn keep(back: Duration) -> u32 {
    u32::try_from(((back + CLOCK_SLACK) * 2).as_secs()).unwrap_or(u32::MAX)
}
