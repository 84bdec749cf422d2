//! Says after a commit what somebody may wait for: where messages landed, and what is free again. The pops of this broker hear of it,
//! and the other brokers.

use std::sync::Arc;
use std::time::Instant;

use super::message::{GROUPS_PER_MESSAGE, Outbox, Word};
use crate::broker::ack::ReleaseListener;
use crate::broker::messages::landed::Landed;
use crate::broker::ready::ReadyIndex;
use crate::broker::ready::group::Release;
use crate::broker::statistics::counters::Activity;
use crate::ids::{GroupId, PartitionId, QueueId};

/// Whom to tell. A cheap clone.
#[derive(Clone, Debug)]
pub struct Announcer {
    ready: ReadyIndex,
    outbox: Arc<Outbox>,
    activity: Arc<Activity>,
}

impl Announcer {
    /// The pops of this broker, the other brokers while there are any, and whoever counts.
    pub fn new(ready: ReadyIndex, outbox: Arc<Outbox>, activity: Arc<Activity>) -> Announcer {
        Announcer { ready, outbox, activity }
    }

    /// The ready index that it updates.
    pub fn ready(&self) -> &ReadyIndex {
        &self.ready
    }

    /// Messages were committed.
    pub fn landed(&self, landed: Landed) {
        if landed.partitions().is_empty() {
            return;
        }
        self.ready.appended_except(landed.partitions(), landed.handed_over());
        self.activity.appended(landed.partitions());
        if self.is_heard() {
            self.outbox.landed(landed.partitions());
        }
    }

    /// Whether other brokers are known. If not, whoever turns out to be there has missed something.
    fn is_heard(&self) -> bool {
        let any = self.ready.has_peers();
        if !any {
            self.outbox.keep_to_itself();
        }
        any
    }

    /// Empty partitions of these queues were removed: one of the same name is another one.
    pub fn emptied(&self, queues: &[QueueId]) {
        queues.iter().for_each(|queue| self.ready.wake_whole(*queue));
        if self.is_heard() {
            for queues in queues.chunks(GROUPS_PER_MESSAGE) {
                self.outbox.say(Word::Emptied(queues.iter().map(|queue| queue.0).collect()));
            }
        }
    }
}

impl ReleaseListener for Announcer {
    fn released(&self, partition: PartitionId, group: GroupId, release: Release) {
        self.ready.released(group, partition, release);
        if !self.is_heard() {
            return;
        }
        let wait = match release {
            Release::Finished(lease) => return self.outbox.released(group, partition, lease),
            Release::Redeliver => 0,
            Release::RedeliverAt(at) => at.saturating_duration_since(Instant::now()).as_millis(),
        };
        self.outbox.say(Word::Returned(group.0, partition.0, u64::try_from(wait).unwrap_or(u64::MAX)));
    }
}
