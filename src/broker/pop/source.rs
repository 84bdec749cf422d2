//! The queue, consumer group and partition that one attempt of a pop reads.

use std::sync::Arc;

use super::PopRequest;
use crate::broker::catalog::queues::Queue;
use crate::broker::ready::ReadyGroup;
use crate::ids::PartitionId;

#[derive(Clone, Copy)]
pub(super) struct Source<'a> {
    pub(super) request: &'a PopRequest,
    pub(super) queue: &'a Queue,
    pub(super) group: &'a Arc<ReadyGroup>,
    pub(super) partition: Option<PartitionId>,
}
