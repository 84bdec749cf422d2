//! Finds the messages that an earlier attempt has stored, after its response was lost.
//!
//! That attempt has recorded an offset for each message. If other writers came first, it has stored the message up to
//! [`SHIFT_MAX`] offsets later.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::time::Duration;

use chrono::DateTime;
use uuid::Uuid;

use super::originals::stored_ids;
use super::{Append, Original, Part};
use crate::ids::{Offset, PartitionId, TransactionHash};
use crate::store::StoreResult;
use crate::store::messages::hashes::{HashesSince, StoredHashes};
use crate::store::messages::segments::Span;
use crate::store::messages::shared::SHIFT_MAX;

/// An age greater than that of any stored message. Passing it as a query's maximum age disables that filter.
pub(super) const UNLIMITED_AGE: Duration = Duration::from_secs(10 * 365 * 86_400);
/// Limits one read to 32 MiB of hashes.
const SPANS_PER_READ: usize = 64;

impl Append<'_> {
    /// Returns the rows of hashes that start after a recorded offset, and contain the key of a retried message. Where
    /// the hashes have expired, it reads those kept for spools. It then also searches the segments, and records the
    /// messages that it finds.
    pub(super) async fn search_retried(&mut self, parts: &[Part<'_>]) -> StoreResult<Vec<StoredHashes>> {
        let retried = parts.iter().filter(|part| !part.tried.is_empty()).map(|part| part.packed);
        let by_id: HashMap<Uuid, TransactionHash> =
            retried.flat_map(|packed| packed.ids.iter().copied().zip(packed.hashes.iter().copied())).collect();
        let wanted: HashSet<TransactionHash> = by_id.values().copied().collect();
        let (spans, mut rows) = (self.retried_spans(parts), Vec::new());
        for spans in spans.chunks(SPANS_PER_READ) {
            let reads: Vec<HashesSince> = spans.iter().map(|(_, span)| rows_after_first(*span)).collect();
            let reads = self.tx.hashes_since(&reads).await?;
            for (&(nth, span), mut read) in spans.iter().zip(reads) {
                if read.earlier_at.is_none() {
                    self.search_segments(nth, Span { last: Offset(read.offsets.start.0 - 1), ..span }, &by_id).await?;
                    read.rows.extend(self.tx.spool_hashes_in(span).await?);
                }
                rows.extend(read.rows.into_iter().filter(|row| row.hashes.iter().any(|hash| wanted.contains(hash))));
            }
        }
        Ok(rows)
    }

    /// Records the retried messages in shifted `rows` whose segments, and so their ids, are deleted. The key alone could
    /// belong to another message, so the offset that the row's writer expected must match too.
    pub(super) async fn recognize_deleted(&mut self, parts: &[Part<'_>], rows: &[StoredHashes]) -> StoreResult<()> {
        let mut expected: HashMap<(PartitionId, i64, TransactionHash), (usize, Uuid)> = HashMap::new();
        for part in parts {
            let Some(partition) = self.partition(part.nth) else { continue };
            for ((at, hash), id) in part.tried.iter().zip(&part.packed.hashes).zip(&part.packed.ids) {
                expected.extend(at.map(|at| ((partition.id(), at.0, *hash), (part.nth, *id))));
            }
        }
        let shifts = self.tx.shifts_of_deleted(rows).await?;
        for (row, shift) in rows.iter().zip(shifts) {
            let Some(shift) = shift else { continue };
            for (offset, hash) in (row.base_offset.0..).zip(&row.hashes) {
                if let Some(&(nth, id)) = expected.get(&(row.partition, offset - shift, *hash))
                    && let Some(partition) = self.partition_mut(nth)
                {
                    partition.found(*hash, Original { offset: Offset(offset), id, age: row.age });
                }
            }
        }
        Ok(())
    }

    /// Logs the retried messages that were not found, if retention may have deleted every trace of them.
    pub(super) async fn warn_of_unverifiable(&mut self, parts: &[Part<'_>]) -> StoreResult<()> {
        let (mut retried, mut ids) = (Vec::new(), Vec::new());
        for part in parts {
            if let Some(partition) = self.partition(part.nth).filter(|_| !part.tried.is_empty()) {
                retried.push(part);
                ids.push(partition.id());
            }
        }
        let starts = self.tx.forgotten_below(&ids).await?;
        for (part, start) in retried.into_iter().zip(starts) {
            let Some(partition) = self.partition_mut(part.nth) else { continue };
            let start = if partition.locked().is_new { partition.locked().last_offset.next() } else { start };
            let mut doubtful = Vec::new();
            for (index, (tried, id)) in part.tried.iter().zip(&part.packed.ids).enumerate() {
                if tried.is_some_and(|at| (0..start.0).contains(&at.0)) && partition.stored(part, index).is_none() {
                    doubtful.push(id);
                }
            }
            if let Some(first_id) = doubtful.first() {
                let key = &partition.locked().key;
                tracing::warn!(
                    queue_id = key.queue.0, partition = ?key.name, messages = doubtful.len(), %first_id,
                    "messages may be stored twice: their first commit had an unknown outcome, and retention may have deleted its rows"
                );
            }
        }
        Ok(())
    }

    /// Returns the ranges in which retried messages may be stored, each with the index of its partition.
    fn retried_spans(&self, parts: &[Part<'_>]) -> Vec<(usize, Span)> {
        let tried: BTreeSet<(usize, Offset)> =
            parts.iter().flat_map(|part| part.tried.iter().flatten().map(|at| (part.nth, *at))).collect();
        let mut spans: Vec<(usize, Span)> = Vec::new();
        for (nth, first) in tried {
            let Some(partition) = self.partition(nth) else { continue };
            let last = partition.locked().last_offset.min(Offset(first.0 + SHIFT_MAX));
            match spans.last_mut() {
                _ if first <= Offset::NONE || first > last => {}
                Some((previous, span)) if *previous == nth && first.0 - span.first.0 < SHIFT_MAX => span.last = last,
                _ => spans.push((nth, Span { partition: partition.id(), first, last })),
            }
        }
        spans
    }

    async fn search_segments(
        &mut self,
        nth: usize,
        mut span: Span,
        by_id: &HashMap<Uuid, TransactionHash>,
    ) -> StoreResult<()> {
        while span.first <= span.last {
            let segments = self.tx.first_segments_in(span).await?;
            let (Some(last), Some(partition)) = (segments.last(), self.partition_mut(nth)) else { break };
            span.first = Offset(last.base_offset.0 + last.message_count as i64);
            for segment in &segments {
                for (offset, id) in (segment.base_offset.0..).map(Offset).zip(stored_ids(segment)?) {
                    if let Some(hash) = by_id.get(&id) {
                        partition.found(*hash, Original { offset, id, age: UNLIMITED_AGE });
                    }
                }
            }
        }
        Ok(())
    }
}

/// The row before these is the one that covers the span's first offset, so the result shows whether that still exists.
fn rows_after_first(span: Span) -> HashesSince {
    let span = Span { first: span.first.next(), ..span };
    HashesSince { span, since: DateTime::UNIX_EPOCH, dated_since: DateTime::UNIX_EPOCH }
}
