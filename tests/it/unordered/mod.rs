//! Job queues: `ordered: false`, batches that fit their lease, and the limits and pauses of groups.

mod acks;
mod delivery;
mod failures;
mod features;
mod history;
mod limits;
mod pacing;
mod removed_options;
mod reports;

use serde_json::{Value, json};

use crate::harness::{Client, Pop, Road, TestBroker, numbered};

const GROUP: &str = "workers";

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

/// Ends all leases and retry delays. Configuring the queue makes the broker look at it again.
async fn expire(broker: &TestBroker) {
    broker.db.execute("UPDATE queen.deliveries SET due_at = now()").await;
    broker.db.execute("UPDATE queen.log_consumers SET next_due = '-infinity' WHERE handed_out IS NOT NULL").await;
    merge(broker, json!({})).await.expect(200);
}
