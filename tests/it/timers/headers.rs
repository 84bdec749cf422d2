//! Headers of timers reach their messages and their dead letters.

use serde_json::{Value, json};

use super::{call, peek, schedule};
use crate::harness::{PATIENCE, Pop, TestBroker, eventually};

fn with_headers(key: &str, delay_ms: i64, headers: Value) -> Value {
    let mut timer = schedule(key, delay_ms);
    timer["headers"] = headers;
    timer
}

async fn next_headers(broker: &TestBroker) -> Value {
    let popped = broker.pop_reply(&Pop::queue("q").all().batch(1).auto_ack().wait_ms(20_000)).await;
    popped.expect(200).json()["messages"][0]["headers"].clone()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn headers_come_with_every_message_of_a_timer_and_with_its_dead_letter() {
    let broker = TestBroker::start().await;
    let (db, headers) = (&broker.db, json!({ "type": "é \"1\"", "empty": "" }));
    let mut repeating = with_headers("k", 0, headers.clone());
    repeating["repeat"] = json!({ "everySeconds": 3600 });
    call(&broker, &[repeating]).await;
    assert_eq!(next_headers(&broker).await, headers);
    db.execute("UPDATE queen.timers SET fire_at = now()").await;
    assert_eq!(next_headers(&broker).await, headers);
    assert_eq!(peek(&broker, "k").await["headers"], headers);
    assert_eq!(broker.get("/api/v1/timers/q").await.expect(200).json()["rows"][0]["headers"], headers);
    call(&broker, &[schedule("k", 600_000)]).await;
    assert_eq!(peek(&broker, "k").await.get("headers"), None);

    let transaction = json!({ "operations": [], "timers": [with_headers("k", 0, json!({ "from": "transaction" }))] });
    broker.post_json("/api/v1/transaction", &transaction).await.expect(200);
    assert_eq!(next_headers(&broker).await, json!({ "from": "transaction" }));
    for options in [json!({ "headers": headers }), json!({ "headers": headers, "delayMs": 1 })] {
        let push = sqlx::query("SELECT queen.push('q', NULL, '1', options => $1::jsonb)").bind(options.to_string());
        push.execute(&db.pool).await.unwrap();
        assert_eq!(next_headers(&broker).await, headers, "{options}");
    }

    for bad in [json!("a"), json!({ "a b": "" }), json!({ "a": 1 }), json!({ "queen-a": "" })] {
        let body = json!([schedule("other", 600_000), with_headers("k", 600_000, bad)]);
        let refused = broker.post_json("/api/v1/timers", &body).await.expect(400);
        assert!(refused.text.contains("operations[1]: headers"), "{}", refused.text);
    }
    assert_eq!(db.row_counts().await["timers"], 0);

    call(&broker, &[with_headers("k", 600_000, headers.clone())]).await;
    // The payload cannot be decompressed, so the message cannot be stored.
    db.execute("UPDATE queen.timers SET is_zstd = true").await;
    db.execute("UPDATE queen.timers SET attempts = 4, fire_at = now()").await;
    eventually(PATIENCE, async || peek(&broker, "k").await["found"] == false).await;
    assert_eq!(broker.get("/api/v1/dlq?queue=q").await.expect(200).json()["messages"][0]["headers"], headers);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_headers_end_a_page_of_timers_early() {
    let broker = TestBroker::start().await;
    // Each control character takes six bytes of JSON, so the headers of 22 timers exceed 1 MiB.
    let headers = json!({ "a": "\u{1}".repeat(8000) });
    let timers: Vec<Value> = (10..40).map(|nth| with_headers(&format!("k{nth}"), 600_000, headers.clone())).collect();
    call(&broker, &timers).await;
    for (after, rows, next) in [("", 22, json!("k31")), ("k17", 22, Value::Null), ("k31", 8, Value::Null)] {
        let page = broker.get(&format!("/api/v1/timers/q?after={after}")).await.expect(200).json();
        assert_eq!((page["rows"].as_array().unwrap().len(), &page["nextAfter"]), (rows, &next), "after {after}");
    }
}
