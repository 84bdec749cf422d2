//! What is stored while the clock is behind does not look old after the correction.

use serde_json::json;
use sqlx::Executor;

use super::{JUMP, Machine, waiting};
use crate::harness::Client;
use crate::sqs::client::{Protocol, Sqs, bodies, text};

const HOUR: i64 = 3600;
const MINUTE: i64 = 60;

/// Stores a message that is named like its partition, and makes it a dead letter.
async fn store(broker: &Client, partition: &str) {
    broker.push_ids("q", partition, [partition]).await;
    assert!(broker.ack("g", broker.pop(&waiting("q")).await.items("dlq")).await[0].success);
}

async fn start() -> (Machine, Client) {
    let (machine, broker) = Machine::start().await;
    let options = json!({"retentionEnabled": true, "retentionSeconds": HOUR, "deadLetterRetentionSeconds": HOUR});
    broker.configure("q", options).await;
    (machine, broker)
}

/// Waits for two more readings, so that the rows so far are known to have right dates.
async fn await_readings(machine: &Machine) {
    for _ in 0..2 {
        machine.pool.execute("CREATE TABLE mark AS SELECT now() AS at").await.unwrap();
        machine.wait_until("SELECT seen_at > at FROM queen.clock, mark").await;
        machine.pool.execute("DROP TABLE mark").await.unwrap();
    }
}

const ONLY_FRESH: &str = "SELECT array_agg(partition_name::text) = '{fresh}' AND (SELECT count(*) FROM queen.log_segments) = 2 \
    FROM queen.dead_letters";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retention_tells_fresh_rows_from_old_ones() {
    let (machine, broker) = start().await;
    store(&broker, "old").await;
    await_readings(&machine).await;
    machine.set_ahead(50 * MINUTE).await;
    machine.set_back_to(50 * MINUTE - JUMP).await;
    store(&broker, "fresh").await;
    // This message inherits the date of the one before it.
    broker.push_ids("q", "old", ["inherits"]).await;
    machine.set_ahead(50 * MINUTE).await;
    machine.set_ahead(70 * MINUTE).await;
    machine.wait_until(ONLY_FRESH).await;
    machine.set_ahead(2 * HOUR).await;
    machine.wait_until("SELECT NOT EXISTS (SELECT FROM queen.log_segments UNION SELECT FROM queen.dead_letters)").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_correction_during_an_outage_or_before_the_next_reading_deletes_nothing_fresh() {
    let (mut machine, broker) = start().await;
    store(&broker, "old").await;
    await_readings(&machine).await;
    machine.set_back_to(-JUMP).await;
    store(&broker, "fresh").await;
    broker.push_ids("q", "fresh", ["second"]).await;
    let sqs = Sqs::new(broker.address, Protocol::Json);
    sqs.create("jobs", json!({"MessageRetentionPeriod": "3600"})).await.unwrap();
    sqs.send("jobs", "fresh").await.unwrap();

    let mut holder = machine.pool.begin().await.unwrap();
    sqlx::query("SELECT FROM queen.clock FOR UPDATE").execute(&mut *holder).await.unwrap();
    machine.clock.set_ahead(0);
    assert_eq!(sqs.counts("jobs").await.unwrap(), [1, 0, 0]);
    let received = sqs.receive("jobs", json!({"WaitTimeSeconds": 10})).await.unwrap();
    assert_eq!(bodies(&received), ["fresh"]);
    let handle = text(&received[0]["ReceiptHandle"]);
    sqs.hide("jobs", handle, 600).await.unwrap();
    sqs.delete("jobs", handle).await.unwrap();
    machine
        .wait_until("SELECT min(oldest_at) > now() - interval '1 hour' FROM queen.log_age_lists WHERE kind = 0")
        .await;
    machine.broker.kill();
    // The broker's waiting statement would still save its reading.
    machine.pool.execute("SELECT pg_terminate_backend(pid, 5000) FROM pg_locks WHERE NOT granted").await.unwrap();
    holder.commit().await.unwrap();

    machine.broker.restart().await;
    machine.set_ahead(0).await;
    let age = "UPDATE queen.log_age_lists SET oldest_at = oldest_at - interval '1 day'; \
        UPDATE queen.retention_queues SET check_at = now(); UPDATE queen.loop_leases SET held_until = now()";
    machine.pool.execute(age).await.unwrap();
    machine
        .wait_until("SELECT min(oldest_at) > now() - interval '1 hour' FROM queen.log_age_lists WHERE kind = 0")
        .await;
    let counts = "SELECT (SELECT count(*) FROM queen.log_segments), (SELECT count(*) FROM queen.dead_letters)";
    assert_eq!(sqlx::query_as::<_, (i64, i64)>(counts).fetch_one(&machine.pool).await.unwrap(), (4, 2));
}
