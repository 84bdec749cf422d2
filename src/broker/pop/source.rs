//! The queue and the consumer group that one attempt of a pop reads.

use std::sync::Arc;

use super::PopRequest;
use crate::broker::catalog::queues::Queue;
use crate::broker::ready::ReadyGroup;

#[derive(Clone, Copy)]
pub(super) struct Source<'a> {
    pub(super) request: &'a PopRequest,
    pub(super) queue: &'a Queue,
    pub(super) group: &'a Arc<ReadyGroup>,
}
