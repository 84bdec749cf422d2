//! The schemas of the routes that configure, pause and delete queues.

use crate::broker::ack::history::SECONDS_MAX;
use crate::http::error::ERROR;
use crate::http::schema::{
    BOOLEAN, INTEGER, NULL, NUMBER, Schema, TEXT, TRUE, array, between, component, fields_of, optional,
    optional_fields_of, required, words,
};

const STORED_OPTIONS: Schema = component(
    "StoredQueueOptions",
    "The options of a queue. An optional one is absent while it has its default.",
    &[
        required("leaseTime", INTEGER, "Lease duration in seconds; default 300"),
        required("retryLimit", INTEGER, "How many times a failed message is retried; default 3"),
        required("retryDelay", INTEGER, "Milliseconds before a failed message is redelivered; default 0"),
        optional("retryBackoff", NUMBER, "Multiplies `retryDelay` after each failure; from 1 to 100, default 1"),
        optional("retryDelayMax", INTEGER, "Longest retry delay in milliseconds; default 0 (no limit)"),
        optional(
            "maxDeliveries",
            between(0, 1000),
            "Deliveries without an ack after which a message becomes a dead letter; default 0, which leaves the limit to the consumer",
        ),
        optional("ordered", BOOLEAN, "If false, each message has its own lease; default true, and kept when omitted"),
        optional(
            "maxConcurrency",
            between(0, 10_000),
            "Most leased partitions per group, or leased messages if unordered; default 0 (no limit)",
        ),
        optional("maxMessagesPerSecond", INTEGER, "Most deliveries per group and second; default 0 (no limit)"),
        optional(
            "maxConcurrencyPerPartition",
            between(0, 100),
            "Most leased messages per group and partition of an unordered queue; default 0 (no limit)",
        ),
        optional(
            "maxRatePerPartition",
            NUMBER,
            "Most deliveries per group, partition and second on an unordered queue; from 0.000001 to 1000000, default 0 (no limit)",
        ),
        required(
            "deadLetterQueue",
            BOOLEAN,
            "Keep messages that have used up their retries as dead letters; default true",
        ),
        required(
            "dlqAfterMaxRetries",
            BOOLEAN,
            "Like `deadLetterQueue`; dead letters are kept unless both are false; default true",
        ),
        required("delayedProcessing", INTEGER, "Seconds before a message is delivered; default 0"),
        required(
            "windowBuffer",
            INTEGER,
            "Seconds that a partition collects messages before delivering them; default 0",
        ),
        required(
            "minPopWaitTime",
            INTEGER,
            "Milliseconds that a long poll waits for a full batch; at most 60000, default 0",
        ),
        required(
            "retentionEnabled",
            BOOLEAN,
            "Enables `retentionSeconds` and `completedRetentionSeconds`; default false",
        ),
        required("retentionSeconds", INTEGER, "Delete messages older than this, consumed or not; default 0 (never)"),
        required(
            "completedRetentionSeconds",
            INTEGER,
            "Delete messages older than this that all groups have consumed; default 0 (never)",
        ),
        required(
            "maxWaitTimeSeconds",
            INTEGER,
            "Delete messages older than this, even without `retentionEnabled`; default 0 (never)",
        ),
        optional("keepLastMessage", BOOLEAN, "Exempt each partition's newest message from retention; default false"),
        optional("deadLetterRetentionSeconds", INTEGER, "Delete dead letters older than this; default 0 (never)"),
        optional("groupExpirySeconds", INTEGER, "Delete consumer groups unused for this long; default 0 (never)"),
        optional("maxStoredBytes", INTEGER, "Refuse pushes while the queue stores this much; default 0 (no limit)"),
        required("encryptionEnabled", BOOLEAN, "Encrypt payloads at rest; default false"),
        required(
            "dedupWindowSeconds",
            INTEGER,
            "Seconds in which a repeated transaction id is a duplicate; default 3600, 0 is off",
        ),
        required(
            "retentionSinkHold",
            TEXT,
            "If not empty, retention keeps messages for at least `retentionSinkHoldMaxSeconds`",
        ),
        required(
            "retentionSinkHoldMaxSeconds",
            between(60, 31_536_000),
            "Minimum retention in seconds while `retentionSinkHold` is set; default 604800",
        ),
        required("priority", INTEGER, "A pop by namespace or task serves the queues with the highest priority first"),
        required("ttl", INTEGER, "Stored for compatibility; has no effect"),
        required("maxSize", INTEGER, "Stored for compatibility; has no effect"),
    ],
);

const LABELS: Schema = component(
    "QueueLabels",
    "The labels of a queue.",
    &[
        required("namespace", TEXT, "Namespace label, for pops across queues"),
        required("task", TEXT, "Task label, for pops across queues"),
    ],
);

pub const LABELLED_OPTIONS: Schema = component(
    "LabelledQueueOptions",
    "The options and labels of a queue.",
    &[fields_of(STORED_OPTIONS), fields_of(LABELS)],
);

const OPTIONS: Schema = component(
    "QueueOptions",
    "Options to set on a queue. With `merge`, `retentionEnabled` also accepts `auto`.",
    &[optional_fields_of(LABELLED_OPTIONS)],
);

pub const CONFIGURE_REQUEST: Schema = component(
    "ConfigureRequest",
    "A queue to create or to change.",
    &[
        required("queue", TEXT, "Name of the queue"),
        optional_fields_of(LABELS),
        optional("options", OPTIONS, ""),
        optional(
            "labelsFromName",
            BOOLEAN,
            "Whether a new queue gets `namespace` and `task` from its name, as with a push",
        ),
        optional(
            "strict",
            BOOLEAN,
            "Whether an unknown or ineffective option, or a wait beyond the retention, fails the request",
        ),
        optional(
            "mode",
            words(&["replace", "merge"]),
            "`replace` (the default) resets omitted options to their defaults, except for Regent's own; `merge` keeps all",
        ),
    ],
);

pub const CONFIGURE_RESPONSE: Schema = component(
    "ConfigureResponse",
    "The queue as it is now stored.",
    &[
        required("configured", TRUE, ""),
        required("queueId", TEXT, ""),
        required("partitionId", NULL, ""),
        required("queue", TEXT, ""),
        fields_of(LABELS),
        required("storage", words(&["segments"]), ""),
        required("options", STORED_OPTIONS, ""),
        optional(
            "ignored",
            array(&TEXT),
            "Fields of the request that are unknown or have no effect. Absent if there are none",
        ),
        optional(
            "warnings",
            array(&TEXT),
            "One explanation per entry of `ignored`, and then a warning if retention deletes messages that a delay still holds back",
        ),
    ],
);

pub const CONFIGURE_ERROR: Schema = component(
    "ConfigureError",
    "A configuration that was not stored.",
    &[fields_of(ERROR), optional("invalid", TEXT, "Name of the invalid option")],
);

pub const DELETED: Schema = component(
    "QueueDeleted",
    "The result of deleting a queue. An unknown queue is not an error.",
    &[
        required("deleted", BOOLEAN, ""),
        required("queue", TEXT, ""),
        required("existed", BOOLEAN, ""),
        optional("message", TEXT, "Present if the queue did not exist"),
    ],
);

pub const PAUSED: Schema = component(
    "QueuePauseState",
    "Whether delivery from the queue is now paused.",
    &[
        required("queue", TEXT, ""),
        optional("consumerGroup", TEXT, "Set if only this group is meant"),
        required("paused", BOOLEAN, ""),
    ],
);

pub const HISTORY_REQUEST: Schema = component(
    "QueueHistoryRequest",
    "How long to keep the history of a queue's messages.",
    &[required("seconds", between(0, SECONDS_MAX as i64), "Seconds to keep the records; 0 turns recording off")],
);

pub const HISTORY: Schema = component(
    "QueueHistoryState",
    "How long the history of the queue's messages is now kept.",
    &[required("queue", TEXT, ""), required("historySeconds", INTEGER, "")],
);
