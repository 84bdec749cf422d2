//! The periodic tasks read a bounded number of rows per interval, and a large queue delays no other.
//!
//! The tests run every pass themselves, so they count intervals instead of waiting for them.

use std::time::{Duration, Instant};

use regent::store::statistics::schedule::Changes;
use reqwest::Method;
use serde_json::{Value, json};

use crate::harness::{Broker, Database, PATIENCE, Pop, Road, TestBroker, eventually, without_statistics};

const JOBS: i64 = 2_500;

async fn number(db: &Database, sql: &'static str) -> i64 {
    sqlx::query_scalar(sql).fetch_one(&db.pool).await.unwrap()
}

async fn run_interval(broker: &Broker) {
    for task in ["statistics", "problems"] {
        broker.run_now(task).await;
    }
}

/// Lets the next passes do the work that only one broker does in each interval.
async fn end_interval(db: &Database) {
    db.execute("UPDATE queen.turns SET taken_at = taken_at - interval '1 day'").await;
}

/// Returns a database in which each group has acknowledged all jobs of the unordered queue `q` with this status.
async fn after_an_outage(groups: &[&str], status: &str) -> Database {
    let broker = TestBroker::cold(without_statistics).await;
    broker.configure("q", json!({ "ordered": false })).await;
    broker.push((0..JOBS).map(|n| json!({ "queue": "q", "partition": "p", "payload": n })).collect()).await;
    for group in groups {
        let mut left = JOBS as usize;
        while left > 0 {
            let mut items: Vec<Value> = broker.pop(&Pop::queue("q").group(group).all().batch(500)).await.items(status);
            if status == "failed" {
                items.iter_mut().for_each(|item| item["delayMs"] = json!(3_600_000));
            }
            left -= broker.ack(group, items).await.len();
        }
    }
    let db = broker.stop_keeping_the_database().await;
    db.execute("VACUUM ANALYZE").await;
    db
}

/// Sessions report their reads when they end.
async fn rows_read(db: &Database, table: &str) -> i64 {
    db.disconnect_all().await;
    let sql = "SELECT (seq_tup_read + (SELECT sum(idx_tup_read) FROM pg_stat_user_indexes i WHERE i.relid = t.relid))::bigint \
               FROM pg_stat_user_tables t WHERE relname = $1";
    sqlx::query_scalar(sql).bind(table).fetch_one(&db.pool).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_lag_includes_every_job_that_fails_after_a_count() {
    let db = after_an_outage(&["g"], "failed").await;
    let broker = Broker::tuned(&db.url, without_statistics).await;
    broker.post("/api/v1/stats/refresh", "").await.expect(200);
    for interval in 1..=3 {
        broker.push_ids("q", "p", [interval.to_string()]).await;
        let mut items = broker.pop(&Pop::queue("q").group("g")).await.items("failed");
        items[0]["delayMs"] = json!(3_600_000);
        broker.ack("g", items).await;
        end_interval(&db).await;
        run_interval(&broker).await;
        assert_eq!(number(&db, "SELECT pending FROM queen.stats").await, JOBS + interval);
        assert_eq!(number(&db, "SELECT lag FROM queen.group_stats").await, JOBS + interval);
    }
    broker.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reused_count_of_dead_letters_is_repeated_after_ten_intervals() {
    let db = after_an_outage(&["g"], "dlq").await;
    let broker = Broker::tuned(&db.url, |config| config.statistics.stats_interval_ms = 100).await;
    broker.post("/api/v1/stats/refresh", "").await.expect(200);
    db.execute("DELETE FROM queen.dead_letters WHERE log_offset BETWEEN 1 AND 100").await;
    broker.push_ids("q", "p", ["change"]).await;
    eventually(PATIENCE, async || number(&db, "SELECT dead_letters FROM queen.stats").await == JOBS - 100).await;
    broker.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unchanged_queue_waits_for_its_full_pass_and_then_for_changed_queues() {
    let broker = TestBroker::cold(|config| config.statistics.stats_interval_ms = 10_000).await;
    add_wide_queue(&broker, 300).await;
    broker.post("/api/v1/stats/refresh", "").await.expect(200);
    assert_eq!(number(&broker.db, "SELECT count(*) FROM queen.censuses WHERE due_at = full_pass_at").await, 1);
    broker.push_ids("busy", "p", ["m"]).await;
    let db = broker.stop_keeping_the_database().await;
    db.execute("UPDATE queen.censuses SET due_at = '2000-01-01', full_pass_at = '2000-01-01' WHERE cost > 200").await;
    db.execute("UPDATE queen.censuses SET due_at = now() WHERE cost <= 200").await;
    let store = db.store().await;
    let is_wide = async || {
        let due = store.due_queues_up_to(i64::MAX).await.unwrap().due;
        due.iter().map(|due| (due.cost > 200, due.queue)).collect::<Vec<_>>()
    };
    let [(false, _), (true, wide)] = is_wide().await[..] else { panic!("the idle queue is not last") };
    let changes = Changes { queues: [wide].into(), ..Changes::default() };
    store.mark_due(&changes, Duration::from_mins(1)).await.unwrap();
    assert_eq!(is_wide().await[0], (true, wide));
    store.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_census_that_has_waited_for_a_lock_does_not_rest_for_that_wait() {
    let broker = TestBroker::tuned(Road::Fused, |config| config.statistics.stats_interval_ms = 100).await;
    broker.push_ids("q", "p", ["m"]).await;
    broker.pop(&Pop::partition("q", "missing").group("g").all()).await;
    let db = &broker.db;
    db.execute("INSERT INTO queen.turns (name, taken_at, reached) VALUES ('heavy_census', now(), 3600000)").await;
    eventually(PATIENCE, async || {
        // This is how a queue is deferred after its census has timed out.
        db.execute("UPDATE queen.censuses SET cost = 50001, due_at = now()").await;
        broker.run_now("statistics").await;
        number(db, "SELECT count(*) FROM queen.censuses WHERE cost = 50001").await == 1
    })
    .await;
    let (mut lock, began) = (db.pool.begin().await.unwrap(), Instant::now());
    sqlx::query("LOCK TABLE queen.deliveries").execute(&mut *lock).await.unwrap();
    db.execute("DELETE FROM queen.turns WHERE name = 'heavy_census'").await;
    let period = "SELECT coalesce(max(reached), 0)::bigint FROM queen.turns WHERE name = 'heavy_census'";
    eventually(PATIENCE, async || number(db, period).await > 0).await;
    sqlx::query("SELECT pg_sleep(1)").execute(&mut *lock).await.unwrap();
    lock.rollback().await.unwrap();
    eventually(PATIENCE, async || number(db, period).await >= 1_000).await;
    assert!(number(db, period).await < 2 * began.elapsed().as_millis() as i64);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_interval_reads_under_half_of_the_dead_letters_and_still_shows_changes() {
    let db = after_an_outage(&["g"], "dlq").await;
    let before = rows_read(&db, "dead_letters").await;
    let broker = Broker::tuned(&db.url, without_statistics).await;
    for interval in 1..=8 {
        broker.push_ids("q", "p", [interval.to_string()]).await;
        broker.ack("g", broker.pop(&Pop::queue("q").group("g")).await.items("dlq")).await;
        end_interval(&db).await;
        run_interval(&broker).await;
        assert_eq!(number(&db, "SELECT dead_letters FROM queen.stats").await, JOBS + interval);
    }
    broker.stop().await;
    let per_interval = (rows_read(&db, "dead_letters").await - before) / 8;
    assert!((1..JOBS / 2).contains(&per_interval), "{per_interval} rows");

    let broker = Broker::tuned(&db.url, without_statistics).await;
    broker.post("/api/v1/stats/refresh", "").await.expect(200);
    assert!(broker.try_send(Method::DELETE, "/api/v1/dlq?queue=q", None).await.unwrap().status < 300);
    broker.run_now("statistics").await;
    assert_eq!(number(&db, "SELECT dead_letters FROM queen.stats").await, 0);
    broker.stop().await;
}

/// Creates the queue `wide`, with a message in the first and the last of its partitions.
async fn add_wide_queue(broker: &TestBroker, partitions: i32) {
    broker.push_ids("wide", "a", ["m"]).await;
    let sql = "INSERT INTO queen.log_partitions (queue_id, name) \
               SELECT id, 'p' || n FROM queen.queues, generate_series(3, $1) n WHERE name = 'wide'";
    sqlx::query(sql).bind(partitions).execute(&broker.db.pool).await.unwrap();
    broker.push_ids("wide", "z", ["m"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_queue_does_not_wait_for_the_recount_of_a_wider_one() {
    let broker = TestBroker::tuned(Road::Fused, without_statistics).await;
    broker.run_now("statistics").await;
    add_wide_queue(&broker, 85_000).await;
    broker.run_now("statistics").await;
    broker.push((0..100).map(|n| json!({ "queue": "q", "partition": format!("p{n}"), "payload": n })).collect()).await;
    let pending = "SELECT coalesce(sum(pending), 0)::bigint FROM queen.stats";
    for (task, expected) in [("statistics", 100), ("heavy_statistics", 102)] {
        broker.run_now(task).await;
        assert_eq!(number(&broker.db, pending).await, expected);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wide_backlog_is_checked_in_the_next_pass() {
    let broker = TestBroker::tuned(Road::Fused, without_statistics).await;
    broker.run_now("problems").await;
    add_wide_queue(&broker, 25_000).await;
    broker.pop(&Pop::partition("wide", "missing").group("g").all()).await;
    broker.db.age_queue("wide", 600).await;
    broker.post("/api/v1/stats/refresh", "").await.expect(200);
    end_interval(&broker.db).await;
    let found = "SELECT count(*) FROM queen.problems p WHERE kind = 'group_lagging' AND p::text LIKE '%with 2 pending messages%'";
    broker.run_now("problems").await;
    assert_eq!(number(&broker.db, found).await, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_cursors_of_an_unchanged_queue_are_not_read_in_every_interval() {
    const PARTITIONS: i64 = 500;
    let broker = TestBroker::cold(without_statistics).await;
    broker.configure("q", json!({ "ordered": false })).await;
    broker
        .push((0..PARTITIONS).map(|n| json!({ "queue": "q", "partition": n.to_string(), "payload": n })).collect())
        .await;
    let mut left = PARTITIONS as usize;
    while left > 0 {
        left -= broker.pop(&Pop::queue("q").group("g").all().batch(250).partitions(250)).await.messages.len();
    }
    let db = broker.stop_keeping_the_database().await;
    db.execute("VACUUM ANALYZE").await;
    let before = rows_read(&db, "log_consumers").await;
    let broker = Broker::tuned(&db.url, without_statistics).await;
    for _ in 0..12 {
        end_interval(&db).await;
        run_interval(&broker).await;
    }
    broker.stop().await;
    let per_interval = (rows_read(&db, "log_consumers").await - before) / 12;
    assert!((1..PARTITIONS / 3).contains(&per_interval), "{per_interval} rows");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_request_does_not_count_a_queue_that_has_outgrown_its_statistics() {
    let broker = TestBroker::cold(without_statistics).await;
    broker.push_ids("q", "p", ["m"]).await;
    broker.pop(&Pop::queue("q").group("g").all()).await;
    broker.run_now("statistics").await;
    let items: Value = (0..5_000).map(|n| json!({ "queue": "q", "partition": n.to_string(), "payload": n })).collect();
    broker.push_body(json!({ "items": items }).to_string()).await.expect(201);
    broker.get("/api/v1/resources/queues").await.expect(200);
    assert_eq!(number(&broker.db, "SELECT pending FROM queen.stats").await, 1);
    broker.run_now("statistics").await;
    assert_eq!(number(&broker.db, "SELECT pending FROM queen.stats").await, 5_001);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_push_to_an_idle_wide_queue_reads_few_cursors() {
    let broker = TestBroker::cold(without_statistics).await;
    add_wide_queue(&broker, 20_000).await;
    broker.pop(&Pop::partition("wide", "missing").group("g").all()).await;
    let db = broker.stop_keeping_the_database().await;
    let cursors = "INSERT INTO queen.log_consumers (partition_id, group_id, committed) \
                   SELECT p.id, g.id, p.last_offset FROM queen.log_partitions p, queen.consumer_groups g";
    db.execute(cursors).await;
    let broker = Broker::tuned(&db.url, without_statistics).await;
    // A transaction of another test can hold back the horizon.
    let is_past = "SELECT (horizon > (SELECT max(xmin::text::bigint) FROM queen.log_partitions))::int::bigint FROM queen.censuses";
    eventually(3 * PATIENCE, async || {
        broker.post("/api/v1/stats/refresh", "").await.expect(200);
        number(&db, is_past).await == 1
    })
    .await;
    broker.stop().await;
    let before = rows_read(&db, "log_consumers").await;
    let broker = Broker::tuned(&db.url, without_statistics).await;
    broker.push_ids("wide", "a", ["n"]).await;
    broker.run_now("statistics").await;
    assert_eq!(number(&db, "SELECT lag FROM queen.group_stats").await, 1);
    broker.stop().await;
    let read = rows_read(&db, "log_consumers").await - before;
    assert!((1..100).contains(&read), "{read} cursors");
}
