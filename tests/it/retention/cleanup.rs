//! Removal of empty partitions.

use regent::ids::QueueId;
use regent::store::messages::partitions::PartitionKey;
use serde_json::{Value, json};

use super::{history, pass, starts_at};
use crate::admin::partition_pause::switch;
use crate::harness::{PATIENCE, Pop, Road, TestBroker, eventually};
use crate::transfer::{export, import};

/// A queue that evicts at once; partition `p` is emptied, and its deduplication window is over.
async fn emptied() -> TestBroker {
    let broker = evicted().await;
    pass(&broker, 3_600).await;
    eventually(PATIENCE, async || broker.db.row_counts().await["log_txns"] == 0).await;
    broker
}

/// A queue that evicts at once; partition `p` holds no message any more.
async fn evicted() -> TestBroker {
    let broker = TestBroker::sweeping(Road::Fused).await;
    broker.configure("q", json!({ "maxWaitTimeSeconds": 50, "retryLimit": 0 })).await;
    broker.push_ids("q", "p", ["a"]).await;
    broker.pop(&Pop::partition("q", "p").group("g").all().auto_ack()).await;
    pass(&broker, 60).await;
    starts_at(&broker.db, "p", 1).await;
    broker
}

async fn is_gone(broker: &TestBroker) -> bool {
    broker.db.log_bounds("q", "p").await.is_none()
}

/// Lets the remover look at everything once more, and says whether the partition survived it.
async fn survives(broker: &TestBroker) -> bool {
    broker.db.execute("UPDATE queen.empty_partitions SET look_at = '-infinity'").await;
    eventually(PATIENCE, async || {
        let waiting: i64 =
            sqlx::query_scalar("SELECT count(*) FROM queen.empty_partitions WHERE look_at = '-infinity'")
                .fetch_one(&broker.db.pool)
                .await
                .unwrap();
        waiting == 0
    })
    .await;
    !is_gone(broker).await
}

/// A pop that waits for the partition by name is served by the one that is made after it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_waits_for_a_removed_partition_is_served_by_the_next() {
    let broker = emptied().await;
    let (client, pop) = (broker.clone(), Pop::partition("q", "p").group("g").all().wait_ms(25_000));
    let parked = tokio::spawn(async move { client.pop(&pop).await });
    eventually(PATIENCE, async || broker.parked() == 1).await;
    broker.db.grow_old(None).await;
    eventually(PATIENCE, async || is_gone(&broker).await).await;
    broker.push_ids("q", "p", ["new"]).await;
    assert_eq!(parked.await.unwrap().ids(), ["new"]);
}

/// Long empty and unused: the row, its cursors and hashes go; a later push makes a new partition at the next offset.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_long_empty_partition_goes_and_comes_back_as_a_new_one() {
    let broker = emptied().await;
    assert!(survives(&broker).await, "too young");
    let before: i64 =
        sqlx::query_scalar("SELECT id FROM queen.log_partitions").fetch_one(&broker.db.pool).await.unwrap();
    broker.db.grow_old(None).await;
    eventually(PATIENCE, async || is_gone(&broker).await).await;
    for table in ["log_partitions", "log_consumers", "log_txns", "log_age_lists"] {
        assert_eq!(broker.db.row_counts().await[table], 0, "{table}");
    }
    let checks = sqlx::query_scalar::<_, i64>("SELECT count(*) FROM queen.empty_partitions");
    assert_eq!(checks.fetch_one(&broker.db.pool).await.unwrap(), 0);
    assert_eq!(history(&broker.db).await, [("max_wait_time_eviction".into(), 1)]);
    let report = broker.get("/api/v1/analytics/retention").await.expect(200).json();
    assert_eq!(report["totals"]["totalMsgs"], 1);
    assert_eq!(report["totals"]["eventCount"], 1);

    let again = broker.push_ids("q", "p", ["a"]).await.remove(0);
    assert_eq!((again.status.as_str(), again.offset), ("queued", Some(1)));
    let after: i64 =
        sqlx::query_scalar("SELECT id FROM queen.log_partitions").fetch_one(&broker.db.pool).await.unwrap();
    assert_ne!(before, after);
    assert_eq!(broker.pop(&Pop::queue("q").group("g").all()).await.ids(), ["a"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_partition_goes_after_two_unused_days() {
    let broker = emptied().await;
    broker.db.grow_old(Some("UPDATE queen.log_partitions SET last_write_at = now() - interval '47 hours'")).await;
    assert!(survives(&broker).await);
    broker.db.execute("UPDATE queen.log_partitions SET last_write_at = now() - interval '49 hours'").await;
    assert!(!survives(&broker).await);
}

/// Each of the vetoes, alone.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn whatever_speaks_for_a_partition_keeps_it() {
    for veto in [
        "UPDATE queen.log_partitions SET last_write_at = now()",
        "UPDATE queen.log_partitions SET created_at = now()",
        "UPDATE queen.consumer_groups SET created_at = now()",
        "UPDATE queen.log_consumers SET lease_acquired_at = now()",
        "UPDATE queen.log_consumers SET lease_expires_at = now() + interval '1 hour', worker_id = gen_random_uuid(), batch_end = 0",
        "UPDATE queen.log_consumers SET lease_expires_at = now() - interval '1 day'",
        "INSERT INTO queen.dead_letters (id, queue_id, partition_id, log_offset, group_name, queue_name, partition_name,
           message_id, transaction_id, payload, reason, retry_count, message_created_at)
         SELECT gen_random_uuid(), queue_id, id, 0, 'g', 'q', 'p', gen_random_uuid(), 't', '1', 'r', 0, now()
           FROM queen.log_partitions",
    ] {
        let broker = emptied().await;
        broker.db.grow_old(Some(veto)).await;
        assert!(survives(&broker).await, "{veto}");
    }
}

/// I9: a transaction id inside its window is a duplicate, whatever became of its message.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transaction_ids_inside_their_window_keep_a_partition() {
    let broker = evicted().await;
    broker.db.grow_old(None).await;
    assert!(survives(&broker).await);
    let item = json!([{ "queue": "q", "partition": "p", "transactionId": "a", "payload": 1 }]);
    assert_eq!(broker.push(item).await[0].status, "duplicate");
    // Looked at again when the window may be over, not all the time.
    let look_in: f64 =
        sqlx::query_scalar("SELECT extract(epoch FROM look_at - now())::float8 FROM queen.empty_partitions")
            .fetch_one(&broker.db.pool)
            .await
            .unwrap();
    assert!(look_in > 3_500.0, "{look_in}");
}

/// Pushed to again: it stays, and is entered anew when it is empty again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_partition_in_use_again_stays() {
    let broker = emptied().await;
    broker.push_ids("q", "p", ["b"]).await;
    broker.db.grow_old(None).await;
    assert!(survives(&broker).await);
    assert_eq!(broker.pop(&Pop::queue("q").group("g")).await.ids(), ["b"]);
}

/// A partition that was made and never written is found by the walk.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_partition_that_was_never_written_is_found_by_the_walk() {
    let broker = TestBroker::tuned(Road::Fused, |config| {
        config.retention.interval_ms = 40;
        config.retention.safety_walk_ms = 1;
    })
    .await;
    broker.configure("q", json!({})).await;
    broker
        .db
        .execute(
            "INSERT INTO queen.log_partitions (queue_id, name, created_at, last_write_at)
             SELECT id, 'p', now() - interval '1 year', now() - interval '1 year' FROM queen.queues",
        )
        .await;
    eventually(PATIENCE, async || is_gone(&broker).await).await;
}

/// The walk also finds segments and hashes that are missing from the work list.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_walk_enters_what_is_missing_from_the_work_list() {
    let broker = TestBroker::tuned(Road::Fused, |config| {
        config.retention.interval_ms = 40;
        config.retention.safety_walk_ms = 1;
    })
    .await;
    broker.configure("q", json!({ "retentionEnabled": true, "retentionSeconds": 50 })).await;
    broker.push_ids("q", "p", ["a"]).await;
    broker.db.execute("DELETE FROM queen.log_age_lists").await;
    broker.db.age(60).await;
    // Also without a due time of its own: the queue is looked at every interval at the latest once it holds something.
    eventually(PATIENCE, async || {
        let found: i64 =
            sqlx::query_scalar("SELECT count(*) FROM queen.log_age_lists").fetch_one(&broker.db.pool).await.unwrap();
        let swept = broker.db.log_bounds("q", "p").await == Some((1, 0, 0));
        // A walk beside the ageing above may have entered the age of before it.
        if found == 2 {
            broker.db.age(60).await;
        }
        swept
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_paused_partition_stays_until_it_is_resumed() {
    let broker = emptied().await;
    switch(&broker, ("g", "q", "p"), "pause", json!({})).await.expect(200);
    broker.db.grow_old(None).await;
    assert!(survives(&broker).await);
    switch(&broker, ("g", "q", "p"), "resume", json!({})).await.expect(200);
    assert!(!survives(&broker).await);
}

/// A queue whose only partition, `p`, was removed after the offsets 0 to 2.
async fn removed() -> TestBroker {
    let broker = TestBroker::sweeping(Road::Fused).await;
    broker.configure("q", json!({ "maxWaitTimeSeconds": 600 })).await;
    broker.push_ids("q", "p", ["a", "b", "c"]).await;
    pass(&broker, 7_200).await;
    eventually(PATIENCE, async || broker.db.row_counts().await["log_txns"] == 0).await;
    broker.db.grow_old(None).await;
    eventually(PATIENCE, async || is_gone(&broker).await).await;
    broker
}

async fn fetch(broker: &TestBroker, offset: i64) -> Value {
    let request = json!({ "entries": [{ "queue": "q", "partition": "p", "offset": offset }] });
    broker.post_json("/api/v1/fetch", &request).await.expect(200).json()["entries"][0].take()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn offsets_go_on_after_a_removal_whoever_creates_the_partition() {
    for writer in ["push", "transaction", "sql", "separately"] {
        let broker = removed().await;
        assert_eq!(fetch(&broker, 3).await["highWatermark"], 3, "{writer}");
        let item = json!({ "queue": "q", "partition": "p", "transactionId": "d", "payload": 1 });
        match writer {
            "transaction" => {
                let request = json!({ "operations": [{ "type": "push", "items": [item] }] });
                broker.post_json("/api/v1/transaction", &request).await.expect(200);
            }
            "sql" => broker.db.execute("SELECT queen.push('q', 'p', '1', transaction_id => 'd')").await,
            _ => {
                if writer == "separately" {
                    let queue = sqlx::query_scalar("SELECT id FROM queen.queues").fetch_one(&broker.db.pool).await;
                    let key = PartitionKey { queue: QueueId(queue.unwrap()), name: "p".into() };
                    broker.db.store().await.create_partitions(&[key]).await.unwrap();
                    assert!(!is_gone(&broker).await);
                }
                assert_eq!(broker.push(json!([item])).await[0].offset, Some(3), "{writer}");
            }
        }
        eventually(PATIENCE, async || broker.db.last_offset("q", "p").await == Some(3)).await;
        let again = broker.push(json!([item])).await.remove(0);
        assert_eq!((again.status.as_str(), again.offset), ("duplicate", Some(3)), "{writer}");
        assert_eq!(fetch(&broker, 3).await["records"][0]["transactionId"], "d", "{writer}");
        assert_eq!(fetch(&broker, 2).await["error"], "OFFSET_OUT_OF_RANGE", "{writer}");

        let sql = "SELECT appended, evicted, pending, consumed FROM queen.stats";
        let figures = async || sqlx::query_as::<_, (i64, i64, i64, i64)>(sql).fetch_one(&broker.db.pool).await.unwrap();
        let popped = broker.pop(&Pop::queue("q").group("g").all()).await;
        assert_eq!(popped.ids(), ["d"], "{writer}");
        assert!(broker.ack("g", popped.items("completed")).await[0].success, "{writer}");
        broker.post("/api/v1/stats/refresh", "").await.expect(200);
        assert_eq!(figures().await, (1, 0, 0, 1), "{writer}");
        pass(&broker, 7_200).await;
        starts_at(&broker.db, "p", 4).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_export_carries_the_offsets_of_removed_partitions() {
    let (source, target) = (removed().await, TestBroker::start().await);
    source.push_ids("q", "other", ["d"]).await;
    import(&target, &[], &export(&source, &[]).await).await;
    assert_eq!(target.push_ids("q", "p", ["e"]).await[0].offset, Some(3));
    let sql = "SELECT initial_offset FROM queen.log_partitions WHERE name = 'other'";
    assert_eq!(sqlx::query_scalar::<_, i64>(sql).fetch_one(&target.db.pool).await.unwrap(), 3);
}
