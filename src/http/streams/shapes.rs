//! The request bodies of the stream routes, for the OpenAPI document.

use serde_json::{Value, json};

use crate::http::routes::shapes::{array, boolean, integer, object, text};

fn query_id() -> Value {
    text("Id that the registration of the query returned")
}

pub fn registration() -> Value {
    object(
        &["name", "source_queue", "config_hash"],
        json!({"name": text("Name of the query, unique within the tenant"), "source_queue": text("Queue that the query reads"),
               "sink_queue": text("Queue that the query writes to"),
               "config_hash": text("Fingerprint of the query's operators. The broker only compares it with the stored one"),
               "reset": boolean("Delete the state of an existing query and store the new config_hash")}),
    )
}

pub fn state_filter() -> Value {
    object(
        &["query_id", "partition_id"],
        json!({"query_id": query_id(), "partition_id": text("Id of the source partition"),
               "keys": array(text("Return only these keys. An empty list means all keys")),
               "key_prefix": text("Return only keys that start with this text"),
               "ripe_at_or_before": integer("Return only values whose field windowEnd is a number up to this one")}),
    )
}

pub fn cycle() -> Value {
    let operation = object(
        &["type", "key"],
        json!({"type": {"enum": ["upsert", "delete"]}, "key": text("State key"), "value": {"description": "Any JSON value; required for an upsert"}}),
    );
    let item = object(
        &["queue"],
        json!({"queue": text("Queue of the output message"), "partition": text("Partition of the output message; default `Default`"),
               "payload": {"description": "Any JSON value"}, "transactionId": text("Deduplication key"),
               "headers": crate::http::push::headers_shape()}),
    );
    let ack = object(
        &["leaseId"],
        json!({"leaseId": text("Id of the lease on the source partition"), "transactionId": text("Transaction id of the last processed message"),
               "status": text("`completed` (default), or `failed` to commit nothing and have the batch delivered again"),
               "count": integer("Number of messages to acknowledge if release_lease is false")}),
    );
    object(
        &["query_id", "partition_id"],
        json!({"query_id": query_id(), "partition_id": text("Id of the source partition"),
               "consumer_group": text("Consumer group that holds the lease"), "state_ops": array(operation), "push_items": array(item),
               "ack": {"oneOf": [ack, {"type": "null"}]},
               "release_lease": boolean("True (default) acknowledges the whole batch. False acknowledges `ack.count` messages and keeps the lease")}),
    )
}

pub fn claim() -> Value {
    object(
        &["query_id", "partition_ids"],
        json!({"query_id": query_id(), "partition_ids": array(text("Id of a partition of the source queue; at most 1000")),
               "consumer_group": text("Consumer group; default `streams.` followed by the query's name"),
               "lease_seconds": integer("Length of the lease; default 30, at most 600")}),
    )
}

pub fn page() -> Value {
    object(
        &["query_id"],
        json!({"query_id": query_id(), "after": text("The value of `next` from the previous page"),
               "untouched_for_ms": integer("List only partitions in which no key was stored for this many milliseconds"),
               "limit": integer("Partitions per page; default and maximum 1000")}),
    )
}
