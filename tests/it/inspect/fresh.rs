//! Counts are as new as the last change, whoever asked before and whatever the clock of the database did. The
//! background cycle comes too late for these cases.

use serde_json::{Value, json};
use sqlx::{Postgres, Transaction};

use crate::harness::{Client, Database, PATIENCE, Road, TestBroker, disconnect, eventually, open};

const LISTING: &str = "/api/v1/resources/queues";

async fn slow() -> TestBroker {
    TestBroker::tuned(Road::Fused, |config| config.statistics.stats_interval_ms = 3_600_000).await
}

/// Messages of queue `q`, as listed.
async fn total(client: &Client) -> Value {
    let list = client.get(LISTING).await.expect(200).json();
    list["queues"][0]["messages"]["total"].clone()
}

/// Whoever sums up a queue waits until this ends.
async fn hold_up(db: &Database) -> Transaction<'static, Postgres> {
    let mut held = db.pool.begin().await.unwrap();
    sqlx::query("LOCK TABLE queen.dead_letters IN ACCESS EXCLUSIVE MODE").execute(&mut *held).await.unwrap();
    held
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reader_beside_another_one_reads_what_that_one_finds() {
    let broker = slow().await;
    broker.push_ids("q", "p", ["m"]).await;
    let held = hold_up(&broker.db).await;
    let read = |client: &Client| {
        let client = client.clone();
        tokio::spawn(async move { total(&client).await })
    };
    let first = read(&broker);
    eventually(PATIENCE, async || broker.db.lock_waits("%").await > 0).await;
    let second = read(&broker);
    let third = broker.get("/api/v1/resources/queues?stats=cached").await.expect(200).json();
    assert_eq!(third["queues"][0]["messages"]["total"], 0, "there is no snapshot yet");
    held.rollback().await.unwrap();
    assert_eq!((first.await.unwrap(), second.await.unwrap()), (json!(1), json!(1)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reader_that_hangs_up_takes_no_news_with_it() {
    let broker = slow().await;
    broker.push_ids("q", "p", ["m"]).await;
    let held = hold_up(&broker.db).await;
    let reader = open(broker.address, format!("GET {LISTING} HTTP/1.1\r\nHost: r\r\n\r\n").as_bytes()).await;
    eventually(PATIENCE, async || broker.db.lock_waits("%").await > 0).await;
    disconnect(reader).await;
    held.rollback().await.unwrap();
    eventually(PATIENCE, async || total(&broker).await == 1).await;
}

/// A message counts although its producer did not wait for the answer.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_producer_that_hangs_up_has_changed_a_queue() {
    let broker = slow().await;
    broker.push_ids("q", "p", ["m"]).await;
    eventually(PATIENCE, async || total(&broker).await == 1).await;
    let mut held = broker.db.pool.begin().await.unwrap();
    sqlx::query("SELECT 1 FROM queen.log_partitions FOR UPDATE").execute(&mut *held).await.unwrap();
    let body = r#"{"items":[{"queue":"q","partition":"p","payload":1}]}"#;
    let request = format!("POST /api/v1/push HTTP/1.1\r\nHost: r\r\nContent-Length: {}\r\n\r\n{body}", body.len());
    let producer = open(broker.address, request.as_bytes()).await;
    eventually(PATIENCE, async || broker.db.lock_waits("%").await > 0).await;
    disconnect(producer).await;
    held.rollback().await.unwrap();
    eventually(PATIENCE, async || broker.db.last_offset("q", "p").await == Some(1)).await;
    eventually(PATIENCE, async || total(&broker).await == 2).await;
}

/// After a failover the clock may be behind: what an earlier one has dated is not newer for that.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_clock_that_was_set_back_stops_no_count() {
    let broker = TestBroker::tuned(Road::Fused, |config| config.statistics.stats_interval_ms = 100).await;
    broker.push_ids("q", "p", ["m"]).await;
    eventually(PATIENCE, async || total(&broker).await == 1).await;
    broker.db.execute("UPDATE queen.stats SET computed_at = now() + interval '1 hour'").await;
    broker.push_ids("q", "p", ["n"]).await;
    eventually(PATIENCE, async || total(&broker).await == 2).await;
    // And what no broker has seen change is found in turn.
    broker.db.execute("UPDATE queen.turns SET taken_at = now() + interval '1 hour'").await;
    broker.db.execute("UPDATE queen.stats SET appended = 9").await;
    eventually(PATIENCE, async || total(&broker).await == 2).await;
}
