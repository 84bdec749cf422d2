//! `"spoolOrdered": false` keeps pushes to ordered queues out of the spool.

use serde_json::{Value, json};

use crate::harness::{Client, PATIENCE, Reply, Road, TestBroker, eventually};

async fn push(client: &Client, queues: &[&str]) -> Reply {
    let items: Value =
        queues.iter().map(|queue| json!({"queue": queue, "transactionId": "id", "payload": 1})).collect();
    client.post_json("/api/v1/push", &json!({"spoolOrdered": false, "items": items})).await
}

async fn assert_only_jobs_are_spooled(client: &Client, cause: &str) {
    for queue in ["events", "unknown"] {
        let refused = push(client, &[queue]).await.expect(503);
        assert!(refused.headers.contains_key("retry-after") && refused.text.contains(cause), "{refused:?}");
        assert_eq!(refused.json()["code"], "not_spooled");
    }
    let mixed = push(client, &["events", "jobs", "events"]).await.expect(201).json();
    let outcomes: Value = mixed.as_array().unwrap().iter().map(|item| json!([item["status"], item["code"]])).collect();
    assert_eq!(outcomes, json!([["failed", "not_spooled"], ["buffered", null], ["failed", "not_spooled"]]));
    assert_eq!(client.get("/api/v1/status/buffers").await.json()["pending"], 1);
    assert_eq!(
        client.push(json!([{"queue": "events", "partition": "other", "payload": 1}])).await[0].status,
        "buffered"
    );
}

async fn create_queues(client: &Client) {
    client.configure("events", json!({})).await;
    client.configure("jobs", json!({"ordered": false})).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_outage_refuses_ordered_queues_and_spools_unordered_ones() {
    let (broker, proxy) = TestBroker::behind_a_proxy(Road::Fused).await;
    create_queues(&broker).await;
    for queue in ["events", "jobs"] {
        broker.push_ids(queue, "Default", ["first"]).await;
    }
    proxy.go_down();
    assert_only_jobs_are_spooled(&broker, "no database connection").await;
    proxy.come_back();
    eventually(3 * PATIENCE, async || push(&broker, &["events"]).await.status == 201).await;
    assert_eq!(broker.db.last_offset("events", "Default").await, Some(1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn push_maintenance_looks_up_the_queues_that_the_broker_has_not_used() {
    let broker = TestBroker::start().await;
    create_queues(&broker).await;
    let other = broker.another().await;
    other.post_json("/api/v1/system/maintenance", &json!({"enabled": true})).await.expect(200);
    assert_only_jobs_are_spooled(&other, "push maintenance").await;
    let invalid = other.post_json("/api/v1/push", &json!({"spoolOrdered": "no", "items": []})).await;
    assert!(invalid.expect(400).text.contains("spoolOrdered must be a boolean"));
}
