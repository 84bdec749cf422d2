//! Partitions that wait for a lease, a retry, a delay, a limit or an earlier job. The broker trusts their deadlines, so every
//! early end must be reported, and every deadline must be right.

mod agreement;
mod costs;
mod deadlines;
mod events;
mod lost_acks;

use serde_json::{Value, json};

use crate::harness::{Client, Message, Pop};

/// No test can wait for the end of a lease or delay of this length.
const HOUR_SECONDS: i64 = 3600;

fn pop(queue: &str) -> Pop {
    Pop::queue(queue).group("g").all().batch(1).lease(HOUR_SECONDS)
}

fn nack(message: &Message, delay_ms: i64) -> Value {
    let mut item = message.item("failed");
    item["delayMs"] = delay_ms.into();
    item
}

async fn postpone(client: &Client, messages: &[Message]) {
    let items = messages.iter().map(|message| nack(message, HOUR_SECONDS * 1000)).collect();
    assert!(client.ack("g", items).await.iter().all(|result| result.success));
}

async fn merge(client: &Client, queue: &str, options: Value) {
    client.configure_reply(&json!({ "queue": queue, "mode": "merge", "options": options })).await.expect(200);
}
