//! Autopilot adapts although all pops reach one broker, and all acks another.

use serde_json::json;

use crate::harness::{BrokerProcess, PATIENCE, Pop, TestBroker, eventually, numbered};

async fn popping_and_acking() -> (TestBroker, BrokerProcess) {
    let popping = TestBroker::start().await;
    let acking = BrokerProcess::on(&popping.db.url).await;
    eventually(PATIENCE, async || acking.client().metric("regent_peer_notifications_heard_total").await > 0.0).await;
    (popping, acking)
}

fn pop(queue: &str) -> Pop {
    Pop::queue(queue).group("g").all().set("autopilot", true).lease(60).wait_ms(20_000)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn batches_of_quick_jobs_grow() {
    let (popping, process) = popping_and_acking().await;
    let acking = process.client();
    popping.configure("q", json!({ "ordered": false })).await;
    popping.push_ids("q", "p", numbered("m", 0..3000)).await;
    eventually(3 * PATIENCE, async || {
        let popped = popping.pop(&pop("q")).await;
        acking.ack("g", popped.items("completed")).await;
        popped.messages.len() >= 16
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_batches_shrink_and_count_implied_acks() {
    let (popping, process) = popping_and_acking().await;
    let acking = process.client();
    let case = async |queue: &str, partitions: i64| {
        popping.push_ids(queue, "p", numbered("m", 0..2000)).await;
        let mut size = 100;
        for _ in 0..8 {
            let popped = popping.pop(&pop(queue).partitions(partitions)).await;
            size = popped.messages.len();
            if size < 100 {
                break;
            }
            eventually(PATIENCE, async || popping.db.cursor(queue, "p", "g").await.lease_left.unwrap() < 58.5).await;
            acking.ack("g", vec![popped.messages[99].item("completed")]).await;
        }
        assert!((2..100).contains(&size), "{queue}: {size}");
    };
    tokio::join!(case("narrow", 1), case("wide", 4));
}
