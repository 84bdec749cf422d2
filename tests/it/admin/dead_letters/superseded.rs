//! A replay must not make a conflating group replace a message with an older one.

use serde_json::{Value, json};

use super::partitions::bulk;
use super::{give_up, listed, row_id};
use crate::harness::{Client, Pop, Popped, TestBroker};

fn newest(queue: &str) -> Pop {
    Pop::partition(queue, "p").group("shop").all().set("conflation", true)
}

/// Acknowledges the conflating group's next message, and returns the id that its producer gave.
async fn take(client: &Client, queue: &str, status: &str) -> Option<String> {
    let popped: Popped = client.pop_reply(&newest(queue)).await.expect(200).decode();
    let message = popped.messages.first()?;
    assert!(client.ack_one("shop", message.item(status)).await.success);
    let original = message.headers.as_ref().and_then(|headers| headers["queen-original-transaction-id"].as_str());
    Some(original.unwrap_or(&message.transaction_id).to_owned())
}

async fn fail(client: &Client, queue: &str, id: &str) {
    client.push_ids(queue, "p", [id]).await;
    assert_eq!(take(client, queue, "dlq").await.unwrap(), id);
}

async fn replay(client: &Client, id: &str, body: Value) -> Value {
    client.post_json(&format!("/api/v1/dlq/{}/replay", row_id(client, id).await), &body).await.expect(200).json()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_newest_dead_letter_of_a_conflating_group_is_replayed() {
    let broker = TestBroker::start().await;
    fail(&broker, "q", "old").await;
    fail(&broker, "q", "new").await;
    for is_for_one in [false, true] {
        let reply = replay(&broker, "old", json!({"onlyFailedGroup": is_for_one})).await;
        assert_eq!(json!([reply["result"], reply["dlqRowRemoved"]]), json!(["superseded", false]));
    }
    let notice = broker.post("/console/change-job", format!("letter={}", row_id(&broker, "old").await)).await.text;
    assert!(notice.contains("The dead letter is superseded"), "{notice}");
    assert_eq!(broker.db.last_offset("q", "p").await, Some(1));

    for status in ["dlq", "completed"] {
        let job = bulk(&broker, "replay", json!({"queue": "q"})).await;
        assert_eq!(json!([job["done"], job["kept"], job["superseded"], job["failed"]]), json!([1, 1, 1, 0]));
        assert_eq!(take(&broker, "q", status).await.unwrap(), "new");
    }
    assert_eq!(listed(&broker, "").await, ["old"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replays_of_other_groups_neither_replace_nor_supersede_the_newest_message() {
    let broker = TestBroker::start().await;
    for (queue, is_for_one) in [("all", false), ("one", true)] {
        give_up(&broker, queue, "p", "feed", &["a", "b", "c", "new"]).await;
        let body = json!({"onlyFailedGroup": is_for_one});
        for id in ["a", "b"] {
            assert_eq!(replay(&broker, id, body.clone()).await["result"], "moved");
        }
        assert_eq!(take(&broker, queue, "dlq").await.unwrap(), "new", "{queue}");
        // The group has now passed the newest message, and must not go back to an older one.
        replay(&broker, "c", body.clone()).await;
        assert_eq!(take(&broker, queue, "completed").await, None, "{queue}");

        let job =
            bulk(&broker, "replay", json!({"queue": queue, "consumerGroup": "shop", "onlyFailedGroup": true})).await;
        assert_eq!(job["done"], 1, "{queue}");
        assert_eq!(take(&broker, queue, "completed").await.unwrap(), "new", "{queue}");
        let plain = broker.pop(&Pop::partition(queue, "p").group("plain").all().batch(10)).await;
        assert_eq!(plain.messages.len(), if is_for_one { 4 } else { 7 }, "{queue}");

        // A replay of the newest message is not superseded.
        replay(&broker, "new", json!({"onlyFailedGroup": false})).await;
        assert_eq!(take(&broker, queue, "completed").await.unwrap(), "new", "{queue}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn in_another_queue_the_commit_times_decide() {
    let broker = TestBroker::start().await;
    broker.push_ids("earlier", "p", ["before"]).await;
    fail(&broker, "q", "failed").await;
    broker.push_ids("later", "p", ["after"]).await;
    for (queue, result, received) in [("later", "superseded", None), ("earlier", "moved", Some("failed"))] {
        take(&broker, queue, "completed").await.unwrap();
        assert_eq!(replay(&broker, "failed", json!({"queue": queue})).await["result"], result);
        assert_eq!(take(&broker, queue, "completed").await.as_deref(), received);
    }
}
