//! Within a partition, sorting by (`createdAt` in milliseconds, `id`) gives offset order, whoever wrote the messages.

use std::collections::BTreeSet;

use futures_util::future::join_all;
use serde_json::{Value, json};

use crate::harness::{Client, Cut, Database, Message, PATIENCE, Pop, Road, TestBroker, eventually};

/// An id of the year 2100, whose counter is about to carry into the timestamp.
const FUTURE_ID: &str = "03bb2cc3-d800-7ffe-8000-000000000000";

fn item() -> Value {
    json!({ "queue": "q", "partition": "p", "payload": 1 })
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_else(|| panic!("{value} is not a string")).to_owned()
}

/// Pushes two messages without a transaction id, and returns their ids.
async fn push(client: &Client) -> Vec<String> {
    let results = client.push(json!([item(), item()])).await;
    assert!(results.iter().all(|result| result.transaction_id == result.message_id), "{results:?}");
    results.into_iter().map(|result| result.message_id).collect()
}

/// The same in a transaction, with a message for another partition between them.
async fn transact(client: &Client) -> Vec<String> {
    let items = json!([item(), { "queue": "q", "partition": "other", "payload": 1 }, item()]);
    let body = json!({ "operations": [{ "type": "push", "items": items }] });
    let results = client.post_json("/api/v1/transaction", &body).await.expect(200).json()["results"].take();
    assert_eq!(results[0]["transactionId"], results[0]["messageId"]);
    vec![text(&results[0]["messageId"]), text(&results[2]["messageId"])]
}

/// Schedules a timer that was due some time ago, so that its id is old.
async fn overdue_timer(client: &Client, seconds: i64) -> String {
    let timer = json!({ "op": "schedule", "queue": "q", "partition": "p", "timerKey": seconds.to_string(),
                        "txn": format!("t{seconds}"), "delayMs": -1000 * seconds, "payload": "MQ==" });
    text(&client.post_json("/api/v1/timers", &json!([timer])).await.expect(200).json()["results"][0]["messageId"])
}

async fn maintenance(client: &Client, on: bool) {
    client.post_json("/api/v1/system/maintenance", &json!({ "enabled": on })).await.expect(200);
}

/// Reads the partition once it holds `count` messages, and checks their order.
async fn sorted_messages(client: &Client, db: &Database, count: usize) -> Vec<Message> {
    eventually(PATIENCE, async || db.last_offset("q", "p").await == Some(count as i64 - 1)).await;
    let group = uuid::Uuid::new_v4().to_string();
    let messages = client.pop(&Pop::partition("q", "p").group(&group).all().batch(10_000)).await.messages;
    assert_eq!(messages.len(), count);
    let keys: Vec<(&str, &str)> = messages.iter().map(|message| (&message.created_at[..23], &*message.id)).collect();
    assert_eq!(keys.windows(2).find(|pair| pair[0] >= pair[1]), None);
    messages
}

/// Commit times never go back, so all later messages of the partition compete for one millisecond.
async fn freeze_time(db: &Database) {
    db.execute("UPDATE queen.log_partitions SET last_write_at = now() + interval '1 hour'").await;
}

/// The partition's last message seems to come from a broker whose clock is far ahead.
async fn raise_last_id(db: &Database) {
    freeze_time(db).await;
    sqlx::query("UPDATE queen.log_partitions SET last_id = $1::uuid").bind(FUTURE_ID).execute(&db.pool).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_pushes_and_transactions_on_two_brokers_are_in_order() {
    let first = TestBroker::start().await;
    let second = first.another().await;
    let clients: [&Client; 2] = [&first, &second];
    let mut returned = BTreeSet::from_iter(push(&first).await);
    freeze_time(&first.db).await;
    let producer = async |nth: usize| {
        let mut ids = Vec::new();
        for _ in 0..10 {
            ids.extend(if nth < 4 { push(clients[nth % 2]).await } else { transact(clients[nth % 2]).await });
        }
        ids
    };
    returned.extend(join_all((0..8).map(producer)).await.into_iter().flatten());
    let messages = sorted_messages(&second, &first.db, 162).await;
    assert!(messages.iter().all(|message| message.transaction_id == message.id));
    assert_eq!(messages.into_iter().map(|message| message.id).collect::<BTreeSet<_>>(), returned);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replaced_id_is_the_one_that_is_returned_and_deduplicated() {
    let broker = TestBroker::start().await;
    broker.push_ids("q", "p", ["dead"]).await;
    let popped = broker.pop(&Pop::partition("q", "p").group("g").all()).await;
    broker.ack_one("g", popped.messages[0].item("dlq")).await;
    let letter = text(&broker.get("/api/v1/dlq").await.expect(200).json()["messages"][0]["id"]);
    raise_last_id(&broker.db).await;

    let mut returned = [push(&broker).await, transact(&broker).await].concat();
    let replayed = broker
        .post_json(&format!("/api/v1/dlq/{letter}/replay"), &json!({ "onlyFailedGroup": false }))
        .await
        .expect(200)
        .json();
    returned.push(text(&replayed["replayedAs"]["message_id"]));

    let messages = sorted_messages(&broker, &broker.db, 6).await.split_off(1);
    assert_eq!(messages.iter().map(|message| message.id.clone()).collect::<Vec<_>>(), returned);
    assert!(returned[0].as_str() > FUTURE_ID, "{returned:?}");
    assert!(messages.iter().all(|message| message.created_at == messages[0].created_at), "time does not move ahead");
    let again = json!([{ "queue": "q", "partition": "p", "transactionId": returned[0], "payload": 2 }]);
    assert_eq!(broker.push(again).await[0].status, "duplicate");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replaced_id_is_found_after_a_commit_whose_response_was_lost() {
    // Without guarded writes, or the cut would hit a statement whose guard fails.
    let (broker, proxy) = TestBroker::behind_a_proxy(Road::ResolutionOnly).await;
    broker.configure("q", json!({ "dedupWindowSeconds": 0 })).await;
    push(&broker).await;
    raise_last_id(&broker.db).await;
    proxy.arm_behind(Cut::After, b"\x011", b"COMMIT");
    let returned = push(&broker).await;
    assert!(!proxy.is_armed());
    let messages = sorted_messages(&broker, &broker.db, 4).await.split_off(2);
    assert_eq!(messages.into_iter().map(|message| message.id).collect::<Vec<_>>(), returned);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn timers_sql_pushes_and_spooled_messages_keep_their_ids_and_get_later_times() {
    let broker = TestBroker::start().await;
    push(&broker).await;
    freeze_time(&broker.db).await;
    let mut application = broker.db.pool.begin().await.unwrap();
    sqlx::query("SELECT queen.push('q', 'p', '1')").execute(&mut *application).await.unwrap();
    maintenance(&broker, true).await;
    let mut returned: Vec<String> = join_all((0..20).map(|_| push(&broker))).await.concat();
    // Transactions are not spooled, and timers fire under maintenance. This one overtakes the spool with a newer id.
    returned.push(overdue_timer(&broker, 0).await);
    sorted_messages(&broker, &broker.db, 3).await;
    maintenance(&broker, false).await;
    let spooled = sorted_messages(&broker, &broker.db, 43).await.split_off(3);
    assert!(spooled.iter().all(|message| message.created_at == spooled[0].created_at), "the spool is in id order");
    application.commit().await.unwrap();
    sorted_messages(&broker, &broker.db, 44).await;
    returned.push(overdue_timer(&broker, 60).await);
    let stored = sorted_messages(&broker, &broker.db, 45).await;
    assert!(returned.iter().all(|id| stored.iter().any(|message| message.id == *id)));
}
