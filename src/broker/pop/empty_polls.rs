//! The reasons for which a pop from a named queue finds no messages, each with the events that end its wait.

use std::sync::Arc;
use std::time::Duration;

use super::{EmptyPoll, PopRequest};
use crate::broker::catalog::groups::Policy;
use crate::broker::ready::LeaseTerms;
use crate::broker::ready::{ReadyGroup, WakeKey};
use crate::ids::{GroupId, QueueId, QueueName};

/// How often a long poll tries again during the group's first scan, so that a failed scan is resumed.
const SCAN_POLL_INTERVAL: Duration = Duration::from_secs(2);

impl EmptyPoll {
    pub(super) fn until_queue_exists(request: &PopRequest, name: &QueueName) -> EmptyPoll {
        let policy = Policy { conflation: request.conflation == Some(true), conflict: false };
        EmptyPoll { keys: vec![WakeKey::Queue(name.clone())], policy, ..EmptyPoll::default() }
    }

    pub(super) fn until_partition_exists(queue: QueueId, name: &str, group: GroupId, policy: Policy) -> EmptyPoll {
        let keys = vec![WakeKey::Partition(queue, name.to_owned()), WakeKey::Whole(queue), WakeKey::Member(group)];
        EmptyPoll { keys, policy, ..EmptyPoll::default() }
    }

    /// While delivery is paused, a pop waits only for queue-wide events such as a resume. Waiting on the consumer group
    /// would wake it for every partition that has messages.
    pub(super) fn until_resumed(queue: QueueId, group: GroupId, policy: Policy) -> EmptyPoll {
        let keys = vec![WakeKey::Options(queue), WakeKey::Member(group)];
        EmptyPoll { keys, policy, ..EmptyPoll::default() }
    }

    /// Waits until a partition may have messages for the group, or a push takes a lease on these `terms`.
    pub(super) fn until_ready(
        group: Arc<ReadyGroup>,
        terms: Option<LeaseTerms>,
        again_after: Option<Duration>,
        policy: Policy,
    ) -> EmptyPoll {
        let again_after = again_after.or((!group.is_scanned()).then_some(SCAN_POLL_INTERVAL));
        EmptyPoll { groups: vec![group], terms, again_after, policy, ..EmptyPoll::default() }
    }
}
