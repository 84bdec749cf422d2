//! Checks that a timer and its imported copy are independent, in an order of events that a random history rarely
//! reaches.

use serde_json::json;

use super::state::{State, apply, expect_tick};
use super::{Deployment, Stall};
use crate::harness::{PATIENCE, comes_true, eventually};

/// Copies the queue of `state` with a pending timer. The brokers read both timers as due, and the original is replaced before they can
/// fire it. A broker that mistakes the copy for the original then fires the original twice.
pub async fn check(deployment: &Deployment, state: &State) {
    let (db, client) = (deployment.db(), &deployment.clients()[0]);
    let (original, copy) = (state.name.as_str(), format!("{}-copy", state.name));
    let schedule = |delay_ms: i64| {
        json!({ "op": "schedule", "queue": original, "partition": "reminders", "timerKey": "reminder", "txn": "reminder",
                "payload": "MQ==", "delayMs": delay_ms })
    };
    // This creates the partition, so that it can be locked.
    client.push_ids(original, "reminders", ["first"]).await;
    apply(client, "timers", schedule(3_600_000)).await;
    deployment.export_and_import(original, &copy).await;

    let stall = Stall::begin(db, "SELECT FROM queen.log_partitions WHERE name = 'reminders' FOR UPDATE").await;
    // The original is due first, so that a broker which reads one timer at a time does not fire the copy too early.
    let make_due = "UPDATE queen.timers SET deliver_at = now(), fire_at = now() - (queue = $1)::int * interval '1 ms'
                     WHERE txn = 'reminder'";
    assert_eq!(sqlx::query(make_due).bind(original).execute(&db.pool).await.unwrap().rows_affected(), 2);
    let brokers = deployment.clients().len() as i64;
    comes_true(PATIENCE, async || db.lock_waits("%").await >= brokers).await;
    apply(client, "timers", schedule(0)).await;
    stall.end().await;

    let have_fired = "SELECT NOT EXISTS (SELECT FROM queen.timers WHERE txn = 'reminder')";
    eventually(3 * PATIENCE, async || sqlx::query_scalar(have_fired).fetch_one(&db.pool).await.unwrap()).await;
    for queue in [original, copy.as_str()] {
        // The pushed message has offset 0.
        assert_eq!(db.last_offset(queue, "reminders").await, Some(1), "how often the copied timer fired in {queue}");
    }
    expect_tick(client, &copy, "an import").await;
    client.delete_queue(&copy).await;
}
