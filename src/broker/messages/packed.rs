//! Messages on their way into the log.

use chrono::{DateTime, Utc};
use uuid::Uuid;

use super::segment::{self, Frame};
use crate::ids::TransactionHash;

/// The messages of one request for one partition, packed; the unit of commit.
#[derive(Clone, Debug, Default)]
pub struct Packed {
    /// Per message: what deduplication and acks look for.
    pub hashes: Vec<TransactionHash>,
    /// Per message: when its transaction id says that it was made.
    pub made: Vec<Option<DateTime<Utc>>>,
    /// Per message: its id.
    pub ids: Vec<Uuid>,
    /// Per message: end of its frame in `body`.
    pub ends: Vec<usize>,
    /// The frames one after the other.
    pub body: Vec<u8>,
    /// Whether any of the payloads is as it was sent.
    pub is_open: bool,
    /// Whether the ids may still be replaced, because no client has seen them.
    pub has_provisional_ids: bool,
}

impl Packed {
    /// Empty, with room in its lists for so many messages.
    pub fn with_capacity(messages: usize) -> Packed {
        Packed {
            hashes: Vec::with_capacity(messages),
            made: Vec::with_capacity(messages),
            ids: Vec::with_capacity(messages),
            ends: Vec::with_capacity(messages),
            ..Packed::default()
        }
    }

    /// The frame of one message.
    pub fn frame(&self, index: usize) -> &[u8] {
        let start = index.checked_sub(1).and_then(|before| self.ends.get(before)).copied().unwrap_or(0);
        self.ends.get(index).and_then(|end| self.body.get(start..*end)).unwrap_or_default()
    }

    /// Bytes of the frame of one message and of all behind it.
    pub fn rest(&self, index: usize) -> usize {
        let start = index.checked_sub(1).and_then(|before| self.ends.get(before)).copied().unwrap_or(0);
        self.body.len().saturating_sub(start)
    }

    /// Number of messages.
    pub fn len(&self) -> usize {
        self.ids.len()
    }

    /// Whether it holds none.
    pub fn is_empty(&self) -> bool {
        self.ids.is_empty()
    }

    /// Gives one message another id.
    pub fn replace_id(&mut self, index: usize, id: Uuid) {
        let start = self.body.len() - self.rest(index);
        let Some(own) = self.ids.get_mut(index).filter(|own| **own != id) else { return };
        *own = id;
        if let Some(key) = self.body.get_mut(start..).and_then(|frame| segment::replace_id(frame, id))
            && let (Some(hash), Some(made)) = (self.hashes.get_mut(index), self.made.get_mut(index))
        {
            (*hash, *made) = key;
        }
    }

    /// Appends a message.
    pub fn add(&mut self, frame: &Frame<'_>, hash: TransactionHash) {
        frame.pack(&mut self.body);
        self.is_open |= !frame.encrypted;
        self.hashes.push(hash);
        self.made.push(frame.transaction_made());
        self.ids.push(frame.id);
        self.ends.push(self.body.len());
    }
}
