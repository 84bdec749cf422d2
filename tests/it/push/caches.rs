//! What a push costs when the caches are full or lack its partition, and what it costs the other pushes.

use futures_util::future::join_all;
use serde_json::{Value, json};
use uuid::Uuid;

use super::lost_responses::{assert_stored_by_the_cut_session, record_writers};
use crate::harness::{Broker, Cut, Database, GUARDED_PUSH, PATIENCE, Proxy, Road, eventually, numbered};

fn item(partition: &str, id: &str) -> Value {
    json!({ "queue": "q", "partition": partition, "transactionId": id, "payload": 1 })
}

async fn one_worker(cache_mib: usize) -> (Database, Proxy, Broker) {
    let db = Database::migrated().await;
    let proxy = Proxy::to(&db).await;
    let broker = Broker::tuned(&proxy.url, |config| {
        config.push.fusion_shards = 1;
        config.push.dedup_cache_mib_max = cache_mib;
    })
    .await;
    (db, proxy, broker)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn generated_ids_need_no_cache_and_are_still_stored_once() {
    let (db, proxy, broker) = one_worker(0).await;
    let push = async || broker.push(json!([{ "queue": "q", "partition": "p", "payload": 1 }])).await.remove(0);
    push().await;
    let before = proxy.message_statements();
    let stored = push().await;
    assert_eq!(proxy.message_statements() - before, 1);

    record_writers(&db).await;
    proxy.arm(Cut::After, GUARDED_PUSH);
    assert_eq!(push().await.offset, Some(2));
    assert_stored_by_the_cut_session(&db, 2).await;
    for broker in [&broker, &Broker::start(&db.url, Road::Fused).await] {
        assert_eq!(broker.push(json!([item("p", &stored.transaction_id)])).await[0].status, "duplicate");
    }
    assert_eq!(db.last_offset("q", "p").await, Some(2));
}

/// The runtime has one worker thread, so that the partitions of one request share a flush.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn cached_partitions_do_not_wait_for_an_uncached_one_or_a_duplicate() {
    let (db, _proxy, broker) = one_worker(512).await;
    Broker::start(&db.url, Road::Fused).await.push_ids("q", "slow", ["first"]).await;
    broker.push_ids("q", "fast", ["first"]).await;
    let id = Uuid::now_v7().to_string();
    // The statement depends on whether the broker has noticed the other one.
    let waiting_writes = async || db.lock_waits("%log_partitions%").await + db.lock_waits("%append_shared%").await;
    for (status, next) in [("queued", 2), ("duplicate", 3)] {
        let mut holder = db.pool.begin().await.unwrap();
        let lock = "SELECT FROM queen.log_partitions WHERE name = 'slow' FOR UPDATE";
        sqlx::query(lock).execute(&mut *holder).await.unwrap();
        let (mixed, (later, ())) = tokio::join!(broker.push(json!([item("slow", &id), item("fast", status)])), async {
            eventually(PATIENCE, async || waiting_writes().await == 1).await;
            tokio::join!(broker.push(json!([item("slow", status)])), async {
                for id in numbered(status, 0..5) {
                    broker.push_ids("q", "fast", [id]).await;
                }
                assert_eq!(waiting_writes().await, 1);
                holder.rollback().await.unwrap();
            })
        });
        assert_eq!((mixed[0].status.as_str(), mixed[0].offset, later[0].offset), (status, Some(1), Some(next)));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn duplicates_among_concurrent_pushes_are_all_found() {
    let (db, _proxy, broker) = one_worker(512).await;
    let producer = async |nth: usize| {
        let (partition, mut sent) = (format!("p{}", nth / 2), Vec::new());
        for round in 0..30 {
            let id = if nth.is_multiple_of(2) { Uuid::now_v7() } else { Uuid::new_v4() }.to_string();
            let mut items = vec![item(&partition, &id)];
            let repeated: Option<&(String, Option<i64>)> = sent.last().filter(|_| (nth + round) % 7 < 2);
            items.extend(repeated.map(|(id, _)| item(&partition, id)));
            let results = broker.push(items.into()).await;
            assert_eq!(results.get(1).map(|result| result.offset), repeated.map(|(_, offset)| *offset));
            sent.push((id, results[0].offset));
        }
    };
    join_all((0..24).map(producer)).await;
    for partition in numbered("p", 0..12) {
        assert_eq!(db.last_offset("q", &partition).await, Some(59));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_worker_writes_to_36_000_partitions_without_reading_them() {
    let (_db, proxy, broker) = one_worker(512).await;
    let partitions = numbered("p", 0..36_000);
    for id in ["a", "b"] {
        for chunk in partitions.chunks(2000) {
            broker.push(chunk.iter().map(|partition| item(partition, id)).collect()).await;
        }
    }
    let reads = || proxy.message_statements() - proxy.guarded_pushes();
    let before = reads();
    broker.push(partitions.iter().step_by(50).map(|partition| item(partition, "c")).collect()).await;
    assert_eq!(reads(), before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_one_emptied_partition_equally_idle_ones_take_one_statement() {
    let (db, proxy, broker) = one_worker(512).await;
    for partition in ["older", "newer"] {
        broker.push_ids("q", partition, ["a"]).await;
    }
    db.execute("UPDATE queen.log_partitions SET log_start = 1").await;
    for (partition, statements) in [("newer", 3), ("older", 1)] {
        let before = proxy.message_statements();
        broker.push_ids("q", partition, ["b"]).await;
        assert_eq!(proxy.message_statements() - before, statements);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_push_that_waits_for_retention_takes_no_lock_and_leaves_its_partition_cached() {
    let (db, proxy, broker) = one_worker(512).await;
    broker.push_ids("q", "p", ["a", "b"]).await;
    let mut retention = db.pool.begin().await.unwrap();
    sqlx::query("UPDATE queen.log_partitions SET log_start = 1").execute(&mut *retention).await.unwrap();
    tokio::join!(broker.push_ids("q", "p", ["c"]), async {
        eventually(PATIENCE, async || db.lock_waits("WITH guarded %").await == 1).await;
        retention.commit().await.unwrap();
    });
    let before = proxy.message_statements();
    broker.push_ids("q", "p", ["d"]).await;
    assert_eq!((proxy.message_statements() - before, proxy.partition_locks()), (1, 0));
}
