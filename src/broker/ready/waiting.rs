//! The partitions in which this broker has held back a message with the header `queen-wait`.
//!
//! A completed ack on an unordered queue normally wakes no pop. In these partitions it does, because it may have been
//! the last that the message waits for. This is only a hint: probes and the rechecks of held partitions find the rest.

use hashlink::LinkedHashMap;

use super::ReadyIndex;
use crate::ids::{GroupId, Offset, PartitionId};

/// Beyond this many partitions, the oldest is forgotten.
const WAITING_MAX: usize = 65_536;

/// The highest offset that was held back, by cursor.
#[derive(Debug, Default)]
pub(super) struct WaitingCursors(LinkedHashMap<(GroupId, PartitionId), Offset>);

impl WaitingCursors {
    fn begin(&mut self, cursor: (GroupId, PartitionId), offset: Offset) {
        let highest = self.0.get(&cursor).map_or(offset, |earlier| offset.max(*earlier));
        self.0.insert(cursor, highest);
        if self.0.len() > WAITING_MAX {
            self.0.pop_front();
        }
    }

    fn end(&mut self, cursor: (GroupId, PartitionId), reached: Offset) {
        if self.0.get(&cursor).is_some_and(|highest| *highest <= reached) {
            self.0.remove(&cursor);
        }
    }
}

impl ReadyIndex {
    pub fn begin_waiting(&self, group: GroupId, partition: PartitionId, offset: Offset) {
        self.inner.waiting.lock().begin((group, partition), offset);
    }

    /// Records that no message up to the offset `reached` waits any longer.
    pub fn end_waiting(&self, group: GroupId, partition: PartitionId, reached: Offset) {
        self.inner.waiting.lock().end((group, partition), reached);
    }

    pub fn has_waiting(&self, group: GroupId, partition: PartitionId) -> bool {
        self.inner.waiting.lock().0.contains_key(&(group, partition))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cursor_waits_until_its_highest_held_message_is_delivered() {
        let (mut waiting, cursor) = (WaitingCursors::default(), (GroupId(1), PartitionId(7)));
        waiting.begin(cursor, Offset(9));
        waiting.begin(cursor, Offset(4));
        waiting.end(cursor, Offset(4));
        assert!(waiting.0.contains_key(&cursor));
        waiting.end(cursor, Offset(9));
        assert!(waiting.0.is_empty());
    }
}
