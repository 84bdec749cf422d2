//! Invalidates the broker's in-memory state when a consumer group, cursor or queue is changed on any broker.

use std::sync::Arc;

use crate::broker::ack::AckPipeline;
use crate::broker::ack::pacing::BatchTracker;
use crate::broker::activity::counters::Activity;
use crate::broker::catalog::groups::GroupDirectory;
use crate::broker::ready::ReadyIndex;
use crate::broker::ready::Release;
use crate::ids::{GroupId, PartitionId, QueueId};

/// All components that hold in-memory state about consumer groups. Cheap to clone.
#[derive(Clone, Debug)]
pub struct GroupCaches {
    pub groups: GroupDirectory,
    pub ready: ReadyIndex,
    /// Holds the lease registry.
    pub ack: AckPipeline,
    pub pacing: BatchTracker,
    /// Tracks the queues whose statistics are outdated.
    pub activity: Arc<Activity>,
}

impl GroupCaches {
    /// Discards all state about these groups, because any of their cursors may have been moved or deleted.
    pub fn forget_groups(&self, ids: &[GroupId]) {
        self.groups.forget_groups(ids);
        for id in ids {
            self.ack.forget_group(*id);
            self.ready.forget_group(*id);
        }
    }

    /// Call this after a cursor was repositioned. Forgets its lease, and wakes the pops that wait for its partition.
    pub fn forget_cursor(&self, group: GroupId, partition: PartitionId) {
        self.ack.forget_lease(partition, group);
        self.ready.released(group, partition, Release::Redeliver);
    }

    /// Discards all state about a deleted queue.
    pub fn forget_queue(&self, queue: QueueId) {
        self.groups.forget_queue(queue);
        self.ready.forget_queue(queue);
        self.ack.forget_queue(queue);
        self.activity.forget_queue(queue);
    }
}
