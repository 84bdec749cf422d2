//! Stream queries.

use serde_json::{Value, json};

use super::{Stand, is, shows};
use crate::harness::Pop;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cycles_and_claims_are_counted() {
    let stand = Stand::with(&[("REGENT_STREAM_VALUE_BYTES_MAX", "10")]).await;
    let client = &stand.client;
    let call = async |route: &str, body: Value| client.post_json(&format!("/streams/v1/{route}"), &body).await.json();
    let query =
        call("queries", json!({ "name": "q", "source_queue": "in", "config_hash": "h" })).await["query_id"].take();
    client.push_ids("in", "p", ["a", "b", "c"]).await;
    let popped = client.pop(&Pop::queue("in").group("streams.q").all().batch(3).lease(600)).await;
    for value in ["more than ten bytes", "fits", "repeated"] {
        let cycle = json!({ "query_id": query, "partition_id": popped.partition_id, "consumer_group": "streams.q",
            "state_ops": [{ "type": "upsert", "key": "k", "value": value }], "push_items": [{ "queue": "out" }],
            "ack": { "leaseId": popped.lease_id } });
        call("cycle", cycle).await;
    }
    call("claim", json!({ "query_id": query, "partition_ids": [popped.partition_id] })).await;
    let counted = [
        ("regent_stream_cycles_total{outcome=state_too_large}", is(1)),
        ("regent_stream_cycles_total{outcome=committed}", is(1)),
        ("regent_stream_cycles_total{outcome=invalid_lease}", is(1)),
        ("regent_stream_messages_total{direction=consumed}", is(3)),
        ("regent_stream_messages_total{direction=emitted}", is(1)),
        ("regent_stream_claims_total{status=claimed}", is(1)),
        ("regent_transactions_total", is(0)),
    ];
    shows(client, &counted).await;
}
