//! Each message of an unordered queue has its own lease and counts.

use std::collections::BTreeSet;

use futures_util::future::{join, join_all};
use serde_json::json;

use super::{GROUP, any, complete, expire, jobs, take, unfinished};
use crate::harness::{Client, PATIENCE, Pop, eventually, numbered};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_pops_on_two_brokers_share_one_partition() {
    let broker = jobs(120, json!({})).await;
    let other = broker.another().await;
    let (clients, pop): ([&Client; 2], _) = ([&broker, &other], take(3));
    let popped = join_all((0..40).map(|n| clients[n % 2].pop(&pop))).await;
    assert_eq!(popped.iter().flat_map(|popped| popped.ids()).collect::<BTreeSet<_>>().len(), 120);
    assert!(broker.pop(&pop).await.is_empty());
    join_all(popped.iter().map(|popped| complete(&broker, popped.items("completed")))).await;
    assert_eq!(unfinished(&broker).await, 0);
    assert_eq!(other.pop(&Pop::queue("jobs").group("audit").all()).await.messages.len(), 120);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_held_message_returns_when_its_lease_expires() {
    let broker = jobs(3, json!({})).await;
    let (held, rest) = (broker.pop(&take(1).lease(2)).await, broker.pop(&take(2)).await);
    complete(&broker, rest.items("completed")).await;
    let again = broker.pop(&take(9).wait_ms(9000)).await;
    assert_eq!((again.ids(), again.messages[0].delivery_attempt), (vec!["m0"], 2));
    assert_eq!(broker.ack(GROUP, held.items("completed")).await[0].error.as_deref(), Some("invalid or expired lease"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backlog_is_shared_among_waiting_consumers() {
    let broker = jobs(0, json!({})).await;
    let pop = any().set("autopilot", true).wait_ms(9000);
    let push = async {
        eventually(PATIENCE, async || broker.parked() == 8).await;
        broker.push_ids("jobs", "Default", numbered("m", 0..8)).await
    };
    let (popped, _) = join(join_all((0..8).map(|_| broker.pop(&pop))), push).await;
    assert!(popped.iter().all(|popped| popped.messages.len() == 1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_route_delivers_and_auto_ack_finishes() {
    let broker = jobs(6, json!({ "namespace": "work" })).await;
    let mut ids = Vec::new();
    for pop in [Pop::queue("jobs"), Pop::partition("jobs", "Default"), Pop::discover().set("namespace", "work")] {
        ids.extend(broker.pop(&pop.clone().set("autopilot", true)).await.messages);
        ids.extend(broker.pop(&pop.batch(1).auto_ack()).await.messages);
    }
    assert_eq!(ids.into_iter().map(|message| message.transaction_id).collect::<Vec<_>>(), numbered("m", 0..6));
    expire(&broker).await;
    let again = broker.pop(&Pop::queue("jobs")).await;
    assert_eq!((again.ids(), again.partitions_claimed), (vec!["m0", "m2", "m4"], 1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_message_that_crashes_its_consumer_is_the_only_dead_letter() {
    let broker = jobs(4, json!({ "maxDeliveries": 3 })).await;
    let mut crashes = 0;
    eventually(PATIENCE, async || {
        let popped = broker.pop(&take(4)).await;
        if popped.ids().contains(&"m1") {
            crashes += 1;
            expire(&broker).await;
        } else if !popped.is_empty() {
            complete(&broker, popped.items("completed")).await;
        }
        unfinished(&broker).await == 0
    })
    .await;
    let letters = broker.db.dead_letters().await;
    assert_eq!((crashes, letters.len(), letters[0].transaction_id.as_str()), (3, 1, "m1"));
    assert_eq!(letters[0].reason, "maxDeliveries reached: delivered 3 times without an ack");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn endless_retries_do_not_starve_new_messages() {
    let broker = jobs(5, json!({})).await;
    for _ in 0..200 {
        let popped = broker.pop(&take(1)).await;
        if popped.ids() == ["m4"] {
            return;
        }
        complete(&broker, popped.items("retry")).await;
    }
    panic!("the last message was never delivered");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hundred_thousand_messages_can_be_in_flight() {
    let broker = jobs(0, json!({ "dedupWindowSeconds": 0 })).await;
    for _ in 0..10 {
        broker
            .push_body(format!("{{\"items\":[{}]}}", [r#"{"queue":"jobs","payload":1}"#].repeat(10_000).join(",")))
            .await
            .expect(201);
        broker.pop_reply(&take(10_000)).await.expect(200);
    }
    broker.push_ids("jobs", "Default", ["next"]).await;
    let next = broker.pop(&take(9)).await;
    assert_eq!(next.ids(), ["next"]);
    complete(&broker, next.items("completed")).await;
    assert_eq!(unfinished(&broker).await, 100_000);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_limit_of_one_delivery_repeats_only_messages_of_a_larger_batch() {
    let broker = jobs(3, json!({ "maxDeliveries": 1 })).await;
    assert_eq!(broker.pop(&take(1)).await.ids(), ["m0"]);
    assert_eq!(broker.pop(&take(2)).await.ids(), ["m1", "m2"]);
    expire(&broker).await;
    assert_eq!(broker.pop(&take(9)).await.ids(), ["m1"]);
    let letters = broker.db.dead_letters().await;
    assert_eq!((letters.len(), letters[0].transaction_id.as_str()), (1, "m0"));
}
