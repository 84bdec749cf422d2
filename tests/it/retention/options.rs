//! Changed options take effect promptly, also on partitions that retention has postponed because of a stalled group.

use serde_json::{Value, json};

use super::{pass, segments, starts_at};
use crate::harness::{PATIENCE, Pop, Road, TestBroker, eventually};

const HOURS_3: i32 = 3 * 3600;

/// One message per partition, three hours old. A group has read none of them, so retention has postponed them by an hour.
async fn postponed(partitions: usize) -> TestBroker {
    let broker = TestBroker::sweeping(Road::Fused).await;
    broker.configure("q", json!({ "retentionEnabled": true, "completedRetentionSeconds": 60 })).await;
    let item = |n: usize| json!({ "queue": "q", "partition": format!("p{n}"), "payload": n });
    broker.push((0..partitions).map(item).collect()).await;
    let popped = broker.pop(&Pop::queue("q").group("stalled").all().batch(1)).await;
    broker.ack("stalled", popped.items("retry")).await;
    pass(&broker, HOURS_3).await;
    let is_postponed = "SELECT bool_and(oldest_at > now()) FROM queen.log_age_lists WHERE kind = 0";
    eventually(PATIENCE, async || sqlx::query_scalar(is_postponed).fetch_one(&broker.db.pool).await.unwrap()).await;
    broker
}

async fn assert_deletes_everything(broker: &TestBroker, options: Value) {
    broker.configure("q", options).await;
    eventually(PATIENCE, async || segments(&broker.db).await.is_empty()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_rule_applies_to_postponed_partitions() {
    for options in [
        json!({ "retentionEnabled": true, "completedRetentionSeconds": 60, "retentionSeconds": 600 }),
        json!({ "maxWaitTimeSeconds": 600 }),
    ] {
        assert_deletes_everything(&postponed(40).await, options).await;
    }
}

/// The lists of a large queue are corrected page by page, after a change that another broker made.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_change_on_another_broker_reaches_every_page_of_lists() {
    let broker = postponed(3).await;
    broker.db.walked().await;
    let padding = "SELECT 0, q.id, now() + make_interval(secs => 600 + n), array_fill(-1::bigint, ARRAY[128])
                     FROM queen.queues q CROSS JOIN generate_series(1, 40) AS n";
    broker.db.add_age_lists(padding).await;
    let other = broker.another().await;
    other.configure("q", json!({ "maxWaitTimeSeconds": 600 })).await;
    eventually(PATIENCE, async || segments(&broker.db).await.is_empty()).await;
    other.stop().await;
}

/// A longer window counts from the message's creation, not from the time to which it was postponed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_longer_window_ends_on_time() {
    let broker = postponed(1).await;
    broker.configure("q", json!({ "retentionEnabled": true, "retentionSeconds": HOURS_3 + 600 })).await;
    pass(&broker, 300).await;
    assert_eq!(segments(&broker.db).await, [0]);
    pass(&broker, 400).await;
    starts_at(&broker.db, "p0", 1).await;
}

/// An empty partition is kept until its hashes expire. The safety walk brings that date forward when the window is shortened.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_shorter_deduplication_window_brings_the_removal_of_an_empty_partition_forward() {
    let broker = TestBroker::tuned(Road::Fused, |config| {
        config.retention.interval_ms = 40;
        config.retention.safety_walk_ms = 1;
    })
    .await;
    let is_due_in = async |days: i32| {
        let sql = "SELECT EXISTS (SELECT FROM queen.empty_partitions
                    WHERE look_at - make_interval(days => $1) BETWEEN now() - interval '1 day' AND now() + interval '1 day')";
        sqlx::query_scalar::<_, bool>(sql).bind(days).fetch_one(&broker.db.pool).await.unwrap()
    };
    broker.configure("q", json!({ "maxWaitTimeSeconds": 50, "dedupWindowSeconds": 300 * 86_400 })).await;
    broker.push_ids("q", "p", ["a"]).await;
    pass(&broker, 60).await;
    starts_at(&broker.db, "p", 1).await;
    broker.db.execute("UPDATE queen.empty_partitions SET look_at = '-infinity'").await;
    eventually(PATIENCE, || is_due_in(300)).await;
    broker.configure("q", json!({ "dedupWindowSeconds": 100 * 86_400 })).await;
    eventually(PATIENCE, || is_due_in(100)).await;
}
