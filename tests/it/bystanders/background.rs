//! A queue that is slow to read, or always fails, does not stop the background work for other queues.

use serde_json::json;

use crate::harness::{Broker, Database, PATIENCE, Pop, TestBroker, eventually, numbered, without_statistics};

/// Returns a database with expired messages in the queues `wide` and `small`. Reading the position of the group of `wide`
/// in one partition runs `action`, which stands for the work of thousands of groups.
async fn with_costly_positions(partitions: usize, action: &str) -> Database {
    let broker = TestBroker::start().await;
    for (queue, partitions) in [("wide", partitions), ("small", 1)] {
        broker.configure(queue, json!({ "retentionEnabled": true, "retentionSeconds": 1_000 })).await;
        let item = |n| json!({ "queue": queue, "partition": format!("p{n}"), "payload": 0 });
        broker.push((0..partitions).map(item).collect()).await;
    }
    broker.pop(&Pop::partition("wide", "missing").group("g").all()).await;
    let db = broker.stop_keeping_the_database().await;
    db.age(10_000).await;
    let function = format!(
        "CREATE OR REPLACE FUNCTION queen.finished_to(partition bigint, reader int, committed bigint, handed_out bigint)
         RETURNS bigint LANGUAGE plpgsql STABLE AS $$ BEGIN {action}; RETURN NULL; END $$"
    );
    sqlx::raw_sql(sqlx::AssertSqlSafe(function)).execute(&db.pool).await.unwrap();
    db
}

async fn impatient_broker(db: &Database) -> Broker {
    Broker::tuned(&db.url, |config| {
        without_statistics(config);
        (config.retention.interval_ms, config.postgres.statement_timeout_ms) = (100, 1_500);
    })
    .await
}

async fn wait_for(db: &Database, condition: &'static str) {
    eventually(3 * PATIENCE, async || sqlx::query_scalar(condition).fetch_one(&db.pool).await.unwrap()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retention_reads_the_groups_before_it_locks_partitions() {
    let db = with_costly_positions(1, "PERFORM pg_advisory_xact_lock_shared(7)").await;
    let mut gate = db.pool.begin().await.unwrap();
    sqlx::query("SELECT pg_advisory_xact_lock(7)").execute(&mut *gate).await.unwrap();
    let broker = Broker::tuned(&db.url, without_statistics).await;
    eventually(PATIENCE, async || db.lock_waits("WITH visits%").await > 0).await;
    db.execute("SELECT FROM queen.log_partitions FOR NO KEY UPDATE NOWAIT").await;
    gate.rollback().await.unwrap();
    wait_for(&db, "SELECT count(*) = 0 FROM queen.log_segments").await;
    broker.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_retention_step_ends_before_the_statement_timeout() {
    let db = with_costly_positions(20, "PERFORM pg_sleep(0.1)").await;
    // Nothing is consumed, so the limit on deleted rows cannot end a step.
    db.execute("UPDATE queen.queues SET retention_seconds = 0, completed_retention_seconds = 1 WHERE name = 'wide'")
        .await;
    let broker = impatient_broker(&db).await;
    wait_for(&db, "SELECT count(*) = 0 FROM queen.log_age_lists WHERE kind = 0 AND oldest_at < now()").await;
    assert_eq!(db.row_counts().await["log_segments"], 20);
    broker.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_queue_whose_retention_fails_stops_no_other_and_recovers() {
    for fault in ["PERFORM pg_sleep(60)", "RAISE 'damaged'"] {
        let action = format!("IF EXISTS (SELECT FROM queen.queues WHERE name = 'small') THEN {fault}; END IF");
        let db = with_costly_positions(2, &action).await;
        let broker = impatient_broker(&db).await;
        wait_for(&db, "SELECT count(*) = 2 FROM queen.log_segments").await;
        broker.delete_queue("small").await;
        wait_for(&db, "SELECT count(*) = 0 FROM queen.log_segments").await;
        broker.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_queue_whose_statistics_time_out_stops_no_other() {
    let db = with_costly_positions(1, "PERFORM pg_sleep(60) WHERE reader IS NOT NULL").await;
    db.execute("UPDATE queen.queues SET retention_enabled = false; DELETE FROM queen.stats").await;
    let broker = Broker::tuned(&db.url, |config| {
        (config.statistics.stats_interval_ms, config.postgres.statement_timeout_ms) = (200, 1_500);
    })
    .await;
    wait_for(&db, "SELECT count(*) = 1 FROM queen.stats WHERE partitions = 1").await;
    broker.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_check_of_replays_for_one_group_shrinks_after_a_timeout() {
    let broker = TestBroker::start().await;
    broker.push_ids("q", "p", numbered("m", 0..7)).await;
    let db = broker.stop_keeping_the_database().await;
    db.execute(
        "INSERT INTO queen.group_replays (partition_id, log_offset, group_name)
           SELECT id, generate_series(0, 6), 'g' FROM queen.log_partitions;
         CREATE FUNCTION public.slow() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN PERFORM pg_sleep(0.25); RETURN NEW; END $$;
         CREATE TRIGGER slow BEFORE UPDATE ON queen.group_replays FOR EACH ROW EXECUTE FUNCTION public.slow()",
    )
    .await;
    let broker = impatient_broker(&db).await;
    wait_for(&db, "SELECT bool_and(check_at > now() + interval '1 hour') FROM queen.group_replays").await;
    broker.stop().await;
}
