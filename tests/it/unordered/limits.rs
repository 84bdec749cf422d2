//! `maxConcurrency`, `maxMessagesPerSecond` and the pausing of one group, on both kinds of queue.

use std::time::Instant;

use futures_util::future::{join, join_all};
use serde_json::{Value, json};

use super::{GROUP, complete, take};
use crate::harness::{Client, PATIENCE, Pop, TestBroker, eventually};

async fn with_partitions(options: Value) -> TestBroker {
    let broker = TestBroker::start().await;
    broker.configure("jobs", options).await;
    broker
        .push((0..40).map(|n| json!({ "queue": "jobs", "partition": format!("p{n}"), "payload": n })).collect())
        .await;
    broker
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrency_is_limited_per_group_over_all_brokers() {
    for ordered in [true, false] {
        let broker = with_partitions(json!({ "ordered": ordered, "maxConcurrency": 3 })).await;
        let other = broker.another().await;
        let (clients, pop, mut held): ([&Client; 2], _, _) = ([&broker, &other], take(1), Vec::new());
        eventually(PATIENCE, async || {
            let popped = join_all((0..10).map(|n| clients[n % 2].pop(&pop))).await;
            held.extend(popped.into_iter().flat_map(|popped| popped.messages));
            held.len() >= 3
        })
        .await;
        assert_eq!(held.len(), 3);
        assert!(broker.pop(&Pop::partition("jobs", "p39").group(GROUP)).await.is_empty());
        assert_eq!(broker.pop(&Pop::queue("jobs").partitions(9)).await.messages.len(), 3);
        let waiting = take(9).partitions(9).wait_ms(9000);
        let (next, ()) = join(other.pop(&waiting), complete(&broker, vec![held[0].item("completed")])).await;
        assert_eq!(next.messages.len(), 1);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_rate_is_limited_over_all_brokers() {
    for ordered in [true, false] {
        let broker = with_partitions(json!({ "ordered": ordered, "maxMessagesPerSecond": 10 })).await;
        let other = broker.another().await;
        let (pop, started, mut delivered) = (take(40).partitions(40).auto_ack().wait_ms(9000), Instant::now(), 0);
        while delivered < 16 {
            let (a, b) = join(broker.pop(&pop), other.pop(&pop)).await;
            assert!(!a.is_empty() && !b.is_empty());
            delivered += a.messages.len() + b.messages.len();
            assert!(delivered as f64 <= 10.0 * (1.0 + started.elapsed().as_secs_f64()), "{delivered}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_paused_group_gets_nothing_while_the_others_continue() {
    for ordered in [true, false] {
        let broker = with_partitions(json!({ "ordered": ordered, "namespace": "work" })).await;
        let switch = async |verb| broker.post(&format!("/api/v1/consumer-groups/{GROUP}/queues/jobs/{verb}"), "").await;
        switch("pause").await.expect(404);
        let held = broker.pop(&take(1)).await;
        assert_eq!(switch("pause").await.json()["paused"], true);
        complete(&broker, held.items("completed")).await;
        let by_label = Pop::discover().set("namespace", "work");
        for pop in [Pop::queue("jobs"), Pop::partition("jobs", "p20"), by_label.clone()] {
            assert!(!broker.pop(&pop).await.is_empty());
            assert!(broker.pop(&pop.group(GROUP).all()).await.is_empty());
        }
        let resume = async {
            eventually(PATIENCE, async || broker.parked() == 2).await;
            switch("resume").await.expect(200)
        };
        let pops = [take(1).wait_ms(9000), by_label.group(GROUP).wait_ms(9000)];
        let (popped, _) = join(join_all(pops.iter().map(|pop| broker.pop(pop))), resume).await;
        assert!(popped.iter().all(|popped| !popped.is_empty()));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_busy_partition_does_not_hide_the_backlog_after_a_pop_of_a_named_partition() {
    let broker = with_partitions(json!({ "maxConcurrency": 3 })).await;
    assert!(!broker.pop(&Pop::partition("jobs", "p0").group(GROUP).all()).await.is_empty());
    eventually(PATIENCE, async || {
        broker.push(json!([{ "queue": "jobs", "partition": "busy", "payload": 0 }])).await;
        let popped = broker.pop(&take(1).wait_ms(9000)).await;
        complete(&broker, popped.items("completed")).await;
        popped.partition != "busy"
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_limit_with_many_leases_is_exact() {
    for ordered in [true, false] {
        let broker = with_partitions(json!({ "ordered": ordered, "maxConcurrency": 25 })).await;
        let mut held = Vec::new();
        for _ in 0..26 {
            held.extend(broker.pop(&take(1)).await.messages);
        }
        assert_eq!(held.len(), 25);
        for nth in [0, 10, 24] {
            complete(&broker, vec![held[nth].item("completed")]).await;
            assert_eq!(broker.pop(&take(9).partitions(9).wait_ms(9000)).await.messages.len(), 1);
        }
    }
}
