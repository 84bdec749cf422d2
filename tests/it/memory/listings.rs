//! Listings are bounded by the real size of their rows.

use serde_json::json;

use super::{REQUESTS_MIB, small_broker};
use crate::harness::{Database, Pop};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_listing_that_can_never_fit_is_refused_and_a_smaller_one_is_served() {
    let db = Database::migrated().await;
    let process = small_broker(&db, &[]).await;
    let client = process.client();
    // Each row repeats the name of the queue, which is six times as long in JSON.
    let queue = "\u{1}".repeat(1000);
    client
        .push((0..5000).map(|nth| json!({ "queue": "q", "partition": format!("p{nth}"), "payload": 1 })).collect())
        .await;
    sqlx::query("UPDATE queen.queues SET name = $1").bind(&queue).execute(&db.pool).await.unwrap();
    client.post("/api/v1/stats/refresh", "").await.expect(200);
    let refused = client.get("/api/v1/resources/partitions?limit=10000").await;
    refused.expect_refusal(&[&format!("more than {REQUESTS_MIB} MiB"), "--request-memory-mb"]);
    let served = client.get("/api/v1/resources/partitions?limit=100").await.expect(200).json();
    assert_eq!(served["partitions"].as_array().unwrap().len(), 100);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_page_of_long_reasons_or_traces_ends_early_and_the_next_page_continues_it() {
    let db = Database::migrated().await;
    let process = small_broker(&db, &[]).await;
    let client = process.client();
    client
        .push((0..30).map(|nth| json!({ "queue": "q", "partition": format!("p{nth}"), "payload": 1 })).collect())
        .await;
    let popped = client.pop(&Pop::queue("q").group("g").all().batch(30).partitions(30)).await;
    assert_eq!(popped.messages.len(), 30);
    for message in &popped.messages {
        let mut failed = message.item("dlq");
        failed["error"] = "\u{1}".repeat(60_000).into();
        assert!(client.ack_one("g", failed).await.dlq);
        let trace = json!({ "transactionId": "t", "partitionId": popped.partition_id, "traceNames": ["n"], "data": "t".repeat(350_000) });
        client.post_json("/api/v1/traces", &trace).await.expect(201);
    }
    for (target, key) in [("/api/v1/dlq", "messages"), ("/api/v1/traces/by-name/n", "traces")] {
        let first = client.get(target).await.expect(200).json();
        let listed = first[key].as_array().unwrap().len();
        assert!((1..30).contains(&listed) && first["truncated"] == true, "{target}: {listed}");
        let rest = client.get(&format!("{target}?offset={listed}")).await.expect(200).json();
        assert_eq!((listed + rest[key].as_array().unwrap().len(), rest.get("truncated")), (30, None), "{target}");
    }
}

/// An encrypted payload is longer as stored than as shown.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_page_of_encrypted_dead_letters_that_ends_early_says_so() {
    let db = Database::migrated().await;
    let process = small_broker(&db, &[("QUEEN_ENCRYPTION_KEY", &"5e".repeat(32))]).await;
    let client = process.client();
    client.configure("q", json!({ "encryptionEnabled": true })).await;
    for nth in 0..14 {
        client.push(json!([{ "queue": "q", "partition": format!("p{nth}"), "payload": "a".repeat(1_000_000) }])).await;
        let popped = client.pop(&Pop::partition("q", &format!("p{nth}")).group("g").all()).await;
        assert!(client.ack_one("g", popped.messages[0].item("dlq")).await.dlq);
    }
    let page = client.get("/api/v1/dlq").await.expect(200).json();
    assert!((1..14).contains(&page["messages"].as_array().unwrap().len()));
    assert_eq!(page["truncated"], true);
}
