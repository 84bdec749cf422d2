//! What the API reports about messages that are finished out of order.

use serde_json::{Value, json};

use super::{GROUP, complete, jobs, merge, take};
use crate::harness::{PATIENCE, TestBroker, eventually};

const STATUSES: [&str; 7] = ["processing", "processing", "completed", "pending", "completed", "processing", "pending"];

/// Gives the messages the [`STATUSES`], with `m3` waiting for a retry. Also returns the partition's id.
async fn mixed() -> (TestBroker, String) {
    let broker = jobs(7, json!({ "retryDelay": 600_000 })).await;
    broker.post_json("/api/v1/resources/queues/jobs/history", &json!({ "seconds": 600 })).await.expect(200);
    let held = broker.pop(&take(2)).await;
    for status in ["completed", "failed", "completed"] {
        let popped = broker.pop(&take(1)).await;
        assert!(broker.ack(GROUP, popped.items(status)).await[0].success);
    }
    assert_eq!(broker.pop(&take(1)).await.ids(), ["m5"]);
    (broker, held.partition_id)
}

fn column(rows: &Value, key: &str) -> Vec<String> {
    rows.as_array().unwrap().iter().map(|row| row[key].as_str().unwrap().to_owned()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_message_has_its_own_status_and_history() {
    let (broker, partition) = mixed().await;
    let mut listed = column(&broker.get("/api/v1/messages?queue=jobs").await.expect(200).json()["messages"], "status");
    listed.reverse();
    assert_eq!(listed, STATUSES);
    for (status, ids) in [("processing", "m5 m1 m0"), ("completed", "m4 m2"), ("pending", "m6 m3")] {
        let page = broker.get(&format!("/api/v1/messages?queue=jobs&status={status}")).await.json();
        assert_eq!(column(&page["messages"], "transactionId").join(" "), ids);
    }
    for (nth, status) in STATUSES.into_iter().enumerate() {
        let message = broker.get(&format!("/api/v1/messages/{partition}/m{nth}")).await.json();
        assert_eq!(message["status"], status);
        assert_eq!(message["consumerGroups"][0]["consumed"], status == "completed");
        assert_eq!(message["consumerGroups"][0]["leaseExpiresAt"].is_string(), status == "processing");
    }
    let path = format!("/api/v1/messages/{partition}/m3/history");
    eventually(PATIENCE, async || {
        column(&broker.get(&path).await.json()["events"], "event") == ["pushed", "delivered", "failed"]
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_seek_preview_counts_single_messages() {
    let (broker, _) = mixed().await;
    for (offset, again, skipped) in [(0, 2, 0), (4, 1, 3), (7, 0, 5)] {
        let path = format!("/api/v1/consumer-groups/{GROUP}/queues/jobs/partitions/Default/seek");
        let preview = broker.post_json(&path, &json!({ "offset": offset, "dryRun": true })).await.expect(200).json();
        assert_eq!(
            json!([preview["readAgain"], preview["skipped"], preview["leasesEnded"]]),
            json!([again, skipped, 2]),
            "{preview}"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_deliverable_messages_fill_a_batch() {
    let broker = jobs(6, json!({})).await;
    let (held, done) = (broker.pop(&take(2)).await, broker.pop(&take(3)).await);
    complete(&broker, done.items("completed")).await;
    merge(&broker, json!({ "minPopWaitTime": 30_000 })).await.expect(200);
    let pop = take(3).wait_ms(60_000);
    let counts =
        async || broker.metric(r#"regent_db_statement_seconds_count{statement="counting deliverable messages"}"#).await;
    let before = counts().await;
    let release = async {
        eventually(PATIENCE, async || counts().await > before).await;
        broker.ack(GROUP, held.items("retry")).await;
    };
    let (popped, ()) = tokio::join!(tokio::time::timeout(PATIENCE, broker.pop(&pop)), release);
    assert_eq!(popped.unwrap().messages.len(), 3);
}
