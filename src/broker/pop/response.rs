//! The result of a pop, from which the HTTP layer builds its response.

use std::sync::Arc;

use chrono::Utc;

use super::delivery::Delivered;
use super::request::PopRequest;
use crate::broker::ack::history::{EventKind, MessageHistory, NewEvent};
use crate::broker::ack::undelivered::Undelivered;
use crate::broker::autopilot::Chosen;
use crate::broker::catalog::groups::Policy;
use crate::broker::concurrency::memory::Held;
use crate::ids::LeaseId;

/// The result of a finished pop.
#[derive(Debug, Default)]
pub struct Popped {
    /// The delivered messages, or `None` if the pop found none.
    pub delivery: Option<PopDelivery>,
    /// The conflation setting to report in the response.
    pub policy: Policy,
    /// The limits that the broker chose for a pop with `autopilot=true`, to report in the response.
    pub chosen: Option<Chosen>,
    /// Set if the pop has asked for it, and has found no messages by its deadline.
    pub unfinished: Option<Unfinished>,
}

/// The messages that a pop delivers, with their leases and their memory reservation.
#[derive(Debug)]
pub struct PopDelivery {
    /// The lease id of all the messages, or `None` for an `autoAck` pop.
    pub lease: Option<LeaseId>,
    /// The messages of each partition, in the order in which the partitions were leased. No entry is empty.
    pub delivered: Vec<Delivered>,
    /// Releases the leases if the response is not sent.
    pub leases: Undelivered,
    /// The memory that is reserved for the messages and the response.
    pub held: Held,
    /// The priority that a pop by label has passed over, so that these messages do not starve.
    pub higher_priority: Option<i32>,
}

impl PopDelivery {
    /// Records the messages whose queues have message history enabled.
    pub fn record_in(&self, history: &MessageHistory, request: &PopRequest) {
        for part in self.delivered.iter().filter(|part| part.span.queue.history_seconds.is_some()) {
            let (at, group) = (Utc::now(), Arc::<str>::from(request.group.as_str()));
            let events = part.hashes.iter().map(|hash| NewEvent {
                partition: part.span.claimed.partition,
                hash: *hash,
                at,
                kind: if request.auto_ack { EventKind::AutoAcked } else { EventKind::Delivered },
                group: group.clone(),
                lease: self.lease,
                by: request.by.clone(),
                reason: None,
            });
            history.delivered(part.span.queue.tenant, events);
        }
    }
}

/// Whether a group has unfinished messages, although its pop has found none (`reportUnfinished`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Unfinished {
    None,
    /// A message is leased, delayed or paused, or waits for a retry or a limit.
    Waiting,
    /// Another pop may soon find messages, because they are staged or the first scan is still running.
    Arriving,
}

impl Unfinished {
    pub fn name(self) -> &'static str {
        match self {
            Unfinished::None => "none",
            Unfinished::Waiting => "waiting",
            Unfinished::Arriving => "arriving",
        }
    }
}
