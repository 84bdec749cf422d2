//! Finds the stored messages that have the same deduplication keys as new ones. The hash cache and searches suggest
//! offsets, and each is confirmed under the partition's lock, so that deduplication is exact (invariant I9).

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::time::{Duration, Instant};

use chrono::{DateTime, Utc};

use super::originals::stored_ids;
use super::retries::UNLIMITED_AGE;
use super::{Append, Original, Part, Partition};
use crate::broker::messages::hash_cache::{DedupMemory, Gap, Side};
use crate::broker::messages::hash_search::Postponed;
use crate::broker::messages::meter::meter;
use crate::ids::{IdTimestamps, Offset, PartitionId, TransactionHash};
use crate::store::StoreResult;
use crate::store::messages::hashes::{HashesSince, StoredHashes};
use crate::store::messages::segments::{SegmentKey, Span};

/// A worker searches up to this many offsets itself, instead of postponing the write.
const SHORT_SEARCH: i64 = 4096;
/// The maximum number of segments per query when reading the ids of stored messages.
const SEGMENTS_PER_READ: usize = 1000;

/// How far into the past to check each partition that needs a check, by its index.
type Lookbacks = BTreeMap<usize, Duration>;

impl Append<'_> {
    /// Extends the hash cache by one step, and returns the parts for which [`Append::look_up`] would still take long, by their
    /// index in `parts`. A worker that serves other queues should leave these out (`hash_search.rs`).
    pub async fn parts_to_postpone(&mut self, parts: &[Part<'_>]) -> StoreResult<BTreeMap<usize, Postponed>> {
        let lookbacks = self.lookbacks(parts, Utc::now().timestamp_millis());
        // A full cache could evict each step before the next flush, so it loads the little that it can hold right away.
        while self.load_step(&lookbacks).await? && !self.memory.make_room(Instant::now()) {}
        let (mut postponed, now) = (BTreeMap::new(), Instant::now());
        for (index, part) in parts.iter().enumerate() {
            let (Some(Some(partition)), Some(&lookback)) = (self.partitions.get(part.nth), lookbacks.get(&part.nth))
            else {
                continue;
            };
            if part.is_unique() || !part.tried.is_empty() || !Postponed::is_allowed(part.packed) {
                continue;
            }
            let reason = match self.memory.gap(partition.locked(), lookback, now) {
                Some(_) => Some(Postponed::Loading),
                None => self
                    .unsearched(part, lookback)
                    .filter(|rows| rows.span.last.0 - rows.span.first.0 >= SHORT_SEARCH)
                    .map(|rows| Postponed::Search(rows, self.generation)),
            };
            postponed.extend(reason.map(|reason| (index, reason)));
        }
        Ok(postponed)
    }

    /// Finds stored messages with the same deduplication keys as the new messages in `parts`. Call this once, with all
    /// messages that may be added.
    pub async fn look_up(&mut self, parts: &[Part<'_>]) -> StoreResult<()> {
        let now_ms = Utc::now().timestamp_millis();
        for part in parts {
            let Some(Some(partition)) = self.partitions.get_mut(part.nth) else { continue };
            partition.include(part, now_ms);
            if part.is_unique() && partition.needs_dedup_check() {
                // These keys are cached like any others, so the partition's expired keys must still be dropped.
                self.memory.covers(partition.locked(), partition.lookback(), Instant::now());
            }
        }
        let lookbacks = self.lookbacks(parts, now_ms);
        while self.load_step(&lookbacks).await? {}
        let mut locations = self.offsets_to_check(parts);
        locations.extend(self.search_uncovered(parts, &lookbacks).await?);
        let earlier = self.uncached_time_ranges(parts);
        if locations.is_empty() && earlier.is_empty() {
            return Ok(());
        }
        let mut runs = Vec::new();
        if !locations.is_empty() {
            meter().dedup_candidates.increment(locations.len() as u64);
            runs = self.tx.hashes_at(&Vec::from_iter(locations)).await?;
            let found: HashSet<PartitionId> = runs.iter().map(|run| run.partition).collect();
            meter().dedup_candidate_reads.increment(found.len() as u64);
        }
        if !earlier.is_empty() {
            let searched: HashSet<PartitionId> = earlier.iter().map(|(span, ..)| span.partition).collect();
            meter().dedup_earlier_reads.increment(searched.len() as u64);
            let requested = parts.iter().flat_map(|part| part.packed.hashes.iter().copied()).collect();
            runs.extend(self.tx.dated_between(&earlier, &requested).await?);
        }
        let is_retry = parts.iter().any(|part| !part.tried.is_empty());
        if is_retry {
            runs.extend(Box::pin(self.search_retried(parts)).await?);
            Box::pin(self.recognize_deleted(parts, &runs)).await?;
        }
        self.take_originals(parts, &runs).await?;
        if is_retry {
            Box::pin(self.warn_of_unverifiable(parts)).await?;
        }
        Ok(())
    }

    /// Returns the partition of `part`, if its new messages must be checked for duplicates.
    fn checked(&self, part: &Part<'_>) -> Option<&Partition> {
        self.partition(part.nth).filter(|partition| partition.needs_dedup_check() && !part.is_unique())
    }

    fn lookbacks(&self, parts: &[Part<'_>], now_ms: i64) -> Lookbacks {
        let mut lookbacks = Lookbacks::new();
        for part in parts {
            let Some(partition) = self.checked(part) else { continue };
            let longest = lookbacks.entry(part.nth).or_default();
            *longest = (partition.window() + part.waited(now_ms)).max(*longest);
        }
        lookbacks
    }

    /// Extends the cache by one step for each partition, in one statement. Returns false if there was nothing to load.
    async fn load_step(&mut self, lookbacks: &Lookbacks) -> StoreResult<bool> {
        let (mut gaps, now) = (Vec::<Gap>::new(), Instant::now());
        for (nth, lookback) in lookbacks {
            if let Some(Some(partition)) = self.partitions.get(*nth) {
                gaps.extend(self.memory.gap(partition.locked(), *lookback, now));
            }
        }
        if gaps.is_empty() {
            return Ok(false);
        }
        let uncached = gaps.iter().filter(|gap| gap.side == Side::Uncached).count();
        meter().dedup_window_reads.increment(uncached as u64);
        meter().dedup_offset_reads.increment((gaps.len() - uncached) as u64);
        let count = gaps.len();
        gaps.iter_mut().for_each(|gap| gap.share(count));
        let wanted: Vec<HashesSince> = gaps.iter().map(|gap| gap.read).collect();
        let reads = self.tx.hashes_since(&wanted).await?;
        for (gap, read) in gaps.iter().zip(reads) {
            self.memory.fill(gap, &read, now);
        }
        Ok(true)
    }

    /// Returns the rows that neither the cache nor an earlier search for the keys of `part` has covered.
    fn unsearched(&self, part: &Part<'_>, lookback: Duration) -> Option<HashesSince> {
        let partition = self.partition(part.nth)?;
        let mut rows = self.memory.uncovered(partition.locked(), lookback)?;
        if let Some((done, generation)) = part.packed.searched.as_ref().and_then(|searched| searched.rows)
            && (done.span.partition, generation) == (partition.id(), self.generation)
            && done.since <= partition.locked().since(lookback)
        {
            rows.span.first = done.span.last.next();
            // The next search is recorded as covering the lower offsets too, which holds only back to this time.
            rows.since = rows.since.max(done.since);
        }
        (rows.span.first <= rows.span.last).then_some(rows)
    }

    /// Searches the rows that are still uncovered, once per partition. Returns the offsets to check.
    async fn search_uncovered(
        &mut self,
        parts: &[Part<'_>],
        lookbacks: &Lookbacks,
    ) -> StoreResult<Vec<(PartitionId, Offset, Duration)>> {
        let mut searches: BTreeMap<usize, (HashesSince, Duration, foldhash::HashSet<TransactionHash>)> =
            BTreeMap::new();
        for part in parts {
            let Some(&lookback) = lookbacks.get(&part.nth) else { continue };
            let Some(rows) = self.unsearched(part, lookback) else { continue };
            let (all, _, wanted) = searches.entry(part.nth).or_insert_with(|| (rows, lookback, Default::default()));
            all.span.first = all.span.first.min(rows.span.first);
            wanted.extend(&part.packed.hashes);
        }
        let mut locations = Vec::new();
        for (rows, lookback, wanted) in searches.into_values() {
            meter().dedup_earlier_reads.increment(1);
            let found = self.tx.find_hashes(rows, &wanted).await?;
            locations.extend(found.into_values().flatten().map(|at| (rows.span.partition, at, lookback)));
        }
        Ok(locations)
    }

    /// Returns the offsets that the cache or an earlier search suggests, and those that an earlier attempt may have written.
    /// Each comes with the greatest age at which its message matters.
    fn offsets_to_check(&self, parts: &[Part<'_>]) -> BTreeSet<(PartitionId, Offset, Duration)> {
        let (mut locations, mut asked) = (BTreeSet::new(), HashSet::new());
        for part in parts {
            let Some(partition) = self.partition(part.nth) else { continue };
            let (id, last, lookback) = (partition.id(), partition.locked().last_offset, partition.lookback());
            let tried = part.tried.iter().flatten().filter(|at| **at <= last);
            locations.extend(tried.map(|at| (id, *at, UNLIMITED_AGE)));
            let searched = part.packed.searched.iter().flat_map(|searched| &searched.candidates);
            locations.extend(searched.map(|at| (id, *at, lookback)));
            if self.checked(part).is_some() && self.memory.has_candidates(id, &part.packed.hashes) {
                let distinct = part.packed.hashes.iter().filter(|hash| asked.insert((id, **hash)));
                let candidates = distinct.flat_map(|hash| self.memory.candidates(id, *hash));
                locations.extend(candidates.map(|at| (id, at, lookback)));
            }
        }
        locations
    }

    /// Returns the ranges of commit times in which PostgreSQL must be searched for old UUIDv7 keys.
    fn uncached_time_ranges(&self, parts: &[Part<'_>]) -> Vec<(Span, DateTime<Utc>, DateTime<Utc>)> {
        let mut wanted: BTreeMap<usize, Vec<DateTime<Utc>>> = BTreeMap::new();
        for part in parts {
            let Some(partition) = self.checked(part) else { continue };
            for at in uncached_timestamps(part, partition, self.memory) {
                wanted.entry(part.nth).or_default().push(at);
            }
        }
        let mut reads = Vec::new();
        for (nth, made) in wanted {
            let Some(partition) = self.partition(nth) else { continue };
            let span = Span { partition: partition.id(), first: Offset(0), last: partition.locked().last_offset };
            let cached_since = self.memory.dated_since(partition.id());
            reads.extend(
                IdTimestamps::spans(made).into_iter().map(|(from, until)| (span, from, until.min(cached_since))),
            );
        }
        reads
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
                let ids = segment.as_ref().map(stored_ids).transpose()?.unwrap_or_default();
                let base = segment.map_or(0, |segment| segment.base_offset.0);
                let Some(partition) = self.partition_mut(*nth) else { continue };
                for (offset, hash) in (run.base_offset.0..).map(Offset).zip(&run.hashes) {
                    if requested.contains(&(*nth, *hash)) {
                        let index = usize::try_from(offset.0 - base).unwrap_or(usize::MAX);
                        let id = ids.get(index).copied().unwrap_or_default();
                        partition.found(*hash, Original { offset, id, age: run.age });
                    }
                }
            }
        }
        Ok(())
    }
}

/// Whether the cache alone shows that none of the messages is stored in `partition`.
pub(super) fn are_known_new(parts: &[Part<'_>], partition: &Partition, memory: &mut DedupMemory) -> bool {
    if parts.iter().any(|part| !part.tried.is_empty()) {
        return false;
    }
    if !partition.needs_dedup_check() {
        return true;
    }
    let mut checked = parts.iter().filter(|part| !part.is_unique());
    if !memory.covers(partition.locked(), partition.lookback(), Instant::now()) {
        return checked.next().is_none() || partition.has_only_expired_keys();
    }
    checked.all(|part| {
        !memory.has_candidates(partition.id(), &part.packed.hashes)
            && uncached_timestamps(part, partition, memory).is_empty()
    })
}

/// Returns the timestamps of the UUIDv7 keys that are too old for the cache, but inside the deduplication window. An
/// earlier message with such a key may have been stored at about that time.
fn uncached_timestamps(part: &Part<'_>, partition: &Partition, memory: &DedupMemory) -> Vec<DateTime<Utc>> {
    if part.packed.key_timestamps.iter().all(Option::is_none) {
        return Vec::new();
    }
    let (outside, cached_since) = (partition.locked().since(partition.lookback()), memory.dated_since(partition.id()));
    let earliest = outside.checked_sub_signed(IdTimestamps::SLACK).unwrap_or(outside);
    let latest = cached_since.checked_add_signed(IdTimestamps::SLACK).unwrap_or(cached_since);
    part.packed.key_timestamps.iter().flatten().copied().filter(|at| (earliest..=latest).contains(at)).collect()
}
