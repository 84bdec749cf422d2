//! Deduplication: decides whether a message is already stored in its partition.
//!
//! # The rule
//!
//! The deduplication key of a message is its transaction id. Every write stores the 128-bit hashes of its keys in
//! `queen.log_txns`, in offset order. [`Partition::stored`] gives one of three results for a message:
//!
//! - [`Stored::Itself`]: a stored message has the same key and the same message id. This happens when a write is
//!   retried after the response to COMMIT was lost. It applies even if the queue does not deduplicate.
//! - [`Stored::Duplicate`]: another message with the same key was stored within the queue's `dedupWindowSeconds`.
//! - `None`: the message is new.
//!
//! The window normally starts when the earlier message was committed. Messages from the disk spool or the SQL function
//! `queen.push` are stored with a delay, which can exceed the window. For them, the broker compares the times at which
//! the two messages were accepted. It reads these times from their UUIDv7 ids.
//!
//! # The steps of a write transaction
//!
//! 1. `Append::begin` locks the partitions and reads their deduplication windows. The locks keep other brokers from
//!    writing, so no duplicate is missed.
//! 2. `Append::look_up` (`lookup.rs`) asks the hash cache where each key may be stored, and searches what the cache does
//!    not cover. If it gets offsets, it reads the hashes and message ids there, and records each match as an [`Original`].
//! 3. The writer calls [`Partition::stored`] for each message, and [`Partition::add`] for the new ones. Later messages
//!    of the transaction are also checked against these.
//!
//! If a message is already stored, the partition's consumers are woken anyway. The producer is probably retrying a
//! write whose response was lost, and that write may never have woken them.

use std::collections::HashMap;
use std::time::Duration;

use chrono::{DateTime, Utc};
use uuid::Uuid;

use super::order::{NewSegments, OrderedSegments};
use super::originals::{Original, Originals};
use crate::broker::messages::appended::Appended;
use crate::broker::messages::packed::Packed;
use crate::broker::messages::segment::Frame;
use crate::ids::{Offset, PartitionId, TransactionHash, uuid_time_ms};
use crate::store::messages::partitions::LockedPartition;

/// The messages that one request wants to store in one partition.
#[derive(Clone, Copy, Debug)]
pub struct Part<'a> {
    /// The index of this partition in the list of partitions that `Append::begin` locked.
    pub nth: usize,
    pub packed: &'a Packed,
    /// The lowest offset at which each message may already be stored, because the response to an earlier `COMMIT` was lost.
    /// Empty if no response was lost.
    pub tried: &'a [Option<Offset>],
    /// Whether the messages waited between being accepted and being stored, for example in the disk spool. If so, the
    /// timestamp in each message id is the time when the message was accepted.
    pub was_spooled: bool,
}

impl Part<'_> {
    /// Whether the keys are new without any check: the broker has generated them, and no attempt can have stored them.
    pub(super) fn is_unique(&self) -> bool {
        self.packed.has_generated_keys && self.tried.is_empty()
    }

    /// The longest time that any of the messages has waited to be stored.
    pub(super) fn waited(&self, now_ms: i64) -> Duration {
        if !self.was_spooled {
            return Duration::ZERO;
        }
        let oldest = self.packed.ids.iter().filter_map(|id| uuid_time_ms(*id)).min().unwrap_or(now_ms);
        Duration::from_millis((now_ms - oldest).max(0).unsigned_abs())
    }
}

/// The reason why a message must not be stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stored {
    /// This very message is already stored at the offset, by a commit whose response was lost.
    Itself(Offset),
    /// Another message with the same deduplication key was stored within the deduplication window.
    Duplicate(Original),
}

/// A partition that a write transaction has locked, with the messages that the transaction adds to it.
#[derive(Debug)]
pub struct Partition {
    locked: LockedPartition,
    last_offset: Offset,
    /// The broker's time at the duplicate check, in milliseconds since the Unix epoch.
    now_ms: i64,
    /// The longest time that any of the new messages has waited, for example in the spool. The search for duplicates
    /// covers the deduplication window plus this time.
    waited: Duration,
    parts: usize,
    /// Whether two of the messages being written may have the same deduplication key.
    keys_may_repeat: bool,
    originals: Originals,
    /// The messages that this transaction has added so far, by deduplication key.
    added: HashMap<TransactionHash, Original>,
    /// The lowest offset of any message that this transaction was retrying and found already stored.
    recovered: Option<Offset>,
    /// Whether to wake the partition's consumers even if this transaction adds no message to it.
    is_announced: bool,
    segments: OrderedSegments,
}

impl Partition {
    pub(super) fn new(locked: LockedPartition, zstd_level: i32) -> Partition {
        Partition {
            last_offset: locked.last_offset,
            segments: OrderedSegments::new(&locked, zstd_level),
            locked,
            now_ms: 0,
            waited: Duration::ZERO,
            parts: 0,
            keys_may_repeat: false,
            originals: Originals::default(),
            added: HashMap::new(),
            recovered: None,
            is_announced: false,
        }
    }

    pub fn id(&self) -> PartitionId {
        self.locked.id
    }

    /// The partition's row at the time when it was locked.
    pub fn locked(&self) -> &LockedPartition {
        &self.locked
    }

    /// The offset of the partition's last message, including those that this transaction has added.
    pub fn last_offset(&self) -> Offset {
        self.last_offset
    }

    /// The queue's deduplication window. Zero means that deduplication is off.
    pub fn window(&self) -> Duration {
        Duration::from_secs(u64::from(self.locked.window_seconds.unsigned_abs()))
    }

    /// Whether these messages may be stored. False if the queue requires encryption but a payload is plaintext, which
    /// happens when encryption was switched on after the messages were encoded.
    pub fn accepts(&self, packed: &Packed) -> bool {
        !(self.locked.encrypts && packed.has_plaintext)
    }

    /// Whether new messages must be checked for duplicates. They need not be if the partition is new or the queue does
    /// not deduplicate.
    pub(super) fn needs_dedup_check(&self) -> bool {
        !self.locked.is_new && !self.window().is_zero()
    }

    /// Whether every message that the partition had before this write is too old to be the original of a duplicate.
    pub(super) fn has_only_expired_keys(&self) -> bool {
        let written = self.locked.last_write_at;
        // The first comparison is cheaper, and false for a busy partition in a guarded write.
        written < self.locked.read_at && written < self.locked.since(self.lookback())
    }

    /// How far into the past to search for duplicates.
    pub(super) fn lookback(&self) -> Duration {
        self.window() + self.waited
    }

    /// Includes the messages of `part` in the duplicate check. If they waited in the spool, the check covers a longer
    /// time.
    pub(super) fn include(&mut self, part: &Part<'_>, now_ms: i64) {
        self.now_ms = now_ms;
        self.parts += 1;
        self.keys_may_repeat |= part.was_spooled || self.parts > 1;
        self.waited = self.waited.max(part.waited(now_ms));
    }

    /// Records a stored message that has the same deduplication key as one of the new messages.
    pub(super) fn found(&mut self, hash: TransactionHash, original: Original) {
        let window = self.window();
        self.originals.insert(hash, original, window, self.now_ms);
    }

    /// Records that the added messages were stored after those of other writers, the last of them written at `previous_at`.
    pub(super) fn shift(&mut self, shift: i64, previous_at: DateTime<Utc>) {
        self.locked.last_offset.0 += shift;
        self.locked.last_write_at = previous_at;
        self.last_offset.0 += shift;
    }

    /// Checks whether the message at `index` of `part`, or another one with its deduplication key, is already stored.
    /// Returns `None` if the message is new, and the earliest match if there are several.
    ///
    /// The deduplication window starts when the stored message was committed. If the new message was spooled, the times
    /// at which the two messages were accepted are compared instead.
    pub fn stored(&mut self, part: &Part<'_>, index: usize) -> Option<Stored> {
        if self.originals.is_empty() && self.added.is_empty() {
            return None;
        }
        let (hash, id) = (*part.packed.hashes.get(index)?, *part.packed.ids.get(index)?);
        let added = self.added.get(&hash).copied();
        // If the segment is deleted, only the offset of an earlier attempt or a generated key identifies the message.
        let tried = part.tried.get(index).copied().flatten();
        let has_generated_key = || hash == Frame { id, ..Frame::default() }.transaction_hash();
        let deleted = tried.and_then(|at| match self.originals.id_at(hash, at) {
            Some(stored) if stored.is_nil() => Some(at),
            _ => self.originals.offset_of(hash, Uuid::nil()).filter(|_| has_generated_key()),
        });
        let added_itself = added.filter(|added| added.id == id).map(|added| added.offset);
        if let Some(offset) = self.originals.offset_of(hash, id).or(deleted).or(added_itself) {
            self.recovered = Some(self.recovered.map_or(offset, |first| first.min(offset)));
            return Some(Stored::Itself(offset));
        }
        let window = self.window();
        if window.is_zero() {
            return None;
        }
        let original = match part.was_spooled.then(|| uuid_time_ms(id)).flatten() {
            None => self.originals.first_in_window(hash).or(added),
            Some(at_ms) => {
                let is_near =
                    |added: &Original| Duration::from_millis(at_ms.abs_diff(added.accepted_ms(self.now_ms))) <= window;
                self.originals.accepted_near(hash, at_ms, window).or(added.filter(is_near))
            }
        };
        self.is_announced |= original.is_some();
        original.map(Stored::Duplicate)
    }

    /// Adds a new message at the next offset. Returns that offset and the id under which the message is stored.
    pub fn add(&mut self, part: &Part<'_>, index: usize) -> (Offset, Uuid) {
        let offset = self.last_offset.next();
        self.last_offset = offset;
        let (id, hash) = self.segments.add(offset, part.packed, index);
        if self.keys_may_repeat {
            self.added.insert(hash, Original { offset, id, age: Duration::ZERO });
        }
        (offset, id)
    }

    /// Wakes the partition's consumers after this transaction, even if it adds nothing. Use this when an earlier commit
    /// may have stored messages without waking them.
    pub fn force_announcement(&mut self) {
        self.is_announced = true;
    }

    /// Returns the notification for this partition's consumers, to send after the commit, or `None` if none is needed.
    pub(super) fn appended(&self) -> Option<Appended> {
        let first = match self.recovered {
            None if self.last_offset == self.locked.last_offset && !self.is_announced => return None,
            None if self.last_offset == self.locked.last_offset => Offset::NONE,
            None => self.locked.last_offset.next(),
            Some(recovered) => recovered,
        };
        let is_new = first == Offset(0) || self.locked.is_new && first != Offset::NONE;
        Some(Appended { queue: self.locked.key.queue, partition: self.id(), is_new })
    }

    /// The number of bytes that have not been compressed yet.
    pub(super) fn uncompressed_bytes(&self) -> usize {
        self.segments.uncompressed_bytes()
    }

    pub(super) fn take_segments(&mut self) -> NewSegments {
        self.segments.finish()
    }
}

#[cfg(test)]
mod tests {
    use uuid::{NoContext, Timestamp};

    use super::*;

    const NOW: u64 = 1_000_000;
    const KEY: &str = "k";

    fn partition(window_seconds: i32, last_offset: i64) -> Partition {
        Partition::new(LockedPartition { window_seconds, ..LockedPartition::for_test(last_offset) }, 1)
    }

    /// Returns a UUIDv7 with a timestamp `seconds_ago` seconds in the past.
    fn id(seconds_ago: u64) -> Uuid {
        Uuid::new_v7(Timestamp::from_unix(NoContext, NOW - seconds_ago, 0))
    }

    /// Encodes one message per id, all with the same deduplication key.
    fn packed(ids: &[Uuid]) -> Packed {
        let mut packed = Packed::default();
        for id in ids {
            let frame = Frame { id: *id, transaction_id: Some(KEY), payload: b"1", ..Frame::default() };
            packed.add(&frame, frame.transaction_hash());
        }
        packed
    }

    fn part(packed: &Packed, was_spooled: bool) -> Part<'_> {
        Part { nth: 0, packed, tried: &[], was_spooled }
    }

    /// Runs the duplicate check for a message whose key is already stored. The message was accepted `own` seconds ago.
    /// The stored original was accepted `accepted` seconds ago and committed `committed` seconds ago.
    fn judged(window: i32, was_spooled: bool, own: u64, accepted: u64, committed: u64) -> Option<Stored> {
        let mut partition = partition(window, 0);
        let packed = packed(&[id(own)]);
        let part = part(&packed, was_spooled);
        partition.include(&part, NOW as i64 * 1000);
        let original = Original { offset: Offset(0), id: id(accepted), age: Duration::from_secs(committed) };
        partition.found(TransactionHash::of(KEY), original);
        partition.stored(&part, 0)
    }

    #[test]
    fn a_push_is_judged_by_when_the_original_was_committed() {
        for (window, committed, is_duplicate) in [(60, 60, true), (60, 61, false), (0, 0, false)] {
            let stored = judged(window, false, 5, committed + 100, committed);
            assert_eq!(stored.is_some(), is_duplicate, "{window} {committed}");
        }
    }

    #[test]
    fn a_spooled_message_is_judged_by_when_both_were_accepted() {
        // The last three arguments say how many seconds ago (1) the new message was accepted, (2) the stored message
        // was accepted, and (3) the stored message was committed.
        assert!(judged(60, true, 1000, 1060, 1060).is_some(), "before it");
        assert!(judged(60, true, 1000, 940, 940).is_some(), "after it, while it waited");
        assert!(judged(60, true, 1000, 1061, 0).is_none(), "spooled too, and stored just now");
        assert!(judged(60, true, 1000, 939, 939).is_none(), "long after it");
        assert!(judged(0, true, 1000, 1000, 0).is_none(), "nothing deduplicates");
    }

    #[test]
    fn a_retried_message_is_recognized_with_any_window() {
        let own = id(1000);
        let packed = packed(&[own]);
        for (stored, tried, expected) in [
            (own, None, Some(Stored::Itself(Offset(7)))),
            (Uuid::nil(), Some(Offset(7)), Some(Stored::Itself(Offset(7)))),
            (Uuid::nil(), Some(Offset(6)), None),
            (id(1000), Some(Offset(7)), None),
        ] {
            let mut partition = partition(0, 9);
            let part = Part { tried: &[tried], ..part(&packed, true) };
            partition.include(&part, NOW as i64 * 1000);
            let original = Original { offset: Offset(7), id: stored, age: Duration::ZERO };
            partition.found(TransactionHash::of(KEY), original);
            assert_eq!(partition.stored(&part, 0), expected);
            assert_eq!(partition.appended().is_some(), expected.is_some(), "found is as good as stored");
        }
    }

    #[test]
    fn keys_that_repeat_in_one_flush_are_judged_alike() {
        let packed = packed(&[id(1000), id(970), id(900), id(899)]);
        let part = part(&packed, true);
        let mut partition = partition(60, -1);
        partition.include(&part, NOW as i64 * 1000);
        let mut stored = Vec::new();
        for index in 0..packed.len() {
            if partition.stored(&part, index).is_none() {
                partition.add(&part, index);
                stored.push(index);
            }
        }
        assert_eq!(stored, [0, 2]);
        assert_eq!(partition.last_offset(), Offset(1));
    }
}
