//! The sidecar purge and what must stay exact under it (I9).

use regent::store::retention::age_lists::Aged;
use serde_json::{Value, json};

use super::steps::step;
use super::{pass, starts_at};
use crate::harness::{PATIENCE, Pop, Road, TestBroker, eventually, numbered};

async fn purged_to(broker: &TestBroker, offset: i64) {
    eventually(PATIENCE, async || broker.db.log_bounds("q", "p").await.is_some_and(|(_, hashes, _)| hashes == offset))
        .await;
}

async fn verdict(broker: &TestBroker, id: &str) -> (String, Option<i64>) {
    let item: Value = json!([{ "queue": "q", "partition": "p", "transactionId": id, "payload": 0 }]);
    let result = broker.push(item).await.remove(0);
    (result.status, result.offset)
}

/// Every queue, with or without retention: the longest of the two windows and 900 s.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hashes_go_after_the_longest_of_their_windows() {
    for (options, window) in [
        (json!({ "dedupWindowSeconds": 10 }), 900),
        (json!({ "dedupWindowSeconds": 2000 }), 2000),
        (json!({ "dedupWindowSeconds": 10, "completedRetentionSeconds": 1500 }), 1500),
    ] {
        let broker = TestBroker::sweeping(Road::Fused).await;
        broker.configure("q", options.clone()).await;
        broker.push_ids("q", "p", numbered("a", 0..3)).await;
        pass(&broker, window - 30).await;
        assert_eq!(broker.db.log_bounds("q", "p").await, Some((0, 0, 2)), "{options}");
        broker.push_ids("q", "p", ["b"]).await;
        pass(&broker, 60).await;
        purged_to(&broker, 3).await;
        let rows: Vec<i64> =
            sqlx::query_scalar("SELECT base_offset FROM queen.log_txns").fetch_all(&broker.db.pool).await.unwrap();
        assert_eq!(rows, [3], "{options}");
        assert_eq!(broker.db.log_bounds("q", "p").await, Some((0, 3, 3)), "segments stay");
    }
}

/// I9: the memory of a broker never finds what was purged, and never forgets what was not.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deduplication_stays_exact_while_hashes_go() {
    let broker = TestBroker::sweeping(Road::Fused).await;
    broker.configure("q", json!({ "dedupWindowSeconds": 900 })).await;
    broker.push_ids("q", "p", ["old"]).await;
    pass(&broker, 600).await;
    broker.push_ids("q", "p", ["young"]).await;
    assert_eq!(verdict(&broker, "old").await, ("duplicate".into(), Some(0)));
    pass(&broker, 310).await;
    purged_to(&broker, 1).await;
    assert_eq!(verdict(&broker, "young").await, ("duplicate".into(), Some(1)));
    assert_eq!(verdict(&broker, "old").await, ("queued".into(), Some(2)));
    assert_eq!(verdict(&broker, "old").await, ("duplicate".into(), Some(2)));
    let broker = broker.restart().await;
    assert_eq!(verdict(&broker, "young").await, ("duplicate".into(), Some(1)));
    assert_eq!(verdict(&broker, "old").await, ("duplicate".into(), Some(2)));
}

/// A hash newer than its message is harmless: the duplicate carries the zero id and the offset.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_duplicate_of_a_deleted_message_carries_the_zero_id() {
    let broker = TestBroker::sweeping(Road::Fused).await;
    broker.configure("q", json!({ "retentionEnabled": true, "retentionSeconds": 50 })).await;
    broker.push_ids("q", "p", ["t"]).await;
    pass(&broker, 100).await;
    starts_at(&broker.db, "p", 1).await;
    let item = json!([{ "queue": "q", "partition": "p", "transactionId": "t", "payload": 0 }]);
    let again = broker.push(item).await.remove(0);
    assert_eq!((again.status.as_str(), again.offset), ("duplicate", Some(0)));
    assert_eq!(again.message_id, uuid::Uuid::nil().to_string());
    // The partition is empty and its hashes are not: a new push is on the list again.
    broker.push_ids("q", "p", ["u"]).await;
    pass(&broker, 100).await;
    starts_at(&broker.db, "p", 2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_message_that_waits_for_its_retry_keeps_its_hash_for_sql_acks() {
    for ordered in [true, false] {
        let broker = TestBroker::sweeping(Road::Fused).await;
        broker.configure("q", json!({ "ordered": ordered, "retryDelay": 1 })).await;
        let pop = Pop::queue("q").group("g").all().lease(600).wait_ms(9000);
        for (id, status) in [("done", "completed"), ("job", "failed")] {
            broker.push_ids("q", "p", [id]).await;
            broker.ack("g", broker.pop(&pop).await.items(status)).await;
        }
        pass(&broker, 7200).await;
        purged_to(&broker, 1).await;
        let lease = broker.pop(&pop).await.lease_id;
        sqlx::query("SELECT queen.ack($1, 'job')").bind(lease).execute(&broker.db.pool).await.unwrap();
        pass(&broker, 7200).await;
        purged_to(&broker, 2).await;
    }
}

/// Only the queue `free` loses its hash with the segment. That of `spooled` moves to another table.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hash_goes_with_its_segment_unless_something_needs_it() {
    let broker = TestBroker::start().await;
    for queue in ["free", "leased", "unread", "window", "young", "spooled"] {
        let window = if queue == "window" { 600 } else { 10 };
        broker
            .configure(queue, json!({ "retentionEnabled": true, "retentionSeconds": 20, "dedupWindowSeconds": window }))
            .await;
        broker.push_ids(queue, "p", ["m"]).await;
        let pop = Pop::partition(queue, if queue == "unread" { "other" } else { "p" }).group("g").all();
        broker.pop(&if queue == "leased" { pop } else { pop.auto_ack() }).await;
    }
    let db = broker.stop_keeping_the_database().await;
    for (queue, seconds) in
        [("free", 70), ("leased", 70), ("unread", 70), ("window", 70), ("young", 21), ("spooled", 500)]
    {
        db.age_queue(queue, seconds).await;
    }
    db.execute(
        "UPDATE queen.log_txns SET created_at = now() - interval '20 seconds' WHERE created_at > now() - interval '70 seconds';
         INSERT INTO queen.undrained_spools VALUES (gen_random_uuid(), now() - interval '400 seconds', now())",
    )
    .await;
    let store = db.store().await;
    let slice = step(&db, &store, Aged::Segments, 100).await;
    store.close().await;
    assert_eq!((slice.segments, slice.hash_rows), ([0, 6, 0], 2));
    let sql = "SELECT q.name FROM (SELECT partition_id FROM queen.log_txns UNION ALL SELECT partition_id FROM queen.spool_hashes) h
        JOIN queen.log_partitions p ON p.id = h.partition_id JOIN queen.queues q ON q.id = p.queue_id ORDER BY 1";
    let kept: Vec<String> = sqlx::query_scalar(sql).fetch_all(&db.pool).await.unwrap();
    assert_eq!(kept, ["leased", "spooled", "unread", "window", "young"]);
}
