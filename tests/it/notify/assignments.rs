//! Consumers get their messages whatever happens to the broker that should have served them.

use std::time::Duration;

use futures_util::future::join_all;
use nix::sys::signal::Signal;
use serde_json::json;

use super::{park, settle};
use crate::harness::{BrokerProcess, Database, PATIENCE, Pop, TestBroker, comes_true, eventually, numbered};

/// Waits until a broker has sent a notification that matches the pattern.
async fn wait_for_notification(db: &Database, pattern: &str) {
    let sql = "SELECT EXISTS (SELECT FROM queen.broker_words WHERE payload ~ $1)";
    eventually(PATIENCE, async || sqlx::query_scalar(sql).bind(pattern).fetch_one(&db.pool).await.unwrap()).await;
}

async fn wait_for_report_of(db: &Database, pops: usize) {
    wait_for_notification(db, &format!(r#""waiting":.*,{pops}\]"#)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_message_that_is_assigned_to_a_frozen_broker_reaches_another_consumer() {
    let a = TestBroker::start().await;
    let frozen = BrokerProcess::on(&a.db.url).await;
    let pop = Pop::queue("q").auto_ack();
    a.pop(&pop).await;
    let stuck = [(); 2].map(|()| park(&frozen.client(), pop.clone()));
    wait_for_report_of(&a.db, 2).await;
    settle(&a).await;
    frozen.signal(Signal::SIGSTOP);
    a.push_ids("q", "p", ["polled"]).await;
    let polled = a.pop(&pop).await;
    a.push_ids("q", "p", ["awaited"]).await;
    // The frozen broker's silence causes a scan only after five seconds.
    let awaited = a.pop(&pop.wait_ms(3_500)).await;
    stuck.iter().for_each(|pop| pop.abort());
    frozen.signal(Signal::SIGCONT);
    assert_eq!([polled.ids(), awaited.ids()], [["polled"], ["awaited"]]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backlog_is_divided_among_the_waiting_workers_of_all_brokers() {
    let a = TestBroker::start().await;
    let b = a.another().await;
    a.configure("q", json!({ "ordered": false })).await;
    // With `autoAck`, autopilot starts with full batches.
    let pop = Pop::queue("q").group("g").all().set("autopilot", true).auto_ack();
    let workers: Vec<_> = (0..20).map(|nth| park(if nth < 9 { &a } else { &b }, pop.clone())).collect();
    wait_for_report_of(&a.db, 9).await;
    wait_for_report_of(&a.db, 11).await;
    settle(&a).await;
    a.push_ids("q", "p", numbered("m", 0..200)).await;
    let sizes: Vec<usize> = join_all(workers).await.into_iter().map(|got| got.unwrap().0.messages.len()).collect();
    assert!(sizes.iter().all(|size| (1..=30).contains(size)), "{sizes:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_clean_stop_causes_no_scan() {
    let a = TestBroker::start().await;
    let process = BrokerProcess::on(&a.db.url).await;
    let b = process.client();
    let parked = park(&a, Pop::queue("q"));
    wait_for_report_of(&a.db, 1).await;
    settle(&b).await;
    let silences = b.metric("regent_peer_silences_total").await;
    let db = a.stop_keeping_the_database().await;
    parked.await.unwrap();
    wait_for_notification(&db, "is_last").await;
    let has_scanned = async || b.metric("regent_peer_silences_total").await > silences;
    assert!(!comes_true(Duration::from_secs(7), has_scanned).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn notifications_are_stored_while_notify_fails() {
    let a = TestBroker::start().await;
    let b = a.another().await;
    let parked = park(&b, Pop::queue("q"));
    wait_for_report_of(&a.db, 1).await;
    settle(&a).await;
    a.db.execute(
        "CREATE FUNCTION queen.is_full() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
           IF current_query() LIKE '%pg_notify%' THEN RAISE program_limit_exceeded; END IF; RETURN NEW; END $$",
    )
    .await;
    a.db.execute(
        "CREATE TRIGGER is_full BEFORE INSERT ON queen.broker_words FOR EACH ROW EXECUTE FUNCTION queen.is_full()",
    )
    .await;
    a.push_ids("q", "p", ["m"]).await;
    wait_for_notification(&a.db, "Landed").await;
    assert_eq!(parked.await.unwrap().0.ids(), ["m"]);
}
