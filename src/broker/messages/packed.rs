//! Messages that have been encoded in the storage format, but are not stored yet.

use chrono::{DateTime, Utc};
use smallvec::SmallVec;
use uuid::Uuid;

use super::headers;
use super::segment::{self, Frame};
use crate::ids::{Offset, TransactionHash};
use crate::store::messages::hashes::HashesSince;

/// The encoded messages of one request for one partition. They are committed together.
#[derive(Clone, Debug, Default)]
pub struct Packed {
    /// The hash of each message's transaction id, by which deduplication and acks identify it.
    pub hashes: SmallVec<TransactionHash, 1>,
    /// The timestamp in each message's transaction id, if that is a UUIDv7.
    pub key_timestamps: SmallVec<Option<DateTime<Utc>>, 1>,
    pub ids: SmallVec<Uuid, 1>,
    /// The position in `body` at which each encoded message ends.
    pub ends: SmallVec<usize, 1>,
    /// All encoded messages, concatenated.
    pub body: Vec<u8>,
    /// Whether at least one payload is not encrypted.
    pub has_plaintext: bool,
    /// Whether the broker may still replace the message ids in `ids`. It may do so until a client has seen them.
    pub has_provisional_ids: bool,
    /// Whether the broker has just generated all transaction ids, so that no other message can have one of them.
    pub has_generated_keys: bool,
    /// Set once a worker has postponed these messages (`hash_search.rs`).
    pub searched: Option<Box<Searched>>,
    pub staged_order: StagedOrder,
}

/// Whether messages must follow those that `queen.push` has committed to their partition (`catalog/staged_wait.rs`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum StagedOrder {
    #[default]
    Free,
    /// They must, because the queue is ordered.
    Ordered,
    /// They must on any queue, because one of them is a follow-up.
    FollowUp,
    /// They have waited for all such messages.
    Awaited,
}

impl StagedOrder {
    pub fn of<'a>(is_ordered: bool, headers: impl Iterator<Item = Option<&'a str>>) -> StagedOrder {
        match headers.flatten().any(headers::waits_for_earlier) {
            true => StagedOrder::FollowUp,
            false if is_ordered => StagedOrder::Ordered,
            false => StagedOrder::Free,
        }
    }

    pub fn needs_check(self) -> bool {
        matches!(self, StagedOrder::Ordered | StagedOrder::FollowUp)
    }
}

/// The progress of a duplicate check that is too long for one flush.
#[derive(Clone, Debug, Default)]
pub struct Searched {
    /// How often the messages were postponed for each reason.
    pub(super) loads: u32,
    pub(super) searches: u32,
    /// The rows of the latest search, and their generation. Earlier searches have covered all lower offsets.
    pub(super) rows: Option<(HashesSince, u64)>,
    /// The offsets at which the searches found one of the keys.
    pub(super) candidates: Vec<Offset>,
}

impl Packed {
    pub fn with_capacity(messages: usize) -> Packed {
        Packed {
            hashes: SmallVec::with_capacity(messages),
            key_timestamps: SmallVec::with_capacity(messages),
            ids: SmallVec::with_capacity(messages),
            ends: SmallVec::with_capacity(messages),
            ..Packed::default()
        }
    }

    /// Returns the encoded bytes of the message at `index`.
    pub fn frame(&self, index: usize) -> &[u8] {
        let start = index.checked_sub(1).and_then(|before| self.ends.get(before)).copied().unwrap_or(0);
        self.ends.get(index).and_then(|end| self.body.get(start..*end)).unwrap_or_default()
    }

    /// Returns the total size of the encoded messages from `index` to the end.
    pub fn bytes_from(&self, index: usize) -> usize {
        let start = index.checked_sub(1).and_then(|before| self.ends.get(before)).copied().unwrap_or(0);
        self.body.len().saturating_sub(start)
    }

    pub fn len(&self) -> usize {
        self.ids.len()
    }

    pub fn is_empty(&self) -> bool {
        self.ids.is_empty()
    }

    /// Replaces the id of the message at `index`. If the message uses its id as its transaction id, its entries in
    /// `hashes` and `key_timestamps` are updated too.
    pub fn replace_id(&mut self, index: usize, id: Uuid) {
        let start = self.body.len() - self.bytes_from(index);
        let Some(own) = self.ids.get_mut(index).filter(|own| **own != id) else { return };
        *own = id;
        if let Some(key) = self.body.get_mut(start..).and_then(|frame| segment::replace_id(frame, id))
            && let (Some(hash), Some(made)) = (self.hashes.get_mut(index), self.key_timestamps.get_mut(index))
        {
            (*hash, *made) = key;
        }
    }

    pub fn add(&mut self, frame: &Frame<'_>, hash: TransactionHash) {
        frame.pack(&mut self.body);
        self.has_plaintext |= !frame.encrypted;
        self.hashes.push(hash);
        self.key_timestamps.push(frame.transaction_timestamp());
        self.ids.push(frame.id);
        self.ends.push(self.body.len());
    }
}
