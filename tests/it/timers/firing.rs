//! What meets a repeating timer while its message is being stored.

use reqwest::Method;
use serde_json::{Value, json};

use super::{call, peek, schedule};
use crate::harness::{PATIENCE, TestBroker, eventually};

/// Holds a broker up between taking the timer `k` and its commit, until the request waits for it. Answers what that is told.
async fn meet(broker: &TestBroker, method: Method, target: &str, body: Option<Value>) -> Value {
    let mut timer = schedule("k", 0);
    timer["repeat"] = json!({ "everySeconds": 3600 });
    broker.push_ids("q", "Default", ["first"]).await;
    let mut holder = broker.db.pool.begin().await.unwrap();
    sqlx::query("LOCK queen.log_segments IN SHARE MODE").execute(&mut *holder).await.unwrap();
    call(broker, &[timer]).await;
    eventually(PATIENCE, async || broker.db.lock_waits("%INSERT INTO queen.log_segments%").await == 1).await;
    let (reply, ()) = tokio::join!(broker.try_send(method, target, body.map(|body| body.to_string().into())), async {
        eventually(PATIENCE, async || broker.db.lock_waits("%queen.timers%").await == 1).await;
        holder.rollback().await.unwrap();
    });
    reply.unwrap().expect(200).json()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cancel_ends_it() {
    let broker = TestBroker::start().await;
    assert_eq!(meet(&broker, Method::DELETE, "/api/v1/timers/q/k", None).await["status"], "cancelled");
    assert_eq!(peek(&broker, "k").await["found"], false);
    assert_eq!(broker.db.last_offset("q", "Default").await, Some(1), "the message that was on its way");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_takes_its_place() {
    let broker = TestBroker::start().await;
    let told = meet(&broker, Method::POST, "/api/v1/timers", Some(json!([schedule("k", 600_000)]))).await;
    assert_eq!(told["results"][0]["status"], "rescheduled");
    assert_eq!(peek(&broker, "k").await["messageId"], told["results"][0]["messageId"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn it_goes_with_its_queue() {
    let broker = TestBroker::start().await;
    meet(&broker, Method::DELETE, "/api/v1/resources/queues/q", None).await;
    assert_eq!(peek(&broker, "k").await["found"], false);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_that_makes_up_for_months_lets_others_have_their_turn() {
    let broker = TestBroker::tuned(crate::harness::Road::Fused, |config| config.state.timers.fire_batch = 1).await;
    let mut behind = schedule("behind", -7_000_000_000);
    behind["repeat"] = json!({ "everySeconds": 1, "missed": "all" });
    call(&broker, &[behind, schedule("plain", 0)]).await;
    eventually(PATIENCE, async || peek(&broker, "plain").await["found"] == false).await;
    broker.try_send(Method::DELETE, "/api/v1/timers/q/behind", None).await.unwrap().expect(200);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unreadable_schedule_keeps_its_timer_until_it_is_scheduled_again() {
    let broker = TestBroker::start().await;
    let keys = ["syntax", "zone", "empty"];
    let yearly = keys.map(|key| {
        let mut timer = schedule(key, 600_000);
        timer["repeat"] = json!({ "cron": "0 0 1 1 *" });
        timer
    });
    call(&broker, &yearly).await;
    // Any other failure would be the last one after so many attempts.
    let damage = r#"UPDATE queen.timers SET attempts = 9, fire_at = now(), deliver_at = now(), repeat = CASE key
        WHEN 'syntax' THEN '{"cron":"0 0 1 1 never"}' WHEN 'zone' THEN '{"cron":"0 0 1 1 *","timeZone":"Gone/Away"}'
        ELSE '{"missed":"all"}' END"#;
    broker.db.execute(damage).await;
    for key in keys {
        eventually(PATIENCE, async || peek(&broker, key).await["attempts"] != 9).await;
        let timer = peek(&broker, key).await;
        let error = timer["lastError"].as_str().unwrap_or_default();
        assert!(error.starts_with("the stored schedule cannot be read"), "{key}: {timer}");
    }
    assert_eq!(broker.db.last_offset("q", "Default").await, None);

    call(
        &broker,
        &yearly.map(|mut timer| {
            timer["delayMs"] = json!(0);
            timer
        }),
    )
    .await;
    eventually(PATIENCE, async || broker.db.last_offset("q", "Default").await == Some(2)).await;
    for key in keys {
        assert_eq!(peek(&broker, key).await["attempts"], 0, "{key}");
    }
}
