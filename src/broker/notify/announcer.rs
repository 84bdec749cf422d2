//! Announces committed messages and released leases, both to the waiting pops of this broker and to the other brokers.

use std::sync::Arc;

use super::message::{Details, GROUPS_PER_MESSAGE, Notification, Outbox, PARTITIONS_PER_MESSAGE, Urgency};
use crate::broker::ack::ReleaseListener;
use crate::broker::activity::counters::Activity;
use crate::broker::messages::appended::{Appended, AppendedPartitions};
use crate::broker::ready::Assignment;
use crate::broker::ready::ReadyIndex;
use crate::broker::ready::{Change, Release};
use crate::ids::{GroupId, PartitionId, QueueId};

/// After a commit, wakes this broker's waiting pops, updates its statistics and notifies the other brokers. Cheap to
/// clone.
#[derive(Clone, Debug)]
pub struct Announcer {
    ready: ReadyIndex,
    outbox: Arc<Outbox>,
    activity: Arc<Activity>,
}

impl Announcer {
    pub fn new(ready: ReadyIndex, outbox: Arc<Outbox>, activity: Arc<Activity>) -> Announcer {
        Announcer { ready, outbox, activity }
    }

    pub fn ready(&self) -> &ReadyIndex {
        &self.ready
    }

    /// Wakes the consumers of these partitions on all brokers. Call this after the messages have been committed.
    pub fn announce_appended(&self, landed: AppendedPartitions) {
        if landed.partitions().is_empty() {
            return;
        }
        self.activity.appended(landed.partitions());
        if self.should_notify_peers() {
            let mut is_routine = true;
            let assign = |append: &Appended| {
                let (assignments, is_served_here) = self.ready.peers.assign_appended(*append, landed.handed_over());
                self.ready.appended(*append, landed.handed_over(), &assignments);
                is_routine &= is_served_here;
                (*append, assignments)
            };
            let assigned = landed.partitions().iter().map(assign).collect();
            self.outbox.enqueue_appended(assigned, Urgency::routine_if(is_routine));
        } else {
            landed.partitions().iter().for_each(|append| self.ready.appended(*append, landed.handed_over(), &[]));
        }
    }

    /// Returns true if this broker knows of other brokers. Otherwise it records that a notification was skipped, so
    /// that a newly started broker, which is not known yet, can detect that it missed one.
    fn should_notify_peers(&self) -> bool {
        let any = self.ready.has_peers();
        if !any {
            self.outbox.mark_skipped();
        }
        any
    }

    /// Announces that retention has deleted messages that a group had not finished.
    pub fn expired(&self, queue: QueueId, partitions: &[PartitionId]) {
        self.ready.expired(queue, partitions);
        if self.should_notify_peers() {
            for partitions in partitions.chunks(PARTITIONS_PER_MESSAGE) {
                let expired = partitions.iter().map(|partition| partition.0).collect();
                let details = Details { queue: Some(queue.0), expired, ..Details::default() };
                self.outbox.enqueue_with(Notification::Beat, details);
            }
        }
    }

    /// Announces that empty partitions of these queues were removed. A partition that is created again under the same
    /// name has a new id, so waiting pops must resolve names again.
    pub fn emptied(&self, queues: &[QueueId]) {
        self.ready.partitions_removed(queues);
        if self.should_notify_peers() {
            for queues in queues.chunks(GROUPS_PER_MESSAGE) {
                self.outbox.enqueue(Notification::Emptied(queues.iter().map(|queue| queue.0).collect()));
            }
        }
    }
}

impl ReleaseListener for Announcer {
    fn released(&self, partition: PartitionId, group: GroupId, release: Release) {
        if !self.should_notify_peers() {
            return self.ready.released(group, partition, release);
        }
        let returned = |is_ack| {
            let broker = self.ready.peers.assign_returned(group);
            let details =
                Details { assigned: vec![Assignment(group.0, partition.0, broker)], is_ack, ..Details::default() };
            self.outbox.enqueue_with(Notification::Returned(group.0, partition.0, 0), details);
            broker
        };
        let released = |urgency| {
            self.outbox.enqueue_released(group, partition, release, urgency);
            None
        };
        let broker = match release {
            Release::Finished(lease) => released(Urgency::routine_if(
                lease.is_some_and(|lease| self.ready.peers.has_granted(group, partition, lease)),
            )),
            Release::Redeliver => returned(None),
            Release::Changed(Change { is_ack, is_awaited: true }) => returned(Some(is_ack)),
            Release::Changed(Change { is_ack: true, .. }) => released(Urgency::Idle),
            Release::Changed(Change { is_ack: false, .. }) => released(Urgency::Urgent),
        };
        // This may offer the partition, and the other brokers must learn of the release first.
        self.ready.peers.released(group, partition, release, broker);
    }
}
