//! Finds a message and its replayed or redriven copies in a segment, and replaces them with placeholders.

use uuid::Uuid;

use crate::broker::messages::headers;
use crate::broker::messages::segment::{Frame, FrameError, Frames};
use crate::ids::{Offset, TransactionHash};

/// The transaction id of the message to remove.
#[derive(Clone, Copy, Debug)]
pub(super) struct Wanted<'a> {
    pub text: &'a str,
    /// A message that was pushed without a transaction id stores only this form of it.
    pub uuid: Option<Uuid>,
    /// From this offset on only copies match, because the id itself was pushed again after the request.
    pub below: Option<Offset>,
}

/// The matching messages of one segment.
#[derive(Debug, Default)]
pub(super) struct Matches {
    pub offsets: Vec<i64>,
    /// The transaction ids that replays and redrives have given to copies.
    pub copy_ids: Vec<String>,
}

impl<'a> Wanted<'a> {
    pub(super) fn new(text: &'a str) -> Wanted<'a> {
        Wanted { text, uuid: Uuid::try_parse(text).ok(), below: None }
    }

    /// The hashes under which the message can be stored. Its copies have other ones.
    pub(super) fn hashes(self) -> Vec<TransactionHash> {
        let minted = self.uuid.map(|uuid| uuid.to_string()).filter(|minted| minted != self.text);
        std::iter::once(self.text).chain(minted.as_deref()).map(TransactionHash::of).collect()
    }

    pub(super) fn find(self, frames: &Frames, base: Offset) -> Result<Matches, FrameError> {
        let mut found = Matches::default();
        for (offset, frame) in (base.0..).zip(frames.iter()) {
            let frame = frame?;
            if self.matches(&frame, offset) {
                found.offsets.push(offset);
                found.copy_ids.extend(frame.transaction_id.filter(|id| *id != self.text).map(str::to_owned));
            }
        }
        Ok(found)
    }

    /// Whether the segment has a message that was sent through SQS, and has this `MessageId`.
    pub(super) fn is_sqs_message_in(self, frames: &Frames) -> Result<bool, FrameError> {
        for frame in frames.iter() {
            let frame = frame?;
            if (self.uuid == Some(frame.id) || frame.transaction_id == Some(self.text))
                && frame.headers.is_some_and(|all| headers::value(all, headers::SEND).is_some())
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns the segment's body with a placeholder for each match.
    pub(super) fn replace(self, frames: &Frames, base: Offset) -> Result<Vec<u8>, FrameError> {
        let mut body = Vec::with_capacity(frames.bytes());
        for (offset, frame) in (base.0..).zip(frames.iter()) {
            let mut frame = frame?;
            if self.matches(&frame, offset) {
                frame = Frame::placeholder(frame.id, frame.transaction_id);
            }
            frame.pack(&mut body);
        }
        Ok(body)
    }

    fn matches(self, frame: &Frame<'_>, offset: i64) -> bool {
        let is_itself = frame.transaction_id.map_or(self.uuid == Some(frame.id), |id| id == self.text)
            && self.below.is_none_or(|below| offset < below.0);
        let is_copy = || frame.headers.and_then(headers::original_transaction_id).is_some_and(|id| id == self.text);
        // A redrive gives an SQS message a new transaction id, but SQS clients know only its message id.
        let is_redriven = || {
            self.uuid == Some(frame.id) && frame.headers.is_some_and(|all| headers::value(all, headers::SEND).is_some())
        };
        (is_itself || is_copy() || is_redriven()) && frame.headers != Some(headers::REMOVED)
    }
}
