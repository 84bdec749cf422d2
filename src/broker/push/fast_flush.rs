//! Stores the pushes of a flush with one compare-and-set statement, instead of locking their partitions first. This file
//! chooses which pushes take part, and `messages/append/without_lock.rs` explains when that is possible.

use smallvec::SmallVec;

use super::flush::{Flushed, PartitionBatch, note_lost_commit, part_of};
use super::hand_over::HandOvers;
use super::job::{JobOutcome, Origin, PushJob, StoredItem};
use crate::broker::ack::undelivered::LeaseReturns;
use crate::broker::concurrency::long_work;
use crate::broker::messages::append::{GuardedAppend, Part, Partition, Stored};
use crate::broker::messages::packed::StagedOrder;
use crate::broker::ready::ReadyIndex;
use crate::store::messages::partitions::LockedPartition;
use crate::store::{Store, StoreError, StoreResult};

/// The size limit for pushes that are stored with one compare-and-set statement. Larger writes use a normal
/// transaction, because PostgreSQL buffers the statement's rows and spills them to disk above `work_mem`.
const BYTES_MAX: usize = 2 << 20;
/// A flush with this many cached partitions may wait for the read of a few others. Among so many, nearly every flush of
/// a fleet has one that is not cached.
const UNDIVIDED_MIN: usize = 16;

/// The result of one guarded statement.
#[derive(Debug)]
pub(super) struct GuardedFlush {
    pub(super) stored: Vec<PartitionBatch>,
    pub(super) flushed: Flushed,
    /// Whether partitions were read first. If not, a failed guard may only mean that the cache was outdated.
    pub(super) has_read: bool,
    /// The number of waiting pops that have received a lease.
    pub(super) pops_served: usize,
}

/// How far [`flush`] got.
#[derive(Debug)]
pub(super) enum Attempt {
    /// The batches need a transaction.
    Declined,
    /// Nothing was sent, so that the caller can set aside the batches that need a read or a lock. These are marked.
    Mixed(Vec<bool>),
    Sent(GuardedFlush),
}

/// Stores as many of `batches` as possible with one compare-and-set statement, and leaves the rest in `batches`. Returns
/// [`Attempt::Mixed`] if the caches suffice for at least `cached_min` of them, and the others would delay these.
pub(super) async fn flush(
    store: &Store,
    ready: &ReadyIndex,
    returns: &LeaseReturns,
    mut append: GuardedAppend<'_>,
    batches: &mut Vec<PartitionBatch>,
    cached_min: Option<usize>,
) -> StoreResult<Attempt> {
    let bytes = batches.iter().flat_map(|batch| &batch.jobs).map(|job| job.packed.body.len()).sum();
    if bytes > BYTES_MAX {
        return Ok(Attempt::Declined);
    }
    let mut included = include_cached(&mut append, batches);
    let cached = included.iter().flatten().count();
    // An uncached partition may be new, and the statement that creates it would fail for those that others have written.
    let cached_min = cached_min.map(|min| if append.is_shared() { min.min(1) } else { min });
    let is_mixed = cached_min.is_some_and(|min| (min..batches.len()).contains(&cached));
    let divide = |included: &[Option<usize>]| Attempt::Mixed(included.iter().map(Option::is_none).collect());
    if is_mixed && (cached < UNDIVIDED_MIN || append.is_shared() || !all_wait_for_a_read(&append, batches, &included)) {
        return Ok(divide(&included));
    }
    let has_read = cached < batches.len() && Box::pin(include_read(store, &mut append, batches, &mut included)).await?;
    // The cached partitions of a mixed flush were not read.
    let has_read = has_read && !is_mixed;
    // Send the compare-and-set statement only if it can store most of the partitions. The rest need a normal
    // transaction anyway, and adding a few partitions to that transaction costs little.
    if 2 * included.iter().flatten().count() <= batches.len() {
        return Ok(if is_mixed { divide(&included) } else { Attempt::Declined });
    }
    let mut outcomes: Vec<Vec<JobOutcome>> = Vec::with_capacity(batches.len());
    long_work::on_bytes(bytes, || {
        for (batch, nth) in batches.iter().zip(&included) {
            outcomes.push(nth.and_then(|nth| append.partition_mut(nth)).map_or_else(Vec::new, |partition| {
                batch.jobs.iter().map(|job| Ok(add_all(partition, &part_of(0, job)))).collect()
            }));
        }
        append.seal();
    });
    let hand_overs = HandOvers::plan(store, ready, returns, &append);
    let is_shared = append.is_shared();
    let committed = match append.commit(store, &hand_overs.leases()).await {
        Ok(committed) => committed,
        Err(error) => {
            if matches!(error, StoreError::OutcomeUnknown { .. }) {
                note_lost_commit(batches, &outcomes);
                if is_shared {
                    // The statement may still arrive, and would not recognize its messages under other generated keys.
                    for job in batches.iter_mut().flat_map(|batch| &mut batch.jobs) {
                        job.packed.has_provisional_ids &= job.tried.is_empty();
                    }
                }
                hand_overs.release_in_doubt(store);
            }
            return Err(error);
        }
    };
    let handed = hand_overs.finish(&committed.leased, &committed.placements);
    let landed = committed.appended.with_hand_overs(handed.cursors);
    let (mut stored, mut flushed) = (Vec::with_capacity(batches.len()), Flushed { outcomes: Vec::new(), landed });
    for ((batch, nth), mut outcomes) in std::mem::take(batches).into_iter().zip(included).zip(outcomes) {
        if let Some(shift) = nth.and_then(|nth| *committed.shifts.get(nth)?) {
            if shift > 0 {
                outcomes.iter_mut().flatten().flatten().for_each(|item| item.offset.0 += shift);
            }
            stored.push(batch);
            flushed.outcomes.push(outcomes);
        } else {
            batches.push(batch);
        }
    }
    Ok(Attempt::Sent(GuardedFlush { stored, flushed, has_read, pops_served: handed.pops }))
}

/// Tries to store `batches` with one statement if each is a single job of pushes from SQL, whose partition is cached.
/// Returns those that were stored, and leaves the rest in `batches`.
pub(super) async fn flush_staged(
    store: &Store,
    mut append: GuardedAppend<'_>,
    batches: &mut Vec<PartitionBatch>,
) -> StoreResult<Option<(Vec<PartitionBatch>, Flushed)>> {
    let bytes = batches.iter().flat_map(|batch| &batch.jobs).map(|job| job.packed.body.len()).sum();
    // Beside other writers, one of several guards would usually fail, and a transaction would follow anyway.
    if bytes > BYTES_MAX || batches.len() > 1 && append.is_shared() {
        return Ok(None);
    }
    let mut outcomes: Vec<Vec<JobOutcome>> = Vec::with_capacity(batches.len());
    for PartitionBatch { key, jobs } in &*batches {
        let [job @ PushJob { origin: Origin::Staged(rows), .. }] = jobs.as_slice() else { return Ok(None) };
        let part = part_of(0, job);
        let Some(partition) = append.include_staged(key, part, rows) else { return Ok(None) };
        outcomes.push(vec![Ok(add_all(partition, &part))]);
    }
    long_work::on_bytes(bytes, || append.seal());
    let committed = append.commit(store, &[]).await.inspect_err(|error| {
        if matches!(error, StoreError::OutcomeUnknown { .. }) {
            note_lost_commit(batches, &outcomes);
        }
    })?;
    let (mut stored, mut flushed) = (Vec::new(), Flushed { outcomes: Vec::new(), landed: committed.appended });
    for ((batch, outcomes), shift) in std::mem::take(batches).into_iter().zip(outcomes).zip(committed.shifts) {
        if shift.is_some() {
            stored.push(batch);
            flushed.outcomes.push(outcomes);
        } else {
            batches.push(batch);
        }
    }
    Ok((!stored.is_empty()).then_some((stored, flushed)))
}

/// Adds the partitions for which the caches suffice to the statement. Returns each one's index in the statement.
fn include_cached(append: &mut GuardedAppend<'_>, batches: &[PartitionBatch]) -> SmallVec<Option<usize>, 4> {
    let mut included = SmallVec::with_capacity(batches.len());
    for batch in batches {
        let cached = if is_plain(batch) { append.cached(&batch.key) } else { None };
        included.push(include(append, cached, batch));
    }
    included
}

/// Whether the partitions that are not `included` need only a read, and every request has one of them. Dividing such a
/// flush would double its statements and those of its acks, and let no request finish earlier.
fn all_wait_for_a_read(append: &GuardedAppend<'_>, batches: &[PartitionBatch], included: &[Option<usize>]) -> bool {
    let each = || batches.iter().zip(included);
    let unread: Vec<&PartitionBatch> = each().filter(|(_, nth)| nth.is_none()).map(|(batch, _)| batch).collect();
    let waits = |job: &PushJob| unread.iter().flat_map(|batch| &batch.jobs).any(|other| other.held.is_same(&job.held));
    each().filter(|(_, nth)| nth.is_some()).flat_map(|(batch, _)| &batch.jobs).all(waits)
        && unread.iter().all(|batch| needs_only_a_read(append, batch))
}

fn needs_only_a_read(append: &GuardedAppend<'_>, batch: &PartitionBatch) -> bool {
    is_plain(batch) && append.is_worth_reading(&batch.key)
}

/// Reads the partitions that are not yet `included`, and adds them to the statement. Returns whether it has read them.
async fn include_read(
    store: &Store,
    append: &mut GuardedAppend<'_>,
    batches: &[PartitionBatch],
    included: &mut [Option<usize>],
) -> StoreResult<bool> {
    let unread: Vec<_> = batches.iter().zip(included).filter(|(_, nth)| nth.is_none()).collect();
    // If a transaction follows anyway, it can take the uncached partitions without a further round trip.
    if !unread.iter().all(|(batch, _)| needs_only_a_read(append, batch)) {
        return Ok(false);
    }
    let keys: Vec<_> = unread.iter().map(|(batch, _)| &batch.key).collect();
    let rows = append.read(store, &keys).await?;
    for ((batch, nth), row) in unread.into_iter().zip(rows) {
        *nth = include(append, row, batch);
    }
    Ok(true)
}

/// Whether the batch holds only first attempts of ordinary pushes, and fits into the statement.
fn is_plain(batch: &PartitionBatch) -> bool {
    batch.jobs.iter().all(|job| job.origin == Origin::Push && job.tried.is_empty())
        && batch.jobs.iter().all(|job| job.packed.staged_order != StagedOrder::Awaited)
        && GuardedAppend::can_hold(batch.jobs.iter().map(|job| &job.packed))
}

/// Tries to add one partition to the statement.
fn include(append: &mut GuardedAppend<'_>, expected: Option<LockedPartition>, batch: &PartitionBatch) -> Option<usize> {
    let expected = expected?;
    let parts: SmallVec<Part<'_>, 4> = batch.jobs.iter().map(|job| part_of(0, job)).collect();
    append.include(expected, &parts)
}

/// Adds one request's messages to the partition, skipping duplicates of other requests in the same statement.
fn add_all(partition: &mut Partition, part: &Part<'_>) -> Vec<StoredItem> {
    let item = |(index, &id)| match partition.stored(part, index) {
        Some(Stored::Itself(offset)) => StoredItem { offset, id, original: None },
        Some(Stored::Duplicate(original)) => StoredItem { offset: original.offset, id, original: Some(original.id) },
        None => {
            let (offset, id) = partition.add(part, index);
            StoredItem { offset, id, original: None }
        }
    };
    part.packed.ids.iter().enumerate().map(item).collect()
}
