//! Traces and history, which are written apart from their messages and can outlive them.

use serde_json::json;

use super::{SECRET, assert_erased, delete, harmless, receive, tables_with_secret};
use crate::harness::{Client, PATIENCE, Pop, Road, TestBroker, eventually};

const PATHS: [&str; 3] = ["q/partitions/p/messages/a", "q/partitions/p", "q/messages"];

/// Waits until `client` has written its buffered history, which also shows that new messages get one again.
async fn flush_history(broker: &TestBroker, client: &Client) {
    let marker = uuid::Uuid::new_v4().to_string();
    eventually(3 * PATIENCE, async || {
        client.push_ids("q", "marker", [uuid::Uuid::new_v4().to_string()]).await;
        client.pop(&Pop::partition("q", "marker").group(&marker).all().auto_ack()).await;
        let sql = "SELECT EXISTS (SELECT FROM queen.message_events WHERE group_name = $1)";
        sqlx::query_scalar(sql).bind(&marker).fetch_one(&broker.db.pool).await.unwrap()
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn buffered_history_is_not_written_after_an_erasure() {
    let broker = TestBroker::start().await;
    let other = broker.another().await;
    for ordered in [true, false] {
        other.configure("q", json!({"ordered": ordered, "dedupWindowSeconds": 0})).await;
        other.post_json("/api/v1/resources/queues/q/history", &json!({"seconds": 3600})).await.expect(200);
        for (path, fails_first) in PATHS.map(|path| (path, true)).into_iter().chain([(PATHS[0], false)]) {
            other.push(json!([harmless("a")])).await;
            let failure = receive(&other, "g", 9).await.messages[0].failed(SECRET);
            if fails_first {
                assert!(other.ack_one("g", failure.clone()).await.success);
            }
            delete(&broker, path).await.expect(200);
            other.ack_one("g", failure).await;
            flush_history(&broker, &other).await;
            assert_erased(&broker.db).await;
        }
        other.delete_queue("q").await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_erasure_finds_the_traces_of_a_partition_that_was_cleaned_up_or_deleted_with_its_queue() {
    let broker = TestBroker::sweeping(Road::Fused).await;
    for (path, deletes_queue) in PATHS.into_iter().flat_map(|path| [(path, false), (path, true)]) {
        broker.configure("q", json!({"maxWaitTimeSeconds": 500})).await;
        broker.push(json!([harmless("a")])).await;
        let popped = broker.pop(&Pop::partition("q", "p").group("g").all().auto_ack().wait_ms(10_000)).await;
        let trace = json!({"transactionId": "a", "partitionId": popped.partition_id, "data": {"to": SECRET}});
        broker.post_json("/api/v1/traces", &trace).await.expect(201);
        if deletes_queue {
            broker.delete_queue("q").await;
        } else {
            broker.db.age(7200).await;
            eventually(3 * PATIENCE, async || {
                let rows = broker.db.row_counts().await;
                rows["log_segments"] + rows["log_txns"] == 0
            })
            .await;
            broker.db.grow_old(None).await;
        }
        eventually(3 * PATIENCE, async || broker.db.row_counts().await["log_partitions"] == 0).await;
        delete(&broker, "q/partitions/other").await.expect(200);
        delete(&broker, "q/partitions/p/messages/other").await.expect(404);
        assert_eq!(tables_with_secret(&broker.db).await, ["traces"]);
        delete(&broker, path).await;
        assert_erased(&broker.db).await;
    }
    assert_eq!(broker.db.row_counts().await["former_partitions"], 0);
}
