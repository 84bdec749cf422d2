//! Counts the statements from a push to its delivery to a waiting pop. Deduplication is on, as by default.

use serde_json::json;

use crate::harness::{Broker, Database, PATIENCE, Pop, Proxy, Road, eventually};

/// A rescan of the queue can add a claim, so the lowest count of this many deliveries is used.
const SAMPLES: usize = 5;

fn long_poll() -> Pop {
    Pop::queue("q").group("g").all().wait_ms(PATIENCE.as_millis() as i64)
}

/// Delivers a message with this id through each partition of the family, and returns the lowest count.
async fn round_trips(broker: &Broker, proxy: &Proxy, family: &str, id: &str) -> usize {
    let mut lowest = usize::MAX;
    for n in 0..SAMPLES {
        let pop = long_poll();
        let (popped, before) = tokio::join!(broker.pop(&pop), async {
            eventually(PATIENCE, async || broker.parked() == 1).await;
            let before = proxy.message_statements();
            broker.push_ids("q", &format!("{family}{n}"), [id]).await;
            before
        });
        lowest = lowest.min(proxy.message_statements() - before);
        assert_eq!(popped.ids(), [id]);
        assert!(broker.ack("g", popped.items("completed")).await[0].success);
    }
    lowest
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_delivery_takes_one_round_trip_if_busy_two_if_idle_and_three_if_new() {
    let db = Database::migrated().await;
    let proxy = Proxy::to(&db).await;
    let broker = Broker::start(&proxy.url, Road::Fused).await;
    broker.configure("q", json!({ "dedupWindowSeconds": 3600 })).await;
    for family in ["kept", "emptied"] {
        assert_eq!(round_trips(&broker, &proxy, family, "a").await, 3, "new");
    }
    assert_eq!(round_trips(&broker, &proxy, "kept", "b").await, 1, "busy");
    broker.stop().await;

    // Retention may have merged both families into one list, so the kept partitions of a deleted list are put back.
    db.execute(
        "WITH p AS (UPDATE queen.log_partitions SET log_start = 1, txns_start = 1 WHERE name LIKE 'emptied%' RETURNING id),
           s AS (DELETE FROM queen.log_segments WHERE partition_id IN (TABLE p)),
           t AS (DELETE FROM queen.log_txns WHERE partition_id IN (TABLE p)),
           l AS (DELETE FROM queen.log_age_lists WHERE partition_ids && ARRAY (TABLE p) RETURNING *)
         INSERT INTO queen.log_age_lists (kind, queue_id, oldest_at, partition_ids)
         SELECT kind, queue_id, oldest_at, array_agg(kept) FROM l, unnest(partition_ids) kept
         WHERE kept NOT IN (TABLE p) GROUP BY kind, queue_id, oldest_at",
    )
    .await;
    let broker = Broker::start(&proxy.url, Road::Fused).await;
    for family in ["kept", "emptied"] {
        assert_eq!(round_trips(&broker, &proxy, family, "c").await, 2, "{family}, after a restart");
        assert_eq!(round_trips(&broker, &proxy, family, "d").await, 1, "{family}, busy again");
    }
    let listed = "SELECT count(DISTINCT (kind, p)) FROM queen.log_age_lists, unnest(partition_ids) p";
    let listed: i64 = sqlx::query_scalar(listed).fetch_one(&db.pool).await.unwrap();
    assert_eq!(listed, 4 * SAMPLES as i64, "retention knows the segments and the hashes of every partition");

    let again = json!([{ "queue": "q", "partition": "kept0", "transactionId": "a", "payload": 1 }]);
    assert_eq!(broker.push(again).await[0].status, "duplicate");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_partition_of_an_unordered_queue_takes_three_round_trips() {
    let db = Database::migrated().await;
    let proxy = Proxy::to(&db).await;
    let broker = Broker::start(&proxy.url, Road::Fused).await;
    broker.configure("q", json!({ "ordered": false })).await;
    assert_eq!(round_trips(&broker, &proxy, "p", "a").await, 3, "new");
    assert_eq!(round_trips(&broker, &proxy, "p", "b").await, 2, "busy");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_missing_cursor_adds_one_round_trip() {
    let db = Database::migrated().await;
    let proxy = Proxy::to(&db).await;
    let broker = Broker::start(&proxy.url, Road::Fused).await;
    for n in 0..SAMPLES {
        broker.push_ids("q", &format!("p{n}"), ["old"]).await;
    }
    broker.stop().await;
    db.execute("UPDATE queen.log_partitions SET last_write_at = last_write_at - interval '5 minutes'").await;

    let broker = Broker::start(&proxy.url, Road::Fused).await;
    assert!(broker.pop(&Pop::queue("q").group("g").set("subscriptionMode", "new")).await.ids().is_empty());
    assert_eq!(round_trips(&broker, &proxy, "p", "a").await, 3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_push_to_many_partitions_is_one_append_even_if_some_are_uncached_or_emptied() {
    let db = Database::migrated().await;
    let proxy = Proxy::to(&db).await;
    let broker = Broker::tuned(&proxy.url, |config| config.push.fusion_shards = 1).await;
    let statements = async |partitions: usize| {
        let before = proxy.message_statements();
        let items: Vec<_> =
            (0..partitions).map(|n| json!({ "queue": "q", "partition": format!("p{n}"), "payload": n })).collect();
        assert!(broker.push(json!(items)).await.iter().all(|item| item.status == "queued"));
        proxy.message_statements() - before
    };
    assert_eq!(statements(30).await, 2, "a read and an append");
    assert_eq!(statements(32).await, 2, "two partitions are not cached");
    db.execute(
        "WITH p AS (UPDATE queen.log_partitions SET log_start = last_offset + 1 WHERE name = 'p7' RETURNING id)
         DELETE FROM queen.log_segments WHERE partition_id IN (TABLE p)",
    )
    .await;
    assert_eq!(statements(32).await, 1, "one partition was emptied");
}
