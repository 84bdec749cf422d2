//! A rewind supersedes the dead letters and replays of the messages that it passes, and so does a deletion for replays.

use serde_json::{Value, json};

use super::{GROUP, delete_group, seek_reply};
use crate::harness::{PATIENCE, Pop, TestBroker, eventually};

const EVENTS: [&str; 4] = ["created", "paid", "shipped", "delivered"];

fn next(queue: &str, group: &str) -> Pop {
    Pop::partition(queue, "p").group(group).all()
}

/// Completes all messages that the group can receive, and returns their original ids.
async fn read(broker: &TestBroker, queue: &str, group: &str) -> Vec<String> {
    let mut ids = Vec::new();
    loop {
        let popped = broker.pop(&next(queue, group).batch(9)).await;
        if popped.is_empty() {
            return ids;
        }
        assert!(broker.ack(group, popped.items("completed")).await.iter().all(|result| result.success));
        for message in popped.messages {
            let original =
                message.headers.as_ref().and_then(|headers| headers["queen-original-transaction-id"].as_str());
            ids.push(original.map_or(message.transaction_id.clone(), str::to_owned));
        }
    }
}

/// Pushes the events, and lets the group dead-letter the second and the third.
async fn fail_two(broker: &TestBroker, queue: &str, groups: &[&str]) {
    broker.push_ids(queue, "p", EVENTS).await;
    for group in groups {
        for status in ["completed", "dlq", "dlq", "completed"] {
            let popped = broker.pop(&next(queue, group).batch(1).wait_ms(30_000)).await;
            assert!(broker.ack(group, popped.items(status)).await[0].success);
        }
    }
}

async fn letters(broker: &TestBroker, queue: &str, group: &str) -> Vec<String> {
    let sql = "SELECT id::text FROM queen.dead_letters WHERE queue_name = $1 AND group_name = $2 ORDER BY log_offset";
    sqlx::query_scalar(sql).bind(queue).bind(group).fetch_all(&broker.db.pool).await.unwrap()
}

async fn rewind(broker: &TestBroker, queue: &str, offset: i64, is_dry: bool) -> Value {
    let body = json!({"offset": offset, "rewindOnly": true, "dryRun": is_dry});
    seek_reply(broker, GROUP, queue, &body).await.expect(200).json()["deadLettersRemoved"].clone()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rewind_removes_only_its_groups_dead_letters_of_the_messages_that_it_passes() {
    let broker = TestBroker::start().await;
    for (queue, is_ordered) in [("ordered", true), ("unordered", false)] {
        broker.configure(queue, json!({ "ordered": is_ordered })).await;
        fail_two(&broker, queue, &[GROUP, "other"]).await;
        let before = letters(&broker, queue, GROUP).await;
        assert_eq!(rewind(&broker, queue, 2, true).await, 1);
        assert_eq!(letters(&broker, queue, GROUP).await, before);
        assert_eq!(rewind(&broker, queue, 2, false).await, 1);
        assert_eq!(letters(&broker, queue, GROUP).await, before[..1]);
        assert_eq!(read(&broker, queue, GROUP).await, EVENTS[2..]);

        seek_reply(&broker, GROUP, queue, &json!({"offset": 0})).await.expect(200);
        assert_eq!(letters(&broker, queue, GROUP).await, before[..1], "a plain seek keeps dead letters");
        assert_eq!(letters(&broker, queue, "other").await.len(), 2);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dead_letter_stays_if_retention_has_deleted_its_message() {
    let broker = TestBroker::start().await;
    fail_two(&broker, "q", &[GROUP]).await;
    broker.db.execute("DELETE FROM queen.log_segments; UPDATE queen.log_partitions SET log_start = 4").await;
    assert_eq!((rewind(&broker, "q", 0, true).await, rewind(&broker, "q", 0, false).await), (json!(0), json!(0)));
    assert_eq!(letters(&broker, "q", GROUP).await.len(), 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rewind_hides_the_replays_of_the_messages_that_it_passes_from_its_group_alone() {
    let broker = TestBroker::start().await;
    for (is_ordered, only_failed) in [(true, true), (true, false), (false, true), (false, false)] {
        let queue = &format!("q-{is_ordered}-{only_failed}");
        broker.configure(queue, json!({ "ordered": is_ordered })).await;
        fail_two(&broker, queue, &[GROUP]).await;
        for id in letters(&broker, queue, GROUP).await {
            let body = json!({ "onlyFailedGroup": only_failed });
            broker.post_json(&format!("/api/v1/dlq/{id}/replay"), &body).await.expect(200);
        }
        assert_eq!(read(&broker, queue, GROUP).await, ["paid", "shipped"], "{queue}");

        rewind(&broker, queue, 2, false).await;
        assert_eq!(read(&broker, queue, GROUP).await, ["shipped", "delivered", "paid"], "{queue}");
        rewind(&broker, queue, 0, false).await;
        assert_eq!(read(&broker, queue, GROUP).await, EVENTS, "{queue}");
        eventually(PATIENCE, async || {
            let cursor = broker.db.cursor(queue, "p", GROUP).await;
            !is_ordered || cursor.committed == 5
        })
        .await;
        assert_eq!(read(&broker, queue, "fresh").await.len(), if only_failed { 4 } else { 6 }, "{queue}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_that_is_deleted_and_created_again_receives_each_message_once() {
    let broker = TestBroker::start().await;
    for (queue, only_failed) in [("own", true), ("all", false), ("expired", true)] {
        fail_two(&broker, queue, &[GROUP]).await;
        for id in letters(&broker, queue, GROUP).await {
            let body = json!({ "onlyFailedGroup": only_failed });
            broker.post_json(&format!("/api/v1/dlq/{id}/replay"), &body).await.expect(200);
        }
        assert_eq!(read(&broker, queue, GROUP).await, ["paid", "shipped"], "{queue}");
    }
    let expire = "UPDATE queen.log_partitions SET log_start = 4 WHERE queue_id = (SELECT id FROM queen.queues WHERE name = 'expired')";
    broker.db.execute(expire).await;
    delete_group(&broker, GROUP, None, "").await;
    for queue in ["own", "all"] {
        assert_eq!(read(&broker, queue, GROUP).await, EVENTS, "{queue}");
    }
    assert_eq!(read(&broker, "expired", GROUP).await, ["paid", "shipped"]);
}
