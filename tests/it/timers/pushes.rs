//! `delayMs` and `deliverAt` on a push and in a transaction.

use chrono::{TimeDelta, Utc};
use serde_json::{Value, json};

use super::schedule;
use crate::harness::{Broker, BrokerProcess, Database, PATIENCE, Pop, TestBroker, eventually};

fn item(id: &str, field: &str, value: Value) -> Value {
    json!({ "queue": "q", "transactionId": id, "payload": id, field: value })
}

fn delayed(id: &str) -> Value {
    item(id, "delayMs", json!(600_000))
}

fn transaction(items: Value) -> Value {
    json!({ "operations": [{ "type": "push", "items": items }] })
}

fn all() -> Pop {
    Pop::partition("q", "Default").group("g").all().batch(1000).auto_ack()
}

async fn fire_all(db: &Database) {
    db.execute("UPDATE queen.timers SET fire_at = fire_at - interval '1 year'").await;
    eventually(PATIENCE, async || db.row_counts().await["timers"] == 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn delayed_items_join_their_partition_when_due_in_order_and_without_duplicates() {
    let broker = TestBroker::start().await;
    let at = json!((Utc::now() + TimeDelta::hours(1)).to_rfc3339());
    let ids: Vec<String> = (0..600).map(|n| format!("m{n}")).collect();
    let mut items = vec![delayed("now"), item("now", "delayMs", Value::Null)];
    items.extend(ids[300..].iter().map(|id| item(id, "deliverAt", at.clone())));
    items.extend(ids[..300].iter().map(|id| delayed(id)).chain([delayed("m0")]));
    let results = broker.push(json!(items)).await;
    assert_eq!(results.len(), items.len());
    assert_eq!((results[0].status.as_str(), results[0].offset), ("duplicate", Some(0)));
    for (index, result) in results.iter().enumerate().skip(1) {
        assert_eq!((result.status.as_str(), result.offset), ("queued", (index == 1).then_some(0)));
    }
    assert_eq!(broker.pop(&all()).await.ids(), ["now"]);
    fire_all(&broker.db).await;
    assert_eq!(broker.pop(&all()).await.ids(), ids);

    for past in ["2020-02-03T04:05:06.5Z", "2020-02-03t04:05z", "2020-02-03 04:05:06+02", "2020-02-03T04:05-0530"] {
        broker.push(json!([item(past, "deliverAt", json!(past))])).await;
        assert_eq!(broker.pop(&all().wait_ms(20_000)).await.ids(), [past]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_delayed_item_is_encrypted_while_it_waits_and_keeps_its_ids_and_headers() {
    let (db, key) = (Database::migrated().await, "0123456789abcdef".repeat(4));
    let broker =
        Broker::from_environment([("DATABASE_URL", db.url.as_str()), ("QUEEN_ENCRYPTION_KEY", &key)]).await.unwrap();
    broker.configure("q", json!({ "encryptionEnabled": true })).await;
    let secret = json!({ "queue": "q", "payload": "top secret", "headers": { "a": "b" }, "delayMs": 600_000 });
    let pushed = broker.push(json!([secret])).await.remove(0);
    let stored = sqlx::query_scalar::<_, String>("SELECT encode(payload, 'escape') FROM queen.timers");
    assert!(!stored.fetch_one(&db.pool).await.unwrap().contains("top secret"));
    fire_all(&db).await;
    let message = broker.pop_reply(&all()).await.expect(200).json()["messages"][0].take();
    assert_eq!((&message["data"], &message["headers"]), (&secret["payload"], &secret["headers"]));
    assert_eq!(json!([message["id"], message["transactionId"]]), json!([pushed.message_id, pushed.transaction_id]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_delayed_push_commits_or_rolls_back_with_its_transaction() {
    let broker = TestBroker::start().await;
    let mut body = transaction(json!([delayed("later"), item("now", "delayMs", Value::Null)]));
    body["timers"] = json!([schedule("k", 700_000)]);
    let results = broker.post_json("/api/v1/transaction", &body).await.expect(200).json()["results"].take();
    assert_eq!(
        json!([results[0]["type"], results[0]["transactionId"], results[1]["transactionId"], results[2]["opIndex"]]),
        json!(["push", "later", "now", 0])
    );
    let duplicate = transaction(json!([delayed("rolled back"), item("now", "delayMs", Value::Null)]));
    assert_eq!(broker.post_json("/api/v1/transaction", &duplicate).await.json()["success"], false);
    assert_eq!(broker.pop(&all()).await.ids(), ["now"]);
    fire_all(&broker.db).await;
    assert_eq!(broker.pop(&all()).await.ids(), ["later", "txn k"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_delays_and_the_limits_of_timers_are_reported() {
    let broker = TestBroker::start().await;
    let with = |field: &str, value: Value| json!({ "queue": "q", "payload": 1, "delayMs": 1, field: value });
    for (bad, cause, in_transaction) in [
        (with("delayMs", json!(-1)), "delayMs must be", 400),
        (with("delayMs", json!("1")), "delayMs must be", 400),
        (with("delayMs", json!(1e300)), "delayMs may be at most", 200),
        (with("deliverAt", json!("2020-01-01T00:00Z")), "delayMs and deliverAt", 400),
        (with("payload", json!("x".repeat(1 << 20))), "payload may be at most", 200),
        (item("a", "deliverAt", json!("2020-01-01T00:00:00")), "deliverAt must be", 400),
        (item("a", "deliverAt", json!(1)), "deliverAt must be", 400),
        (item("a", "deliverAt", json!("9999-01-01T00:00Z")), "deliverAt may be at most", 200),
    ] {
        let items = json!([delayed("good"), bad]);
        let pushed = broker.post_json("/api/v1/push", &json!({ "items": items })).await.expect(400);
        let committed = broker.post_json("/api/v1/transaction", &transaction(items)).await.expect(in_transaction);
        for text in [pushed.text, committed.text] {
            assert!(text.contains(&format!("items[1].{cause}")), "{text}");
        }
    }
    broker.post_json("/api/v1/transaction", &transaction(json!(vec![delayed("a"); 257]))).await.expect(400);
    broker.post_json("/api/v1/system/kv-timers", &json!({ "timersSchedule": false })).await.expect(200);
    let results = broker.push(json!([delayed("later"), item("now", "delayMs", Value::Null)])).await;
    assert_eq!((results[0].status.as_str(), results[1].status.as_str()), ("failed", "queued"));
    assert!(results[0].error.as_ref().unwrap().contains("paused"));
    assert_eq!(broker.db.row_counts().await["timers"], 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_delayed_duplicate_is_reported_to_its_producer_or_else_counted_and_logged() {
    let db = Database::migrated().await;
    let process = BrokerProcess::on(&db.url).await;
    let broker = process.client();
    let original = broker.push_ids("q", "Default", ["other", "known"]).await.remove(1);
    let (soon, after_window) = (json!((Utc::now() + TimeDelta::minutes(5)).to_rfc3339()), json!(7_200_000));
    let items = [
        delayed("known"),
        delayed("overtaken"),
        item("known", "deliverAt", soon),
        item("known", "delayMs", after_window),
    ];
    let results = broker.push(json!(items)).await;
    let statuses: Vec<&str> = results.iter().map(|result| result.status.as_str()).collect();
    assert_eq!(statuses, ["duplicate", "queued", "duplicate", "queued"]);
    assert_eq!((&results[0].message_id, results[0].offset), (&original.message_id, Some(1)));
    let body = transaction(json!([delayed("known"), item("overtaken", "delayMs", Value::Null)]));
    assert_eq!(broker.post_json("/api/v1/transaction", &body).await.json()["results"][0]["duplicate"], true);
    assert_eq!(db.row_counts().await["timers"], 2);

    fire_all(&db).await;
    eventually(PATIENCE, async || process.log().contains("overtaken")).await;
    assert_eq!(broker.metric(r#"regent_timers_total{result="duplicate"}"#).await, 1.0);
    assert_eq!(broker.pop(&all()).await.ids(), ["other", "known", "overtaken", "known"]);
}
