//! Keeps the turn of partitions whose next message is a suspect, which is delivered alone (`broker/pop/claim.rs`).

use super::{Deadline, Entry, GroupState};
use crate::ids::PartitionId;

impl GroupState {
    /// Returns a partition that a pop has taken to the front of the queue, so that the next pop tries it first.
    pub(in crate::broker::ready) fn put_first(&mut self, partition: PartitionId) {
        if matches!(self.entries.get(&partition), Some(Entry::Taken { .. })) {
            self.enqueue(partition);
            self.queue.move_last_to_front();
        }
    }

    /// Records that a partition waits for the end of another suspect's lease.
    pub(in crate::broker::ready) fn note_blocked(&mut self, partition: PartitionId) {
        self.blocked.push(partition);
    }

    /// Offers the partition that has been blocked longest to pops again, because a lease of the group has ended.
    /// Offering only one keeps the cost of an ack independent of the number of suspects.
    pub(in crate::broker::ready) fn unblock_one(&mut self) -> Option<(PartitionId, Deadline)> {
        loop {
            let partition = self.blocked.pop()?;
            if let Some(Entry::Waiting { until, lease: None, .. }) = self.entries.get(&partition).copied() {
                self.enqueue(partition);
                return Some((partition, Deadline::Clear(until)));
            }
        }
    }
}
