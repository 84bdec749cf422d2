//! Timers (`docs/reference/protocol/timers.md`): each message once, not early, whoever dies.

mod backlogs;
mod batches;
mod clock_changes;
mod declaring;
mod firing;
mod headers;
mod kills;
mod kinds;
mod pushes;
mod requests;

use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use reqwest::Method;
use serde_json::{Value, json};

use crate::harness::{BrokerProcess, Client, Database, PATIENCE, Pop, TestBroker, eventually};

/// A timer of queue `q` whose message is its own name.
fn schedule(key: &str, delay_ms: i64) -> Value {
    json!({ "op": "schedule", "queue": "q", "timerKey": key, "delayMs": delay_ms, "txn": format!("txn {key}"),
            "payload": STANDARD.encode(json!(key).to_string()) })
}

async fn call(client: &Client, operations: &[Value]) -> Vec<Value> {
    let answer = client.post_json("/api/v1/timers", &json!({ "operations": operations })).await.expect(200).json();
    answer["results"].as_array().unwrap().clone()
}

async fn peek(client: &Client, key: &str) -> Value {
    client.get(&format!("/api/v1/timers/q/{key}")).await.expect(200).json()
}

/// The message has the id and the transaction id that were answered, comes when it is due, and wakes who waits at another broker.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_due_timer_wakes_a_parked_pop_on_another_broker() {
    let a = TestBroker::start().await;
    let b = a.another().await;
    a.push_ids("q", "Default", ["warm"]).await;
    eventually(PATIENCE, async || !b.pop(&Pop::queue("q").auto_ack()).await.is_empty()).await;
    let client = (*b).clone();
    let parked = tokio::spawn(async move { client.pop(&Pop::queue("q").wait_ms(20_000).auto_ack()).await });
    let begun = Instant::now();
    let set = call(&a, &[schedule("k", 700)]).await;
    assert_eq!((&set[0]["ok"], &set[0]["status"]), (&json!(true), &json!("scheduled")));
    let popped = parked.await.unwrap();
    let waited = begun.elapsed();
    assert!((Duration::from_millis(700)..PATIENCE).contains(&waited), "{waited:?}");
    let message = &popped.messages[0];
    assert_eq!((message.transaction_id.as_str(), json!(message.id)), ("txn k", set[0]["messageId"].clone()));
    assert_eq!(message.data, json!("k"));
    assert_eq!(peek(&a, "k").await, json!({ "found": false, "queue": "q", "timerKey": "k" }));
    let late = a.try_send(Method::DELETE, "/api/v1/timers/q/k?txn=mine", None).await.unwrap().expect(200).json();
    assert_eq!((&late["status"], &late["ok"], &late["txn"]), (&json!("absent"), &json!(false), &json!("mine")));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deliver_at_sets_the_exact_time_and_overrides_the_delay() {
    let broker = TestBroker::start().await;
    let day = (chrono::Utc::now() + chrono::TimeDelta::days(30)).format("%F");
    let (given, due) = (format!("{day}T09:30:00.25+02:00"), json!(format!("{day}T07:30:00.250000Z")));
    let at = |key: &str, delay_ms: i64, time: &str| {
        let mut timer = schedule(key, delay_ms);
        timer["deliverAt"] = time.into();
        timer
    };
    let mut repeating = at("repeating", 0, &given);
    repeating["repeat"] = json!({ "everySeconds": 1 });
    repeating.as_object_mut().unwrap().remove("delayMs");
    let set = call(&broker, &[at("later", 0, &given), repeating, at("past", 3_600_000, "1969-07-20T20:17Z")]).await;
    assert_eq!((&set[0]["deliverAt"], &set[1]["deliverAt"]), (&due, &due));
    let transaction = json!({ "operations": [], "timers": [at("committed", 0, &given)] });
    assert_eq!(broker.post_json("/api/v1/transaction", &transaction).await.json()["success"], true);
    assert_eq!(broker.pop(&Pop::queue("q").wait_ms(20_000)).await.ids(), ["txn past"]);

    for (time, status, cause) in [("tomorrow", 400, "deliverAt must be"), ("9999-01-01T00:00Z", 403, "at most")] {
        let reply = broker.post_json("/api/v1/timers", &json!([at("later", 0, time)])).await.expect(status);
        assert!(reply.text.contains(cause), "{}", reply.text);
    }
    for key in ["later", "committed"] {
        assert_eq!(peek(&broker, key).await["deliverAt"], due);
    }
    // A repair of the clock moves only the timers that were set by a delay.
    let absolute = sqlx::query_scalar("SELECT count(*) FROM queen.timers WHERE is_absolute").fetch_one(&broker.db.pool);
    assert_eq!(absolute.await.ok(), Some(3_i64));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn timers_of_one_request_with_the_same_due_time_keep_their_order() {
    let broker = TestBroker::start().await;
    let timers: Vec<Value> = (0..50).rev().map(|n| schedule(&n.to_string(), 0)).collect();
    call(&broker, &timers).await;
    let popped = broker.pop(&Pop::queue("q").wait_ms(20_000)).await;
    assert_eq!(popped.ids(), timers.iter().map(|timer| timer["txn"].as_str().unwrap()).collect::<Vec<_>>());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pending_timer_can_be_seen_replaced_and_cancelled() {
    let broker = TestBroker::start().await;
    let timers: Vec<Value> = ["a/1", "a/2", "a/3", "b"].map(|key| schedule(key, 60_000)).into();
    let first = call(&broker, &timers).await;
    let again =
        call(&broker, &[schedule("a/1", 50_000), json!({ "op": "cancel", "queue": "q", "timerKey": "none" })]).await;
    assert_eq!((&again[0]["status"], &again[1]["status"]), (&json!("rescheduled"), &json!("absent")));
    assert!(again[0]["deliverAt"].as_str() < first[0]["deliverAt"].as_str());
    let seen = peek(&broker, "a/1").await;
    assert_eq!(
        (&seen["messageId"], &seen["attempts"], &seen["claimed"]),
        (&again[0]["messageId"], &json!(0), &json!(false))
    );
    assert_eq!(seen["payload"], STANDARD.encode("\"a/1\""));
    let page = broker.get("/api/v1/timers/q?limit=2").await.expect(200).json();
    assert_eq!((&page["rows"][1]["timerKey"], &page["nextAfter"]), (&json!("a/2"), &json!("a/2")));
    let page = broker.get("/api/v1/timers/q?limit=2&after=a%2F2").await.expect(200).json();
    assert_eq!((&page["rows"][1]["timerKey"], &page["nextAfter"]), (&json!("b"), &Value::Null));
    assert_eq!(broker.get("/api/v1/timers/q?mode=count&prefix=a%2F").await.expect(200).json(), json!({ "count": 3 }));
    assert_eq!(
        broker.get("/api/v1/timers/q?mode=count").await.expect(400).json()["error"],
        "timers_count_prefix_required"
    );
    let gone = broker.try_send(Method::DELETE, "/api/v1/timers/q/a%2F1", None).await.unwrap().expect(200).json();
    assert_eq!((&gone["status"], &gone["txn"]), (&json!("cancelled"), &json!("txn a/1")));
    broker.delete_queue("q").await;
    assert_eq!(broker.get("/api/v1/timers/q").await.expect(200).json()["rows"], json!([]), "they go with their queue");
    let twice = json!({ "operations": [schedule("k", 1), schedule("k", 2)] });
    assert_eq!(broker.post_json("/api/v1/timers", &twice).await.expect(400).json()["error"], "timers_bad_request");
}

/// A transaction sets and cancels timers whole or not at all.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn timers_commit_with_a_transaction_or_not_at_all() {
    let broker = TestBroker::start().await;
    call(&broker, &[schedule("old", 60_000)]).await;
    let timers = json!([{ "op": "cancel", "queue": "q", "timerKey": "old" }, schedule("new", 60_000)]);
    let bogus = json!([{ "type": "ack", "transactionId": "x", "partitionId": "x" }]);
    let body = json!({ "operations": bogus, "timers": timers });
    assert_eq!(broker.post_json("/api/v1/transaction", &body).await.expect(200).json()["success"], false);
    assert_eq!(
        (&peek(&broker, "old").await["found"], &peek(&broker, "new").await["found"]),
        (&json!(true), &json!(false))
    );
    let body = json!({ "operations": [], "timers": timers });
    let done = broker.post_json("/api/v1/transaction", &body).await.expect(200).json();
    let result = &done["results"][1];
    assert_eq!(
        (&result["index"], &result["opIndex"], &result["type"]),
        (&json!(1), &json!(1), &json!("timer")),
        "{done}"
    );
    assert_eq!(
        (&peek(&broker, "old").await["found"], &peek(&broker, "new").await["found"]),
        (&json!(false), &json!(true))
    );
}

/// A message that cannot be stored is tried again, and after the fifth time it is a dead letter.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_message_that_cannot_be_stored_becomes_a_dead_letter() {
    let broker = TestBroker::start().await;
    call(&broker, &[schedule("k", 60_000)]).await;
    // The payload cannot be decompressed.
    broker.db.execute("UPDATE queen.timers SET is_zstd = true").await;
    let due = "UPDATE queen.timers SET fire_at = now()";
    broker.db.execute(due).await;
    eventually(PATIENCE, async || peek(&broker, "k").await["attempts"].as_i64() >= Some(1)).await;
    assert!(peek(&broker, "k").await["lastError"].as_str().unwrap().contains("Unknown frame descriptor"));
    broker.db.execute("UPDATE queen.timers SET attempts = 4, fire_at = now()").await;
    eventually(PATIENCE, async || peek(&broker, "k").await["found"] == false).await;
    let letters = broker.get("/api/v1/dlq?queue=q").await.expect(200).json();
    let letter = &letters["messages"][0];
    assert_eq!(
        (&letter["consumerGroup"], &letter["transactionId"]),
        (&json!("__timer__"), &json!("txn k")),
        "{letters}"
    );
    // This broker has no key.
    broker.configure("q", json!({ "encryptionEnabled": true })).await;
    let refused = json!({ "operations": [schedule("l", 1)] });
    broker.post_json("/api/v1/timers", &refused).await.expect(400);
}

/// A timer that repeats is pending again when its message is stored, and ends when it is cancelled.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_timer_may_come_again_and_again() {
    let broker = TestBroker::start().await;
    let mut timer = schedule("k", 0);
    timer["repeat"] = json!({ "everySeconds": 1 });
    call(&broker, &[timer]).await;
    let mut seen = Vec::new();
    eventually(PATIENCE, async || {
        let popped = broker.pop(&Pop::queue("q").all().wait_ms(2_000).auto_ack()).await;
        seen.extend(popped.messages.into_iter().map(|message| message.transaction_id));
        seen.len() >= 3
    })
    .await;
    assert!(seen.iter().all(|txn| txn.starts_with("txn k@")) && seen.is_sorted(), "{seen:?}");
    assert_eq!(peek(&broker, "k").await["repeat"]["everySeconds"], 1);
    // A day without a broker is one message.
    broker
        .db
        .execute(
            "UPDATE queen.timers SET deliver_at = deliver_at - interval '1 day', fire_at = now() - interval '1 day'",
        )
        .await;
    eventually(PATIENCE, async || peek(&broker, "k").await["deliverAt"].as_str().is_some_and(|at| at > &seen[2][6..]))
        .await;
    let gone = broker.try_send(Method::DELETE, "/api/v1/timers/q/k", None).await.unwrap().expect(200).json();
    assert_eq!(gone["status"], "cancelled");
}

/// Paused, due timers wait and none can be set, but they can be cancelled.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn paused_timers_wait() {
    let broker = TestBroker::start().await;
    let switches = json!({ "timersFire": false, "timersSchedule": false });
    call(&broker, &[schedule("a", 60_000), schedule("b", 60_000)]).await;
    broker.post_json("/api/v1/system/kv-timers", &switches).await.expect(200);
    let refused = broker.post_json("/api/v1/timers", &json!({ "operations": [schedule("c", 1)] })).await.expect(503);
    assert_eq!(
        (refused.headers.contains_key("x-queen-timers-hint"), &refused.json()["error"]),
        (true, &json!("timers_disabled"))
    );
    broker.db.execute("UPDATE queen.timers SET fire_at = now()").await;
    assert!(broker.pop(&Pop::queue("q").all().wait_ms(1_500).auto_ack()).await.is_empty());
    let gone = broker.try_send(Method::DELETE, "/api/v1/timers/q/a", None).await.unwrap().expect(200).json();
    assert_eq!(gone["status"], "cancelled");
    let switches = json!({ "timersFire": true, "timersSchedule": true });
    broker.post_json("/api/v1/system/kv-timers", &switches).await.expect(200);
    assert_eq!(broker.pop(&Pop::queue("q").all().wait_ms(15_000).auto_ack()).await.ids(), ["txn b"]);
}

/// Sealed from when it is set, and open for the consumer; compressed or not.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_queue_that_encrypts_has_no_timer_in_the_clear() {
    let db = Database::migrated().await;
    let process = BrokerProcess::on_with(&db.url, &[("QUEEN_ENCRYPTION_KEY", &"ab".repeat(32))]).await;
    let client = process.client();
    client.configure("q", json!({ "encryptionEnabled": true })).await;
    let mut packed = schedule("z", 600_001);
    packed["payload"] = json!(STANDARD.encode(zstd::encode_all(&b"\"secret too\""[..], 1).unwrap()));
    packed["payloadZstd"] = json!(true);
    call(&client, &[schedule("secret", 600_000), packed]).await;
    for key in ["secret", "z"] {
        let stored = STANDARD.decode(peek(&client, key).await["payload"].as_str().unwrap()).unwrap();
        assert!(!String::from_utf8_lossy(&stored).contains("secret"));
    }
    db.execute("UPDATE queen.timers SET fire_at = fire_at - interval '1 hour'").await;
    let popped = client.pop(&Pop::queue("q").all().batch(2).wait_ms(20_000)).await;
    assert_eq!(popped.messages.iter().map(|message| &message.data).collect::<Vec<_>>(), ["secret", "secret too"]);
}

/// Three times of an hourly timer have passed, the last half an hour ago.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn missed_times_come_once_all_or_not_at_all() {
    let broker = TestBroker::start().await;
    for (missed, last_offset) in [("once", Some(0)), ("all", Some(2)), ("none", None)] {
        let mut timer = schedule(missed, -150 * 60_000);
        (timer["partition"], timer["repeat"]) = (json!(missed), json!({ "everySeconds": 3600, "missed": missed }));
        call(&broker, &[timer]).await;
        eventually(PATIENCE, async || {
            let timer = peek(&broker, missed).await;
            timer["deliverAt"].as_str() > timer["createdAt"].as_str()
        })
        .await;
        assert_eq!(broker.db.last_offset("q", missed).await, last_offset, "{missed}");
    }
}

/// Clients that sort messages by (`createdAt`, `id`) get the order of the partition.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn timers_that_fire_together_stand_by_their_times_and_their_ids() {
    let broker = TestBroker::start().await;
    let timers: Vec<Value> = (0..20).map(|nth| schedule(&format!("{}/{nth}", 9 - nth / 2), -(nth / 2))).collect();
    call(&broker, &timers).await;
    let messages = broker.pop(&Pop::queue("q").all().batch(20).wait_ms(20_000)).await.messages;
    assert_eq!(messages.len(), 20);
    assert!(messages.is_sorted_by_key(|message| message.transaction_id.as_bytes()[4]));
    assert!(messages.is_sorted_by_key(|message| &message.id));
}
