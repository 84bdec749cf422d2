//! Erasures that meet a crash, a lock or a frozen broker.

use nix::sys::signal::Signal;
use reqwest::Method;
use serde_json::json;

use super::{assert_erased, delete, harmless, receive, secret, wait_for_phase};
use crate::harness::{BrokerProcess, PATIENCE, TestBroker, eventually};

/// Saves the wait until another broker takes over.
const ABANDON: &str = "UPDATE queen.erasures SET stepped_at = stepped_at - interval '1 minute'";
const BEGIN_REMOVAL: &str = "SELECT queen.begin_erasure(gen_random_uuid(), queen.default_tenant(), 'q', 'p', 'b')";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_broker_finishes_the_erasure_of_a_killed_one_and_keeps_later_messages() {
    let broker = TestBroker::start().await;
    let mut process = BrokerProcess::on(&broker.db.url).await;
    broker.push(json!([secret("a"), secret("b")])).await;
    // An application's open ack holds up the erasure, and commits a copy of the segment afterwards.
    let (mut tx, lease) = (broker.db.pool.begin().await.unwrap(), receive(&broker, "g", 1).await.lease_id);
    sqlx::query("SELECT queen.ack($1, 'a', 'dlq')").bind(lease).execute(&mut *tx).await.unwrap();
    let client = process.client();
    let kill = async {
        wait_for_phase(&broker.db, "log").await;
        process.kill();
    };
    let (response, ()) =
        tokio::join!(client.try_send(Method::DELETE, "/api/v1/resources/queues/q/messages", None), kill);
    assert!(response.is_err());
    assert_eq!(delete(&broker, "q/messages?dryRun=true").await.json()["complete"], false);
    let state = broker.get("/api/v1/system/tenants/00000000-0000-0000-0000-000000000001/state").await.text;
    assert!(state.contains("is being erased"), "a move would leave the erasure behind: {state}");
    broker.push_ids("q", "p", ["later"]).await;
    tx.commit().await.unwrap();
    broker.db.execute(ABANDON).await;
    wait_for_phase(&broker.db, "done").await;
    assert_erased(&broker.db).await;
    assert_eq!(receive(&broker, "g", 9).await.ids(), ["later"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_broker_that_was_frozen_during_a_removal_does_not_deliver_from_its_cache() {
    let broker = TestBroker::start().await;
    let process = BrokerProcess::on(&broker.db.url).await;
    let client = process.client();
    client.push(json!([harmless("a"), secret("b")])).await;
    process.signal(Signal::SIGSTOP);
    delete(&broker, "q/partitions/p/messages/b").await.expect(200);
    process.signal(Signal::SIGCONT);
    assert_eq!(receive(&client, "g", 9).await.ids(), ["a"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_broker_finishes_and_audits_the_removal_of_a_killed_one() {
    let broker = TestBroker::start().await;
    let mut process = BrokerProcess::on(&broker.db.url).await;
    broker.push(json!([harmless("a"), secret("b"), harmless("c")])).await;
    let (mut tx, lease) = (broker.db.pool.begin().await.unwrap(), receive(&broker, "g", 1).await.lease_id);
    sqlx::query("SELECT queen.ack($1)").bind(lease).execute(&mut *tx).await.unwrap();
    let (client, path) = (process.client(), "/api/v1/resources/queues/q/partitions/p/messages/b");
    let kill = async {
        wait_for_phase(&broker.db, "message").await;
        process.kill();
    };
    let (response, ()) = tokio::join!(client.try_send(Method::DELETE, path, None), kill);
    assert!(response.is_err());
    assert_eq!(delete(&broker, "q/partitions/p/messages/b?dryRun=true").await.json()["complete"], false);
    tx.commit().await.unwrap();
    broker.db.execute(ABANDON).await;
    eventually(3 * PATIENCE, async || broker.get("/api/v1/audit").await.text.contains(path)).await;
    assert_erased(&broker.db).await;
    assert_eq!(receive(&broker, "g", 9).await.ids(), ["c"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removal_in_the_background_keeps_later_pushes_of_its_id() {
    let broker = TestBroker::start().await;
    let mut process = BrokerProcess::on(&broker.db.url).await;
    broker.configure("q", json!({"dedupWindowSeconds": 0})).await;
    broker.push(json!([harmless("a"), secret("b")])).await;
    let (mut tx, lease) = (broker.db.pool.begin().await.unwrap(), receive(&broker, "g", 1).await.lease_id);
    sqlx::query("SELECT queen.ack($1)").bind(lease).execute(&mut *tx).await.unwrap();
    let (client, path) = (process.client(), "/api/v1/resources/queues/q/partitions/p/messages/b");
    let kill = async {
        let sql = "SELECT (SELECT log_end FROM queen.erasures ORDER BY erased_at OFFSET 1 LIMIT 1) IS NOT NULL";
        eventually(PATIENCE, async || sqlx::query_scalar(sql).fetch_one(&broker.db.pool).await.unwrap()).await;
        process.kill();
    };
    // The request repeats one whose broker died at once.
    broker.db.execute(BEGIN_REMOVAL).await;
    let _ = tokio::join!(client.try_send(Method::DELETE, path, None), kill);
    let mut postponed = harmless("b");
    postponed["delayMs"] = 7_200_000.into();
    broker.push(json!([harmless("b"), postponed])).await;
    tx.commit().await.unwrap();
    broker.db.execute(ABANDON).await;
    wait_for_phase(&broker.db, "removed").await;
    assert_erased(&broker.db).await;
    assert_eq!(broker.db.row_counts().await["timers"], 1);
    assert_eq!(receive(&broker, "g", 9).await.ids(), ["b"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removal_in_the_background_finds_an_older_timer_that_has_fired_meanwhile() {
    let broker = TestBroker::start().await;
    let mut delayed = secret("b");
    delayed["delayMs"] = 3_600_000.into();
    broker.push(json!([harmless("a"), delayed])).await;
    // No broker can adopt the removal before this commits.
    let mut tx = broker.db.pool.begin().await.unwrap();
    sqlx::query(BEGIN_REMOVAL).execute(&mut *tx).await.unwrap();
    broker.db.execute("UPDATE queen.timers SET fire_at = now()").await;
    eventually(PATIENCE, async || broker.db.last_offset("q", "p").await == Some(1)).await;
    tx.commit().await.unwrap();
    broker.db.execute(ABANDON).await;
    wait_for_phase(&broker.db, "removed").await;
    assert_erased(&broker.db).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removal_is_not_accepted_while_it_could_take_a_later_push() {
    let broker = TestBroker::start().await;
    let mut delayed = secret("b");
    delayed["delayMs"] = 3_600_000.into();
    broker.push(json!([harmless("a"), delayed])).await;
    let mut tx = broker.db.pool.begin().await.unwrap();
    sqlx::query("SELECT FROM queen.timers FOR UPDATE").execute(&mut *tx).await.unwrap();
    delete(&broker, "q/partitions/p/messages/b").await.expect(429);
    tx.commit().await.unwrap();
    broker.db.execute(ABANDON).await;
    wait_for_phase(&broker.db, "removed").await;
    assert_erased(&broker.db).await;
}
