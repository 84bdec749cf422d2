//! Groups over very many partitions: a seek is one statement, listings are bounded and their totals true.

use std::time::{Duration, Instant};

use serde_json::Value;
use sqlx::Executor;

use super::{GROUP, beginning, delete_group, end, group_path, seek, seek_partition, seek_reply};
use crate::harness::{PATIENCE, Pop, Road, TestBroker, eventually, let_time_pass};

const PARTITIONS: i64 = 12_000;

async fn wide() -> TestBroker {
    widened(TestBroker::start().await).await
}

/// A queue with so many partitions of two messages each, made behind the broker's back from one that it made itself.
async fn widened(broker: TestBroker) -> TestBroker {
    broker.push_ids("q", "p00000", ["m0", "m1"]).await;
    for sql in [
        "INSERT INTO queen.log_partitions (queue_id, name, last_offset, last_write_at) \
           SELECT queue_id, 'p' || lpad(n::text, 5, '0'), last_offset, last_write_at \
           FROM queen.log_partitions, generate_series(1, 11999) n",
        "INSERT INTO queen.log_segments SELECT p.id, s.base_offset, s.created_at, s.writer, s.message_count, s.payload_bytes, \
           s.frames FROM queen.log_partitions p, queen.log_segments s WHERE p.name <> 'p00000'",
        "INSERT INTO queen.log_txns SELECT p.id, t.base_offset, t.created_at, t.hashes \
           FROM queen.log_partitions p, queen.log_txns t WHERE p.name <> 'p00000'",
        "ANALYZE",
    ] {
        broker.db.execute(sql).await;
    }
    broker
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_seek_covers_them_all_and_blocks_no_push() {
    let broker = wide().await;
    assert_eq!(seek(&broker, GROUP, "q", end()).await, PARTITIONS);
    assert!(broker.pop(&Pop::queue("q").group(GROUP)).await.is_empty());
    let moving = {
        let client = (*broker).clone();
        tokio::spawn(async move { seek(&client, GROUP, "q", beginning()).await })
    };
    let mut pushed = 0;
    while !moving.is_finished() || pushed < 3 {
        let start = Instant::now();
        broker.push_ids("q", &format!("p0000{}", pushed % 10), [format!("new{pushed}")]).await;
        assert!(start.elapsed() < Duration::from_secs(5), "a push waited for the seek");
        pushed += 1;
    }
    assert_eq!(moving.await.unwrap(), PARTITIONS);
    let mut seen = 0;
    eventually(PATIENCE, async || {
        seen += broker.pop(&Pop::queue("q").group(GROUP).batch(100).partitions(50)).await.messages.len();
        seen >= 100
    })
    .await;
    assert_eq!(delete_group(&broker, GROUP, None, "").await, PARTITIONS);
    assert_eq!(broker.db.deadlocks().await, 0);
}

/// A long seek goes in steps. If one fails, who waits gets what those before it have brought back.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_seek_that_fails_half_way_wakes_who_waits() {
    let broker = TestBroker::tuned(Road::Fused, |config| config.postgres.statement_timeout_ms = 4_000).await;
    let broker = widened(broker).await;
    assert_eq!(seek(&broker, GROUP, "q", end()).await, PARTITIONS);
    assert!(broker.pop(&Pop::queue("q").group(GROUP)).await.is_empty());
    let mut held = broker.db.pool.begin().await.unwrap();
    let last =
        "SELECT FROM queen.log_consumers WHERE partition_id = (SELECT max(id) FROM queen.log_partitions) FOR UPDATE";
    held.execute(last).await.unwrap();
    seek_reply(&broker, GROUP, "q", &beginning()).await.expect(503);
    held.rollback().await.unwrap();
    assert!(!broker.pop(&Pop::queue("q").group(GROUP).wait_ms(5_000)).await.is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn listings_are_bounded_and_their_totals_are_true() {
    let broker = wide().await;
    seek(&broker, GROUP, "q", beginning()).await;
    let all: Vec<Value> = broker.get("/api/v1/consumer-groups").await.expect(200).decode();
    assert_eq!((all[0]["members"].as_i64(), all[0]["totalLag"].as_i64()), (Some(PARTITIONS), Some(2 * PARTITIONS)));
    assert_eq!(all[0]["partitionsWithLag"].as_i64(), Some(PARTITIONS));
    let lagging: Vec<Value> = broker.get("/api/v1/consumer-groups/lagging?minLagSeconds=0").await.expect(200).decode();
    assert_eq!(lagging.len(), 10_000);
    let detail = broker.get(&group_path(GROUP)).await.expect(200).json();
    let partitions = detail["q"]["partitions"].as_array().unwrap();
    assert_eq!((partitions.len(), &detail["q"]["truncated"]), (10_000, &Value::Bool(true)));
    assert_eq!((&partitions[0]["partition"], &partitions[9_999]["partition"]), (&"p00000".into(), &"p09999".into()));
    // While it is quick nothing of this is kept: what any broker does is seen.
    seek(&broker, GROUP, "q", end()).await;
    eventually(PATIENCE, async || {
        let all: Vec<Value> = broker.get("/api/v1/consumer-groups").await.expect(200).decode();
        all[0]["totalLag"] == 0
    })
    .await;
}

/// The pages behind it move, and who needs the row of the group gets it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_seek_goes_past_a_cursor_that_is_held_and_comes_back() {
    let broker = TestBroker::start().await;
    broker.push_ids("q", "a", ["m0", "m1"]).await;
    assert_eq!(seek(&broker, GROUP, "q", beginning()).await, 1);
    let more = "INSERT INTO queen.log_partitions (queue_id, name, last_offset, last_write_at) \
                SELECT queue_id, 'p' || n, -1, last_write_at FROM queen.log_partitions, generate_series(1, 1000) n";
    broker.db.execute(more).await;
    let mut held = broker.db.pool.begin().await.unwrap();
    held.execute("SELECT FROM queen.log_consumers FOR UPDATE").await.unwrap();
    let client = (*broker).clone();
    let moving = tokio::spawn(async move { seek(&client, GROUP, "q", end()).await });
    eventually(PATIENCE, async || broker.db.find_cursor("q", "p999", GROUP).await.is_some()).await;
    let group = broker.db.execute("SELECT FROM queen.consumer_groups FOR UPDATE");
    tokio::time::timeout(PATIENCE, group).await.expect("the seek lets go of the group");
    held.rollback().await.unwrap();
    assert_eq!(moving.await.unwrap(), 1001);
    assert_eq!(broker.db.cursor("q", "a", GROUP).await.committed, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn of_two_seeks_of_a_partition_whose_cursor_is_held_the_later_one_stands() {
    let broker = TestBroker::start().await;
    broker.push_ids("q", "a", ["m0", "m1"]).await;
    assert_eq!(seek(&broker, GROUP, "q", beginning()).await, 1);
    let target = format!("/api/v1/consumer-groups/{GROUP}/queues/q/partitions/a/seek");
    let waiting = async |seeks| eventually(PATIENCE, async || broker.db.lock_waits("%").await >= seeks).await;
    // Were they to take turns, who comes last would depend on the moment.
    for held_ms in [75, 150, 225, 300] {
        let mut held = broker.db.pool.begin().await.unwrap();
        held.execute("SELECT FROM queen.log_consumers FOR UPDATE").await.unwrap();
        let behind = async |seeks, to| {
            waiting(seeks).await;
            broker.post_json(&target, &to).await.expect(200);
        };
        let release = async {
            waiting(2).await;
            // The order must hold however long the seeks have waited.
            let_time_pass(Duration::from_millis(held_ms)).await;
            held.rollback().await.unwrap();
        };
        tokio::join!(behind(0, end()), behind(1, beginning()), release);
        assert_eq!(broker.db.cursor("q", "a", GROUP).await.committed, -1);
    }
}

/// Also when the later one finds the cursor where it wants it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_seek_of_a_queue_does_not_undo_a_later_one_of_a_partition() {
    let broker = TestBroker::start().await;
    broker.push_ids("q", "a", ["m0", "m1"]).await;
    broker.push_ids("q", "b", ["m0", "m1"]).await;
    assert_eq!(seek(&broker, GROUP, "q", beginning()).await, 2);
    let mut held = broker.db.pool.begin().await.unwrap();
    held.execute("SELECT FROM queen.log_consumers FOR UPDATE").await.unwrap();
    let later = async {
        eventually(PATIENCE, async || broker.db.lock_waits("WITH lanes%").await >= 1).await;
        seek_partition(&broker, GROUP, "q", "a", beginning()).await;
    };
    let release = async {
        // The seek of the queue waits for the row of the group: the later one has it.
        eventually(PATIENCE, async || broker.db.lock_waits("%AND seeks = $2%").await >= 1).await;
        held.rollback().await.unwrap();
    };
    let (named, (), ()) = tokio::join!(seek(&broker, GROUP, "q", end()), later, release);
    assert_eq!(named, 2);
    assert_eq!(broker.db.cursor("q", "a", GROUP).await.committed, -1);
    assert_eq!(broker.db.cursor("q", "b", GROUP).await.committed, 1);
    assert_eq!(seek(&broker, GROUP, "q", end()).await, 2);
    assert_eq!(broker.db.cursor("q", "a", GROUP).await.committed, 1, "the next one moves it");
}
