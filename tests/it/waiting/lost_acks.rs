//! The broker's connection breaks just as it has read an ack from SQL.

use serde_json::json;

use super::pop;
use crate::harness::{Cut, PATIENCE, Road, TestBroker, eventually};

/// The message of PostgreSQL's protocol that runs a prepared statement.
const EXECUTE: &[u8] = b"E\0\0\0\x09";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_partition_continues() {
    let cases = [
        (json!({}), 1, "completed"),
        (json!({ "ordered": false, "maxConcurrencyPerPartition": 1 }), 1, "completed"),
        // A nack returns the rest of the batch.
        (json!({ "ordered": false }), 2, "dlq"),
    ];
    for (options, batch, status) in cases {
        // The proxy sees a statement's text only once per connection.
        let (broker, proxy) = TestBroker::behind_a_proxy(Road::Fused).await;
        broker.configure("q", options.clone()).await;
        broker.push_ids("q", "p", ["first", "next"]).await;
        let lease = broker.pop(&pop("q").batch(batch)).await.lease_id;
        assert!(broker.pop(&pop("q")).await.is_empty());
        proxy.arm_behind(Cut::After, b"DELETE FROM queen.staged_acks", EXECUTE);
        let ack = sqlx::query("SELECT queen.ack($1, 'first', $2)").bind(&lease).bind(status);
        ack.execute(&broker.db.pool).await.unwrap();
        eventually(PATIENCE, async || !proxy.is_armed()).await;
        let popped = broker.pop(&pop("q").wait_ms(PATIENCE.as_millis() as i64)).await;
        assert_eq!(popped.ids(), ["next"], "{options}");
        assert_eq!(popped.messages[0].delivery_attempt, 1, "{options}");
    }
}
