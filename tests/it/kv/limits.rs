//! Sizes are settings, and hold for each call by itself.

use futures_util::future::join_all;
use serde_json::{Value, json};

use super::{call, one, put, timer};
use crate::harness::{Broker, BrokerProcess, Database, PATIENCE, eventually};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_documented_variables_set_the_limits() {
    let db = Database::migrated().await;
    let variables = [
        ("QUEEN_KV_MAX_VALUE_BYTES", "4"),
        ("QUEEN_KV_MAX_KEY_BYTES", "2"),
        ("QUEEN_KV_MAX_OPS_PER_CALL", "1"),
        ("QUEEN_KV_MAX_KEYS_PER_CALL", "2"),
        ("QUEEN_KV_PREFIX_LIMIT", "1"),
        ("QUEEN_TIMERS_MAX_HORIZON_S", "60"),
        ("QUEEN_TIMERS_MAX_PAYLOAD_BYTES", "1"),
        ("QUEEN_TIMERS_MAX_OPS_PER_CALL", "1"),
    ];
    let process = BrokerProcess::on_with(&db.url, &variables).await;
    let client = process.client();
    let write = |key: &str, value: i32| json!({ "op": "put", "ns": "n", "key": key, "value": value, "forever": true });
    let mut large = timer("a", 1);
    large["payload"] = json!("MTA=");
    for (route, body, status) in [
        ("kv", json!([write("k1", 1234)]), 200),
        ("kv", json!([write("k2", 1)]), 200),
        ("kv", json!([write("k1", 12345)]), 413),
        ("kv", json!([write("k11", 1)]), 413),
        ("kv", json!([write("k1", 1), write("k2", 1)]), 400),
        ("kv", json!([{ "op": "getMany", "ns": "n", "keys": ["a", "b", "c"] }]), 400),
        ("transaction", json!({ "operations": [], "kv": [write("k1", 1), write("k2", 1)] }), 400),
        ("timers", json!([timer("a", 60_000)]), 200),
        ("timers", json!([timer("a", 60_001)]), 403),
        ("timers", json!([timer("a", 1), timer("b", 1)]), 400),
        ("timers", json!([large]), 413),
    ] {
        assert_eq!(client.post_json(&format!("/api/v1/{route}"), &body).await.status, status, "{body}");
    }
    assert_eq!(one(&client, json!({ "op": "getPrefix", "prefix": "k" })).await["nextAfter"], "k1");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_call_has_bytes_to_read_of_its_own_and_no_more() {
    let db = Database::migrated().await;
    let broker =
        Broker::tuned(&db.url, |config| (config.state.keys.read_bytes_max, config.transaction.lanes) = (25, 1)).await;
    for key in ["k1", "k2", "k3", "k4"] {
        put(&broker, key, json!(1_000_000_000)).await;
    }
    let rows = |result: &Value| result["rows"].as_array().unwrap().len();
    let page = json!({ "op": "getPrefix", "ns": "n", "prefix": "k" });
    let told = call(&broker, json!([page, page, { "op": "delete", "ns": "n", "key": "x" }])).await.json();
    assert_eq!((rows(&told["results"][0]), rows(&told["results"][1])), (3, 1));

    // Three that share a flush.
    let mut holder = db.pool.begin().await.unwrap();
    sqlx::query("LOCK queen.kv IN SHARE MODE").execute(&mut *holder).await.unwrap();
    let many = json!({ "operations": [], "kv": [{ "op": "getMany", "ns": "n", "keys": ["k1", "k2", "k3", "k4"] }] });
    let readers = async {
        eventually(PATIENCE, async || db.lock_waits("%INSERT INTO queen.kv %").await == 1).await;
        join_all((0..3).map(|_| broker.post_json("/api/v1/transaction", &many))).await
    };
    let (_, replies, ()) = tokio::join!(put(&broker, "x", json!(1)), readers, async {
        eventually(PATIENCE, async || broker.transactions_waiting() == 3).await;
        holder.rollback().await.unwrap();
    });
    assert_eq!(replies.iter().map(|reply| rows(&reply.json()["results"][0])).collect::<Vec<_>>(), [3, 3, 3]);
}
