//! What a pop asks for and how it ends.

use std::sync::Arc;
use std::time::Duration;

use super::PopPath;
use super::autopilot::Chosen;
use super::delivery::Delivered;
use crate::broker::ack::undelivered::Undelivered;
use crate::broker::catalog::groups::{Policy, Subscription};
use crate::broker::concurrency::memory::Held;
use crate::broker::error::BrokerResult;
use crate::ids::{LeaseId, QueueName, TenantId};
use crate::store::catalog::labels::Labels;

/// Most messages of one answer.
pub const BATCH_MAX: i64 = 10_000;
/// Longest long poll.
pub const TIMEOUT_MAX: Duration = Duration::from_secs(600);

/// Which partitions a pop may serve.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Scope {
    /// Any of one queue.
    Queue(QueueName),
    /// Exactly this one of a queue.
    Partition(QueueName, String),
    /// Any of every queue whose labels match; at least one is given.
    Labels(Labels),
}

impl Scope {
    /// Whose queues.
    pub fn tenant(&self) -> TenantId {
        match self {
            Scope::Queue(queue) | Scope::Partition(queue, _) => queue.tenant,
            Scope::Labels(labels) => labels.tenant,
        }
    }
}

/// One pop.
#[derive(Clone, Debug)]
pub struct PopRequest {
    /// Where from.
    pub scope: Scope,
    /// Reading group.
    pub group: String,
    /// Subject of its token.
    pub by: Option<Arc<str>>,
    /// How much it takes, as it says or by default.
    pub sizes: Sizes,
    /// What of that it leaves to the broker.
    pub delegated: Delegated,
    /// Commit at once instead of leasing.
    pub auto_ack: bool,
    /// Park when there is nothing.
    pub wait: bool,
    /// How long at most, from arrival.
    pub timeout: Duration,
    /// Lease length of this call, seconds, if positive.
    pub lease_seconds: Option<i64>,
    /// Where the group starts at first contact.
    pub subscription: Subscription,
    /// What the request declares about conflation; absent is no declaration.
    pub conflation: Option<bool>,
}

/// Most partitions of a conflating pop.
const CONFLATED_MAX: i64 = 64;

/// How much one pop takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sizes {
    /// Message budget, 1 to [`BATCH_MAX`].
    pub batch: i64,
    /// Partition budget, at least 1, if there is one.
    pub partitions: Option<i64>,
}

impl Sizes {
    /// Partitions to take at most.
    pub fn width(&self, conflating: bool) -> i64 {
        if conflating { self.partitions.unwrap_or(self.batch).min(CONFLATED_MAX) } else { self.partitions.unwrap_or(1) }
    }
}

/// The sizes that a request leaves to the broker.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Delegated {
    /// The number of messages.
    pub batch: bool,
    /// The number of partitions.
    pub partitions: bool,
}

impl Delegated {
    /// Whether there is anything to choose.
    pub fn any(&self) -> bool {
        self.batch || self.partitions
    }
}

/// How a pop ended.
#[derive(Debug, Default)]
pub struct Popped {
    /// What was delivered, if anything.
    pub answer: Option<PopAnswer>,
    /// What to tell about conflation.
    pub policy: Policy,
    /// What to tell about sizes that the broker chose.
    pub chosen: Option<Chosen>,
}

/// What was delivered.
#[derive(Debug)]
pub struct PopAnswer {
    /// Lease id of all messages; `None` with `autoAck`.
    pub lease: Option<LeaseId>,
    /// The messages by partition, in claim order; every one has some.
    pub delivered: Vec<Delivered>,
    /// Its leases, until the answer has been sent.
    pub leases: Undelivered,
    /// The memory of the messages and of the answer.
    pub held: Held,
}

impl PopPath {
    /// Whether an earlier pop has decided where the group starts. It queries the database, so it is for error paths.
    pub async fn is_registered(&self, request: &PopRequest) -> BrokerResult<bool> {
        let name = match &request.scope {
            Scope::Labels(labels) => return Ok(self.store.is_subscribed_to_label(labels, &request.group).await?),
            Scope::Queue(name) | Scope::Partition(name, _) => name,
        };
        let Some(queue) = self.queues.find(name.borrow()).await? else { return Ok(false) };
        Ok(self.store.find_group(queue.id, &request.group).await?.is_some_and(|group| group.registered))
    }
}
