//! The ranges that a pop has leased, and the messages that it extracts from their segments, up to its size limit.

use std::sync::Arc;

use chrono::{DateTime, Utc};
use smallvec::SmallVec;

use crate::broker::ack::undelivered::Lease;
use crate::broker::catalog::filter::GroupFilter;
use crate::broker::catalog::queues::Queue;
use crate::broker::error::{BrokerError, BrokerResult};
use crate::broker::messages::cache::OpenSegment;
use crate::broker::messages::encryption::Encryption;
use crate::broker::messages::headers;
use crate::broker::messages::segment::{Frame, FrameError, Frames};
use crate::ids::{GroupId, Offset, PartitionId, TransactionHash, escaped_len};
use crate::store::cursors::claims::general::Claimed;
use crate::store::cursors::claims::setbacks::Setbacks;
use crate::store::messages::segments::Span;
use crate::store::unordered::takes::ReceiveTimes;

/// The estimated JSON overhead of one message in a response, excluding its payload and its partition and group names.
const MESSAGE_BYTES: usize = 400;

/// A range of offsets in one partition that a pop has leased.
#[derive(Clone, Debug)]
pub struct ClaimedSpan {
    pub queue: Queue,
    pub group: GroupId,
    pub claimed: Claimed,
    /// Whether the group uses conflation, and so receives only the newest message of the range.
    pub conflating: bool,
    pub filter: Option<Arc<GroupFilter>>,
    pub times: ReceiveTimes,
    /// The ascending offsets that PostgreSQL reports as hidden from the group. They are read only if the range has a replay.
    pub hidden: Option<Box<[Offset]>>,
    /// Whether the range ends before the partition's last message because of the pop's `maxBytes`.
    pub is_cut: bool,
}

impl ClaimedSpan {
    pub fn new(queue: &Queue, group: GroupId, claimed: Claimed, times: ReceiveTimes) -> ClaimedSpan {
        ClaimedSpan {
            queue: queue.clone(),
            group,
            claimed,
            conflating: false,
            filter: None,
            times,
            is_cut: false,
            hidden: None,
        }
    }

    /// Whether the group, whose name is given, must not receive the message at this offset.
    pub fn hides(&self, offset: Offset, frame: &Frame<'_>, group: &str) -> bool {
        let is_admitted =
            self.filter.as_ref().map_or_else(|| frame.is_for(group), |own| own.filter.admits(frame.headers, group));
        !is_admitted || self.hidden.as_ref().is_some_and(|hidden| hidden.binary_search(&offset).is_ok())
    }

    /// Returns the first offset to deliver.
    pub fn deliver_from(&self) -> Offset {
        if self.conflating { self.claimed.last } else { self.claimed.first }
    }

    /// The number of offsets to deliver, including those of hidden messages.
    pub fn message_count(&self) -> i64 {
        self.claimed.last.0 - self.deliver_from().0 + 1
    }

    pub fn lease(&self) -> Lease {
        (self.claimed.partition, self.group, self.claimed.lease_id)
    }
}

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
    /// Whether the read has found a message that is hidden from the group.
    pub has_hidden: bool,
    /// Whether the delivery ends because this broker cannot decrypt the next message.
    pub is_before_undecryptable: bool,
    /// Whether the delivery ends because the next message would exceed the response's size limit.
    pub is_before_size_limit: bool,
    /// Whether one of the messages is a replay, which may be superseded or hidden by a rewind.
    pub has_replays: bool,
    /// Set for a redelivery to a pop with `details=true`.
    pub setbacks: Option<Box<Setbacks>>,
    /// The ascending offsets of the messages with the header `queen-wait`, each with its `deadLettersBefore`.
    pub follow_ups: Vec<(Offset, i32)>,
    /// Set for a pop with `details=true` if nothing is known to wait for the acks of these messages.
    pub acks_may_wait: bool,
}

impl Delivered {
    /// Whether the size limit has left out messages that no other pop can get until the lease ends.
    pub fn is_truncated(&self) -> bool {
        (self.is_before_size_limit || self.span.is_cut) && !self.span.claimed.lease_id.is_unordered()
    }

    /// Takes the messages out of the delivery, because the group must skip those from `offset` on.
    pub(super) fn skip_from(&mut self, offset: Offset) {
        self.runs.clear();
        self.hashes.clear();
        self.follow_ups.clear();
        (self.end, self.bytes, self.skipped) = (None, 0, Some(offset));
    }

    /// Counts the deliveries in which the message may have run, including this one. Behind the first message of an
    /// ordered partition, those are the leases that expired, because a nack stops the consumer at an earlier message.
    pub fn attempt_at(&self, offset: Offset) -> i32 {
        let Some(setbacks) = &self.setbacks else { return 1 };
        let has_own_count = self.span.claimed.lease_id.is_unordered() || offset == self.span.deliver_from();
        if has_own_count { self.span.claimed.attempt } else { setbacks.expiries(offset) + 1 }
    }

    pub fn failures_at(&self, offset: Offset) -> i32 {
        self.setbacks.as_ref().map_or(0, |setbacks| setbacks.failures(offset))
    }

    /// Returns `deadLettersBefore`, or `None` if the message is no follow-up.
    pub fn dead_letters_before(&self, offset: Offset) -> Option<i32> {
        let nth = self.follow_ups.binary_search_by_key(&offset, |(offset, _)| *offset).ok()?;
        self.follow_ups.get(nth).map(|(_, count)| *count)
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
/// hidden from the group. A range that starts with such a message delivers nothing (`deliver/skipping.rs`).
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
    let mut space =
        Space { bytes: bytes_max.min(asked_bytes_max.unwrap_or(usize::MAX)), is_empty: true, is_full: false };
    let json_bytes = if asked_bytes_max.is_some() { MESSAGE_BYTES } else { 0 };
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
                has_hidden: false,
                is_before_undecryptable: false,
                is_before_size_limit: false,
                has_replays: false,
                setbacks: None,
                follow_ups: Vec::new(),
                acks_may_wait: false,
            };
            let overhead = json_bytes + escaped_len(&delivered.span.claimed.name) + escaped_len(group);
            for segment in segments {
                if space.is_full
                    || stopped.contains(&segment.partition)
                    || !read_run(&mut delivered, segment, group, encryption, overhead, &mut space)?
                {
                    break;
                }
            }
            // The read also leaves out segments that would not fit.
            let has_other_end = delivered.is_before_undecryptable || delivered.skipped.is_some();
            delivered.is_before_size_limit |=
                !space.is_empty && !has_other_end && delivered.end != Some(delivered.span.claimed.last);
            stopped.extend(delivered.is_before_undecryptable.then_some(delivered.span.claimed.partition));
            Ok(delivered)
        })
        .collect()
}

/// The error for the segment that starts at `base_offset`.
pub(super) fn damaged(partition: PartitionId, base_offset: Offset, error: &FrameError) -> BrokerError {
    BrokerError::Failed(format!(
        "cannot decode the stored segment at partition {partition} offset {base_offset}: {error}; the connection is still usable"
    ))
}

/// The space that is left in a response. An empty response takes a message of any size.
struct Space {
    bytes: usize,
    is_empty: bool,
    is_full: bool,
}

/// Adds the leased messages of one segment to `delivered`. Returns false if the delivery must stop in this segment.
fn read_run(
    delivered: &mut Delivered,
    segment: OpenSegment,
    group: &str,
    encryption: Option<&Encryption>,
    overhead: usize,
    space: &mut Space,
) -> BrokerResult<bool> {
    let claimed = &delivered.span.claimed;
    let OpenSegment { partition, frames, base_offset, created_at, .. } = segment;
    let skip = usize::try_from(delivered.span.deliver_from().0 - base_offset.0).unwrap_or(0);
    let wanted = usize::try_from(claimed.last.0 - base_offset.0 + 1).unwrap_or(0).saturating_sub(skip);
    delivered.hashes.reserve(wanted.min(segment.message_count.saturating_sub(skip)));
    let (mut take, mut cut, mut hidden) = (0, false, Vec::new());
    for (index, frame) in frames.iter().enumerate().skip(skip).take(wanted) {
        let frame = frame.map_err(|error| damaged(partition, base_offset, &error))?;
        let offset = Offset(base_offset.0 + index as i64);
        if delivered.span.hides(offset, &frame, group) {
            delivered.has_hidden = true;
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
        let texts = [frame.transaction_id, frame.producer_sub].into_iter().flatten();
        let bytes = frame.payload.len() + frame.headers.map_or(0, str::len) + texts.map(escaped_len).sum::<usize>();
        if bytes + overhead > space.bytes && !space.is_empty {
            (cut, delivered.is_before_size_limit, space.is_full) = (true, true, true);
            break;
        }
        (space.bytes, space.is_empty) = (space.bytes.saturating_sub(bytes + overhead), false);
        delivered.hashes.push(frame.transaction_hash());
        if frame.headers.is_some_and(headers::waits_for_earlier) {
            delivered.follow_ups.push((offset, 0));
        }
        delivered.has_replays |= frame.headers.and_then(headers::original_transaction_id).is_some();
        delivered.bytes += bytes;
        (delivered.end, delivered.skipped) = (Some(offset), None);
        take = index + 1 - skip;
    }
    if take > 0 {
        delivered.runs.push(Run { frames, base_offset, skip, take, hidden, created_at });
    }
    Ok(!cut)
}
