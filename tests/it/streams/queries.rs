//! The life of a query: registration, reset, quotas, encryption, the console, and deletion with its queue.

use futures_util::future::join_all;
use reqwest::Method;
use serde_json::{Value, json};

use super::{Shard, call, register, upsert};
use crate::harness::{Broker, Client, Database, PATIENCE, Pop, Road, TestBroker, eventually, numbered};

async fn stored_rows(broker: &TestBroker) -> [i64; 3] {
    let counts = broker.db.row_counts().await;
    ["stream_queries", "stream_shards", "stream_state"].map(|table| counts[table])
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn state_ends_with_a_reset_and_with_its_queue() {
    let broker = TestBroker::start().await;
    let ids = join_all((0..6).map(|_| register(&broker))).await;
    assert!(ids.iter().all(|id| *id == ids[0]), "{ids:?}");
    let shard = Shard::leased(&broker, "p", &["a"]).await;
    let many = json!({ "state_ops": (0..2100).map(|nth| upsert(&nth.to_string(), json!(nth))).collect::<Value>() });
    shard.commit(&broker, many.clone()).await;

    let changed = |source: &str, reset: bool| json!({ "name": "sums", "source_queue": source, "config_hash": "other", "reset": reset });
    assert_eq!(
        broker.post_json("/streams/v1/queries", &changed("in", false)).await.expect(409).json()["query_id"],
        ids[0]
    );
    assert_eq!(shard.state(&broker, json!({ "keys": ["7"] })).await, json!([["7", 7]]));
    let reset = call(&broker, "queries", changed("in", true)).await;
    assert_eq!((&reset["query_id"], &reset["fresh"], &reset["reset"]), (&ids[0], &json!(false), &json!(true)));
    assert_eq!(shard.state(&broker, json!({})).await, json!([]));
    // Every reset also works on the deletion of older state.
    eventually(PATIENCE, async || {
        call(&broker, "queries", changed("in", true)).await;
        stored_rows(&broker).await == [1, 0, 0]
    })
    .await;

    shard.commit(&broker, many).await;
    call(&broker, "queries", json!({ "name": "unrelated", "source_queue": "other", "config_hash": "h" })).await;
    broker.delete_queue("in").await;
    assert_eq!(shard.state(&broker, json!({})).await, json!([]));
    eventually(6 * PATIENCE, async || stored_rows(&broker).await == [1, 0, 0]).await;
    let new = Shard::leased(&broker, "p", &["a"]).await;
    assert_eq!(Shard { query: shard.query, ..new }.cycle(&broker, json!({})).await["error"], "query not found");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_tenant_needs_a_quota_and_sees_only_its_own_state() {
    const TENANT: &str = "00000000-0000-0000-0000-000000000007";
    let broker = TestBroker::tuned(Road::Fused, |config| config.authentication.tenancy_header = true).await;
    let tenant = broker.with(&[("x-queen-tenant", TENANT)]);
    let status = async |client: &Client, name: &str| {
        let query = json!({ "name": name, "source_queue": "in", "config_hash": "h" });
        client.post_json("/streams/v1/queries", &query).await.status
    };
    let set = async |path: &str, body: Value| {
        let target = format!("/api/v1/system/{path}/{TENANT}");
        broker.try_send(Method::PUT, &target, Some(body.to_string().into())).await.unwrap().expect(200);
    };
    assert_eq!(status(&tenant, "sums").await, 403);
    set("kv-timers/quotas", json!({ "maxQueries": 1 })).await;
    assert_eq!(
        [status(&tenant, "sums").await, status(&tenant, "more").await, status(&tenant, "sums").await],
        [200, 403, 200]
    );

    let (own, foreign) = (Shard::leased(&tenant, "p", &["a"]).await, Shard::leased(&broker, "p", &["a"]).await);
    let store = json!({ "state_ops": [upsert("k", json!("x".repeat(5000)))] });
    foreign.commit(&broker, store.clone()).await;
    own.commit(&tenant, store.clone()).await;
    let foreign_query = Shard { query: foreign.query.clone(), ..own.clone() };
    assert_eq!(foreign_query.cycle(&tenant, store.clone()).await["error"], "query not found");
    assert_eq!(foreign_query.state(&tenant, json!({})).await, json!([]));
    let foreign_partition = Shard { partition: foreign.partition.clone(), ..own.clone() };
    for route in ["/streams/v1/cycle", "/streams/v1/state/get"] {
        tenant.post_json(route, &foreign_partition.body(store.clone())).await.expect(404);
    }
    let claim = call(&tenant, "claim", json!({ "query_id": own.query, "partition_ids": [foreign.partition] })).await;
    assert_eq!(
        claim["partitions"][0],
        json!({ "partition_id": foreign.partition, "partition": "", "status": "missing", "lease_expires_at": null })
    );

    own.commit(&tenant, json!({ "state_ops": [upsert("small", json!(1))] })).await;
    // The state that is already stored counts as well as the little that is added.
    set("limits", json!({ "storedBytes": 5000 })).await;
    let small = own.body(json!({ "state_ops": [upsert("small", json!(1))] }));
    tenant.post_json("/streams/v1/cycle", &small).await;
    eventually(PATIENCE, async || {
        tenant.get("/api/v1/limits").await.json()["used"]["storedBytes"].as_i64() > Some(5000)
    })
    .await;
    for growing in [
        json!({ "state_ops": [upsert("small", json!(10))] }),
        json!({ "state_ops": [upsert("new", json!(1))], "ack": own.ack() }),
        json!({ "state_ops": [upsert("small", json!("x".repeat(100)))], "ack": own.ack() }),
    ] {
        let refused = tenant.post_json("/streams/v1/cycle", &own.body(growing)).await;
        assert_eq!(refused.expect(429).json()["reason"], "stored_bytes");
    }
    // A full tenant can still work off its backlog, even if a total gains a digit.
    own.commit(&tenant, json!({ "state_ops": [upsert("small", json!(9))] })).await;
    own.commit(&tenant, json!({ "state_ops": [upsert("small", json!(10))], "ack": own.ack() })).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_state_of_an_encrypted_queue_is_encrypted() {
    let db = Database::migrated().await;
    let with_key = async |key: &str| {
        let key = key.repeat(32);
        Broker::from_environment([("DATABASE_URL", db.url.as_str()), ("QUEEN_ENCRYPTION_KEY", &key)]).await.unwrap()
    };
    let broker = with_key("ab").await;
    broker.configure("in", json!({ "encryptionEnabled": true })).await;
    let shard = Shard::leased(&broker, "p", &["a"]).await;
    let value = json!({ "acc": "top secret", "windowEnd": 5 });
    shard.commit(&broker, json!({ "state_ops": [upsert("k", value.clone())] })).await;
    let stored: String = sqlx::query_scalar("SELECT value FROM queen.stream_state").fetch_one(&db.pool).await.unwrap();
    assert!(!stored.contains("top secret"), "{stored}");
    assert_eq!(shard.state(&broker, json!({ "ripe_at_or_before": 5 })).await, json!([["k", value]]));
    let other = with_key("cd").await;
    assert!(
        other
            .post_json("/streams/v1/state/get", &shard.body(json!({})))
            .await
            .expect(503)
            .text
            .contains("encryption key")
    );
    other.stop().await;
    broker.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_console_shows_the_lag_of_the_group_that_the_workers_use() {
    let broker = TestBroker::start().await;
    let query = register(&broker).await;
    broker.push_ids("in", "p", numbered("m", 0..38)).await;
    let popped = broker.pop(&Pop::queue("in").group("custom").all().batch(1)).await;
    let cycle = json!({ "query_id": query, "partition_id": popped.partition_id, "consumer_group": "custom",
                        "state_ops": [upsert("k", json!(1))], "ack": { "leaseId": popped.lease_id } });
    assert_eq!(call(&broker, "cycle", cycle).await["success"], true);
    eventually(PATIENCE, async || {
        let page = broker.get("/console/streams").await.expect(200).text;
        [">sums<", "name=custom", ">37<", ">66"].iter().all(|piece| page.contains(piece))
    })
    .await;
}
