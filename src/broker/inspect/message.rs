//! Finds one stored message by its partition and transaction id.

use std::collections::HashSet;
use std::sync::Arc;

use chrono::{DateTime, Utc};

use super::Inspection;
use super::messages::{
    ListedMessage, MESSAGE_BYTES, MessageDetail, MessageFrame, MessageStatus, PartitionCursor, READ_COPIES,
    RESPONSE_COPIES,
};
use crate::broker::concurrency::memory::{Held, Purpose};
use crate::broker::error::{BrokerError, BrokerResult};
use crate::broker::messages::segment::Frames;
use crate::broker::staged::letters::StagedLetters;
use crate::ids::{Offset, PartitionId, QueueName, TenantId, TransactionHash};
use crate::store::dead_letters::LetterAddress;
use crate::store::inspect::messages::SegmentSummary;
use crate::store::messages::segments::{SegmentKey, SegmentRequest, Span};

/// A lookup by transaction id scans the stored hashes of transaction ids, this many rows per query.
const SEARCH_ROWS: i64 = 2_000;
/// Old segments have no transaction id hashes, so a lookup must decode them. It decodes this many at most.
const SEARCH_SEGMENTS_MAX: usize = 5_000;
const SEARCH_SEGMENTS: i64 = 50;
/// The payload bytes that a search unpacks at a time. A larger segment is read on its own.
const SEARCH_BYTES: usize = 4 << 20;

impl Inspection {
    /// Finds the newest message with this transaction id in a partition, searching backwards from the offset `at` if
    /// given. If the message is no longer in the log but was dead-lettered, the dead letter's copy is returned.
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
        let staged = StagedLetters { store: &self.store, memory: &self.memory, activity: &self.activity };
        staged.store_before_read(tenant, Some(&place.queue_name)).await;
        let address = LetterAddress::Message(partition, transaction.to_owned());
        let letter_bytes = self.store.measure_dead_letter(tenant, &address).await?.unwrap_or(0);
        let mut held = self.memory.take(Purpose::Request, RESPONSE_COPIES * letter_bytes + MESSAGE_BYTES).await?;
        let dead = self.store.letter_snapshot(tenant, partition, transaction).await?;
        let found = self.find_frame(queue.qualified_name(), partition, transaction, at, &mut held).await?;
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
    ) -> BrokerResult<Option<(Offset, Offset, DateTime<Utc>, MessageFrame)>> {
        let before = held.bytes();
        let mut reserve = async |bytes| -> BrokerResult<()> {
            *held = self.memory.cover(held.clone(), Purpose::Request, before + bytes).await?;
            Ok(())
        };
        let hash = TransactionHash::of(transaction);
        let mut below = at.map_or(i64::MAX, |at| at.0.saturating_add(1));
        loop {
            let (hits, end) = self.store.find_hash(partition, hash, below, SEARCH_ROWS).await?;
            for (base, packed) in hits {
                let nth = packed.chunks_exact(16).rposition(|chunk| chunk == hash.to_bytes());
                let Some(offset) = nth.map(|nth| Offset(base.0 + nth as i64)) else { continue };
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
        let mut seen = 0;
        while seen < SEARCH_SEGMENTS_MAX {
            let segments = self.store.segments_below(partition, below, SEARCH_SEGMENTS, SEARCH_BYTES).await?;
            let Some(last) = segments.last() else { break };
            below = last.base.0;
            seen += segments.len();
            let bytes: usize = segments.iter().map(|segment| segment.payload_bytes).sum();
            reserve((RESPONSE_COPIES + READ_COPIES) * bytes).await?;
            let keys: Vec<SegmentKey> = segments.iter().map(|segment| (partition, segment.base)).collect();
            let frames = self.store.read_frames(&keys).await?;
            for SegmentSummary { base, created_at, .. } in &segments {
                let Some(stored) = frames.get(&(partition, *base)) else { continue };
                let open = Frames::open(stored).map_err(|_| BrokerError::Failed("frame decode failed".into()))?;
                let hit = open.iter().enumerate().filter_map(|(nth, frame)| Some((nth, frame.ok()?)));
                let hit = hit.filter(|(_, frame)| frame.transaction_text() == transaction).last();
                if let Some((nth, frame)) = hit {
                    let offset = Offset(base.0 + nth as i64);
                    return Ok(Some((offset, *base, *created_at, self.message_frame(queue, &frame, true))));
                }
            }
        }
        Ok(None)
    }
}
