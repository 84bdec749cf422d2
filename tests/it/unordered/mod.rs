//! Job queues: `ordered: false`, batches that fit their lease, the limits and pauses of groups, the limits per partition, and
//! jobs that wait for earlier ones.

mod acks;
pub mod copies;
mod delivery;
mod endings;
mod failures;
mod features;
mod hidden;
mod history;
mod limits;
mod own_options;
mod pacing;
mod partition_limits;
mod reports;
mod waiting;

use serde_json::{Value, json};

use crate::harness::{Client, Message, PATIENCE, Pop, Road, TestBroker, numbered};

const GROUP: &str = "workers";
/// A rate whose second message no test can wait for.
const SLOW_RATE: f64 = 0.001;

/// Starts a broker with the unordered queue `jobs`, which holds the messages `m0`, `m1` and so on.
async fn jobs(count: usize, options: Value) -> TestBroker {
    jobs_on(Road::Fused, count, options).await
}

async fn jobs_on(road: Road, count: usize, mut options: Value) -> TestBroker {
    let broker = TestBroker::on(road).await;
    options["ordered"] = false.into();
    broker.configure("jobs", options).await;
    if count > 0 {
        broker.push_ids("jobs", "Default", numbered("m", 0..count)).await;
    }
    broker
}

fn any() -> Pop {
    Pop::queue("jobs").group(GROUP).all()
}

fn take(batch: i64) -> Pop {
    any().batch(batch)
}

/// An item of a push.
pub fn job(queue: &str, partition: &str, id: &str) -> Value {
    json!({ "queue": queue, "partition": partition, "transactionId": id, "payload": id })
}

/// An item that waits for the earlier messages of its partition.
pub fn follow_up(queue: &str, partition: &str, id: &str) -> Value {
    let mut item = job(queue, partition, id);
    item["headers"] = json!({ "queen-wait": "earlier" });
    item
}

/// Waits for these messages, in any order, and checks that a further pop gets none. Returns them in the order of `ids`.
async fn receive_only(client: &Client, pop: &Pop, ids: &[&str]) -> Vec<Message> {
    let (poll, mut messages) = (pop.clone().wait_ms(PATIENCE.as_millis() as i64), Vec::new());
    while messages.len() < ids.len() {
        let popped = client.pop(&poll).await;
        if popped.is_empty() {
            break;
        }
        messages.extend(popped.messages);
    }
    messages.extend(client.pop(pop).await.messages);
    messages.sort_by_key(|message| ids.iter().position(|id| *id == message.transaction_id));
    let received: Vec<&str> = messages.iter().map(|message| message.transaction_id.as_str()).collect();
    assert_eq!(received, ids, "{}", pop.target());
    messages
}

/// Acknowledges these messages, and leaves the rest of their leases alone.
async fn settle(client: &Client, messages: &[Message], status: &str) {
    for message in messages {
        let mut item = message.item(status);
        item["keepLease"] = true.into();
        let result = client.ack_one(&message.consumer_group, item).await;
        assert!(result.success && !result.noop, "{result:?}");
    }
}

async fn complete(client: &Client, items: Vec<Value>) {
    let results = client.ack(GROUP, items).await;
    assert!(results.iter().all(|result| result.success && !result.noop), "{results:?}");
}

async fn merge(client: &Client, options: Value) -> crate::harness::Reply {
    client.configure_reply(&json!({ "queue": "jobs", "mode": "merge", "options": options })).await
}

async fn unfinished(broker: &TestBroker) -> i64 {
    sqlx::query_scalar("SELECT count(*) FROM queen.deliveries").fetch_one(&broker.db.pool).await.unwrap()
}

/// Ends all leases and retry delays.
async fn expire(broker: &TestBroker) {
    broker.db.execute("UPDATE queen.deliveries SET due_at = now()").await;
    broker.db.execute("UPDATE queen.log_consumers SET next_due = '-infinity' WHERE handed_out IS NOT NULL").await;
    broker.recheck_deadlines();
}
