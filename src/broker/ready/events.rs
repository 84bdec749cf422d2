//! Applies pushes, ended leases and administrative changes to the states that they concern.

use std::ops::RangeInclusive;
use std::sync::Arc;

use smallvec::SmallVec;

use super::group::Release;
use super::named::ALL_PARTITIONS;
use super::{ReadyGroup, ReadyIndex, WakeKey};
use crate::broker::messages::appended::Appended;
use crate::ids::{GroupId, PartitionId, QueueId};

impl ReadyIndex {
    /// Records that new messages were committed to these partitions, and wakes the pops that wait for them.
    /// Skips each (partition, group) in `handed_over`, which must be sorted. For those, the push has already leased the
    /// messages to a waiting pop.
    pub fn appended_except(&self, appended: &[Appended], handed_over: &[(PartitionId, GroupId)]) {
        for append in appended {
            self.mark_except(append.queue, append.partition, handed_over);
            self.wake_waiting(append.queue, append.partition);
        }
    }

    /// Records that a partition may have messages for every consumer group of its queue.
    #[cfg(test)]
    pub(super) fn mark(&self, queue: QueueId, partition: PartitionId) {
        self.mark_except(queue, partition, &[]);
    }

    /// Records that a partition may have messages for one consumer group.
    pub fn mark_for(&self, group: GroupId, partition: PartitionId) {
        for state in self.states_of_cursor(group, partition) {
            state.state().mark(partition);
        }
    }

    /// Keeps this broker's pops away from a partition whose next message it cannot decrypt.
    pub fn bar(&self, group: GroupId, partition: PartitionId) {
        for state in self.states_of_cursor(group, partition) {
            state.state().bar(partition);
        }
    }

    fn mark_except(&self, queue: QueueId, partition: PartitionId, handed_over: &[(PartitionId, GroupId)]) {
        for group in self.states_of_queue(queue, partition..=partition) {
            // A pop that names the partition must learn of a handed-over lease, which may expire.
            if group.partition.is_some() || handed_over.binary_search(&(partition, group.id)).is_err() {
                group.state().mark(partition);
            }
        }
    }

    /// Records that a group's lease on a partition has ended, and wakes the pops that wait for it.
    pub fn released(&self, group: GroupId, partition: PartitionId, release: Release) {
        for group in self.states_of_cursor(group, partition) {
            group.state().released(partition, release);
        }
    }

    /// Records that retention has deleted unfinished messages, for which follow-ups or a FIFO group may have been waiting.
    pub fn expired(&self, queue: QueueId, partitions: &[PartitionId]) {
        for &partition in partitions {
            for group in self.states_of_queue(queue, partition..=partition) {
                group.state().released(partition, Release::acked(false));
            }
        }
    }

    /// Wakes the pops that a pause or a limit of their group has held back. Unless the new options keep the waits of the
    /// queue's partitions, those are checked again.
    pub fn options_changed(&self, queue: QueueId, keeps_waits: bool) {
        for group in self.states_of_queue(queue, ALL_PARTITIONS) {
            let mut state = group.state();
            state.open_gate();
            if !keeps_waits {
                state.doubt_all();
            }
        }
        self.inner.keyed.wake_all(&WakeKey::Options(queue));
    }

    /// Checks all waiting partitions again, for example because the database's clock has jumped.
    pub fn recheck_deadlines(&self) {
        self.groups().iter().for_each(|group| group.state().doubt_all());
    }

    /// Stops tracking the consumer groups of a deleted queue, and wakes their pops so that they look up its name again.
    pub fn forget_queue(&self, queue: QueueId) {
        self.forget_named(&self.note_removal(|named| named.of_queue(queue, ALL_PARTITIONS)));
        self.inner.keyed.wake_all(&WakeKey::Options(queue));
        self.inner.groups.of_queue(queue).iter().for_each(|group| self.forget_group(group.id));
        self.inner.keyed.wake_all(&WakeKey::Whole(queue));
    }

    /// Stops tracking a consumer group, and wakes its waiting pops.
    pub fn forget_group(&self, id: GroupId) {
        self.forget_named(&self.note_removal(|named| named.of_group(id)));
        self.inner.keyed.wake_all(&WakeKey::Member(id));
        let Some(group) = self.inner.groups.remove(id) else { return };
        group.state().close();
    }

    /// Returns the states of all consumer groups that track any of these partitions.
    pub(super) fn states_of_queue(
        &self,
        queue: QueueId,
        partitions: RangeInclusive<PartitionId>,
    ) -> SmallVec<Arc<ReadyGroup>, 4> {
        let mut states = self.inner.groups.of_queue(queue);
        states.extend(self.inner.named.read().of_queue(queue, partitions));
        states
    }

    /// Returns the states of one consumer group that track this partition.
    fn states_of_cursor(&self, group: GroupId, partition: PartitionId) -> impl Iterator<Item = Arc<ReadyGroup>> {
        self.inner.groups.get(group).into_iter().chain(self.inner.named.read().get(group, partition))
    }
}
