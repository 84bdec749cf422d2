//! What is staged is carried on, whatever else is stuck.

use serde_json::json;
use sqlx::{Connection, Executor};

use super::{ack_one, application, push, stored};
use crate::harness::{Cut, PATIENCE, Pop, Road, TestBroker, eventually};

/// Also when nothing is pushed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acks_are_carried_on_while_the_broker_that_is_awake_hangs() {
    let broker = TestBroker::start().await;
    stored(&broker, "q", "p", &["a"]).await;
    let popped = broker.pop(&Pop::queue("q").group("g").all().lease(600)).await;
    let (mut hanging, mut app) = (application(&broker.db).await, application(&broker.db).await);
    hanging.execute("SELECT pg_advisory_lock(125779851964020)").await.unwrap();
    // Who has just let go of the lock looks once more.
    let sql = "SELECT EXISTS (SELECT FROM pg_stat_activity WHERE datname = current_database() \
               AND pid <> pg_backend_pid() AND query LIKE '%staged_messages WHERE id > 0%')";
    eventually(PATIENCE, async || sqlx::query_scalar(sql).fetch_one(&broker.db.pool).await.unwrap()).await;
    assert_eq!(ack_one(&mut app, &popped, 0, "dlq").await, Ok(true));
    eventually(PATIENCE, async || broker.db.dead_letters().await.len() == 1).await;
    assert_eq!(broker.db.row_counts().await["staged_acks"], 0);
}

/// A large payload is fetched by a statement of its own, which shows how far the broker reads.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_backlog_of_a_partition_that_is_held_up_is_not_fetched() {
    let (broker, proxy) = TestBroker::behind_a_proxy(Road::Fused).await;
    let mut app = application(&broker.db).await;
    let mut tx = app.begin().await.unwrap();
    tx.execute("SELECT queen.push('q', 'p', n::text) FROM generate_series(1, 1000) n").await.unwrap();
    tx.execute("SELECT queen.push('q', 'p', to_json(repeat('a', 1100000)))").await.unwrap();
    push(&mut *tx, "free", "p", "x").await;
    broker.configure("q", json!({ "encryptionEnabled": true })).await;
    proxy.arm(Cut::Before, b"SELECT payload FROM queen.staged_messages");
    tx.commit().await.unwrap();
    eventually(PATIENCE, async || broker.db.last_offset("free", "p").await == Some(0)).await;
    assert!(proxy.is_armed());
    proxy.disarm();
    broker.configure("q", json!({})).await;
    eventually(PATIENCE, async || broker.db.last_offset("q", "p").await == Some(1000)).await;
}

/// And it is filed as soon as it can be.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dead_letter_that_cannot_be_filed_holds_up_no_push() {
    let broker = TestBroker::start().await;
    stored(&broker, "q", "p", &["a"]).await;
    let popped = broker.pop(&Pop::queue("q").group("g").all().lease(600)).await;
    broker.db.execute("ALTER TABLE queen.dead_letters ADD CONSTRAINT refused CHECK (false)").await;
    let mut app = application(&broker.db).await;
    assert_eq!(ack_one(&mut app, &popped, 0, "dlq").await, Ok(true));
    push(&mut app, "free", "p", "x").await;
    eventually(PATIENCE, async || broker.db.last_offset("free", "p").await == Some(0)).await;
    broker.db.execute("ALTER TABLE queen.dead_letters DROP CONSTRAINT refused").await;
    eventually(PATIENCE, async || broker.db.dead_letters().await.len() == 1).await;
}
