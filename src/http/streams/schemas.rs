//! The OpenAPI schemas of the stream requests, and of those responses whose JSON is written by hand.

use crate::http::error::ERROR;
use crate::http::schema::{
    ANY, BOOLEAN, FALSE, HEADERS, INTEGER, NUMBER, Schema, TEXT, TIME, TRUE, array, component, fields_of, nullable,
    optional, required, tagged, words,
};

const QUERY: Schema = component(
    "StreamQueryId",
    "A registered query.",
    &[required("query_id", TEXT, "Id that the registration of the query returned")],
);

const SHARD: Schema = component(
    "StreamShard",
    "One source partition of a query.",
    &[fields_of(QUERY), required("partition_id", TEXT, "Id of the source partition")],
);

pub const REGISTRATION: Schema = component(
    "StreamRegistration",
    "A query to register.",
    &[
        required("name", TEXT, "Name of the query, unique within the tenant"),
        required("source_queue", TEXT, "Queue that the query reads"),
        optional("sink_queue", nullable(&TEXT), "Queue that the query writes to"),
        required(
            "config_hash",
            TEXT,
            "Fingerprint of the query's operators. The broker only compares it with the stored one",
        ),
        optional("reset", BOOLEAN, "Delete the state of an existing query and store the new `config_hash`"),
    ],
);

pub const REGISTRATION_ERROR: Schema = component(
    "StreamRegistrationError",
    "A query that was not registered.",
    &[
        fields_of(ERROR),
        optional("success", FALSE, ""),
        optional("denied", TRUE, "Present if the tenant's quota does not allow the query"),
        optional("query_id", TEXT, "Id of the existing query with another `config_hash`"),
        optional("name", TEXT, "Name of that query"),
    ],
);

pub const STATE_REQUEST: Schema = component(
    "StreamStateRequest",
    "The state to read.",
    &[
        fields_of(SHARD),
        optional("keys", array(&TEXT), "Return only these keys. An empty list means all keys"),
        optional("key_prefix", TEXT, "Return only keys that start with this text"),
        optional("ripe_at_or_before", NUMBER, "Return only values whose field `windowEnd` is a number up to this one"),
    ],
);

const STATE_ENTRY: Schema = component(
    "StreamStateEntry",
    "A key of a query's state.",
    &[required("key", TEXT, ""), required("value", ANY, ""), required("updated_at", TIME, "")],
);

pub const STATE: Schema = component(
    "StreamState",
    "The matching keys and their values.",
    &[required("success", TRUE, ""), required("rows", array(&STATE_ENTRY), "")],
);

pub const STATE_ERROR: Schema = component(
    "StreamStateError",
    "A read of state that failed.",
    &[fields_of(ERROR), optional("success", FALSE, ""), optional("rows", array(&STATE_ENTRY), "Always empty")],
);

const UPSERT: Schema = component(
    "StreamStateUpsert",
    "Stores a key.",
    &[required("type", words(&["upsert"]), ""), required("key", TEXT, ""), required("value", ANY, "Any JSON value")],
);

pub const DELETE: Schema = component(
    "StreamStateDelete",
    "Deletes a key.",
    &[required("type", words(&["delete"]), ""), required("key", TEXT, "")],
);

const OUTPUT: Schema = component(
    "StreamOutput",
    "An output message of a cycle.",
    &[
        required("queue", TEXT, ""),
        optional("partition", TEXT, "Default `Default`"),
        optional("payload", ANY, "Any JSON value; default `{}`"),
        optional("transactionId", TEXT, "Deduplication key"),
        optional("headers", HEADERS, ""),
    ],
);

const ACK: Schema = component(
    "StreamAck",
    "The acknowledgment of a cycle's input.",
    &[
        required("leaseId", TEXT, "Id of the lease on the source partition"),
        optional("transactionId", TEXT, "Transaction id of the last processed message"),
        optional(
            "status",
            words(&["completed", "failed"]),
            "Default `completed`. `failed` commits nothing and has the batch delivered again",
        ),
        optional("count", INTEGER, "Number of messages to acknowledge if `release_lease` is false"),
    ],
);

pub const CYCLE_REQUEST: Schema = component(
    "StreamCycleRequest",
    "State changes, output and an ack that are committed together.",
    &[
        fields_of(SHARD),
        optional("consumer_group", TEXT, "Consumer group that holds the lease"),
        optional(
            "state_ops",
            array(&tagged("StreamStateOperation", "A change of a query's state.", "type", &[UPSERT, DELETE])),
            "",
        ),
        optional("push_items", array(&OUTPUT), ""),
        optional("ack", nullable(&ACK), ""),
        optional(
            "release_lease",
            BOOLEAN,
            "True (default) acknowledges the whole batch. False acknowledges `ack.count` messages and keeps the lease",
        ),
    ],
);

const OUTPUT_RESULT: Schema = component(
    "StreamOutputResult",
    "The result for one output message.",
    &[
        required("queue", TEXT, ""),
        required("partition", TEXT, ""),
        required("status", words(&["queued", "duplicate"]), ""),
        optional("baseOffset", INTEGER, "Offset of the message, if the status is `queued`"),
    ],
);

const ACK_RESULT: Schema = component(
    "StreamAckResult",
    "The result of a cycle's ack.",
    &[
        required("success", TRUE, ""),
        required("count", INTEGER, "Number of acknowledged messages"),
        required("lease_released", BOOLEAN, ""),
        required("dlq", FALSE, ""),
    ],
);

pub const CYCLE_RESPONSE: Schema = component(
    "StreamCycleResponse",
    "The cycle was committed or rolled back. Check `success`.",
    &[
        required("success", BOOLEAN, ""),
        fields_of(SHARD),
        required("queueName", TEXT, "The source queue; empty after a rollback"),
        required("state_ops_applied", INTEGER, ""),
        required("push_results", array(&OUTPUT_RESULT), ""),
        required("ack_result", nullable(&ACK_RESULT), ""),
        optional(
            "reason",
            words(&["not_found", "invalid_lease", "already_committed", "state_too_large", "bad_request", "db_error"]),
            "Why the cycle was rolled back",
        ),
        optional("error", TEXT, "The reason in words"),
    ],
);

pub const CLAIM_REQUEST: Schema = component(
    "StreamClaimRequest",
    "Idle partitions to lease.",
    &[
        fields_of(QUERY),
        required("partition_ids", array(&TEXT), "Ids of at most 1000 partitions of the source queue"),
        optional("consumer_group", TEXT, "Consumer group; default `streams.` followed by the query's name"),
        optional("lease_seconds", INTEGER, "Length of the lease; default 30, at most 600"),
    ],
);

pub const PARTITIONS_REQUEST: Schema = component(
    "StreamPartitionsRequest",
    "The page of partitions to list.",
    &[
        fields_of(QUERY),
        optional("after", TEXT, "The value of `next` from the previous page"),
        optional(
            "untouched_for_ms",
            INTEGER,
            "List only partitions in which no key was stored for this many milliseconds",
        ),
        optional("limit", INTEGER, "Partitions per page; default and maximum 1000"),
    ],
);
