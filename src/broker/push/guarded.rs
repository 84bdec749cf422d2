//! Stores pushes with a compare-and-set (the *guarded* statement), instead of locking the partitions first.
//! `messages/append/guarded.rs` explains when that is possible.

use super::flush::{Flushed, PartitionBatch, note_lost_commit, part_of};
use super::hand_over::HandOvers;
use super::job::{JobOutcome, Origin, StoredItem};
use crate::broker::ack::undelivered::LeaseReturns;
use crate::broker::concurrency::long_work;
use crate::broker::messages::append::{GuardedAppend, Part, Partition, Stored};
use crate::broker::ready::ReadyIndex;
use crate::store::messages::partitions::LockedPartition;
use crate::store::{Store, StoreError, StoreResult};

/// The size limit for pushes that are stored with one compare-and-set statement. Larger writes use a normal
/// transaction, because PostgreSQL buffers the statement's rows and spills them to disk above `work_mem`.
const BYTES_MAX: usize = 2 << 20;

/// The result of one guarded statement.
#[derive(Debug)]
pub(super) struct GuardedFlush {
    pub(super) stored: Vec<PartitionBatch>,
    pub(super) flushed: Flushed,
    /// Whether partitions were read first. If not, a failed guard may only mean that the cache was outdated.
    pub(super) has_read: bool,
}

/// Stores as many of `batches` as possible with one compare-and-set statement, and leaves the rest in `batches`.
/// Returns `None` if no statement was sent.
pub(super) async fn flush(
    store: &Store,
    ready: &ReadyIndex,
    returns: &LeaseReturns,
    mut append: GuardedAppend<'_>,
    batches: &mut Vec<PartitionBatch>,
) -> StoreResult<Option<GuardedFlush>> {
    let bytes = batches.iter().flat_map(|batch| &batch.jobs).map(|job| job.packed.body.len()).sum();
    if bytes > BYTES_MAX {
        return Ok(None);
    }
    let (included, has_read) = include_all(store, &mut append, batches).await?;
    // Send the compare-and-set statement only if it can store most of the partitions. The rest need a normal
    // transaction anyway, and adding a few partitions to that transaction costs little.
    if 2 * included.iter().flatten().count() <= batches.len() {
        return Ok(None);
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
    let committed = match append.commit(store, &hand_overs.leases()).await {
        Ok(committed) => committed,
        Err(error) => {
            if matches!(error, StoreError::OutcomeUnknown { .. }) {
                note_lost_commit(batches, &outcomes);
                hand_overs.release_in_doubt(store);
            }
            return Err(error);
        }
    };
    let landed = committed.appended.with_hand_overs(hand_overs.finish(&committed.leased));
    let (mut stored, mut flushed) = (Vec::with_capacity(batches.len()), Flushed { outcomes: Vec::new(), landed });
    for ((batch, nth), outcomes) in std::mem::take(batches).into_iter().zip(included).zip(outcomes) {
        if nth.is_some_and(|nth| committed.written.get(nth) == Some(&true)) {
            stored.push(batch);
            flushed.outcomes.push(outcomes);
        } else {
            batches.push(batch);
        }
    }
    Ok(Some(GuardedFlush { stored, flushed, has_read }))
}

/// Adds the partitions to the statement, after reading those that are not cached. Returns each one's index in the
/// statement, and whether any were read.
async fn include_all(
    store: &Store,
    append: &mut GuardedAppend<'_>,
    batches: &[PartitionBatch],
) -> StoreResult<(Vec<Option<usize>>, bool)> {
    let (mut included, mut parts) = (Vec::with_capacity(batches.len()), Vec::new());
    let (mut unread, mut needs_transaction) = (Vec::new(), false);
    for batch in batches {
        let is_plain = is_plain(batch);
        let cached = if is_plain { append.cached(&batch.key) } else { None };
        let nth = include(append, cached, batch, &mut parts);
        if nth.is_none() {
            needs_transaction |= !is_plain || !append.is_worth_reading(&batch.key);
            unread.push(&batch.key);
        }
        included.push(nth);
    }
    // If a transaction follows anyway, it can take the uncached partitions without a further round trip.
    if unread.is_empty() || needs_transaction {
        return Ok((included, false));
    }
    let mut rows = Box::pin(append.read(store, &unread)).await?.into_iter();
    for (batch, nth) in batches.iter().zip(&mut included).filter(|(_, nth)| nth.is_none()) {
        *nth = include(append, rows.next().flatten(), batch, &mut parts);
    }
    Ok((included, true))
}

/// Whether the batch holds only first attempts of ordinary pushes, and fits into the statement.
fn is_plain(batch: &PartitionBatch) -> bool {
    batch.jobs.iter().all(|job| job.origin == Origin::Push && job.tried.is_empty())
        && GuardedAppend::can_hold(batch.jobs.iter().map(|job| &job.packed))
}

/// Tries to add one partition to the statement. `parts` is a reusable buffer.
fn include<'b>(
    append: &mut GuardedAppend<'_>,
    expected: Option<LockedPartition>,
    batch: &'b PartitionBatch,
    parts: &mut Vec<Part<'b>>,
) -> Option<usize> {
    let expected = expected?;
    parts.clear();
    parts.extend(batch.jobs.iter().map(|job| part_of(0, job)));
    append.include(expected, parts)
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
