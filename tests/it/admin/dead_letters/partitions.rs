//! Listing, replaying and deleting the dead letters of one partition.

use serde_json::{Value, json};

use super::{delete, give_up, give_up_next, listed, stored};
use crate::harness::{Client, PATIENCE, TestBroker, eventually_some};

/// Runs a bulk operation to its end.
pub(super) async fn bulk(client: &Client, action: &str, filter: Value) -> Value {
    let job = client.post_json(&format!("/api/v1/dlq/{action}"), &filter).await.expect(202).json();
    let path = format!("/api/v1/dlq/jobs/{}", job["id"].as_str().unwrap());
    eventually_some(6 * PATIENCE, async || Some(client.get(&path).await.json()).filter(|job| job["state"] == "done"))
        .await
}

async fn customers() -> TestBroker {
    let broker = TestBroker::start().await;
    give_up(&broker, "hooks", "bob", "g", &["b1", "b2"]).await;
    give_up(&broker, "hooks", "dee", "g", &["d1"]).await;
    give_up(&broker, "mail", "bob", "h", &["m1"]).await;
    broker
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn listings_and_causes_show_only_the_partition() {
    let broker = customers().await;
    for (query, expected) in [
        ("partition=bob", &["m1", "b2", "b1"][..]),
        ("partition=bob&queue=hooks", &["b2", "b1"]),
        ("partition=bob&consumerGroup=h", &["m1"]),
        ("partition=dee&queue=mail", &[]),
        ("partition=bo", &[]),
    ] {
        assert_eq!(listed(&broker, &format!("?{query}")).await, expected, "{query}");
        let causes = broker.get(&format!("/api/v1/dlq/causes?letters=9&{query}")).await.expect(200).json();
        let ids: Vec<_> = causes["letters"].as_array().unwrap().iter().map(|row| &row["transactionId"]).collect();
        let counts = causes["causes"].as_array().unwrap().iter().map(|cause| cause["messages"].as_u64().unwrap());
        assert_eq!((json!(ids), counts.sum::<u64>()), (json!(expected), expected.len() as u64), "{query}");
    }
    assert_eq!(listed(&broker, "?partition=bob&limit=1&offset=1").await, ["b2"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replays_and_deletions_leave_other_partitions_alone() {
    let broker = customers().await;
    broker.post_json("/api/v1/dlq/delete", &json!({"queue": "hooks", "partition": ""})).await.expect(400);
    delete(&broker, "/api/v1/dlq?queue=hooks&partition=").await.expect(400);
    assert_eq!(bulk(&broker, "delete", json!({"partition": "nobody"})).await["total"], 0);
    for query in ["partition=nobody", "partition=bob&consumerGroup=h"] {
        assert_eq!(delete(&broker, &format!("/api/v1/dlq?queue=hooks&{query}")).await.expect(200).json()["deleted"], 0);
    }

    let job = bulk(&broker, "replay", json!({"queue": "hooks", "partition": "bob", "onlyFailedGroup": false})).await;
    assert_eq!(json!([job["total"], job["done"], job["partition"]]), json!([2, 2, "bob"]));
    assert_eq!(listed(&broker, "").await, ["m1", "d1"]);
    assert_eq!(stored(&broker, "hooks", "bob").await.len(), 4);

    give_up_next(&broker, "hooks", "bob", "g", 2).await;
    assert_eq!(delete(&broker, "/api/v1/dlq?queue=hooks&partition=bob").await.expect(200).json()["deleted"], 2);
    assert_eq!(bulk(&broker, "delete", json!({"partition": "bob"})).await["done"], 1);
    assert_eq!(listed(&broker, "").await, ["d1"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_operation_on_a_partition_that_is_too_large_to_sort_keeps_its_filter() {
    let broker = customers().await;
    let copies = "INSERT INTO queen.dead_letters SELECT twin.* FROM queen.dead_letters d, generate_series(1, 20300) n, \
           jsonb_populate_record(d, jsonb_build_object('id', md5(n::text)::uuid)) twin WHERE d.transaction_id = 'b2'";
    broker.db.execute(copies).await;
    let job = bulk(&broker, "delete", json!({"queue": "hooks", "partition": "bob"})).await;
    assert_eq!(json!([job["total"], job["done"]]), json!([20_302, 20_302]));
    assert_eq!(listed(&broker, "").await, ["m1", "d1"]);
}
