//! Packs the new messages of one partition into segments, so that sorting by (`createdAt` in milliseconds, `id`) gives offset order.
//! Stream clients sort messages that way.
//!
//! Ids are created before the partition is locked, so a message can arrive with an id that is not greater than its predecessor's. There
//! are two remedies:
//!
//! - A provisional id, which no client has seen yet, is replaced with a greater one. This applies to pushes, transactions and replays.
//! - Any other id is kept, and the message starts a new segment whose commit time is in a later millisecond. This applies to spooled
//!   messages and timers, whose ids were returned earlier, and to SQL pushes, whose ids record when they were accepted.

use bytes::Bytes;
use smallvec::SmallVec;
use uuid::Uuid;

use crate::broker::messages::packed::Packed;
use crate::broker::messages::segment::{self, SEGMENT_BYTES_MAX, SEGMENT_MESSAGES_MAX};
use crate::ids::{IdTimestamps, Offset, PartitionId, TransactionHash};
use crate::store::messages::partitions::LockedPartition;
use crate::store::messages::segments::{NewSegment, next_millisecond};

/// The new segments of one partition. Most writes have one.
pub(super) type NewSegments = SmallVec<NewSegment, 1>;

/// The segments that one transaction adds to one partition.
#[derive(Debug)]
pub(super) struct OrderedSegments {
    partition: PartitionId,
    zstd_level: i32,
    previous: Previous,
    done: NewSegments,
    open: Option<NewSegment>,
    body: Vec<u8>,
    /// Whether a frame in `body` has headers.
    has_headers: bool,
}

/// What is known about the partition's last message. The next one must sort after it by (millisecond, id).
#[derive(Clone, Copy, Debug)]
enum Previous {
    /// The partition has never had a message.
    None,
    /// The last message's id is unknown, or the message was stored in an earlier millisecond. The next message must get
    /// a later millisecond, and can therefore have any id.
    Earlier,
    /// The id of the partition's last message. A message with a greater id may be stored in the same millisecond.
    Id(Uuid),
}

impl OrderedSegments {
    pub(super) fn new(locked: &LockedPartition, zstd_level: i32) -> OrderedSegments {
        let previous = match locked.last_id {
            _ if locked.is_new || locked.last_offset == Offset::NONE => Previous::None,
            Some(id) if locked.read_at < next_millisecond(locked.last_write_at) => Previous::Id(id),
            _ => Previous::Earlier,
        };
        OrderedSegments {
            partition: locked.id,
            zstd_level,
            previous,
            done: NewSegments::new(),
            open: None,
            body: Vec::new(),
            has_headers: false,
        }
    }

    /// Appends message number `index` of `packed` at `offset`. Returns its message id, which may have been replaced,
    /// and the hash of its transaction id.
    pub(super) fn add(&mut self, offset: Offset, packed: &Packed, index: usize) -> (Uuid, TransactionHash) {
        let own = packed.ids.get(index).copied().unwrap_or_default();
        let (id, needs_later_millisecond) = match self.previous {
            Previous::Earlier => (own, true),
            Previous::Id(previous) if own <= previous => {
                let replacement = packed.has_provisional_ids.then(|| id_after(previous)).flatten();
                replacement.map_or((own, true), |id| (id, false))
            }
            Previous::None | Previous::Id(_) => (own, false),
        };
        self.previous = Previous::Id(id);
        if needs_later_millisecond {
            self.close();
        }
        let segment = self.open.get_or_insert_with(|| NewSegment {
            partition: self.partition,
            base_offset: offset,
            hashes: Vec::with_capacity(packed.len().saturating_sub(index).min(SEGMENT_MESSAGES_MAX)),
            id_times: IdTimestamps::default(),
            last_id: id,
            needs_later_millisecond,
            body: Bytes::new(),
            frames: Vec::new(),
        });
        let (frame, start) = (packed.frame(index), self.body.len());
        if start == 0 {
            // Reserve exactly, because the buffer ends up in the segment cache, where spare capacity would be wasted.
            self.body.reserve_exact(packed.bytes_from(index).min(SEGMENT_BYTES_MAX + frame.len()));
        }
        self.body.extend_from_slice(frame);
        self.has_headers |= segment::has_headers(frame);
        let copy = self.body.get_mut(start..).filter(|_| id != own);
        let (hash, made) = copy.and_then(|frame| segment::replace_id(frame, id)).unwrap_or_else(|| {
            (
                packed.hashes.get(index).copied().unwrap_or(TransactionHash(0)),
                packed.key_timestamps.get(index).copied().flatten(),
            )
        });
        segment.hashes.push(hash);
        segment.id_times = segment.id_times.and(made);
        segment.last_id = id;
        if self.body.len() >= SEGMENT_BYTES_MAX || segment.hashes.len() >= SEGMENT_MESSAGES_MAX {
            self.close();
        }
        (id, hash)
    }

    /// The number of bytes that have not been compressed yet.
    pub(super) fn uncompressed_bytes(&self) -> usize {
        self.body.len()
    }

    pub(super) fn finish(&mut self) -> NewSegments {
        self.close();
        std::mem::take(&mut self.done)
    }

    fn close(&mut self) {
        if let Some(mut segment) = self.open.take() {
            // If the segment is closed early, release the capacity that was reserved for the rest of the request.
            if self.body.capacity() > 2 * self.body.len() {
                self.body.shrink_to_fit();
            }
            let seal = if std::mem::take(&mut self.has_headers) { segment::seal_with_headers } else { segment::seal };
            segment.frames = seal(&self.body, self.zstd_level);
            segment.body = std::mem::take(&mut self.body).into();
            segment.hashes.shrink_to_fit();
            self.done.push(segment);
        }
    }
}

/// A UUIDv7 slightly greater than `previous`. The 12 bits after the timestamp are incremented, with a carry into the timestamp, and the
/// last 62 bits are random. `None` if the timestamp would overflow.
fn id_after(previous: Uuid) -> Option<Uuid> {
    const COUNTER: u64 = 0x0fff;
    const VERSION: u64 = 0x7000;
    let (high, _) = previous.as_u64_pair();
    let next = ((high >> 16) << 12 | high & COUNTER) + 1;
    let (_, random) = Uuid::new_v4().as_u64_pair();
    Some(Uuid::from_u64_pair((next >> 12) << 16 | VERSION | next & COUNTER, random)).filter(|id| *id > previous)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::broker::messages::segment::{Frame, Frames};

    fn id(ms: u64, counter: u64) -> Uuid {
        Uuid::from_u64_pair(ms << 16 | 0x7000 | counter, 1 << 63)
    }

    proptest! {
        #[test]
        fn ids_increase_within_each_millisecond_and_only_provisional_ones_change(
            messages in prop::collection::vec((5..8_u64, 4093..4096_u64, any::<bool>(), any::<bool>()), 1..40)
        ) {
            let last = id(6, 4095);
            let locked = LockedPartition { last_id: Some(last), ..LockedPartition::for_test(0) };
            let (mut segments, mut returned) = (OrderedSegments::new(&locked, 1), Vec::new());
            for (offset, (ms, counter, has_provisional_ids, has_key)) in (1..).zip(messages) {
                let (own, transaction_id) = (id(ms, counter), has_key.then_some("key"));
                let frame = Frame { id: own, transaction_id, payload: b"1", ..Frame::default() };
                let mut packed = Packed { has_provisional_ids, ..Packed::default() };
                packed.add(&frame, frame.transaction_hash());
                let (stored, hash) = segments.add(Offset(offset), &packed, 0);
                prop_assert!(has_provisional_ids || stored == own);
                prop_assert_eq!(stored.get_version_num(), 7);
                packed.replace_id(0, stored);
                prop_assert_eq!(packed.hashes.to_vec(), vec![hash]);
                returned.push(stored);
            }
            let (mut millisecond, mut order) = (0, vec![(0, last)]);
            for segment in segments.finish() {
                millisecond += i32::from(segment.needs_later_millisecond);
                for (frame, hash) in Frames::open(&segment.frames).unwrap().iter().map(Result::unwrap).zip(&segment.hashes) {
                    prop_assert_eq!(frame.transaction_hash(), *hash);
                    order.push((millisecond, frame.id));
                }
                prop_assert_eq!(segment.last_id, order.last().unwrap().1);
            }
            prop_assert!(order.is_sorted_by(|one, next| one < next), "{order:?}");
            prop_assert_eq!(order.into_iter().skip(1).map(|(_, id)| id).collect::<Vec<_>>(), returned);
        }
    }

    #[test]
    fn the_greatest_id_has_no_successor() {
        assert_eq!(id_after(Uuid::max()), None);
    }
}
