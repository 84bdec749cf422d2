//! Under autopilot, smaller batches do not renew the retries of a message that fails behind unacknowledged ones.

use serde_json::json;

use super::GROUP;
use crate::harness::{PATIENCE, Pop, TestBroker, eventually, numbered};

/// The consumer acknowledges only the last message of a batch, or nacks the first one that fails.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_failing_message_runs_once_more_than_the_retry_limit() {
    const FAILING: [&str; 3] = ["m30", "m31", "m70"];
    for (retry_limit, from_sql) in [(0, false), (1, false), (3, false), (3, true)] {
        let broker = TestBroker::start().await;
        broker.configure("q", json!({ "retryLimit": retry_limit })).await;
        broker.push_ids("q", "p", numbered("m", 0..100)).await;
        let mut runs = Vec::new();
        while broker.db.find_cursor("q", "p", GROUP).await.is_none_or(|cursor| cursor.committed < 99) {
            let pop = Pop::queue("q").group(GROUP).all().set("autopilot", true).wait_ms(30_000);
            let messages = broker.pop(&pop).await.messages;
            let failed = messages.iter().find(|message| FAILING.contains(&&*message.transaction_id));
            let (message, status) = failed.map_or((messages.last().unwrap(), "completed"), |one| (one, "failed"));
            runs.extend(failed.map(|one| one.transaction_id.clone()));
            if from_sql {
                let ack = sqlx::query("SELECT queen.ack($1, $2, $3)").bind(&message.lease_id);
                ack.bind(&message.transaction_id).bind(status).execute(&broker.db.pool).await.unwrap();
            } else {
                assert!(broker.ack_one(GROUP, message.item(status)).await.success);
            }
        }
        let expected: Vec<_> = FAILING.iter().flat_map(|id| vec![*id; retry_limit + 1]).collect();
        assert_eq!(runs, expected, "retryLimit {retry_limit}, from SQL: {from_sql}");
        eventually(PATIENCE, async || broker.db.dead_letters().await.len() == FAILING.len()).await;
    }
}

/// The export format has no negative `expiredLeaseEnds`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_export_has_no_mark_of_a_later_failure() {
    let broker = TestBroker::start().await;
    broker.push_ids("q", "p", numbered("m", 0..10)).await;
    let pop = Pop::queue("q").group(GROUP).all().set("autopilot", true).wait_ms(30_000);
    let messages = broker.pop(&pop).await.messages;
    assert!(broker.ack_one(GROUP, messages[7].item("failed")).await.success);
    broker.pop(&pop).await;
    let file = broker.get("/api/v1/export?queue=q").await.expect(200).text;
    assert!(file.contains(r#""expiredLeaseEnds":null"#), "{file}");
}
