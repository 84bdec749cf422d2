//! A repeated request changes nothing, although two real changes may share a transaction id.

use serde_json::{Value, json};

use super::{call, peek, schedule};
use crate::harness::{Client, PATIENCE, TestBroker, eventually};

fn with_id(mut timer: Value) -> Value {
    timer["requestId"] = json!(uuid::Uuid::now_v7());
    timer
}

async fn status(client: &Client, operation: &Value) -> Value {
    call(client, std::slice::from_ref(operation)).await[0]["status"].clone()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repeated_request_neither_fires_again_nor_undoes_a_later_change() {
    let a = TestBroker::start().await;
    let b = a.another().await;
    let first = with_id(schedule("k", 0));
    let (one, other) = tokio::join!(status(&a, &first), status(&b, &first));
    assert!([&one, &other] == ["scheduled", "repeated"] || [&other, &one] == ["scheduled", "repeated"]);
    eventually(PATIENCE, async || a.db.last_offset("q", "Default").await == Some(0)).await;
    assert_eq!(status(&b, &first).await, "repeated");

    assert_eq!(status(&a, &with_id(schedule("k", 600_000))).await, "scheduled");
    let later = peek(&a, "k").await;
    assert_eq!(status(&b, &first).await, "repeated");
    assert_eq!(peek(&a, "k").await, later);

    let mut other_timer = first.clone();
    other_timer["timerKey"] = json!("other");
    assert_eq!(status(&a, &other_timer).await, "scheduled");

    let store = a.db.store().await;
    assert_eq!(store.purge_timer_requests(10).await.unwrap(), 0);
    a.db.execute("UPDATE queen.timer_requests SET accepted_at = accepted_at - interval '11 minutes'").await;
    store.purge_timer_requests(10).await.unwrap();
    eventually(PATIENCE, async || a.db.row_counts().await["timer_requests"] == 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn successive_keyed_jobs_from_sql_may_share_an_id() {
    let broker = TestBroker::start().await;
    for offset in 0..2 {
        broker.db.execute(r#"SELECT queen.push('q', 'p', '1', 'same', '{"delayMs": 0, "timerKey": "k"}')"#).await;
        eventually(PATIENCE, async || broker.db.last_offset("q", "p").await == Some(offset)).await;
    }
}
