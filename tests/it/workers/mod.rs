//! The protocol extensions that Regent's own workers use, on both kinds of queue.

mod ack_hints;
mod attempts;
mod batch_acks;
mod exact_acks;
mod fallbacks;
mod held_jobs;
mod new_groups;
mod offsets;
mod slow_batches;
mod small_pops;

use serde_json::{Value, json};

use crate::harness::{Message, Pop, TestBroker, numbered};

const GROUP: &str = "workers";

/// Starts a broker whose queue `jobs` holds the messages `m0`, `m1` and so on.
async fn jobs(ordered: bool, count: usize, mut options: Value) -> TestBroker {
    let broker = TestBroker::start().await;
    options["ordered"] = ordered.into();
    broker.configure("jobs", options).await;
    broker.push_ids("jobs", "p", numbered("m", 0..count)).await;
    broker
}

fn pop() -> Pop {
    Pop::partition("jobs", "p").group(GROUP).all().set("details", true)
}

fn nack(message: &Message, status: &str, started: bool) -> Value {
    let mut item = message.item(status);
    (item["started"], item["keepLease"]) = (started.into(), true.into());
    item
}

async fn settle(broker: &TestBroker, in_transaction: bool, mut items: Vec<Value>) {
    if in_transaction {
        items.iter_mut().for_each(|item| (item["type"], item["consumerGroup"]) = ("ack".into(), GROUP.into()));
        let reply = broker.post_json("/api/v1/transaction", &json!({ "operations": items })).await;
        assert_eq!(reply.json()["success"], true, "{}", reply.text);
    } else {
        let results = broker.ack(GROUP, items).await;
        assert!(results.iter().all(|result| result.success && result.code.is_none()), "{results:?}");
    }
}

/// Ends all leases and retry delays.
async fn expire(broker: &TestBroker) {
    broker.db.expire_leases().await;
    broker.db.execute("UPDATE queen.deliveries SET due_at = now()").await;
    broker.db.execute("UPDATE queen.log_consumers SET not_before = NULL").await;
    broker.db.execute("UPDATE queen.log_consumers SET next_due = '-infinity' WHERE handed_out IS NOT NULL").await;
}
