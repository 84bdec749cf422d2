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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_ack_of_the_last_message_counts_for_its_whole_ordered_batch() {
    let broker = TestBroker::start().await;
    broker.push_ids("jobs", "a", numbered("m", 0..200)).await;
    let pop = any().set("autopilot", true).partitions(4).lease(60);
    let popped = broker.pop(&pop).await;
    eventually(PATIENCE, async || broker.db.cursor("jobs", "a", GROUP).await.lease_left.unwrap() < 59.5).await;
    complete(&broker, vec![popped.messages[99].item("completed")]).await;
    assert!(broker.pop(&pop).await.messages.len() > 4);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_renewal_does_not_repeat_the_time_that_extensions_have_added() {
    let broker = TestBroker::start().await;
    broker.push_ids("jobs", "a", ["long", "next"]).await;
    let popped = broker.pop(&any().set("autopilot", true).lease(60)).await;
    broker.db.execute("UPDATE queen.log_consumers SET lease_acquired_at = now() - interval '1 hour'").await;
    assert_eq!(broker.extend(&popped.lease_id, 60).await["renewed"], 1);
    let left = async || broker.db.cursor("jobs", "a", GROUP).await.lease_left.unwrap();
    eventually(PATIENCE, async || left().await < 59.5).await;
    complete(&broker, vec![popped.messages[0].item("completed")]).await;
    assert!(left().await < 61.0);
}
