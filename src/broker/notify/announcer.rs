//! Announces committed messages and released leases, both to the waiting pops of this broker and to the other brokers.

use std::sync::Arc;
use std::time::Instant;

use super::message::{GROUPS_PER_MESSAGE, Notification, Outbox};
use crate::broker::ack::ReleaseListener;
use crate::broker::messages::appended::AppendedPartitions;
use crate::broker::ready::ReadyIndex;
use crate::broker::ready::group::Release;
use crate::broker::statistics::counters::Activity;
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
        self.ready.appended_except(landed.partitions(), landed.handed_over());
        self.activity.appended(landed.partitions());
        if self.should_notify_peers() {
            self.outbox.enqueue_appended(landed.partitions());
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
        self.ready.released(group, partition, release);
        if !self.should_notify_peers() {
            return;
        }
        let wait = match release {
            Release::Finished(lease) => return self.outbox.enqueue_released(group, partition, lease),
            Release::Redeliver => 0,
            Release::RedeliverAt(at) => at.saturating_duration_since(Instant::now()).as_millis(),
        };
        self.outbox.enqueue(Notification::Returned(group.0, partition.0, u64::try_from(wait).unwrap_or(u64::MAX)));
    }
}
