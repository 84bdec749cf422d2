//! Guarded writes: pushes and claims in one statement, and the cases in which their guards must fail.

use serde_json::{Value, json};

use crate::harness::{
    Broker, BrokerProcess, Client, Cut, Database, GUARDED_PUSH, PATIENCE, Pop, Proxy, Road, TestBroker, eventually,
};

fn item(id: &str) -> Value {
    json!([{ "queue": "q", "partition": "p", "transactionId": id, "payload": id }])
}

async fn stored(broker: &Client) -> Vec<String> {
    let reader = Pop::partition("q", "p").group(&uuid::Uuid::new_v4().to_string()).all();
    broker.pop(&reader).await.ids().into_iter().map(str::to_owned).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_known_partition_needs_a_transaction_only_for_a_duplicate() {
    let db = Database::migrated().await;
    let proxy = Proxy::to(&db).await;
    let (broker, other) = (Broker::start(&proxy.url, Road::Fused).await, Broker::start(&db.url, Road::Fused).await);
    for n in 0..5 {
        assert_eq!(broker.push(item(&format!("own {n}"))).await[0].offset, Some(n));
    }
    assert_eq!((proxy.guarded_pushes(), proxy.partition_locks()), (5, 0));

    // The broker's cache has not seen this key, so only the guard can keep it from being stored twice.
    other.push(item("shared")).await;
    assert_eq!(broker.push(item("shared")).await[0].status, "duplicate");
    for n in 0..10 {
        other.push(item(&format!("other {n}"))).await;
        assert_eq!(broker.push(item(&format!("in turn {n}"))).await[0].offset, Some(7 + 2 * n));
    }
    assert_eq!(proxy.guarded_pushes(), 16, "one failed guard, and none while the brokers take turns");

    for n in 0..10 {
        broker.push(item(&format!("alone {n}"))).await;
    }
    assert_eq!((proxy.guarded_pushes(), proxy.partition_locks()), (26, 1), "only the duplicate needed a lock");
    assert_eq!(stored(&other).await.len(), 36);
}

/// The changes are made in the database, so the broker hears nothing of them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn guards_notice_changed_options_emptied_partitions_and_other_histories() {
    let (broker, proxy) = TestBroker::behind_a_proxy(Road::Fused).await;
    broker.configure("q", json!({ "dedupWindowSeconds": 0 })).await;
    broker.push_ids("q", "p", ["a"]).await;
    broker.db.execute("UPDATE queen.queues SET dedup_window_seconds = 3600").await;
    assert_eq!(broker.push(item("a")).await[0].status, "duplicate");
    broker.push_ids("q", "p", ["b"]).await;

    for (id, change) in [
        ("c", "UPDATE queen.log_partitions SET log_start = last_offset + 1"),
        ("d", "UPDATE queen.log_partitions SET last_write_at = last_write_at - interval '1 microsecond'"),
    ] {
        broker.db.execute(change).await;
        let (guarded, begun) = (proxy.guarded_pushes(), proxy.partition_locks());
        broker.push_ids("q", "p", [id]).await;
        assert_eq!((proxy.guarded_pushes(), proxy.partition_locks()), (guarded + 2, begun), "{change}");
    }

    // A row that has only moved is found again by the same statement.
    broker.db.execute("UPDATE queen.log_partitions SET name = name").await;
    let begun = proxy.partition_locks();
    broker.push_ids("q", "p", ["e"]).await;
    assert_eq!(proxy.partition_locks(), begun);

    broker.db.execute("UPDATE queen.queues SET encryption_enabled = true").await;
    assert_eq!(broker.push(item("plain text")).await[0].status, "failed", "this broker has no key");
    assert_eq!(broker.db.last_offset("q", "p").await, Some(4));
}

/// Without deduplication, only the guard keeps the delayed statement from storing the message again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_statement_that_arrives_after_its_retry_stores_nothing() {
    let (broker, proxy) = TestBroker::behind_a_proxy(Road::Fused).await;
    broker.configure("q", json!({ "dedupWindowSeconds": 0 })).await;
    broker.push_ids("q", "p", ["before"]).await;
    proxy.arm(Cut::Late, GUARDED_PUSH);
    let told = broker.push(item("m")).await.remove(0);
    assert!(matches!(told.status.as_str(), "queued" | "buffered"), "{told:?}");
    eventually(PATIENCE, async || broker.db.last_offset("q", "p").await == Some(1)).await;
    assert_eq!(proxy.guarded_pushes(), 2);
    proxy.deliver_late().await;
    assert_eq!(stored(&broker).await, ["before", "m"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_late_statement_does_not_create_its_partition_again() {
    let (broker, proxy) = TestBroker::behind_a_proxy(Road::Fused).await;
    broker.configure("q", json!({ "dedupWindowSeconds": 0 })).await;
    broker.push_ids("q", "other", ["before"]).await;
    proxy.arm(Cut::Late, GUARDED_PUSH);
    broker.push(item("m")).await;
    eventually(PATIENCE, async || broker.db.last_offset("q", "p").await == Some(0)).await;
    proxy.deliver_late().await;
    let segments = sqlx::query_scalar::<_, i64>("SELECT count(*) FROM queen.log_segments");
    assert_eq!(segments.fetch_one(&broker.db.pool).await.unwrap(), 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_partition_that_changes_while_its_push_waits_needs_no_transaction() {
    let (broker, proxy) = TestBroker::behind_a_proxy(Road::Fused).await;
    broker.push_ids("q", "p", ["a"]).await;
    broker.another().await.push_ids("q", "p", ["b"]).await;
    broker.push_ids("q", "p", ["c"]).await;
    let mut rival = broker.db.pool.begin().await.unwrap();
    sqlx::query("UPDATE queen.log_partitions SET last_write_at = clock_timestamp()")
        .execute(&mut *rival)
        .await
        .unwrap();
    tokio::join!(broker.push_ids("q", "p", ["d"]), async {
        eventually(PATIENCE, async || broker.db.lock_waits("WITH guarded %").await == 1).await;
        rival.commit().await.unwrap();
    });
    for n in 0..10 {
        broker.push_ids("q", "p", [n.to_string()]).await;
    }
    assert_eq!((proxy.partition_locks(), stored(&broker).await.len()), (0, 14));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_guarded_claim_passes_over_locked_cursors_and_deleted_messages() {
    let broker = TestBroker::start().await;
    broker.push_ids("q", "p", ["a", "b", "c", "d", "e", "f"]).await;
    let pop = Pop::partition("q", "p").group("g").all().batch(1);
    let take = async || {
        let popped = broker.pop(&pop).await;
        assert!(broker.ack("g", popped.items("completed")).await.iter().all(|result| result.success));
        popped.ids().concat()
    };
    assert_eq!([take().await, take().await], ["a", "b"]);

    // The messages are still in the broker's cache.
    broker.db.execute("UPDATE queen.log_partitions SET log_start = 3").await;
    assert_eq!([take().await, take().await, take().await], ["d", "e", "f"]);

    broker.push_ids("q", "p", ["g"]).await;
    let mut holder = broker.db.pool.begin().await.unwrap();
    sqlx::query("SELECT FROM queen.log_consumers FOR UPDATE").execute(&mut *holder).await.unwrap();
    assert!(broker.pop(&pop).await.messages.is_empty());
    holder.rollback().await.unwrap();
    assert_eq!(take().await, "g");
}

/// The alert for slow commits and the latency panels select these series.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_guarded_push_is_timed_like_any_other() {
    let db = Database::migrated().await;
    let process = BrokerProcess::on(&db.url).await;
    let client = process.client();
    for id in ["a", "b", "c"] {
        client.push_ids("q", "p", [id]).await;
    }
    for series in [
        r#"regent_guarded_writes_total{op="push",result="applied"} 3"#,
        r#"regent_db_statement_seconds_count{statement="begin of push"} 3"#,
        r#"regent_db_statement_seconds_count{statement="commit of push"} 3"#,
    ] {
        eventually(PATIENCE, async || client.get("/metrics/prometheus").await.text.lines().any(|line| line == series))
            .await;
    }
}
