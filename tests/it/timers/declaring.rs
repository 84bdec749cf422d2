//! Applications declare their repeating timers at every start.

use serde_json::{Value, json};

use super::{call, peek, schedule};
use crate::harness::{PATIENCE, Pop, TestBroker, eventually};

/// The timer `k` without `delayMs`.
fn declared(repeat: Value) -> Value {
    let mut timer = schedule("k", 0);
    timer.as_object_mut().unwrap().remove("delayMs");
    timer["repeat"] = repeat;
    timer
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_same_schedule_keeps_the_due_time_and_anything_else_starts_anew() {
    let broker = TestBroker::start().await;
    let (hourly, yearly) = (json!({ "everySeconds": 3600 }), json!({ "cron": "0 0 1 1 *" }));
    for (before, after, is_kept) in [
        (&hourly, json!({ "everySeconds": 3600 }), true),
        (&hourly, json!({ "everySeconds": 3600, "missed": "all" }), true),
        (&yearly, json!({ "cron": "0 0  1 1 *", "timeZone": "UTC" }), true),
        (&hourly, json!({ "everySeconds": 3601 }), false),
        (&hourly, yearly.clone(), false),
        (&yearly, json!({ "cron": "0 0 2 1 *" }), false),
        (&yearly, json!({ "cron": "0 0 1 1 *", "timeZone": "Asia/Tokyo" }), false),
        (&Value::Null, hourly.clone(), false),
    ] {
        let mut first = schedule("k", 600_000);
        first["repeat"] = before.clone();
        let due = call(&broker, &[first]).await[0]["deliverAt"].clone();
        let again = call(&broker, &[declared(after.clone())]).await.remove(0);
        assert_eq!(
            (&again["status"], again["deliverAt"] == due),
            (&json!("rescheduled"), is_kept),
            "{before}, then {after}"
        );
        let stored = peek(&broker, "k").await;
        assert_eq!((&stored["deliverAt"], &stored["messageId"]), (&again["deliverAt"], &again["messageId"]));
        assert_eq!(stored["repeat"]["missed"], after["missed"].as_str().unwrap_or("once"));
    }
    let due = peek(&broker, "k").await["deliverAt"].clone();
    let mut delayed = declared(hourly);
    delayed["delayMs"] = json!(60_000);
    assert!(call(&broker, &[delayed]).await[0]["deliverAt"].as_str() < due.as_str());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unchanged_declaration_keeps_the_message_id_also_in_a_transaction() {
    let broker = TestBroker::start().await;
    let timer = declared(json!({ "everySeconds": 3600 }));
    let body = json!({ "operations": [], "timers": [timer] });
    call(&broker, &[timer]).await;
    let before = peek(&broker, "k").await;
    let done = broker.post_json("/api/v1/transaction", &body).await.expect(200).json();
    assert_eq!(done["results"][0]["messageId"], before["messageId"], "{done}");
    assert_eq!(peek(&broker, "k").await, before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_overdue_timer_stays_due_and_fires_with_the_new_payload() {
    let broker = TestBroker::start().await;
    let mut timer = declared(json!({ "everySeconds": 3600 }));
    timer["payload"] = json!("MQ==");
    call(&broker, std::slice::from_ref(&timer)).await;
    // As after a failed attempt: the time has passed, and no broker takes the timer yet.
    broker.db.execute("UPDATE queen.timers SET deliver_at = now() - interval '10 minutes'").await;
    let due = peek(&broker, "k").await["deliverAt"].clone();
    timer["payload"] = json!("Mg==");
    let again = call(&broker, &[timer]).await.remove(0);
    assert_eq!(again["deliverAt"], due);
    eventually(PATIENCE, async || broker.db.last_offset("q", "Default").await == Some(0)).await;
    let message = broker.pop(&Pop::queue("q").all().wait_ms(20_000)).await.messages.remove(0);
    assert_eq!((message.data, json!(message.id)), (json!(2), again["messageId"].clone()));
}
