//! Measuring the segments of a queue in steps.

use regent::ids::QueueId;
use regent::store::statistics::sizes::{SizeScan, Sizes};
use serde_json::json;

use crate::harness::{Database, TestBroker};

/// Appends segments of two messages and three bytes to a partition.
async fn append(db: &Database, partition: &str, segments: i64) {
    let sql = "WITH p AS (UPDATE queen.log_partitions SET last_offset = last_offset + 2 * $2 WHERE name = $1 RETURNING id, last_offset)
        INSERT INTO queen.log_segments (partition_id, base_offset, created_at, message_count, payload_bytes, frames)
        SELECT id, last_offset + 1 - 2 * n, now(), 2, 0, 'abc' FROM p, generate_series(1, $2) n";
    sqlx::query(sql).bind(partition).bind(segments).execute(&db.pool).await.unwrap();
}

/// The sizes of the only queue, by plain sums.
async fn summed(db: &Database) -> (QueueId, Sizes) {
    let sql = "SELECT (SELECT id FROM queen.queues), count(*), sum(message_count),
        sum(octet_length(frames) + 200) + 400 * count(DISTINCT partition_id) FROM queen.log_segments";
    let (queue, segments, messages, bytes) = sqlx::query_as(sql).fetch_one(&db.pool).await.unwrap();
    (QueueId(queue), Sizes { appended: messages, evicted: 0, segments, messages, bytes })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_long_partition_is_measured_in_steps_and_without_later_pushes() {
    let broker = TestBroker::start().await;
    broker.push_ids("q", "p", ["a"]).await;
    let db = broker.stop_keeping_the_database().await;
    append(&db, "p", 12_000).await;
    let (queue, expected) = summed(&db).await;
    let (store, mut scan) = (db.store().await, SizeScan::new(queue));
    assert_eq!(scan.step(&store).await.unwrap(), None);
    append(&db, "p", 4_000).await;
    assert_eq!(scan.step(&store).await.unwrap(), None);
    assert_eq!(scan.step(&store).await.unwrap(), Some(expected));
    store.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn partitions_of_any_length_on_several_pages_are_measured_once() {
    let broker = TestBroker::start().await;
    let item = |n: usize| json!({ "queue": "q", "partition": format!("p{n:04}"), "payload": n });
    broker.push((0..1_000).map(item).collect()).await;
    let db = broker.stop_keeping_the_database().await;
    // A full page reads ten segments of each partition at first.
    for (partition, more) in [("p0000", 8), ("p0001", 9), ("p0499", 10), ("p0500", 3_000), ("p0999", 2_509)] {
        append(&db, partition, more).await;
    }
    let (queue, expected) = summed(&db).await;
    let (store, mut scan) = (db.store().await, SizeScan::new(queue));
    let mut measured = None;
    for _ in 0..20 {
        measured = scan.step(&store).await.unwrap();
        if measured.is_some() {
            break;
        }
    }
    assert_eq!(measured, Some(expected));
    store.close().await;
}
