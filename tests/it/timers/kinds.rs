//! A delayed job and a schedule of the same name never replace or cancel each other.

use serde_json::{Value, json};

use super::{call, peek, schedule};
use crate::harness::{PATIENCE, TestBroker, eventually};

const PUSH: &str = r#"SELECT queen.push('q', 'p', '1', options => '{"delayMs": 0, "timerKey": "k"}')"#;
const CANCEL: &str = "SELECT queen.cancel_timer('q', 'k')";

fn timer(kind: &str) -> Value {
    let mut timer = schedule("k", 600_000);
    timer["kind"] = json!(kind);
    timer["repeat"] = json!((kind == "repeating").then(|| json!({ "everySeconds": 600 })));
    timer
}

fn cancel(kind: &str) -> Value {
    json!({ "op": "cancel", "queue": "q", "timerKey": "k", "kind": kind })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_operation_with_a_kind_spares_the_other_kind() {
    let broker = TestBroker::start().await;
    for (own, other, text) in [("repeating", "once", "names a schedule"), ("once", "repeating", "names a delayed job")]
    {
        call(&broker, &[timer(own)]).await;
        assert_eq!(call(&broker, &[timer(own)]).await[0]["status"], "rescheduled");
        let before = peek(&broker, "k").await;
        for operation in [timer(other), cancel(other)] {
            let reply = broker.post_json("/api/v1/timers", &json!([operation])).await.expect(400);
            assert!(reply.text.contains(text), "{}", reply.text);
            let body = json!({ "operations": [], "timers": [operation] });
            let reply = broker.post_json("/api/v1/transaction", &body).await;
            assert!(reply.json()["success"] == false && reply.text.contains(text), "{}", reply.text);
        }
        assert_eq!(peek(&broker, "k").await, before);
        assert_eq!(call(&broker, &[cancel(own)]).await[0]["status"], "cancelled");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sql_spares_a_schedule_even_if_that_is_created_before_the_commit() {
    let broker = TestBroker::start().await;
    for sql in [CANCEL, PUSH] {
        let mut open = broker.db.pool.begin().await.unwrap();
        sqlx::query(sql).execute(&mut *open).await.unwrap();
        call(&broker, &[timer("repeating")]).await;
        let before = peek(&broker, "k").await;
        open.commit().await.unwrap();
        eventually(PATIENCE, async || broker.db.row_counts().await["staged_timers"] == 0).await;

        let error = sqlx::query(sql).execute(&broker.db.pool).await.unwrap_err();
        assert!(error.to_string().contains("names a schedule"), "{error}");
        assert_eq!(peek(&broker, "k").await, before);
        call(&broker, &[cancel("repeating")]).await;
    }
    eventually(PATIENCE, async || broker.db.last_offset("q", "p").await == Some(0)).await;
}
