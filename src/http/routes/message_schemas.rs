//! The hand-written OpenAPI schemas of push, pop, ack and lease extension.

use crate::http::error::ERROR;
use crate::http::routes::ResponseSpec;
use crate::http::schema::{
    ANY, BOOLEAN, FALSE, Field, HEADERS, INTEGER, NUMBER, Schema, TEXT, TIME, TRUE, array, between, component, either,
    fields_of, nullable, one_of, optional, required, words,
};

pub const PUSH_ITEM: Schema = component(
    "PushItem",
    "A message to push.",
    &[
        required("queue", TEXT, "Queue name. The queue is created if it does not exist"),
        optional("partition", TEXT, "Partition name; default `Default`. Messages are ordered within a partition"),
        optional("transactionId", TEXT, "Deduplication key within the partition; defaults to the message id"),
        required("payload", ANY, "Any JSON value, stored exactly as sent"),
        optional(
            "headers",
            HEADERS,
            "At most 64 headers, and 8 KiB of names and values. A name is 1 to 64 characters from A-Z, a-z, 0-9, `.`, `_` and `-`, and must differ from the others in more than its case. Only the broker sets names that start with `queen-`, except `queen-wait`. With the value `earlier`, that header makes the message wait until its group has finished the earlier messages of its partition",
        ),
        optional("delayMs", NUMBER, "Adds the message to its partition after this many milliseconds, 0 or more"),
        optional("deliverAt", TIME, "Adds the message to its partition at this time. Use instead of `delayMs`"),
    ],
);

pub const PUSH_REQUEST: Schema = component(
    "PushRequest",
    "Messages to push, for any queues and partitions.",
    &[
        required("items", array(&PUSH_ITEM), ""),
        optional(
            "spoolOrdered",
            BOOLEAN,
            "If false, items for an ordered queue fail instead of being buffered; default true",
        ),
    ],
);

pub const PUSH_RESULT: Schema = component(
    "PushResult",
    "The outcome of pushing one message.",
    &[
        required("index", INTEGER, "Position of the item in the request, starting at 0"),
        required("message_id", TEXT, "Id of the message; for a duplicate, the id of the original"),
        required("transaction_id", TEXT, "Transaction id under which the message is stored"),
        required("queueName", TEXT, "Queue name from the request"),
        required(
            "status",
            words(&["queued", "duplicate", "buffered", "failed"]),
            "`buffered` means that the message is on the broker's disk and will be stored later. `failed` means that storing it was not confirmed",
        ),
        optional("error", TEXT, "The reason, if the status is `failed`"),
        optional("code", words(&["not_spooled"]), "Present if the item failed because `spoolOrdered` is false"),
        optional(
            "offset",
            INTEGER,
            "Offset of the message in its partition, if the status is `queued` or `duplicate` and the message is not delayed",
        ),
    ],
);

pub const PUSH_RESPONSES: &[ResponseSpec] = &[
    ResponseSpec::new(
        "201",
        "One result per item, in request order. 201 does not mean stored: check each item's `status`",
    )
    .of(array(&PUSH_RESULT)),
    ResponseSpec::new(
        "500",
        "One result per item if push maintenance is on and writing to the disk spool failed; otherwise an error",
    )
    .of(either(&[array(&PUSH_RESULT), ERROR])),
];

const MESSAGE: Schema = component(
    "Message",
    "A delivered message.",
    &[
        required("id", TEXT, "Id of the message"),
        required("transactionId", TEXT, "Identifies the message in an ack"),
        required("traceId", nullable(&TEXT), "The trace id with which a transaction pushed the message"),
        required("data", ANY, "The payload"),
        optional("headers", HEADERS, "Present if the message has headers"),
        required("producerSub", nullable(&TEXT), "Subject of the producer's token"),
        required("createdAt", TIME, "When the message was stored"),
        required("partitionId", TEXT, "Identifies the partition in an ack"),
        required("partition", TEXT, "Name of the partition"),
        required("leaseId", TEXT, "Identifies the lease in an ack; empty with `autoAck`"),
        required("consumerGroup", TEXT, "The consumer group"),
        optional("queue", TEXT, "In a pop by namespace or task: the queue of the message"),
        optional(
            "retryLimit",
            nullable(&INTEGER),
            "With `details`, in a pop by namespace or task, or if it differs from the response's: this message's retry limit",
        ),
        required("deliveryAttempt", INTEGER, "Number of this delivery attempt, starting at 1"),
        optional(
            "deadLettersBefore",
            INTEGER,
            "With the header `queen-wait`: the group's dead letters at lower offsets of the partition, up to 10000",
        ),
        optional("offset", INTEGER, "With `details`: the position of the message in its partition"),
        optional(
            "attempt",
            INTEGER,
            "With `details`: like `deliveryAttempt`, without the deliveries in which it did not start",
        ),
        optional(
            "failures",
            INTEGER,
            "With `details`: the `failed` acks that count against this message's `retryLimit`",
        ),
        optional("suspect", BOOLEAN, "With `details`, after the first attempt: whether it must be delivered alone"),
        optional(
            "skipped",
            INTEGER,
            "With `details` and conflation: the number of older messages that this one replaces",
        ),
    ],
);

const AUTOPILOT: Schema = component(
    "Autopilot",
    "The limits that the broker chose for a pop with `autopilot=true`.",
    &[
        required("partitions", INTEGER, "The partition limit that was used"),
        required("batch", INTEGER, "The batch size that was used"),
        optional("waitMs", INTEGER, "Suggested delay before the next pop, in milliseconds"),
    ],
);

const MESSAGE_BATCH: Schema = component(
    "MessageBatch",
    "The messages of one pop.",
    &[
        required("success", TRUE, ""),
        required("queue", TEXT, "The queue from the path; empty for a pop by label"),
        required("partition", TEXT, "Partition name of the first message"),
        required("partitionId", TEXT, "Partition id of the first message"),
        required("leaseId", TEXT, "The lease that covers all messages; empty with `autoAck`"),
        required("consumerGroup", TEXT, "The consumer group"),
        required("messages", array(&MESSAGE), ""),
        required("partitionsClaimed", INTEGER, "Number of partitions that the lease covers"),
        optional("conflation", TRUE, "Present if the group receives only the newest message of each partition"),
        optional("conflationConflict", TRUE, "Present if `conflation` in the request differs from the group's setting"),
        optional("ordered", BOOLEAN, "With `details`: whether the messages of a partition must be processed in order"),
        optional(
            "retryLimit",
            nullable(&INTEGER),
            "With `details`: the pop's `retryLimit`, or else the lowest one of its queues. Null means no limit",
        ),
        optional("priority", INTEGER, "With `details`, in a pop by namespace or task: the priority of the messages"),
        optional(
            "higherPriority",
            INTEGER,
            "With `details`: the priority that the pop has passed over, so that these messages do not starve",
        ),
        optional("filtered", TRUE, "With `details`: present if the broker has applied the group's filter"),
        optional("acksMayWait", TRUE, "With `details`: present if nothing is known to wait for these messages' acks"),
        optional("leaseSeconds", INTEGER, "With `preferLeaseTime`: the length of the lease"),
        optional(
            "truncated",
            BOOLEAN,
            "With `maxBytes`, on an ordered queue: the last partition has further messages that did not fit",
        ),
        optional(
            "unfinished",
            TEXT,
            "With `reportUnfinished`, if there are no messages: `none`, `waiting` or `arriving`",
        ),
        optional("autopilot", AUTOPILOT, ""),
    ],
);

const POP_PAUSED: Schema = component(
    "PopPaused",
    "The response to a pop with `conflation=true` during pop maintenance.",
    &[
        required("messages", array(&MESSAGE), "Always empty"),
        required("paused", TRUE, ""),
        required("conflation", TRUE, ""),
    ],
);

/// A group's filter in its canonical form, or null.
pub const FILTER: Schema = nullable(&Schema::Map(&TEXTS));
const TEXTS: Schema = array(&TEXT);

pub const POP_ERROR: Schema = component(
    "PopError",
    "A pop that failed.",
    &[
        fields_of(ERROR),
        optional("success", FALSE, ""),
        optional("messages", array(&MESSAGE), "Always empty"),
        optional("where", FILTER, "With the code `filter_mismatch`: the group's filter"),
    ],
);

pub const POP_RESPONSES: &[ResponseSpec] = &[
    ResponseSpec::new("200", "Messages. The list can be empty with conflation or `reportUnfinished`").of(one_of(
        "PopResponse",
        "The result of a pop.",
        &[MESSAGE_BATCH, POP_PAUSED],
    )),
    ResponseSpec::new("204", "No messages are available"),
    ResponseSpec::new(
        "409",
        "The group has another filter, or with `guardStart`, the new group would repeat finished messages",
    ),
];

const ACK: Schema = component(
    "Acknowledgment",
    "The outcome of processing one message.",
    &[
        required("transactionId", TEXT, "Transaction id of the message, from the pop response"),
        optional(
            "offset",
            INTEGER,
            "Offset of the message, from a pop with `details`. It tells apart messages with the same `transactionId`, and is \
             ignored if the message at that offset has another id",
        ),
        required("partitionId", TEXT, "Partition id from the pop response"),
        optional("leaseId", TEXT, "Lease id from the pop response. If omitted, the lease is not checked"),
        optional(
            "status",
            Schema::Plain(
                r#"{"type": ["string", "boolean", "null"], "examples": ["completed", "failed", "retry", "dlq"]}"#,
            ),
            "`completed` (the default), `failed`, `retry` or `dlq`. `failed` uses up a retry and `retry` does not. `dlq` moves the message \
             to the dead-letter queue. `true` means `completed`, and an unknown value means `failed`",
        ),
        optional(
            "delayMs",
            between(0, 2_592_000_000),
            "With `failed` or `retry`: milliseconds until the message is redelivered. Replaces the queue's retry delay",
        ),
        optional(
            "fallbackDelayMs",
            between(0, 2_592_000_000),
            "With `failed`: the retry delay to use if the queue has no `retryDelay`. The broker adds jitter and limits it",
        ),
        optional(
            "retryLimit",
            Schema::Plain(r#"{"type": ["integer", "string", "null"], "examples": [5, "unlimited"]}"#),
            "With `failed`: a number or `unlimited`, which replaces the queue's `retryLimit`",
        ),
        optional(
            "keepOrder",
            BOOLEAN,
            "With `failed`: a message in a named partition of an ordered queue is retried without limit, unless a `retryLimit` \
             was set",
        ),
        optional(
            "started",
            BOOLEAN,
            "With a nack: whether the message has run. Either value also says that the later ones of an ordered partition have not",
        ),
        optional(
            "probe",
            BOOLEAN,
            "On the ack routes: the message may be complete already, so a rejection is not reported as a failure",
        ),
        optional(
            "keepLease",
            BOOLEAN,
            "On an unordered queue, a `failed`, `retry` or `dlq` ack leaves the partition's other messages leased",
        ),
        optional("error", nullable(&TEXT), "Reason for the failure, stored with the dead letter"),
    ],
);

pub const KEEP_LEASES: Field = optional("keepLease", BOOLEAN, "`true` sets `keepLease` on every ack of the request");

const ACK_GROUP: Field =
    optional("consumerGroup", TEXT, "Consumer group. Omit it for messages that were popped without a group");

pub const ACK_REQUEST: Schema =
    component("AckRequest", "An acknowledgment of one message.", &[fields_of(ACK), ACK_GROUP]);

pub const ACK_BATCH_REQUEST: Schema = component(
    "AckBatchRequest",
    "Acknowledgments of one consumer group.",
    &[ACK_GROUP, KEEP_LEASES, required("acknowledgments", array(&ACK), "")],
);

const ACK_RESULT: Schema = component(
    "AckResult",
    "The outcome of one acknowledgment.",
    &[
        required("index", INTEGER, "Position of the item in the request, starting at 0"),
        required("transactionId", TEXT, "Transaction id from the request"),
        required("success", BOOLEAN, "Whether the acknowledgment was applied"),
        required("error", nullable(&TEXT), "Why the acknowledgment was not applied; null on success"),
        optional("code", TEXT, "Present with `error`: `retryable`, `already_completed`, `lease_lost` or `rejected`"),
        required("leaseReleased", BOOLEAN, "Whether this request released the lease"),
        required("dlq", BOOLEAN, "Whether this request moved the message to the dead-letter queue"),
        required("noop", BOOLEAN, "Whether the message had already been completed"),
        optional(
            "conflated",
            INTEGER,
            "For a group with conflation, the number of older messages that this ack also completed",
        ),
    ],
);

pub const ACK_RESPONSES: &[ResponseSpec] =
    &[ResponseSpec::new("200", "One result per item, in request order. The status is 200 even if every item failed")
        .of(array(&ACK_RESULT))];

pub const EXTEND_REQUEST: Schema = component(
    "ExtendLeaseRequest",
    "The new length of a lease.",
    &[
        optional("seconds", INTEGER, "Seconds from now until the lease expires; default 60, at least 1"),
        optional("otherLeaseIds", array(&TEXT), "Up to 1000 further leases to extend by the same time"),
    ],
);

pub const EXTEND_RESPONSE: Schema = component(
    "ExtendLeaseResponse",
    "The result of an extension. Check `success`, because the status is 200 even if the lease has ended.",
    &[
        required("leaseId", TEXT, "The lease id from the request"),
        required("success", BOOLEAN, "Whether the lease was extended on at least one partition"),
        required("renewed", INTEGER, "Number of partitions on which the lease was extended"),
        required("newExpiresAt", nullable(&TIME), "Earliest expiry among the lease's partitions"),
        required("expiresAt", nullable(&TIME), "Same as `newExpiresAt`"),
        required("lease_expires_at", nullable(&TIME), "Same as `newExpiresAt`"),
        optional("ended", array(&TEXT), "With `otherLeaseIds`: those of all named leases that had already ended"),
        optional("locked", array(&TEXT), "With `otherLeaseIds`: the leases to extend singly, because they were locked"),
    ],
);
