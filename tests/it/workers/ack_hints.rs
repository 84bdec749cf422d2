//! `acksMayWait`: a pop with `details=true` says whether anything waits for its acks.

use serde_json::json;

use super::{GROUP, jobs, settle};
use crate::harness::{PATIENCE, Pop, TestBroker, eventually};

/// A pop as Regent's workers send it.
fn wide(queue: &str) -> Pop {
    Pop::queue(queue).group(GROUP).all().batch(100).partitions(100).set("details", true).wait_ms(30_000)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acks_may_wait_for_first_deliveries_of_quiet_partitions() {
    for ordered in [true, false] {
        let broker = jobs(ordered, 1, json!({})).await;
        broker.push_ids("jobs", "other", ["m"]).await;
        let popped = broker.pop(&wide("jobs")).await;
        assert_eq!((popped.messages.len(), popped.acks_may_wait), (2, Some(true)), "{ordered}");

        let pop = wide("jobs");
        let (waiting, _) = tokio::join!(broker.pop(&pop), broker.push_ids("jobs", "new", ["m"]));
        assert_eq!(waiting.acks_may_wait, Some(true), "{ordered}");

        broker.ack(GROUP, waiting.items("failed")).await;
        let repeated = broker.pop_reply(&pop).await.expect(200).json();
        assert_eq!((&repeated["messages"][0]["attempt"], repeated.get("acksMayWait")), (&json!(2), None), "{ordered}");

        for pop in [wide("jobs").group("plain").set("details", false), wide("jobs").group("auto").auto_ack()] {
            let popped = broker.pop(&pop).await;
            assert_eq!((popped.is_empty(), popped.acks_may_wait), (false, None), "{pop:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backlog_waits_for_acks_only_on_an_ordered_queue() {
    for ordered in [true, false] {
        let broker = jobs(ordered, 2, json!({})).await;
        broker.push_ids("jobs", "quiet", ["m"]).await;
        let expected = (!ordered).then_some(true);
        assert_eq!(broker.pop(&wide("jobs")).await.acks_may_wait, expected);
        broker.push_ids("backlog", "p", ["a", "b"]).await;
        broker.configure("backlog", json!({ "ordered": ordered })).await;
        assert_eq!(broker.pop(&wide("backlog").batch(1)).await.acks_may_wait, expected);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_partition_that_has_just_had_a_message_waits_for_acks() {
    let broker = TestBroker::start().await;
    let mut count = 0;
    eventually(PATIENCE, async || {
        let mut hints = Vec::new();
        for _ in 0..2 {
            count += 1;
            broker.push_ids("jobs", "p", [format!("m{count}")]).await;
            let popped = broker.pop(&wide("jobs")).await;
            settle(&broker, false, popped.items("completed")).await;
            hints.push(popped.acks_may_wait);
        }
        hints[1].is_none()
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn limits_and_follow_ups_wait_for_acks() {
    let broker = TestBroker::start().await;
    for (nth, options) in [
        json!({ "maxConcurrency": 9 }),
        json!({ "maxMessagesPerSecond": 99 }),
        json!({ "ordered": false, "maxConcurrencyPerPartition": 9 }),
        json!({ "ordered": false, "maxRatePerPartition": 99 }),
    ]
    .into_iter()
    .enumerate()
    {
        let queue = format!("limited{nth}");
        broker.configure(&queue, options.clone()).await;
        broker.push_ids(&queue, "p", ["m"]).await;
        let popped = broker.pop(&wide(&queue)).await;
        assert_eq!((popped.ids(), popped.acks_may_wait), (vec!["m"], None), "{options}");
    }
    broker.configure("chain", json!({ "ordered": false })).await;
    broker.push(json!([{ "queue": "chain", "payload": 1, "headers": { "queen-wait": "earlier" } }])).await;
    let popped = broker.pop(&wide("chain")).await;
    assert_eq!((popped.messages.len(), popped.acks_may_wait), (1, None));
}
