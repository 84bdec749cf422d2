//! What a commit has stored, for those who must be told.

use crate::ids::{GroupId, PartitionId, QueueId};

/// A partition that got messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Appended {
    /// Its queue.
    pub queue: QueueId,
    /// Its key.
    pub partition: PartitionId,
    /// Whether these are its first messages, as far as this broker stored them.
    pub is_new: bool,
}

/// Where a flush has stored messages. Nobody knows before the announcer has it.
#[derive(Debug, Default)]
#[must_use = "messages that nobody is told of wait for the next walk"]
pub struct Landed {
    partitions: Vec<Appended>,
    handed_over: Vec<(PartitionId, GroupId)>,
}

impl Landed {
    /// Of a commit.
    pub fn new(partitions: Vec<Appended>) -> Landed {
        Landed { partitions, handed_over: Vec::new() }
    }

    /// Notes the groups whose parked pops have got a lease on the messages of a partition. The list is sorted.
    pub fn with_hand_overs(self, handed_over: Vec<(PartitionId, GroupId)>) -> Landed {
        Landed { handed_over, ..self }
    }

    /// See [`Landed::with_hand_overs`].
    pub fn handed_over(&self) -> &[(PartitionId, GroupId)] {
        &self.handed_over
    }

    /// Partitions that got messages.
    pub fn partitions(&self) -> &[Appended] {
        &self.partitions
    }
}
