//! Reading the log by offset: no lease, no cursor. Fetches, tails and searches come through here.

use std::collections::VecDeque;
use std::sync::Arc;

use chrono::{DateTime, Utc};

use super::Inspection;
use super::messages::{MessageFrame, MessagePlace, SHOWN_COPIES};
use crate::broker::concurrency::long_work;
use crate::broker::concurrency::memory::{Held, Purpose};
use crate::broker::error::{BrokerError, BrokerResult};
use crate::broker::messages::segment::{FrameError, Frames};
use crate::ids::{ESCAPED_MAX, Offset, QueueName, TenantId};
pub use crate::store::inspect::log::Written;
use crate::store::messages::segments::{Reading, SegmentKey, SegmentRow, Span};

/// Bytes of the segments of one read; the first comes whatever its size.
const READ_BYTES_MAX: usize = 16 << 20;
/// What a record takes beside its payload.
const RECORD_BYTES: usize = 512;
/// Messages and payload bytes of one step of a walk.
const STEP_MESSAGES: i64 = 5_000;
const STEP_BYTES: usize = 2 << 20;

/// One message of the log.
#[derive(Clone, Debug)]
pub struct Record {
    /// Its offset.
    pub offset: Offset,
    /// Offset of its segment's first message.
    pub base: Offset,
    /// Commit time.
    pub created_at: DateTime<Utc>,
    /// What it says.
    pub frame: MessageFrame,
}

impl Record {
    /// What it counts against a budget.
    pub fn weight(&self) -> usize {
        self.frame.payload.as_ref().map_or(1, Vec::len) + self.frame.headers.as_ref().map_or(0, String::len)
    }
}

/// A span to be read, up to so many payload bytes.
pub(super) struct Wanted<'a> {
    pub queue: QueueName<&'a str>,
    pub span: Span,
    pub bytes_max: usize,
}

/// The beginning of a span, and whether a budget left the rest out.
#[derive(Default)]
pub(super) struct Read {
    pub records: Vec<Record>,
    pub is_cut: bool,
}

/// What a walk has yet to read of one partition, both ends inclusive.
#[derive(Debug)]
pub(super) struct Unread {
    pub place: Arc<MessagePlace>,
    pub first: Offset,
    pub last: Offset,
}

/// Records with where they are.
pub type Placed = Vec<(Arc<MessagePlace>, Record)>;

impl Inspection {
    /// Reads spans in their order until `bytes_max` payload bytes are used up. The first record of a span comes whatever it weighs.
    /// `name_bytes`: what will be shown with every record.
    pub(super) async fn read_log(
        &self,
        wanted: &[Wanted<'_>],
        bytes_max: usize,
        name_bytes: usize,
    ) -> BrokerResult<(Vec<Read>, Held)> {
        let spans: Vec<Span> = wanted.iter().map(|wanted| wanted.span).collect();
        let mut segments = self.store.read_segments(&[Reading { spans: &spans, bytes_max: 0 }]).await?;
        let room = self.memory.answer_bytes_max(READ_BYTES_MAX);
        let mut reads = choose(wanted, &mut segments, room.min(bytes_max.saturating_mul(2).max(STEP_BYTES)));
        let chosen = || segments.iter().flatten();
        let bytes: usize = chosen().map(|segment| segment.payload_bytes).sum();
        let asked: i64 = spans.iter().map(|span| span.last.0 - span.first.0 + 1).sum();
        let records = chosen().map(|segment| segment.message_count).sum::<usize>().min(asked as usize);
        let each = RECORD_BYTES + ESCAPED_MAX * name_bytes;
        let held = self.memory.take(Purpose::Request, SHOWN_COPIES * bytes + each * (records + 1)).await?;
        let keys: Vec<SegmentKey> = chosen().map(|segment| (segment.partition, segment.base_offset)).collect();
        let stored = self.store.read_frames(&keys).await?;
        let unpack = || -> Result<(), FrameError> {
            let mut left = bytes_max;
            for ((wanted, segments), read) in wanted.iter().zip(&segments).zip(&mut reads) {
                // What retention has taken since it was measured was the oldest.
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
        wanted: &Wanted<'_>,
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

    /// One step of a walk: reads from the front of `unread`, strictly in its order, and takes off what was read.
    pub(super) async fn read_on(
        &self,
        tenant: TenantId,
        unread: &mut VecDeque<Unread>,
    ) -> BrokerResult<(Placed, Held)> {
        let (mut wanted, mut room) = (Vec::new(), STEP_MESSAGES);
        for Unread { place, first, last } in unread.iter() {
            let span = Span { partition: place.partition, first: *first, last: Offset(last.0.min(first.0 + room - 1)) };
            wanted.push(Wanted { queue: QueueName { tenant, name: &place.queue_name }, span, bytes_max: STEP_BYTES });
            room -= span.last.0 - first.0 + 1;
            if room <= 0 {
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
            placed.extend(read.records.into_iter().map(|record| (front.place.clone(), record)));
            if front.first <= front.last {
                break;
            }
            unread.pop_front();
        }
        Ok((placed, held))
    }
}

/// Keeps of each span the segments that its budget may need and that there is room for.
fn choose(wanted: &[Wanted<'_>], segments: &mut [Vec<SegmentRow>], mut room: usize) -> Vec<Read> {
    let of_span = |(wanted, segments): (&Wanted<'_>, &mut Vec<SegmentRow>)| {
        let (all, mut own) = (segments.len(), wanted.bytes_max);
        segments.retain(|segment| {
            let is_needed = own > 0 && room > 0;
            if is_needed {
                room = room.saturating_sub(segment.payload_bytes);
                // Of one that begins before the span, little may be wanted.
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
