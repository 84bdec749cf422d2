//! What is staged is carried on, whatever else is stuck.

use sqlx::Executor;

use super::{ack_one, application, stored};
use crate::harness::{PATIENCE, Pop, TestBroker, eventually};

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
