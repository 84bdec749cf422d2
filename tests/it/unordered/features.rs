//! Unordered queues together with the broker's other features.

use serde_json::json;

use super::{GROUP, any, complete, expire, jobs, merge, take, unfinished};
use crate::harness::{PATIENCE, TestBroker, eventually};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_kind_of_a_queue_changes_with_its_backlog() {
    let broker = TestBroker::start().await;
    broker.push_ids("jobs", "Default", ["a", "b", "c", "d"]).await;
    let ordered = broker.pop(&take(1)).await;
    merge(&broker, json!({ "ordered": false })).await.expect(200);
    assert_eq!(broker.configure("jobs", json!({})).await["ordered"], false);
    complete(&broker, ordered.items("completed")).await;
    let (b, c) = (broker.pop(&take(1)).await, broker.pop(&take(1)).await);
    assert_eq!([b.ids(), c.ids()], [["b"], ["c"]]);
    assert!(merge(&broker, json!({ "ordered": true })).await.expect(409).text.contains("in flight"));
    complete(&broker, [b.items("completed"), c.items("completed")].concat()).await;
    merge(&broker, json!({ "ordered": true })).await.expect(200);
    assert_eq!(broker.pop(&take(9)).await.ids(), ["d"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn features_that_need_order_are_refused() {
    let broker = jobs(1, json!({})).await;
    merge(&broker, json!({ "windowBuffer": 5 })).await.expect_refusal(&["windowBuffer", "ordered"]);
    broker.pop_reply(&any().set("conflation", true)).await.expect_refusal(&["conflation", "ordered"]);
    let query = json!({ "name": "sums", "source_queue": "jobs", "config_hash": "h" });
    assert!(broker.post_json("/streams/v1/queries", &query).await.expect(400).text.contains("ordered"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lag_counts_unfinished_messages_and_a_seek_ends_their_leases() {
    let broker = jobs(10, json!({})).await;
    let (held, done) = (broker.pop(&take(2)).await, broker.pop(&take(5)).await);
    complete(&broker, done.items("completed")).await;
    let depth = broker.get(&format!("/api/v1/resources/queues/jobs/depth?group={GROUP}")).await.json();
    assert_eq!((&depth["pending"], &depth["processing"]), (&json!(5), &json!(2)), "{depth}");
    assert_eq!(broker.get("/api/v1/consumer-groups").await.json()[0]["totalLag"], 5);
    assert_eq!(broker.extend(&held.lease_id, 900).await["renewed"], 1);
    assert_eq!(broker.extend(&done.lease_id, 900).await["renewed"], 0);

    let seek = format!("/api/v1/consumer-groups/{GROUP}/queues/jobs/seek");
    broker.post_json(&seek, &json!({ "timestamp": "2000-01-01T00:00:00Z" })).await.expect(200);
    assert!(!broker.ack(GROUP, held.items("completed")).await[0].success);
    assert_eq!((broker.pop(&take(99)).await.messages.len(), unfinished(&broker).await), (10, 10));
    broker.delete_queue("jobs").await;
    eventually(PATIENCE, async || unfinished(&broker).await == 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn delayed_processing_holds_back_young_messages() {
    let broker = jobs(2, json!({ "delayedProcessing": 600 })).await;
    assert!(broker.pop(&take(9)).await.is_empty());
    broker.db.age_queue("jobs", 700).await;
    broker.push_ids("jobs", "Default", ["young"]).await;
    assert_eq!(broker.pop(&take(9)).await.ids(), ["m0", "m1"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_change_back_to_ordered_sees_a_concurrent_pop() {
    let broker = jobs(2, json!({})).await;
    complete(&broker, broker.pop(&take(1)).await.items("completed")).await;
    let pop = "SELECT count(*) FROM queen.consumer_groups g JOIN queen.log_consumers c ON c.group_id = g.id, \
         queen.take_messages(g.queue_id, g.id, ARRAY[c.partition_id], gen_random_uuid(), ARRAY[gen_random_uuid()], \
           '{60}', '{1}', '{1}', '{1}', '{t}')";
    let mut tx = broker.db.pool.begin().await.unwrap();
    sqlx::query(pop).execute(&mut *tx).await.unwrap();
    let commit = async {
        let is_waiting = "SELECT EXISTS (SELECT FROM pg_stat_activity WHERE wait_event = 'advisory' AND datname = current_database())";
        eventually(PATIENCE, async || sqlx::query_scalar(is_waiting).fetch_one(&broker.db.pool).await.unwrap()).await;
        tx.commit().await.unwrap();
    };
    let (response, ()) = tokio::join!(merge(&broker, json!({ "ordered": true })), commit);
    response.expect(409);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_broker_drops_the_deliveries_of_messages_that_retention_deleted() {
    let broker = jobs(3000, json!({})).await;
    broker.pop_reply(&take(3000)).await.expect(200);
    broker.db.execute("UPDATE queen.log_partitions SET log_start = last_offset + 1").await;
    expire(&broker).await;
    assert!(broker.pop(&take(1)).await.is_empty());
    eventually(PATIENCE, async || unfinished(&broker).await == 0).await;
}
