//! Stores pushes in one round trip with a compare-and-set (the *guarded* statement), instead of locking the partitions
//! first. `messages/append/guarded.rs` explains when that is possible.

use super::flush::{Flushed, PartitionBatch, note_lost_commit, part_of};
use super::hand_over::HandOvers;
use super::job::{JobOutcome, Origin, StoredItem};
use crate::broker::ack::undelivered::LeaseReturns;
use crate::broker::concurrency::long_work;
use crate::broker::messages::append::{GuardedAppend, Part, Partition, Stored};
use crate::broker::ready::ReadyIndex;
use crate::store::{Store, StoreError, StoreResult};

/// The size limit for pushes that are stored with one compare-and-set statement. Larger writes use a normal
/// transaction, because PostgreSQL buffers the statement's rows and spills them to disk above `work_mem`.
const BYTES_MAX: usize = 2 << 20;

/// Stores as many of `batches` as possible with one compare-and-set statement, and leaves the rest in `batches`.
/// Returns the stored batches with their results, or `None` if no statement was sent.
pub(super) async fn flush(
    store: &Store,
    ready: &ReadyIndex,
    returns: &LeaseReturns,
    mut append: GuardedAppend<'_>,
    batches: &mut Vec<PartitionBatch>,
) -> StoreResult<Option<(Vec<PartitionBatch>, Flushed)>> {
    let bytes = batches.iter().flat_map(|batch| &batch.jobs).map(|job| job.packed.body.len()).sum();
    if bytes > BYTES_MAX {
        return Ok(None);
    }
    let mut included: Vec<Option<usize>> = Vec::with_capacity(batches.len());
    let mut parts: Vec<Part<'_>> = Vec::new();
    for batch in batches.iter() {
        parts.clear();
        parts.extend(batch.jobs.iter().map(|job| part_of(0, job)));
        let is_plain = batch.jobs.iter().all(|job| job.origin == Origin::Push && job.tried.is_empty());
        included.push(is_plain.then(|| append.include(&batch.key, &parts)).flatten());
    }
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
    Ok(Some((stored, flushed)))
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
