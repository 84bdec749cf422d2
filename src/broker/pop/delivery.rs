//! Extracts a pop's messages from their segments, and stops at the size limit of a pop response.

use chrono::{DateTime, Utc};
use smallvec::SmallVec;

use super::span::ClaimedSpan;
use crate::broker::error::{BrokerError, BrokerResult};
use crate::broker::messages::cache::OpenSegment;
use crate::broker::messages::encryption::Encryption;
use crate::broker::messages::headers;
use crate::broker::messages::segment::{Frame, Frames};
use crate::ids::{LeaseId, Offset, PartitionId, TransactionHash, escaped_len};
use crate::store::cursors::claims::setbacks::Setbacks;
use crate::store::messages::segments::Span;

/// The estimated JSON overhead of one message in a response, excluding its payload and its partition and group names.
const MESSAGE_BYTES: usize = 400;

/// The delivered messages of one segment.
#[derive(Debug)]
pub struct Run {
    frames: Frames,
    base_offset: Offset,
    skip: usize,
    take: usize,
    /// The indexes in the segment of the messages to omit, in ascending order.
    hidden: Vec<usize>,
    /// The commit time of the segment.
    pub created_at: DateTime<Utc>,
}

impl Run {
    /// The messages in offset order.
    pub fn messages(&self) -> impl Iterator<Item = Frame<'_>> {
        // `read_run` has already decoded these messages successfully, so `filter_map` discards no error.
        let spanned = self.frames.iter().filter_map(Result::ok).enumerate().skip(self.skip).take(self.take);
        spanned.filter(|(index, _)| self.hidden.binary_search(index).is_err()).map(|(_, frame)| frame)
    }

    /// The offsets of [`Run::messages`].
    pub fn offsets(&self) -> impl Iterator<Item = Offset> {
        let shown = (self.skip..self.skip + self.take).filter(|index| self.hidden.binary_search(index).is_err());
        shown.map(|index| Offset(self.base_offset.0 + index as i64))
    }
}

/// The messages that a pop delivers from one partition.
#[derive(Debug)]
pub struct Delivered {
    pub span: ClaimedSpan,
    /// The messages, grouped by segment.
    pub runs: SmallVec<Run, 1>,
    /// The hashes of the messages' transaction ids, in offset order.
    pub hashes: Vec<TransactionHash>,
    /// The last delivered offset, or `None` if no message is delivered.
    pub end: Option<Offset>,
    /// The total size of the messages' payloads, headers and ids, in bytes.
    pub bytes: usize,
    /// The offset right after the delivered messages, if the message there is hidden from the consumer group.
    pub skipped: Option<Offset>,
    /// Whether the delivery ends because this broker cannot decrypt the next message.
    pub is_before_undecryptable: bool,
    /// Whether the delivery ends because the next message would exceed the response's size limit.
    is_before_size_limit: bool,
    /// Whether the group uses conflation, and its one message is a replay. Such a message may be superseded.
    pub is_conflated_replay: bool,
    /// Set for a redelivery to a pop with `details=true`.
    pub setbacks: Option<Box<Setbacks>>,
    /// The ascending offsets of the messages with the header `queen-wait`, each with its `deadLettersBefore` (`waiting.rs`).
    pub follow_ups: Vec<(Offset, i32)>,
    /// Set for a pop with `details=true` if nothing is known to wait for the acks of these messages (`ack_hints.rs`).
    pub acks_may_wait: bool,
}

impl Delivered {
    /// Returns `Some(self.end)` if the delivery ends before the leased range does, and `None` if it covers the whole
    /// range.
    pub fn shrunk(&self) -> Option<Option<Offset>> {
        (self.end != Some(self.span.claimed.last)).then_some(self.end)
    }

    /// Whether the size limit has left out messages that no other pop can get until the lease ends.
    pub fn is_truncated(&self) -> bool {
        self.is_before_size_limit && !self.span.claimed.lease_id.is_unordered()
    }

    /// Takes the messages out of the delivery, because the group must skip those from `offset` on.
    pub(super) fn skip_from(&mut self, offset: Offset) {
        self.runs.clear();
        self.hashes.clear();
        self.follow_ups.clear();
        (self.end, self.bytes, self.skipped) = (None, 0, Some(offset));
    }

    pub fn lease(&self) -> (PartitionId, LeaseId) {
        (self.span.claimed.partition, self.span.claimed.lease_id)
    }
}

/// Estimates the size of the pop response, in bytes.
pub fn response_bytes(delivered: &[Delivered], group: &str) -> usize {
    // The messages of a pop by label name their queue.
    let names = |part: &Delivered| {
        escaped_len(&part.span.claimed.name) + escaped_len(&part.span.queue.name) + escaped_len(group)
    };
    delivered.iter().map(|part| part.bytes + part.hashes.len() * (MESSAGE_BYTES + names(part))).sum()
}

/// Returns the offset range to read from each leased partition.
pub fn spans(claims: &[ClaimedSpan]) -> SmallVec<Span, 1> {
    claims
        .iter()
        .map(|c| Span { partition: c.claimed.partition, first: c.deliver_from(), last: c.claimed.last })
        .collect()
}

/// Extracts the leased messages from their segments, up to `bytes_max` in total. Omits the messages that are
/// hidden from the group. A range that starts with such a message delivers nothing (`skipping.rs`).
///
/// The pop's own limit, `asked_bytes_max`, also covers the JSON around each message.
///
/// With `encryption`, a partition's messages end before the first that it cannot decrypt.
pub fn deliver(
    claims: Vec<ClaimedSpan>,
    segments: Vec<Vec<OpenSegment>>,
    group: &str,
    bytes_max: usize,
    asked_bytes_max: Option<usize>,
    encryption: Option<&Encryption>,
) -> BrokerResult<Vec<Delivered>> {
    let mut bytes_left = Some(bytes_max.min(asked_bytes_max.unwrap_or(usize::MAX)));
    let json_bytes = if asked_bytes_max.is_some() { MESSAGE_BYTES } else { 0 };
    let mut first = true;
    // On an unordered queue, a partition can have several ranges, and those of a FIFO group must stay in order.
    let mut stopped: Vec<PartitionId> = Vec::new();
    claims
        .into_iter()
        .zip(segments)
        .map(|(span, segments)| {
            let mut delivered = Delivered {
                span,
                runs: SmallVec::new(),
                hashes: Vec::new(),
                end: None,
                bytes: 0,
                skipped: None,
                is_before_undecryptable: false,
                is_before_size_limit: false,
                is_conflated_replay: false,
                setbacks: None,
                follow_ups: Vec::new(),
                acks_may_wait: false,
            };
            let overhead = json_bytes + escaped_len(&delivered.span.claimed.name) + escaped_len(group);
            for segment in segments {
                if bytes_left.is_none()
                    || stopped.contains(&segment.partition)
                    || !read_run(&mut delivered, segment, group, encryption, overhead, &mut bytes_left, &mut first)?
                {
                    break;
                }
            }
            stopped.extend(delivered.is_before_undecryptable.then_some(delivered.span.claimed.partition));
            Ok(delivered)
        })
        .collect()
}

/// Adds the leased messages of one segment to `delivered`. Returns false if the delivery must stop in this segment.
fn read_run(
    delivered: &mut Delivered,
    segment: OpenSegment,
    group: &str,
    encryption: Option<&Encryption>,
    overhead: usize,
    bytes_left: &mut Option<usize>,
    first: &mut bool,
) -> BrokerResult<bool> {
    let claimed = &delivered.span.claimed;
    let damaged = |error: String| {
        let at = format!("partition {} offset {}", segment.partition, segment.base_offset);
        BrokerError::Failed(format!(
            "cannot decode the stored segment at {at}: {error}; the connection is still usable"
        ))
    };
    let frames = segment.frames;
    let skip = usize::try_from(delivered.span.deliver_from().0 - segment.base_offset.0).unwrap_or(0);
    let wanted = usize::try_from(claimed.last.0 - segment.base_offset.0 + 1).unwrap_or(0).saturating_sub(skip);
    delivered.hashes.reserve(wanted.min(segment.message_count.saturating_sub(skip)));
    let (mut take, mut cut, mut hidden) = (0, false, Vec::new());
    for (index, frame) in frames.iter().enumerate().skip(skip).take(wanted) {
        let frame = frame.map_err(|e| damaged(e.to_string()))?;
        let offset = Offset(segment.base_offset.0 + index as i64);
        if !frame.is_for(group) {
            delivered.skipped.get_or_insert(offset);
            if delivered.end.is_none() {
                return Ok(false);
            }
            hidden.push(index);
            continue;
        }
        let queue = &delivered.span.queue;
        if frame.encrypted
            && encryption.is_some_and(|key| key.plain(true, queue.qualified_name(), frame.payload).is_err())
        {
            (cut, delivered.is_before_undecryptable) = (true, true);
            break;
        }
        let left = bytes_left.unwrap_or(0);
        let texts = [frame.transaction_id, frame.producer_sub].into_iter().flatten();
        let bytes = frame.payload.len() + frame.headers.map_or(0, str::len) + texts.map(escaped_len).sum::<usize>();
        if bytes + overhead > left && !*first {
            (cut, delivered.is_before_size_limit) = (true, true);
            *bytes_left = None;
            break;
        }
        *first = false;
        *bytes_left = Some(left.saturating_sub(bytes + overhead));
        delivered.hashes.push(frame.transaction_hash());
        if frame.headers.is_some_and(headers::waits_for_earlier) {
            delivered.follow_ups.push((offset, 0));
        }
        delivered.is_conflated_replay =
            delivered.span.conflating && frame.headers.and_then(headers::original_transaction_id).is_some();
        delivered.bytes += bytes;
        (delivered.end, delivered.skipped) = (Some(offset), None);
        take = index + 1 - skip;
    }
    if take > 0 {
        delivered.runs.push(Run {
            frames,
            base_offset: segment.base_offset,
            skip,
            take,
            hidden,
            created_at: segment.created_at,
        });
    }
    Ok(!cut)
}
