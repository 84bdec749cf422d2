//! Finds the messages that an ack names, by paging through the partition's stored transaction id hashes without locks.
//!
//! Hashes are purged once they are too old for deduplication. For older offsets, the search reads the ids from the
//! messages themselves, so that a consumer that lags or has seeked backwards can still acknowledge them.

use std::sync::Arc;

use tokio::sync::Semaphore;

use super::offsets::StoredIds;
use super::resolver::{Resolver, TornRow, Window};
use crate::broker::ack::statements::Statements;
use crate::broker::ack::statements::requests::{HashesOf, SegmentsOf};
use crate::broker::concurrency::lock_timeout::with_lock_timeout;
use crate::broker::concurrency::memory::{Memory, Purpose};
use crate::broker::messages::segment::Frames;
use crate::ids::{Offset, PartitionId, TransactionHash};
use crate::store::cursors::acks::settlements::{
    CursorRow, HashRow, OPEN_PAGE_OFFSETS, PAGE_OFFSETS_MAX, SpanRead, torn_hashes,
};
use crate::store::error::corrupt;
use crate::store::messages::segments::{SegmentRow, Span};
use crate::store::{Store, StoreError, StoreResult};

/// How many long (multi-page) searches for transaction ids a broker runs concurrently. An ack of an id that was never
/// pushed causes such a search, so this limits the load from those acks.
const DEEP_SEARCHES_MAX: usize = 2;
/// The most ranges in which one ack looks up the ids at its offsets. The largest batch needs ten.
const LOOKUPS_MAX: usize = 32;
/// The most payload bytes that one query reads when transaction ids must be taken from the messages themselves.
const MESSAGES_BYTES_MAX: usize = 4 << 20;
/// A scanned payload is in memory twice: compressed and decompressed.
const COPIES: usize = 2;

/// Whether a scan of stored messages stops after one query or reads its whole range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Reads {
    One,
    All,
}

/// Finds messages by the hash of their transaction id. Clones share one concurrency limit for long searches.
#[derive(Clone, Debug)]
pub struct Search {
    store: Store,
    statements: Arc<Statements>,
    memory: Memory,
    deep: Arc<Semaphore>,
}

impl Search {
    pub fn new(store: Store, statements: Arc<Statements>, memory: Memory) -> Search {
        Search { store, statements, memory, deep: Arc::new(Semaphore::new(DEEP_SEARCHES_MAX)) }
    }

    /// Reads the ids that `stored` lacks, from the stored hashes or else from the messages.
    pub async fn look_up(&self, stored: &mut StoredIds, partition: PartitionId) -> StoreResult<()> {
        let unknown = |stored: &StoredIds, first: i64, end: i64| {
            let mut offsets = stored.unknown_from(first).take_while(|offset| *offset < end);
            offsets.next().map(|first| (first, offsets.last().unwrap_or(first)))
        };
        let (mut next, mut _permit) = (0, None);
        for nth in 0..LOOKUPS_MAX {
            let Some(start) = stored.unknown_from(next).next() else { break };
            next = start.saturating_add(OPEN_PAGE_OFFSETS);
            if nth == 1 {
                _permit = with_lock_timeout(self.deep.acquire()).await?.ok();
            }
            if let Some((first, last)) = unknown(stored, start, next) {
                let span = Span { partition, first: Offset(first), last: Offset(last) };
                stored.fill(&self.statements.hashes.call(HashesOf(span)).await?);
            }
            if let Some(purged) = unknown(stored, start, next) {
                let fill = |rows: &[HashRow]| {
                    stored.fill(rows);
                    Ok(())
                };
                self.read_messages(partition, purged, Reads::All, fill).await?;
            }
        }
        Ok(())
    }

    /// Searches for the acked transaction ids after the cursor. If an id matches only a message that was never
    /// delivered, this also searches before the cursor. The client may be repeating its ack of an older message with
    /// the same id.
    pub async fn search_span(
        &self,
        resolver: &mut Resolver,
        partition: PartitionId,
        read: &SpanRead,
    ) -> StoreResult<()> {
        self.search_above(resolver, partition, read).await?;
        if resolver.has_undelivered() {
            self.search_below(resolver, partition, &read.row).await?;
        }
        if resolver.has_undelivered() {
            self.search_purged_below(resolver, partition, &read.row).await?;
        }
        Ok(())
    }

    /// Searches for the acked transaction ids both before and after the cursor. A transaction that both acks and pushes
    /// needs this. Otherwise a repeated ack of an old message could match a newly pushed message with the same id.
    pub async fn search_everywhere(
        &self,
        resolver: &mut Resolver,
        partition: PartitionId,
        read: &SpanRead,
    ) -> StoreResult<()> {
        self.search_above(resolver, partition, read).await?;
        self.search_below(resolver, partition, &read.row).await?;
        if resolver.needs_below() && !read.row.leased() {
            self.search_purged_below(resolver, partition, &read.row).await?;
        }
        Ok(())
    }

    /// Searches the leased messages for the acked transaction ids. If there is no live lease, it searches all messages
    /// after the cursor.
    async fn search_above(&self, resolver: &mut Resolver, partition: PartitionId, read: &SpanRead) -> StoreResult<()> {
        if !resolver.has_ids() {
            return Ok(());
        }
        let (row, from) = (&read.row, read.from.0);
        let open = Window::Open { delivered_to: row.delivered_to };
        let span_end = row.batch_end.map(|end| end.0).filter(|end| *end >= from);
        let (window, first_end) = match span_end {
            Some(end) => (Window::Leased, end.min(read.read_to.0)),
            None if row.leased() => return Ok(()),
            None => (open, read.read_to.0),
        };
        let (delivered_to, purged_to) = (row.delivered_to.0, row.txns_start.0 - 1);
        self.scan_messages(resolver, partition, (from, delivered_to.min(purged_to)), window, Reads::All).await?;
        if !row.leased() && !resolver.complete() {
            let first = from.max(delivered_to + 1);
            let undelivered = (first, purged_to.min(first + OPEN_PAGE_OFFSETS - 1));
            self.scan_messages(resolver, partition, undelivered, open, Reads::One).await?;
        }
        scan(resolver, partition, &read.hashes, (from, first_end), window)?;
        let mut next = first_end + 1;
        if let Some(end) = span_end {
            while next <= end {
                next = self.page(resolver, partition, (next, end.min(next + PAGE_OFFSETS_MAX - 1)), window).await?;
            }
        }
        if row.leased() {
            return Ok(());
        }
        next = next.max(row.txns_start.0);
        let mut size = OPEN_PAGE_OFFSETS;
        let mut permit = None;
        while !resolver.complete() && next <= row.last_offset.0 {
            if permit.is_none() && size > OPEN_PAGE_OFFSETS {
                permit = with_lock_timeout(self.deep.acquire()).await?.ok();
            }
            next = self.page(resolver, partition, (next, next + size - 1), open).await?;
            size = (size * 4).min(PAGE_OFFSETS_MAX);
        }
        Ok(())
    }

    /// Searches for the acked transaction ids at and before the cursor, in messages that are too old to have stored id
    /// hashes. It goes back at most [`PAGE_OFFSETS_MAX`] offsets, because a partition can hold any number of them.
    async fn search_purged_below(
        &self,
        resolver: &mut Resolver,
        partition: PartitionId,
        row: &CursorRow,
    ) -> StoreResult<()> {
        let from = row.log_start.0.max(row.committed.0 - PAGE_OFFSETS_MAX + 1);
        let to = row.committed.0.min(row.txns_start.0 - 1);
        if from > to {
            return Ok(());
        }
        let _permit = with_lock_timeout(self.deep.acquire()).await?.ok();
        self.scan_messages(resolver, partition, (from, to), Window::PurgedBelow, Reads::All).await
    }

    /// Looks for the acked ids in the stored id hashes of the offsets `from..=to`. Returns the next offset to search.
    async fn page(
        &self,
        resolver: &mut Resolver,
        partition: PartitionId,
        (from, to): (i64, i64),
        window: Window,
    ) -> StoreResult<i64> {
        let rows =
            self.statements.hashes.call(HashesOf(Span { partition, first: Offset(from), last: Offset(to) })).await?;
        scan(resolver, partition, &rows, (from, to), window)?;
        Ok(to + 1)
    }

    /// Looks for the acked ids in the messages themselves. This is for offsets too old to have stored id hashes.
    async fn scan_messages(
        &self,
        resolver: &mut Resolver,
        partition: PartitionId,
        range: (i64, i64),
        window: Window,
        reads: Reads,
    ) -> StoreResult<()> {
        self.read_messages(partition, range, reads, |rows| scan(resolver, partition, rows, range, window)).await
    }

    /// Passes the id hashes of the messages at the offsets `from..=to` to `visit`, in whole segments.
    async fn read_messages(
        &self,
        partition: PartitionId,
        (from, to): (i64, i64),
        reads: Reads,
        mut visit: impl FnMut(&[HashRow]) -> StoreResult<()>,
    ) -> StoreResult<()> {
        if from > to {
            return Ok(());
        }
        // Report exhausted memory like a connection error, so that the client can retry the ack.
        let full = |_| StoreError::no_response("searching messages");
        let mut held = self.memory.take(Purpose::Ack, COPIES * MESSAGES_BYTES_MAX).await.map_err(full)?;
        let mut next = from;
        while next <= to {
            let span = Span { partition, first: Offset(next), last: Offset(to) };
            let mut read = self.statements.segments.call(SegmentsOf { span, bytes_max: MESSAGES_BYTES_MAX }).await?;
            // The query omits the data of a segment larger than `MESSAGES_BYTES_MAX`. Reserve memory for it, then read
            // it.
            if let Some(first) = read.first_mut().filter(|first| first.frames.is_empty()) {
                held = self.memory.cover(held, Purpose::Ack, COPIES * first.payload_bytes).await.map_err(full)?;
                let key = (first.partition, first.base_offset);
                first.frames = Box::pin(self.store.read_frames(&[key])).await?.remove(&key).unwrap_or_default();
            }
            let whole = read.iter().take_while(|segment| !segment.frames.is_empty());
            let rows: Vec<HashRow> = whole.map(hashes_of).collect::<StoreResult<_>>()?;
            visit(&rows)?;
            match rows.last() {
                Some(row) if reads == Reads::All => next = row.last().0 + 1,
                _ => break,
            }
        }
        Ok(())
    }

    /// Searches backwards from the cursor for the acked transaction ids that have not been found yet. It stops at the
    /// oldest stored id hash.
    pub async fn search_below(
        &self,
        resolver: &mut Resolver,
        partition: PartitionId,
        row: &CursorRow,
    ) -> StoreResult<()> {
        let floor = row.txns_start.0.max(0);
        let (mut to, mut size) = (row.committed.0, OPEN_PAGE_OFFSETS);
        let mut permit = None;
        while resolver.needs_below() && to >= floor {
            if permit.is_none() && size > OPEN_PAGE_OFFSETS {
                permit = with_lock_timeout(self.deep.acquire()).await?.ok();
            }
            let from = (to - size + 1).max(floor);
            let rows = self
                .statements
                .hashes
                .call(HashesOf(Span { partition, first: Offset(from), last: Offset(to) }))
                .await?;
            scan(resolver, partition, &rows, (floor, to), Window::Below)?;
            to = rows.first().map_or(from, |row| from.min(row.base.0)) - 1;
            size = (size * 4).min(PAGE_OFFSETS_MAX);
        }
        Ok(())
    }
}

/// Computes the transaction id hashes of a segment's messages, for use when the stored hashes have been purged.
fn hashes_of(segment: &SegmentRow) -> StoreResult<HashRow> {
    let damaged = |error| corrupt("log_segments", format!("{}/{}: {error}", segment.partition, segment.base_offset));
    let frames = Frames::open(&segment.frames).map_err(damaged)?;
    let mut packed = Vec::with_capacity(segment.message_count * TransactionHash::BYTES);
    for frame in frames.iter() {
        packed.extend(frame.map_err(damaged)?.transaction_hash().to_bytes());
    }
    Ok(HashRow { base: segment.base_offset, packed })
}

/// Looks for the acked ids in `rows` of transaction id hashes, within the offsets `from..=to`.
pub fn scan(
    resolver: &mut Resolver,
    partition: PartitionId,
    rows: &[HashRow],
    (from, to): (i64, i64),
    window: Window,
) -> StoreResult<()> {
    for row in rows {
        resolver.scan(row, from..=to, window).map_err(|TornRow { base }| torn_hashes(partition, base))?;
    }
    Ok(())
}
