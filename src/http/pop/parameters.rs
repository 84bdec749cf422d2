//! The query parameters that all pop routes share.

use crate::http::routes::parameters::{Kind, Parameter};

pub(super) const POP_OPTIONS: &[Parameter] = &[
    Parameter::new(
        "batch",
        Kind::Integer,
        "Maximum number of messages to return, across all partitions; default 200, at most 10000",
    ),
    Parameter::new(
        "partitions",
        Kind::Integer,
        "Maximum number of partitions to lease; default 1, and 0 or less means no limit. Ignored if the path names a partition",
    ),
    Parameter::new(
        "maxBytes",
        Kind::Integer,
        "Approximate maximum size of the response. The first message is returned even if it is larger; default no limit",
    ),
    Parameter::new("autoAck", Kind::Boolean, "Acknowledge messages before responding; default false"),
    Parameter::new("wait", Kind::Boolean, "Long-poll until a message is available or `timeout` passes; default false"),
    Parameter::new("timeout", Kind::Integer, "Long-poll timeout in milliseconds; default 30000"),
    Parameter::new(
        "leaseSeconds",
        Kind::Integer,
        "Lease duration in seconds; defaults to the queue's `leaseTime`, or 60",
    ),
    Parameter::new(
        "consumerGroup",
        Kind::Text,
        "Consumer group, created by its first pop. Pops without one share a default group",
    ),
    Parameter::new(
        "subscriptionMode",
        Kind::Text,
        "Where a new group starts: `new` (the default) skips stored messages, and `all` delivers them",
    ),
    Parameter::new(
        "subscriptionFrom",
        Kind::Text,
        "Start time of a new group, such as `now`, an ISO-8601 timestamp or an age like `15m`; overrides `subscriptionMode`",
    ),
    Parameter::new(
        "conflation",
        Kind::Boolean,
        "Deliver only the newest message of each partition; requires `consumerGroup` and cannot be combined with `autoAck`",
    ),
    Parameter::new(
        "where",
        Kind::Text,
        "The group's filter, as a JSON object from header names to a value or a list of them. A final `*` matches any rest. \
         The pop that creates the group stores it, and a pop with another filter gets 409",
    ),
    Parameter::new(
        "autopilot",
        Kind::Boolean,
        "Let the broker choose `batch` and `partitions` if they are omitted; default false",
    ),
    Parameter::new(
        "details",
        Kind::Boolean,
        "Report `ordered` and `retryLimit`, and each message's `offset`, `attempt` and `failures`. Such a pop also gets 503 \
         instead of waiting while the database is unavailable; default false",
    ),
    Parameter::new(
        "fallbackMaxDeliveries",
        Kind::Integer,
        "The `maxDeliveries` to apply if the queue sets none and keeps dead letters; default 0, which means no limit",
    ),
    Parameter::new(
        "deliveryLimit",
        Kind::Integer,
        "The consumer's own `maxDeliveries`, which replaces the queue's; 0 means no limit",
    ),
    Parameter::new(
        "keepOrder",
        Kind::Boolean,
        "In a named partition of an ordered queue, `fallbackMaxDeliveries` pauses the partition, and `details` reports the \
         retry limit of nacks with `keepOrder`; default false",
    ),
    Parameter::new(
        "retryLimit",
        Kind::Text,
        "The `retryLimit` that the consumer's nacks will have, a number or `unlimited`. `details` reports it",
    ),
    Parameter::new(
        "lowPriorityBatch",
        Kind::Integer,
        "Maximum number of messages if a pop by label serves a lower priority while a higher one waits; with 0 it never does",
    ),
    Parameter::new(
        "preferLeaseTime",
        Kind::Boolean,
        "Use a `leaseTime` that was set on the queue instead of `leaseSeconds`, and report the lease's length; default false",
    ),
    Parameter::new(
        "strictConflation",
        Kind::Boolean,
        "Return immediately without messages if `conflation` differs from the group's setting. Such a pop also gets 409 \
         if it has no `where` and the group has a filter; default false",
    ),
    Parameter::new(
        "guardStart",
        Kind::Boolean,
        "Return 409 instead of creating a group that would repeat the messages that another has finished; default false",
    ),
    Parameter::new(
        "workerAgeMs",
        Kind::Integer,
        "With `guardStart`: every group that was registered longer ago counts. Otherwise only the default group of an \
         unordered queue does",
    ),
    Parameter::new(
        "reportUnfinished",
        Kind::Boolean,
        "If there are no messages, report in `unfinished` whether the group has any left; default false",
    ),
];
