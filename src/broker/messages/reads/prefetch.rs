//! The memory and the cache lookups for messages that a claim returns itself (`store/cursors/claims/prefetch.rs`).
//!
//! Prefetching never waits for memory. Whatever it leaves out is read by a separate statement.

use super::{COPIES, DELIVERY_BYTES_MAX, MESSAGE_BYTES, Reads, Segments, messages_of, unpack};
use crate::broker::concurrency::long_work;
use crate::broker::concurrency::memory::{Held, Purpose};
use crate::broker::messages::meter::meter;
use crate::ids::PartitionId;
use crate::store::cursors::claims::prefetch::{BYTES_PER_MESSAGE, BYTES_PER_RANGE, Prefetched};
use crate::store::messages::segments::Span;

/// A claim that would have to reserve memory for more payload than this returns no messages.
const STATEMENT_BYTES_MAX: usize = 16 << 20;

/// What a claim needs in order to return messages. Keep it until the statement has ended.
#[derive(Debug)]
pub struct PrefetchPlan {
    cached: Vec<Span>,
    _held: Held,
}

impl PrefetchPlan {
    pub fn cached(&self) -> &[Span] {
        &self.cached
    }
}

impl Reads {
    /// Prepares a claim that leases at most this many ranges and messages from `partitions`.
    pub fn plan_prefetch(
        &self,
        partitions: impl Iterator<Item = PartitionId>,
        ranges: i64,
        messages: i64,
    ) -> Option<PrefetchPlan> {
        let bytes =
            usize::try_from(ranges).ok()? * BYTES_PER_RANGE + usize::try_from(messages).ok()? * BYTES_PER_MESSAGE;
        if bytes > STATEMENT_BYTES_MAX.min(self.bytes_max()) {
            return None;
        }
        let held = self.memory.try_take(Purpose::Request, COPIES * bytes)?;
        Some(PrefetchPlan { cached: partitions.filter_map(|id| self.cache.newest_span(id)).collect(), _held: held })
    }

    /// Like [`Reads::read`], if the cache and `prefetched` have all segments. `prefetched` has one element per span.
    pub fn read_prefetched(&self, spans: &[Span], prefetched: &[Prefetched]) -> Option<Segments> {
        let rows: Vec<_> = spans.iter().zip(prefetched).map(|(span, packed)| packed.covering(*span)).collect();
        let bytes = COPIES * rows.iter().flatten().flatten().map(|row| row.payload_bytes).sum::<usize>();
        let held =
            self.memory.try_take(Purpose::Request, bytes + bytes / COPIES + messages_of(spans) * MESSAGE_BYTES)?;
        let (read, mut by_span) = (rows.iter().flatten().count(), Vec::with_capacity(spans.len()));
        for (span, rows) in spans.iter().zip(rows) {
            by_span.push(match rows {
                Some(rows) => long_work::on_bytes(bytes, || unpack(rows)).ok()?,
                None => self.cache.find(*span, DELIVERY_BYTES_MAX)?,
            });
        }
        meter().spans_read_from_database.increment(read as u64);
        meter().spans_read_from_memory.increment((spans.len() - read) as u64);
        Some(Segments { by_span, held: Some(held), bytes })
    }
}
