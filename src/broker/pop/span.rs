//! The range of offsets that a pop has taken from one partition.

use crate::broker::catalog::queues::Queue;
use crate::ids::{GroupId, Offset};
use crate::store::cursors::claims::general::Claimed;
use crate::store::unordered::takes::ReceiveTimes;

/// A range of offsets in one partition that a pop has leased.
#[derive(Clone, Debug)]
pub struct ClaimedSpan {
    pub queue: Queue,
    pub group: GroupId,
    pub claimed: Claimed,
    /// Whether the group uses conflation, and so receives only the newest message of the range.
    pub conflating: bool,
    pub times: ReceiveTimes,
}

impl ClaimedSpan {
    /// Returns the first offset to deliver.
    pub fn deliver_from(&self) -> Offset {
        if self.conflating { self.claimed.last } else { self.claimed.first }
    }
}
