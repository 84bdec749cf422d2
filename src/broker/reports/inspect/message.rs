//! Finds one stored message by its partition and transaction id.

use std::collections::HashSet;
use std::sync::Arc;

use chrono::{DateTime, Utc};
use uuid::Uuid;

use super::Inspection;
use super::messages::{
    ListedMessage, MESSAGE_BYTES, MessageDetail, MessageFrame, MessageStatus, PartitionCursor, READ_COPIES,
    RESPONSE_COPIES,
};
use crate::broker::concurrency::memory::{Held, Purpose};
use crate::broker::error::{BrokerError, BrokerResult};
use crate::broker::messages::encryption::is_envelope;
use crate::broker::messages::segment::{Frames, PLAIN_PREFIX};
use crate::broker::staged::letters::StagedLetters;
use crate::ids::{Offset, PartitionId, QueueName, TenantId, TransactionHash};
use crate::store::database::row_meter;
use crate::store::dead_letters::LetterAddress;
use crate::store::dead_letters::reasons;
use crate::store::inspect::messages::SegmentSummary;
use crate::store::messages::segments::{SegmentKey, SegmentRequest, Span};

/// A lookup by transaction id scans the stored hashes of transaction ids, this many rows per query.
const SEARCH_ROWS: i64 = 2_000;
/// Old segments have no transaction id hashes, so a lookup must decode those that PostgreSQL cannot rule out. It lists
/// at most this many pages of 5,000 segments.
const SEARCH_PAGES_MAX: usize = 40;
/// A lookup lists no further page once it has decoded this many bytes.
const DECODED_BYTES_MAX: usize = 128 << 20;
/// The segments and payload bytes that a search unpacks at a time. A larger segment is read on its own.
const READ_SEGMENTS_MAX: usize = 250;
const READ_BYTES_MAX: usize = 4 << 20;
const GAVE_UP: &str = "the search gave up, because the partition has too many messages that are older than its \
    deduplication window; the message may be among the oldest";

/// A message's offset, the first offset and commit time of its segment, and its contents.
type FoundFrame = (Offset, Offset, DateTime<Utc>, MessageFrame);

/// Splits segments into the groups that a search reads together.
pub(in crate::broker) fn in_reads(mut rest: &[SegmentSummary]) -> impl Iterator<Item = &[SegmentSummary]> {
    std::iter::from_fn(move || {
        let mut bytes = 0;
        let fitting = rest.iter().take(READ_SEGMENTS_MAX).take_while(|segment| {
            bytes += segment.payload_bytes;
            bytes <= READ_BYTES_MAX
        });
        let (read, later) = rest.split_at_checked(fitting.count().max(1))?;
        rest = later;
        Some(read)
    })
}

impl Inspection {
    /// Finds the newest message with this transaction id in a partition, searching backwards from the offset `at` if
    /// given. If the message is no longer in the log but was dead-lettered, the dead letter's copy is returned.
    /// Otherwise a search that gives up fails with [`BrokerError::SearchIncomplete`].
    pub async fn message(
        &self,
        tenant: TenantId,
        partition: &str,
        transaction: &str,
        at: Option<Offset>,
    ) -> BrokerResult<Option<MessageDetail>> {
        let partition = partition.parse().ok().and_then(|wire| self.ids().partition_of(wire));
        let Some(partition) = partition.filter(|_| !transaction.contains('\0')) else { return Ok(None) };
        let _permit = self.scan_permit().await?;
        let Some(place) = self.store.listed_partition(tenant, partition).await? else { return Ok(None) };
        let Some(queue) = self.find(QueueName { tenant, name: &place.queue_name }).await? else { return Ok(None) };
        let staged = StagedLetters {
            store: &self.store,
            encryption: &self.encryption,
            memory: &self.memory,
            activity: &self.activity,
        };
        staged.store_before_read(tenant, Some(&place.queue_name)).await;
        let address = LetterAddress::Message(partition, transaction.to_owned());
        let letter_bytes = self.store.measure_dead_letter(tenant, &address).await?.unwrap_or(0);
        let mut held = self.memory.take(Purpose::Request, RESPONSE_COPIES * letter_bytes + MESSAGE_BYTES).await?;
        let mut dead = self.store.letter_snapshot(tenant, partition, transaction).await?;
        dead.iter_mut().for_each(|letter| reasons::open(&self.encryption, tenant, &mut letter.reason));
        let found = match self.find_frame(queue.qualified_name(), partition, transaction, at, &mut held).await {
            Err(BrokerError::SearchIncomplete(_)) if dead.is_some() => None,
            found => found?,
        };
        let found = found.filter(|(.., frame)| !frame.is_removed());
        let offset = found.as_ref().map(|(offset, ..)| *offset);
        let cursors: Arc<[PartitionCursor]> =
            self.store.partition_cursors(&[partition], Some(offset.as_slice())).await?.into();
        let place = Arc::new(place);
        let detail = |offset, base, created_at, is_dead, frame| ListedMessage {
            place,
            offset,
            base,
            hash: TransactionHash::of(transaction).to_bytes(),
            created_at,
            status: MessageStatus::of(offset, is_dead, &cursors, true),
            queue_status: MessageStatus::of(offset, is_dead, &cursors, false),
            cursors: cursors.clone(),
            frame,
        };
        if let Some((offset, base, created_at, frame)) = found {
            let is_dead = !self.store.dead_offsets(&[(partition, offset, offset)]).await?.is_empty();
            let dead = dead.filter(|_| is_dead).map(|letter| (letter.retry_count, letter.reason));
            let message = detail(offset, base, created_at, is_dead, Some(frame));
            return Ok(Some(MessageDetail { message, queue, dead, held }));
        }
        let Some(letter) = dead else { return Ok(None) };
        let opened = self.encryption.open_if(letter.is_encrypted, queue.qualified_name(), &letter.payload);
        let frame = MessageFrame {
            id: letter.message_id,
            transaction_id: transaction.to_owned(),
            trace_id: None,
            producer_sub: None,
            is_encrypted: opened.is_some(),
            is_undecryptable: opened.is_none() && letter.is_encrypted && is_envelope(&letter.payload),
            payload: Some(opened.unwrap_or(letter.payload)).filter(|payload| !payload.is_empty()),
            headers: letter.headers,
        };
        let offset = Offset(letter.log_offset);
        let message = detail(offset, offset, letter.message_created_at, true, Some(frame));
        Ok(Some(MessageDetail { message, queue, dead: Some((letter.retry_count, letter.reason)), held }))
    }

    /// Finds the newest message with this transaction id. It checks the stored hashes of transaction ids first, and
    /// then decodes older segments, whose hashes have expired.
    async fn find_frame(
        &self,
        queue: QueueName<&str>,
        partition: PartitionId,
        transaction: &str,
        at: Option<Offset>,
        held: &mut Held,
    ) -> BrokerResult<Option<FoundFrame>> {
        let before = held.bytes();
        let mut reserve = async |bytes| -> BrokerResult<()> {
            *held = self.memory.cover(held.clone(), Purpose::Request, before + bytes).await?;
            Ok(())
        };
        let hash = TransactionHash::of(transaction);
        let until = at.map_or(i64::MAX, |at| at.0.saturating_add(1));
        let mut below = until;
        loop {
            let (hits, end) = self.store.find_hash(partition, hash, below, SEARCH_ROWS).await?;
            for (base, packed) in hits {
                let same = (base.0..until).zip(packed.as_chunks().0).filter(|(_, chunk)| **chunk == hash.to_bytes());
                let Some(offset) = same.last().map(|(offset, _)| Offset(offset)) else { continue };
                let wanted = SegmentRequest { spans: &[Span { partition, first: offset, last: offset }], bytes_max: 0 };
                let Some(segment) = self.store.read_segments(&[wanted]).await?.into_iter().flatten().next() else {
                    return Ok(None);
                };
                reserve((RESPONSE_COPIES + READ_COPIES) * segment.payload_bytes).await?;
                let frame = self.frames_at(queue, partition, &HashSet::from([offset]), &mut { usize::MAX }).await?;
                let frame = frame.into_values().next();
                return Ok(frame.map(|frame| (offset, segment.base_offset, segment.created_at, frame)));
            }
            match end {
                Some(end) => below = end,
                None => break,
            }
        }
        // A transaction id that the broker has generated is stored as the message's binary id.
        let (text, uuid) = (transaction.as_bytes(), Uuid::try_parse(transaction).ok());
        let forms = [text, uuid.as_ref().map_or(text, |uuid| uuid.as_bytes().as_slice())];
        let (mut pages, mut decoded) = (0, 0);
        loop {
            let span = Span { partition, first: Offset(0), last: Offset(below.saturating_sub(1)) };
            // The request could otherwise wait for memory that it holds itself.
            let listed = row_meter::unmetered(self.store.search_segments(span, &PLAIN_PREFIX, forms, &[hash])).await?;
            let Some(oldest) = listed.last() else { return Ok(None) };
            if pages == SEARCH_PAGES_MAX || decoded > DECODED_BYTES_MAX {
                return Err(BrokerError::SearchIncomplete(GAVE_UP));
            }
            (pages, below) = (pages + 1, oldest.segment.base.0);
            let page: Vec<SegmentSummary> = listed.into_iter().map(|candidate| candidate.segment).collect();
            for segments in in_reads(&page) {
                let bytes: usize = segments.iter().map(|segment| segment.payload_bytes).sum();
                reserve((RESPONSE_COPIES + READ_COPIES) * bytes).await?;
                decoded += bytes;
                if let Some(found) = self.find_in_segments(queue, partition, segments, transaction, until).await? {
                    return Ok(Some(found));
                }
            }
        }
    }

    /// Finds the newest message with this transaction id before the offset `until`. `segments` are sorted newest first.
    async fn find_in_segments(
        &self,
        queue: QueueName<&str>,
        partition: PartitionId,
        segments: &[SegmentSummary],
        transaction: &str,
        until: i64,
    ) -> BrokerResult<Option<FoundFrame>> {
        let keys: Vec<SegmentKey> = segments.iter().map(|segment| (partition, segment.base)).collect();
        let frames = self.store.read_frames(&keys).await?;
        for SegmentSummary { base, created_at, .. } in segments {
            let Some(stored) = frames.get(&(partition, *base)) else { continue };
            let open = Frames::open(stored).map_err(|_| BrokerError::Failed("frame decode failed".into()))?;
            let messages = (base.0..until).zip(open.iter().map_while(Result::ok));
            if let Some((offset, frame)) = messages.filter(|(_, frame)| frame.transaction_text() == transaction).last()
            {
                return Ok(Some((Offset(offset), *base, *created_at, self.message_frame(queue, &frame, true))));
            }
        }
        Ok(None)
    }
}
