//! The promises that a broker can break.

use serde::Serialize;

/// A promise that was broken.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Violation {
    /// Stored, and never delivered to a group.
    Lost,
    /// Twice in one answer.
    Duplicated,
    /// Delivered after a later one of its lane.
    OutOfOrder,
    /// Delivered again after its ack was answered with success.
    AckedThenRedelivered,
    /// Handed out again while an earlier lease was running.
    LeasedTwice,
    /// Delivered, and never sent by this run.
    Phantom,
    /// The payload is not the one that was pushed.
    Corrupt,
    /// Answered `duplicate` although it was sent for the first time.
    FalseDuplicate,
    /// Stored at another offset than its place in the lane.
    WrongOffset,
    /// An ack of a delivered message was answered with an error that cannot be true.
    WronglyRefused,
    /// Delivered, and not acknowledged when the drain ended.
    Unsettled,
    /// More messages of one partition were leased together than its limit allows.
    OverLimit,
}

impl Violation {
    pub(super) const ALL: [Self; 12] = [
        Self::Lost,
        Self::Duplicated,
        Self::OutOfOrder,
        Self::AckedThenRedelivered,
        Self::LeasedTwice,
        Self::Phantom,
        Self::Corrupt,
        Self::FalseDuplicate,
        Self::WrongOffset,
        Self::WronglyRefused,
        Self::Unsettled,
        Self::OverLimit,
    ];
}
