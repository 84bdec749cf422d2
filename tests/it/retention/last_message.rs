//! The queue option `keepLastMessage`.

use serde_json::{Value, json};

use super::{pass, segments, starts_at};
use crate::harness::{Database, PATIENCE, Pop, Road, TestBroker, eventually};
use crate::transfer::{export, import};

fn options() -> Value {
    json!({ "retentionEnabled": true, "retentionSeconds": 50, "keepLastMessage": true })
}

async fn lists_of_segments(db: &Database) -> i64 {
    sqlx::query_scalar("SELECT count(*) FROM queen.log_age_lists WHERE kind = 0").fetch_one(&db.pool).await.unwrap()
}

/// The partition `p` has had two messages, and has kept the second.
async fn kept() -> TestBroker {
    let broker = TestBroker::sweeping(Road::Fused).await;
    broker.configure("q", options()).await;
    for id in ["old", "last"] {
        broker.push_ids("q", "p", [id]).await;
    }
    pass(&broker, 100).await;
    starts_at(&broker.db, "p", 1).await;
    eventually(PATIENCE, async || lists_of_segments(&broker.db).await == 0).await;
    broker
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_kind_of_push_lets_the_kept_message_expire() {
    let broker = kept().await;
    for (offset, writer) in (2..).zip(["push", "transaction", "sql"]) {
        let item = json!({ "queue": "q", "partition": "p", "transactionId": writer, "payload": 1 });
        match writer {
            "push" => drop(broker.push(json!([item])).await),
            "sql" => broker.db.execute("SELECT queen.push('q', 'p', '1')").await,
            _ => {
                let request = json!({ "operations": [{ "type": "push", "items": [item] }] });
                broker.post_json("/api/v1/transaction", &request).await.expect(200);
            }
        }
        eventually(PATIENCE, async || broker.db.last_offset("q", "p").await == Some(offset)).await;
        pass(&broker, 100).await;
        assert_eq!((segments(&broker.db).await, lists_of_segments(&broker.db).await), (vec![offset], 0), "{writer}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_repair_scan_lists_only_a_partition_that_an_older_broker_has_pushed_to() {
    let broker = kept().await;
    let scan = async || {
        broker.db.execute("UPDATE queen.loop_leases SET walked_at = NULL WHERE name = 'age_lists'").await;
        broker.db.walked().await;
    };
    let last_list = async || -> i64 {
        let sql = "SELECT last_value FROM queen.log_age_lists_id_seq";
        sqlx::query_scalar(sql).fetch_one(&broker.db.pool).await.unwrap()
    };
    broker.db.walked().await;
    let before = last_list().await;
    scan().await;
    assert_eq!(last_list().await, before);

    broker.push_ids("q", "p", ["next"]).await;
    broker.db.execute("DELETE FROM queen.log_age_lists WHERE kind = 0").await;
    scan().await;
    starts_at(&broker.db, "p", 2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replay_for_one_group_does_not_replace_the_last_message() {
    let broker = kept().await;
    broker.ack("g", broker.pop(&Pop::queue("q").group("g").all()).await.items("dlq")).await;
    let sql = "SELECT id FROM queen.dead_letters";
    let letter: uuid::Uuid = sqlx::query_scalar(sql).fetch_one(&broker.db.pool).await.unwrap();
    broker.post_json(&format!("/api/v1/dlq/{letter}/replay"), &json!({ "onlyFailedGroup": true })).await.expect(200);
    pass(&broker, 100).await;
    assert_eq!((segments(&broker.db).await, lists_of_segments(&broker.db).await), (vec![1, 2], 0));
    assert_eq!(broker.pop(&Pop::queue("q").group("new").all().set("conflation", true)).await.ids(), ["last"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn turning_the_option_off_releases_more_than_a_page_of_partitions() {
    let broker = kept().await;
    broker
        .push((0..1_100).map(|n| json!({ "queue": "q", "partition": format!("p{n}"), "payload": n })).collect())
        .await;
    pass(&broker, 100).await;
    assert_eq!((segments(&broker.db).await.len(), lists_of_segments(&broker.db).await), (1_101, 0));
    // Queen MQ's clients replace the options, and cannot name this one.
    let replaced = broker.configure_reply(&json!({ "queue": "q", "options": { "maxWaitTimeSeconds": 50 } })).await;
    assert_eq!(replaced.expect(200).json()["options"]["keepLastMessage"], true);
    broker.configure("q", json!({ "maxWaitTimeSeconds": 50, "keepLastMessage": false })).await;
    eventually(PATIENCE, async || segments(&broker.db).await.is_empty()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_step_of_an_older_broker_cannot_delete_a_kept_message() {
    let broker = kept().await;
    let sql = "SELECT queen.trim_partitions(0, ARRAY[id], ARRAY[log_start], ARRAY[last_offset + 1]) FROM queen.log_partitions";
    broker.db.execute(sql).await;
    assert_eq!(segments(&broker.db).await, [1]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_export_carries_the_option_and_the_kept_message() {
    let (source, target) = (kept().await, TestBroker::sweeping(Road::Fused).await);
    import(&target, &[], &export(&source, &[]).await).await;
    pass(&target, 100).await;
    assert_eq!((segments(&target.db).await, lists_of_segments(&target.db).await), (vec![1], 0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_option_needs_an_ordered_queue() {
    let broker = TestBroker::start().await;
    broker.configure("q", options()).await;
    broker.configure("jobs", json!({ "ordered": false })).await;
    for (queue, options) in [("q", json!({ "ordered": false })), ("jobs", json!({ "keepLastMessage": true }))] {
        let reply = broker.configure_reply(&json!({ "queue": queue, "mode": "merge", "options": options })).await;
        reply.expect_refusal(&["keepLastMessage needs an ordered queue"]);
    }
}
