//! The stored messages that have the same deduplication keys as new ones. One key can have very many of them, because
//! timers are not deduplicated, so every lookup has an index.

use std::collections::BTreeMap;
use std::time::Duration;

use uuid::Uuid;

use crate::broker::messages::segment::{FrameError, Frames};
use crate::ids::{Offset, TransactionHash, uuid_time_ms};
use crate::store::StoreResult;
use crate::store::error::corrupt;
use crate::store::messages::segments::SegmentRow;

/// A stored message that has the same deduplication key as a new one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Original {
    pub offset: Offset,
    /// The message id, or nil if its segment has been deleted.
    pub id: Uuid,
    /// The time since the message was committed.
    pub age: Duration,
}

impl Original {
    /// The time at which the message was accepted, in milliseconds since the Unix epoch.
    pub(super) fn accepted_ms(&self, now_ms: i64) -> i64 {
        uuid_time_ms(self.id).unwrap_or(now_ms.saturating_sub(milliseconds(self.age)))
    }
}

/// Every map is keyed by the hash of the deduplication key first.
#[derive(Debug, Default)]
pub(super) struct Originals {
    by_offset: BTreeMap<(u128, Offset), Uuid>,
    by_id: BTreeMap<(u128, Uuid), Offset>,
    by_acceptance: BTreeMap<(u128, i64), Original>,
    first_in_window: BTreeMap<u128, Original>,
}

impl Originals {
    pub(super) fn is_empty(&self) -> bool {
        self.by_offset.is_empty()
    }

    pub(super) fn insert(&mut self, hash: TransactionHash, original: Original, window: Duration, now_ms: i64) {
        self.by_offset.entry((hash.0, original.offset)).or_insert(original.id);
        self.by_id.entry((hash.0, original.id)).or_insert(original.offset);
        self.by_acceptance.entry((hash.0, original.accepted_ms(now_ms))).or_insert(original);
        if original.age <= window && self.first_in_window(hash).is_none_or(|first| original.offset < first.offset) {
            self.first_in_window.insert(hash.0, original);
        }
    }

    pub(super) fn id_at(&self, hash: TransactionHash, at: Offset) -> Option<Uuid> {
        self.by_offset.get(&(hash.0, at)).copied()
    }

    pub(super) fn offset_of(&self, hash: TransactionHash, id: Uuid) -> Option<Offset> {
        self.by_id.get(&(hash.0, id)).copied()
    }

    /// Returns the first message that was committed within the deduplication window.
    pub(super) fn first_in_window(&self, hash: TransactionHash) -> Option<Original> {
        self.first_in_window.get(&hash.0).copied()
    }

    /// Returns the first message that was accepted at most `window` before or after `at_ms`.
    pub(super) fn accepted_near(&self, hash: TransactionHash, at_ms: i64, window: Duration) -> Option<Original> {
        let (from, until) = (at_ms.saturating_sub(milliseconds(window)), at_ms.saturating_add(milliseconds(window)));
        self.by_acceptance.range((hash.0, from)..=(hash.0, until)).next().map(|(_, original)| *original)
    }
}

/// Returns the ids of a segment's messages, in offset order.
pub(super) fn stored_ids(segment: &SegmentRow) -> StoreResult<Vec<Uuid>> {
    let torn = |error: FrameError| corrupt("log_segments", error.to_string());
    let frames = Frames::open(&segment.frames).map_err(torn)?;
    frames.iter().map(|frame| frame.map(|frame| frame.id)).collect::<Result<_, _>>().map_err(torn)
}

fn milliseconds(time: Duration) -> i64 {
    i64::try_from(time.as_millis()).unwrap_or(i64::MAX)
}
