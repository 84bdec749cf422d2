//! The types that describe a due timer: the partition that it fires into, and its failure to fire.

use super::TimerRow;
use super::plan::Firing;
use crate::broker::catalog::queues::Queue;
use crate::broker::messages::headers;
use crate::store::messages::partitions::PartitionKey;

/// A due timer and the partition that its messages go to.
#[derive(Debug)]
pub(super) struct Target<'a> {
    pub(super) firing: &'a Firing<'a>,
    pub(super) queue: Queue,
    pub(super) key: PartitionKey,
}

impl Target<'_> {
    pub(super) fn timer(&self) -> &TimerRow {
        &self.firing.due.1
    }
}

/// Whether the timer holds a delayed SQS message, which must never create its queue.
pub(super) fn is_send(timer: &TimerRow) -> bool {
    let stored = timer.message.headers.as_deref().filter(|stored| stored.contains(headers::SEND));
    stored.is_some_and(|stored| headers::value(stored, headers::SEND).is_some())
}

/// A timer whose message could not be stored.
#[derive(Debug)]
pub(super) struct Failure<'a> {
    pub(super) target: &'a Target<'a>,
    pub(super) error: String,
}
