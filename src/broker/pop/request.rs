//! The parameters of a pop request.

use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::broker::ack::retries::AskedLimit;
use crate::broker::autopilot::{Autopilot, Delegated};
use crate::broker::catalog::filter::{Filter, GroupFilter};
use crate::broker::catalog::groups::{Policy, Subscription};
use crate::broker::catalog::queues::Queue;
use crate::broker::catalog::queues::lease_seconds;
use crate::broker::ready::ReadyGroup;
use crate::ids::{DEFAULT_PARTITION, QUEUE_MODE_GROUP, QueueName, TenantId};
use crate::store::catalog::labels::Labels;
use crate::store::catalog::queues::QueueOptions;

/// The maximum number of messages in one pop response.
pub const BATCH_MAX: i64 = 10_000;
/// The maximum duration of a long poll.
pub const TIMEOUT_MAX: Duration = Duration::from_secs(600);

/// The partitions from which a pop may take messages.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Scope {
    /// Any partition of one queue.
    Queue(QueueName),
    /// One named partition of a queue.
    Partition(QueueName, String),
    /// Any partition of the queues that match these tags. Queues are tagged with the options `namespace` and `task`.
    Labels(Labels),
}

impl Scope {
    pub fn tenant(&self) -> TenantId {
        match self {
            Scope::Queue(queue) | Scope::Partition(queue, _) => queue.tenant,
            Scope::Labels(labels) => labels.tenant,
        }
    }

    /// The name of the partition, if the pop names one.
    pub(super) fn partition(&self) -> Option<&str> {
        match self {
            Scope::Partition(_, partition) => Some(partition),
            Scope::Queue(_) | Scope::Labels(_) => None,
        }
    }
}

#[derive(Clone, Debug)]
pub struct PopRequest {
    pub scope: Scope,
    /// The name of the consumer group.
    pub group: String,
    /// The subject (`sub`) of the caller's token.
    pub by: Option<Arc<str>>,
    /// Whether the caller may use only certain groups. Such a pop creates no queue, and names no other group in its errors.
    pub is_restricted: bool,
    /// The maximum numbers of messages and partitions, from the request or by default.
    pub sizes: Sizes,
    /// Which of the limits in `sizes` the client lets the broker choose (`autopilot=true`).
    pub delegated: Delegated,
    /// Whether the messages are acknowledged on delivery instead of being leased.
    pub auto_ack: bool,
    /// Whether the pop waits for messages if there are none (long polling).
    pub wait: bool,
    /// The maximum time to wait, counted from the arrival of the request.
    pub timeout: Duration,
    /// The lease duration in seconds. A positive value overrides the queue's setting.
    pub lease_seconds: Option<i64>,
    /// Where the consumer group starts reading if this is its first pop.
    pub subscription: Subscription,
    /// Whether the request asks for only the newest message of each partition (conflation). `None` if it does not say.
    pub conflation: Option<bool>,
    /// The filter that the consumer expects its group to have (`where`).
    pub filter: Option<Arc<Filter>>,
    /// Whether the response describes each message's offset and earlier runs (`details`).
    pub wants_details: bool,
    /// The value of `fallbackMaxDeliveries`, or 0.
    pub fallback_deliveries_max: u16,
    /// The maximum number of messages if a pop by label passes over a higher priority. With 0, it never does.
    pub low_priority_batch: Option<i64>,
    /// Set if the messages are hidden for a visibility timeout, and later deleted by receipt.
    pub receive: Option<Box<ReceiveRules>>,
    pub worker: WorkerRules,
}

/// The parameters with which Regent's workers ask for safer behaviour than the protocol's.
#[derive(Clone, Copy, Debug, Default)]
pub struct WorkerRules {
    /// Whether a lease time that was set on the queue takes precedence over `lease_seconds`.
    pub prefers_lease_time: bool,
    /// Whether the pop takes no messages if its `conflation` differs from the group's, or if only the group has a filter.
    pub is_conflation_strict: bool,
    /// Whether the pop fails instead of creating a group that would repeat finished jobs.
    pub guards_start: bool,
    /// How long the worker had been running (`workerAgeMs`), and when its pop arrived.
    pub age: Option<(Duration, Instant)>,
    /// Whether a failing job keeps its place in a named partition, unless a limit was set (`keepOrder`).
    pub keeps_order: bool,
    /// The worker's own `retryLimit`, which a pop only reports.
    pub retry_limit: Option<AskedLimit>,
    /// The worker's own `maxDeliveries` (`deliveryLimit`). 0 means no limit.
    pub deliveries_max: Option<u16>,
    /// Whether an empty response says if the group has unfinished messages.
    pub reports_unfinished: bool,
    /// The approximate maximum size of the response (`maxBytes`), which a slow link must be able to carry.
    pub bytes_max: Option<usize>,
}

impl PopRequest {
    /// Returns how many messages and partitions the pop may take from this queue, unless its group has conflation.
    pub(super) fn sizes_with(&self, autopilot: &Autopilot, queue: &Queue, group: &ReadyGroup) -> Sizes {
        let choice = autopilot.choose(self.delegated, self.sizes.batch, self.auto_ack, queue, group);
        Sizes { batch: choice.batch, partitions: choice.partitions.or(self.sizes.partitions) }
    }

    /// The length in seconds of this pop's leases on a queue.
    pub fn lease_seconds_on(&self, options: &QueueOptions) -> i64 {
        let yields = self.worker.prefers_lease_time && !self.auto_ack && options.has_declared_lease();
        lease_seconds(self.lease_seconds.filter(|_| !yields), options)
    }

    pub(super) fn guards_start(&self) -> bool {
        self.worker.guards_start && (self.worker.age.is_some() || self.group != QUEUE_MODE_GROUP)
    }

    pub(super) fn declines(&self, policy: Policy) -> bool {
        self.worker.is_conflation_strict && policy.conflict
    }

    /// Whether the pop may read from a group that has this filter. Without `where`, only a worker insists on none.
    pub(super) fn accepts(&self, stored: Option<&GroupFilter>) -> bool {
        match &self.filter {
            Some(asked) => stored.is_some_and(|stored| stored.filter == **asked),
            None => stored.is_none() || !self.worker.is_conflation_strict,
        }
    }

    /// The limit that this pop applies in place of the queue's `maxDeliveries`. The fallback never makes a queue drop a message.
    pub(super) fn deliveries_max(&self, options: &QueueOptions) -> Option<i32> {
        let falls_back = options.max_deliveries == 0 && (options.dead_letter_queue || options.dlq_after_max_retries);
        let fallback = Some(self.fallback_deliveries_max).filter(|limit| falls_back && *limit > 0);
        self.worker.deliveries_max.or(fallback).map(i32::from)
    }

    /// Whether a job that keeps losing its lease pauses its named partition, because no limit on deliveries was set.
    pub(super) fn pauses_after_crashes(&self, options: &QueueOptions) -> bool {
        self.worker.keeps_order && self.worker.deliveries_max.is_none() && options.max_deliveries == 0
    }

    /// The retry limit for this consumer's failures in a partition, or without one in general. `None` means no limit.
    pub fn retry_limit(&self, options: &QueueOptions, partition: Option<&str>) -> Option<i32> {
        let is_named = partition.is_some_and(|name| name != DEFAULT_PARTITION);
        let may_hold = is_named && options.ordered && !options.has_declared_retry_limit();
        AskedLimit::of(self.worker.retry_limit, self.worker.keeps_order).resolve(options.retry_limit, may_hold)
    }
}

/// The parameters that an SQS receive adds to a pop.
#[derive(Clone, Copy, Debug)]
pub struct ReceiveRules {
    /// Whether a hidden message holds back the later ones of its partition.
    pub in_order: bool,
    pub visibility_seconds: u32,
    /// Whether messages that were received too often move to the dead-letter queue of the queue's profile.
    pub redrives: bool,
}

/// The maximum number of partitions in a pop that takes only the newest message of each (conflation).
const CONFLATED_MAX: i64 = 64;

/// The limits on the number of messages and partitions in one pop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sizes {
    /// The maximum number of messages, from 1 to [`BATCH_MAX`].
    pub batch: i64,
    /// The maximum number of partitions, if specified. It is at least 1.
    pub partitions: Option<i64>,
}

impl Sizes {
    /// Returns the maximum number of partitions to lease. The default is 1. With conflation each partition yields one
    /// message, so the default is the batch size.
    pub fn width(&self, conflating: bool) -> i64 {
        if conflating { self.partitions.unwrap_or(self.batch).min(CONFLATED_MAX) } else { self.partitions.unwrap_or(1) }
    }
}
