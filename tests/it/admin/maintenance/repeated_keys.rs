//! Keys that repeat in the disk spool, and how the drain finds out (I8, I9).

use std::time::{Duration, Instant};

use serde_json::json;

use super::{drained, push, push_mode, read};
use crate::harness::{PATIENCE, Road, TestBroker, eventually, numbered};

/// Records of one transaction of the drain.
const BATCH: usize = 1_000;

/// Both were accepted, further apart than the window: that they are stored at the same time changes nothing.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_are_judged_by_when_they_were_accepted() {
    let broker = TestBroker::start().await;
    broker.configure("q", json!({ "dedupWindowSeconds": 1 })).await;
    push_mode(&broker, true).await;
    push(&broker, "far", ["k"]).await;
    push(&broker, "across batches", ["k"]).await;
    push(&broker, "across batches", numbered("other", 0..BATCH)).await;
    let accepted = Instant::now();
    eventually(PATIENCE, async || accepted.elapsed() > Duration::from_millis(1_200)).await;
    push(&broker, "far", ["k"]).await;
    push(&broker, "across batches", ["k"]).await;
    push_mode(&broker, false).await;
    drained(&broker).await;
    for (partition, expected) in [("far", 2), ("across batches", BATCH + 2)] {
        assert_eq!(read(&broker, partition).await.len(), expected, "{partition}");
    }
}

/// What it costs to store records follows the records, not the window.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_window_is_not_read_for_every_batch() {
    const STORED: i64 = 300;
    let broker = TestBroker::cold(|_| {}).await;
    for n in 0..STORED {
        push(&broker, "p", [format!("before{n}")]).await;
    }
    push_mode(&broker, true).await;
    for request in numbered("spooled", 0..6 * BATCH).chunks(BATCH) {
        push(&broker, "p", request).await;
    }
    push_mode(&broker, false).await;
    drained(&broker).await;
    let counts = async || -> (i64, i64) {
        let sql = "SELECT n_tup_ins, coalesce(idx_tup_fetch, 0) FROM pg_stat_user_tables WHERE relname = 'log_txns'";
        sqlx::query_as(sql).fetch_one(&broker.db.pool).await.unwrap()
    };
    // An idle PostgreSQL session can keep its statistics for ten seconds before it reports them.
    eventually(3 * PATIENCE, async || counts().await.0 >= STORED + 6).await;
    let (_, fetched) = counts().await;
    assert!(fetched < 3 * STORED, "{fetched} rows were read for 6 batches over a window of {STORED}");
}

/// What waits longer than the window is judged by hashes that would be purged by then.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_hash_is_purged_while_messages_wait_in_the_spool() {
    let broker = TestBroker::sweeping(Road::Fused).await;
    broker.configure("evicting", json!({ "maxWaitTimeSeconds": 50 })).await;
    broker.push_ids("evicting", "p", ["old"]).await;
    push(&broker, "p", ["k"]).await;
    push_mode(&broker, true).await;
    push(&broker, "p", ["k"]).await;
    let kept = "SELECT count(*) FROM queen.loop_leases WHERE name = 'hashes'";
    eventually(PATIENCE, async || sqlx::query_scalar::<_, i64>(kept).fetch_one(&broker.db.pool).await.unwrap() == 1)
        .await;
    broker.db.age(10_000).await;
    let bounds = async |queue| broker.db.log_bounds(queue, "p").await;
    // Cycles later, which look at segments and hashes in turn.
    for _ in 0..3 {
        broker.db.execute("UPDATE queen.retention_queues SET check_at = clock_timestamp() WHERE kind = 0").await;
        let looked = "SELECT count(*) FROM queen.retention_queues WHERE kind = 0 AND check_at <= clock_timestamp()";
        eventually(PATIENCE, async || {
            sqlx::query_scalar::<_, i64>(looked).fetch_one(&broker.db.pool).await.unwrap() == 0
        })
        .await;
    }
    assert_eq!(bounds("evicting").await, Some((1, 0, 0)));
    assert_eq!(bounds("q").await, Some((0, 0, 0)));
    push_mode(&broker, false).await;
    drained(&broker).await;
    broker.db.execute("UPDATE queen.loop_leases SET held_until = '-infinity' WHERE name = 'hashes'").await;
    eventually(PATIENCE, async || bounds("q").await.is_some_and(|(_, hashes, _)| hashes > 0)).await;
}
