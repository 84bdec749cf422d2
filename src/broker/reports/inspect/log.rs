//! Reads messages by offset, without a lease or cursor, for fetching, searching and following a queue live.

use std::collections::VecDeque;
use std::sync::Arc;

use chrono::{DateTime, Utc};

use super::Inspection;
use super::messages::{ListedPartition, MessageFrame, RESPONSE_COPIES};
use crate::broker::concurrency::long_work;
use crate::broker::concurrency::memory::{Held, Purpose};
use crate::broker::error::{BrokerError, BrokerResult};
use crate::broker::messages::segment::{FrameError, Frames};
use crate::ids::{ESCAPED_MAX, Offset, QueueName, TenantId};
pub use crate::store::inspect::log::WrittenFilter;
use crate::store::messages::segments::{SegmentKey, SegmentRequest, SegmentRow, Span};

/// The maximum total size of the segments that one read fetches. The first segment is fetched regardless of its size.
const READ_BYTES_MAX: usize = 16 << 20;
/// The memory reserved per record, in addition to its payload.
const RECORD_BYTES: usize = 512;
/// A search or a live view of a queue reads at most this many messages and payload bytes at a time.
const STEP_MESSAGES: i64 = 5_000;
const STEP_BYTES: usize = 2 << 20;

#[derive(Clone, Debug)]
pub struct Record {
    pub offset: Offset,
    /// Offset of its segment's first message.
    pub base: Offset,
    pub created_at: DateTime<Utc>,
    pub frame: MessageFrame,
}

impl Record {
    /// The bytes that this record counts against a size limit.
    pub fn weight(&self) -> usize {
        self.frame.payload.as_ref().map_or(1, Vec::len) + self.frame.headers.as_ref().map_or(0, String::len)
    }
}

/// A range of offsets to read, with a limit on its payload bytes.
pub(super) struct SpanRequest<'a> {
    pub queue: QueueName<&'a str>,
    pub span: Span,
    pub bytes_max: usize,
}

/// The records read from the start of an offset range. `is_cut` is set if a byte limit stopped the read early.
#[derive(Default)]
pub(super) struct Read {
    pub records: Vec<Record>,
    pub is_cut: bool,
}

/// The offsets of one partition that a scan has yet to read. Both bounds are inclusive.
#[derive(Debug)]
pub(super) struct Unread {
    pub place: Arc<ListedPartition>,
    pub first: Offset,
    pub last: Offset,
}

pub type LocatedRecords = Vec<(Arc<ListedPartition>, Record)>;

impl Inspection {
    /// Reads the offset ranges in order, up to `bytes_max` payload bytes. The first record of a range may exceed that
    /// limit.
    ///
    /// `name_bytes` is the size of the names that the response repeats in every record. Memory is reserved for them
    /// too.
    pub(super) async fn read_log(
        &self,
        wanted: &[SpanRequest<'_>],
        bytes_max: usize,
        name_bytes: usize,
    ) -> BrokerResult<(Vec<Read>, Held)> {
        let spans: Vec<Span> = wanted.iter().map(|wanted| wanted.span).collect();
        let mut segments = self.store.read_segments(&[SegmentRequest { spans: &spans, bytes_max: 0 }]).await?;
        let budget = self.memory.response_bytes_max(READ_BYTES_MAX);
        let mut reads = choose(wanted, &mut segments, budget.min(bytes_max.saturating_mul(2).max(STEP_BYTES)));
        let chosen = || segments.iter().flatten();
        let bytes: usize = chosen().map(|segment| segment.payload_bytes).sum();
        let asked: i64 = spans.iter().map(|span| span.last.0 - span.first.0 + 1).sum();
        let records = chosen().map(|segment| segment.message_count).sum::<usize>().min(asked as usize);
        let each = RECORD_BYTES + ESCAPED_MAX * name_bytes;
        let held = self.memory.take(Purpose::Request, RESPONSE_COPIES * bytes + each * (records + 1)).await?;
        let keys: Vec<SegmentKey> = chosen().map(|segment| (segment.partition, segment.base_offset)).collect();
        let stored = self.store.read_frames(&keys).await?;
        let unpack = || -> Result<(), FrameError> {
            let mut left = bytes_max;
            for ((wanted, segments), read) in wanted.iter().zip(&segments).zip(&mut reads) {
                // Skip segments that retention deleted since their sizes were queried above. Retention deletes the
                // oldest first, so this leaves no gap.
                let there = segments.iter().filter_map(|s| Some((s, stored.get(&(s.partition, s.base_offset))?)));
                self.unpack(wanted, there, read, &mut left)?;
            }
            Ok(())
        };
        long_work::on_bytes(bytes, unpack)
            .map_err(|error| BrokerError::Failed(format!("frame decode failed: {error}")))?;
        Ok((reads, held))
    }

    fn unpack<'a>(
        &self,
        wanted: &SpanRequest<'_>,
        segments: impl Iterator<Item = (&'a SegmentRow, &'a Vec<u8>)>,
        read: &mut Read,
        left: &mut usize,
    ) -> Result<(), FrameError> {
        let mut own = wanted.bytes_max.min(*left);
        for (&SegmentRow { base_offset: base, created_at, .. }, stored) in segments {
            let frames = Frames::open(stored)?;
            for (offset, frame) in (base.0..=wanted.span.last.0).map(Offset).zip(frames.iter()) {
                let frame = frame?;
                if offset < wanted.span.first {
                    continue;
                }
                let record = Record { offset, base, created_at, frame: self.message_frame(wanted.queue, &frame, true) };
                if own == 0 || (record.weight() > own && !read.records.is_empty()) {
                    read.is_cut = true;
                    return Ok(());
                }
                own = own.saturating_sub(record.weight());
                *left = left.saturating_sub(record.weight());
                read.records.push(record);
            }
        }
        Ok(())
    }

    /// Reads the next batch of messages from the offset ranges in `unread`, in order, and advances those ranges.
    pub(super) async fn read_next(
        &self,
        tenant: TenantId,
        unread: &mut VecDeque<Unread>,
    ) -> BrokerResult<(LocatedRecords, Held)> {
        let (mut wanted, mut budget) = (Vec::new(), STEP_MESSAGES);
        for Unread { place, first, last } in unread.iter() {
            let span =
                Span { partition: place.partition, first: *first, last: Offset(last.0.min(first.0 + budget - 1)) };
            let queue = QueueName { tenant, name: place.queue_name.as_str() };
            wanted.push(SpanRequest { queue, span, bytes_max: STEP_BYTES });
            budget -= span.last.0 - first.0 + 1;
            if budget <= 0 {
                break;
            }
        }
        let names = unread.iter().take(wanted.len()).map(|unread| unread.place.partition_name.len());
        let (reads, held) = self.read_log(&wanted, STEP_BYTES, names.max().unwrap_or(0)).await?;
        let ends: Vec<Offset> = wanted.iter().map(|wanted| wanted.span.last).collect();
        let mut placed = Vec::new();
        for (read, end) in reads.into_iter().zip(ends) {
            let Some(front) = unread.front_mut() else { break };
            let reached = if read.is_cut { read.records.last().map(|record| record.offset) } else { Some(end) };
            front.first = reached.map_or(front.first, |reached| Offset(reached.0 + 1));
            let kept = read.records.into_iter().filter(|record| !record.frame.is_removed());
            placed.extend(kept.map(|record| (front.place.clone(), record)));
            if front.first <= front.last {
                break;
            }
            unread.pop_front();
        }
        Ok((placed, held))
    }
}

/// Trims `segments` to those that must be read, given each request's byte limit and the overall byte `budget`.
fn choose(wanted: &[SpanRequest<'_>], segments: &mut [Vec<SegmentRow>], mut budget: usize) -> Vec<Read> {
    let of_span = |(wanted, segments): (&SpanRequest<'_>, &mut Vec<SegmentRow>)| {
        let (all, mut own) = (segments.len(), wanted.bytes_max);
        segments.retain(|segment| {
            let is_needed = own > 0 && budget > 0;
            if is_needed {
                budget = budget.saturating_sub(segment.payload_bytes);
                // A segment that starts before the requested range may consist mostly of unwanted messages. It
                // therefore counts only against the overall budget, and not against the range's own limit.
                if segment.base_offset >= wanted.span.first {
                    own = own.saturating_sub(segment.payload_bytes);
                }
            }
            is_needed
        });
        Read { records: Vec::new(), is_cut: segments.len() < all }
    };
    wanted.iter().zip(segments).map(of_span).collect()
}
