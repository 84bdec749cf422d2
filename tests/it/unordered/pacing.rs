//! Batches whose size the broker chooses fit their lease.

use serde_json::json;

use super::{GROUP, any, complete, jobs, take};
use crate::harness::{PATIENCE, TestBroker, eventually, numbered};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fast_group_grows_from_one_message_to_full_batches() {
    let broker = jobs(2000, json!({})).await;
    let mut sizes = Vec::new();
    while sizes.last() != Some(&100) {
        let popped = broker.pop(&any().set("autopilot", true)).await;
        assert!(!popped.is_empty(), "{sizes:?}");
        sizes.push(popped.messages.len());
        complete(&broker, popped.items("completed")).await;
    }
    assert_eq!(sizes[0], 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn progress_renews_only_a_chosen_batch_and_shrinks_the_next() {
    let broker = TestBroker::start().await;
    for partition in ["a", "b", "c"] {
        broker.push_ids("jobs", partition, numbered("m", 0..100)).await;
    }
    let autopilot = any().set("autopilot", true).partitions(1).lease(60);
    let (chosen, explicit) = (broker.pop(&autopilot).await, broker.pop(&take(100).lease(60)).await);
    assert_eq!(chosen.messages.len(), 100);
    let left = async |partition: &str| broker.db.cursor("jobs", partition, GROUP).await.lease_left.unwrap();
    eventually(PATIENCE, async || left(&explicit.partition).await < 59.0).await;
    complete(&broker, vec![chosen.messages[0].item("completed"), explicit.messages[0].item("completed")]).await;
    let (fixed, renewed) = (left(&explicit.partition).await, left(&chosen.partition).await);
    assert!(fixed < 59.0 && fixed < renewed && renewed <= 60.1, "{fixed} {renewed}");
    assert_eq!(broker.pop(&autopilot).await.messages.len(), 1);
}
