//! A push whose connection breaks (I8).

use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::harness::{
    Broker, Cut, Database, PATIENCE, Pop, Proxy, PushResult, Road, TestBroker, eventually, eventually_some,
};

fn item(id: &str) -> Value {
    json!([{ "queue": "q", "partition": "p", "transactionId": id, "payload": id }])
}

/// What travels in the parameters of the storing statement: the packed hash of the transaction id.
fn bytes_of(id: &str) -> [u8; 16] {
    xxhash_rust::xxh3::xxh3_128(id.as_bytes()).to_be_bytes()
}

/// How often the log holds this id.
async fn stored(broker: &TestBroker, id: &str) -> usize {
    let popped =
        broker.pop(&Pop::partition("q", "p").group(&uuid::Uuid::new_v4().to_string()).all().batch(10_000)).await;
    popped.ids().iter().filter(|stored| **stored == id).count()
}

/// Judges one answer against the log, then lets the producer retry until it is stored, and counts again.
async fn judge(broker: &TestBroker, told: &PushResult, id: &str) {
    match told.status.as_str() {
        "queued" => assert_eq!(stored(broker, id).await, 1, "{told:?}"),
        "failed" => {
            assert!(told.error.is_some() && told.offset.is_none(), "{told:?}");
            assert_eq!(stored(broker, id).await, 0, "failed means stored nowhere: {told:?}");
        }
        "buffered" => {
            assert_eq!(told.offset, None);
            eventually(PATIENCE, async || stored(broker, id).await == 1).await;
        }
        other => panic!("{other} for a new key: {told:?}"),
    }
    eventually_some(PATIENCE, async || {
        let again = broker.push(item(id)).await.remove(0);
        matches!(again.status.as_str(), "queued" | "duplicate").then_some(again)
    })
    .await;
    assert_eq!(stored(broker, id).await, 1, "a retry stores nothing twice");
}

/// With guarded writes and without. The brokers are dropped after both have finished: dropping one blocks the thread, and would
/// swallow a wake-up of the other future.
async fn cut(cut: Cut, bytes: &[u8], id: &str) {
    tokio::join!(cut_on(Road::Fused, cut, bytes, id), cut_on(Road::ResolutionOnly, cut, bytes, id));
}

async fn cut_on(road: Road, cut: Cut, bytes: &[u8], id: &str) -> TestBroker {
    let (broker, proxy) = TestBroker::behind_a_proxy(road).await;
    broker.push_ids("q", "p", ["before"]).await;
    proxy.arm(cut, bytes);
    let told = broker.push(item(id)).await.remove(0);
    assert!(!proxy.is_armed(), "the push met the cut");
    judge(&broker, &told, id).await;
    assert_eq!(stored(&broker, "before").await, 1);
    broker
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_statement_that_never_arrived() {
    cut(Cut::Before, &bytes_of("m"), "m").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_statement_whose_answer_was_lost() {
    cut(Cut::After, &bytes_of("m"), "m").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_commit_that_never_arrived() {
    cut(Cut::Before, b"COMMIT", "m").await;
}

/// The hard one: it is stored, and the broker was not told. It must find out: `failed` would be a lie.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_commit_whose_answer_was_lost() {
    cut(Cut::After, b"COMMIT", "m").await;
}

/// The host of the database is gone: nobody answers, and nobody hangs up either.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_statement_that_gets_no_answer_is_given_up() {
    cut(Cut::Mute, &bytes_of("m"), "m").await;
}

/// And what became of a commit is found out on another connection.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_commit_that_gets_no_answer_is_looked_up() {
    cut(Cut::Mute, b"COMMIT", "m").await;
}

/// A broker that stands still between its locks and its commit (paused, or cut off) holds up nobody for long.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_broker_that_stands_still_in_a_flush_does_not_stop_the_others() {
    let db = Database::migrated().await;
    let proxy = Proxy::to(&db).await;
    let still = Broker::tuned(&proxy.url, |config| config.push.guarded_writes = false).await;
    let other = Broker::start(&db.url, Road::Fused).await;
    other.push_ids("q", "p", ["before"]).await;
    still.push_ids("q", "p", ["also before"]).await;
    proxy.arm(Cut::Hold, &bytes_of("held"));
    let client = still.clone();
    let held = tokio::spawn(async move { client.push(item("held")).await.remove(0) });
    eventually(PATIENCE, async || !proxy.is_armed()).await;
    let started = Instant::now();
    other.push_ids("q", "p", ["free"]).await;
    assert!(started.elapsed() < Duration::from_secs(15), "not as long as a statement may run: {:?}", started.elapsed());
    proxy.flow();
    let told = held.await.unwrap();
    assert!(matches!(told.status.as_str(), "queued" | "buffered"), "{told:?}");
    let mut seen = Vec::new();
    eventually(PATIENCE, async || {
        let popped = other.pop(&Pop::partition("q", "p").group("g").all().auto_ack()).await;
        seen.extend(popped.ids().into_iter().map(str::to_owned));
        seen.len() >= 4
    })
    .await;
    assert_eq!(seen, ["before", "also before", "free", "held"]);
}

/// The same with deduplication off, where a blind retry would store twice.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_answer_stores_once_also_at_window_zero() {
    for (cut, road) in [
        (Cut::Before, Road::Fused),
        (Cut::After, Road::Fused),
        (Cut::After, Road::ResolutionOnly),
        (Cut::Told, Road::Fused),
    ] {
        let (broker, proxy) = TestBroker::behind_a_proxy(road).await;
        broker.configure("q", json!({ "dedupWindowSeconds": 0 })).await;
        broker.push_ids("q", "p", ["before"]).await;
        proxy.arm(cut, b"COMMIT");
        let told = broker.push(item("m")).await.remove(0);
        assert!(!proxy.is_armed(), "the push met the cut");
        let expected = usize::from(told.status != "failed");
        eventually(PATIENCE, async || stored(&broker, "m").await == expected).await;
    }
}

/// What is stored is stored, also if the queue encrypts by the time that the broker finds out.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_commit_without_an_answer_is_found_in_a_queue_that_encrypts_since() {
    let (broker, proxy) = TestBroker::behind_a_proxy(Road::Fused).await;
    broker.push_ids("q", "p", ["before"]).await;
    proxy.arm_behind(Cut::Mute, &bytes_of("m"), b"COMMIT");
    let client = broker.clone();
    let push = tokio::spawn(async move { client.push(item("m")).await.remove(0) });
    eventually(PATIENCE, async || broker.db.last_offset("q", "p").await == Some(1)).await;
    assert!(!proxy.is_armed(), "the push met the cut");
    // Long before the broker gives the answer up.
    broker.db.execute("UPDATE queen.queues SET encryption_enabled = true").await;
    let told = push.await.unwrap();
    assert!(matches!(told.status.as_str(), "queued" | "buffered"), "{told:?}");
    eventually(PATIENCE, async || stored(&broker, "m").await == 1).await;
}

/// Somebody outside holds the row of a partition. The others of its shard wait for that once, and not again whenever the spool tries.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_partition_that_stays_locked_holds_up_the_others_once() {
    const STATEMENT_MAX: Duration = Duration::from_secs(6);
    let broker = TestBroker::tuned(Road::Fused, |config| {
        config.push.fusion_shards = 1;
        config.postgres.statement_timeout_ms = 6_000;
    })
    .await;
    broker.push_ids("q", "p", ["before"]).await;
    let mut lock = broker.db.pool.begin().await.unwrap();
    sqlx::query("SELECT 1 FROM queen.log_partitions FOR UPDATE").execute(&mut *lock).await.unwrap();
    let started = Instant::now();
    assert_eq!(broker.push(item("m")).await[0].status, "buffered");
    assert!(started.elapsed() < 2 * STATEMENT_MAX, "{:?}", started.elapsed());
    eventually(PATIENCE, async || broker.db.lock_waits("%FOR NO KEY UPDATE OF p%").await > 0).await;
    let started = Instant::now();
    broker.push_ids("q", "other", ["free"]).await;
    assert!(started.elapsed() < STATEMENT_MAX, "{:?}", started.elapsed());
    lock.rollback().await.unwrap();
    eventually(PATIENCE, async || stored(&broker, "m").await == 1).await;
}

/// I3, I8: what is answered is on disk, also where the server commits asynchronously by default, as that of the tests does.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_answer_does_not_come_before_the_commit_is_on_disk() {
    let broker = TestBroker::start().await;
    let written = async || -> String {
        sqlx::query_scalar("SELECT pg_current_wal_insert_lsn()::text").fetch_one(&broker.db.pool).await.unwrap()
    };
    let goes_on_behind = async |before: String| -> bool {
        let sql = "SELECT pg_current_wal_flush_lsn() > $1::pg_lsn";
        sqlx::query_scalar(sql).bind(before).fetch_one(&broker.db.pool).await.unwrap()
    };
    for n in 0..10 {
        let before = written().await;
        broker.push_ids("q", "p", [format!("m{n}")]).await;
        assert!(goes_on_behind(before).await, "push {n}");
        let popped = broker.pop(&Pop::queue("q").group("g").all()).await;
        let before = written().await;
        assert!(broker.ack("g", popped.items("completed")).await[0].success);
        assert!(goes_on_behind(before).await, "ack {n}");
    }
}
