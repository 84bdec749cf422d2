//! Each timer fires once: with several brokers, and when they die.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::Value;

use super::{call, schedule};
use crate::harness::{BrokerProcess, Client, Database, Pop, TestBroker, eventually};

/// What came of the queue `q`, and how often.
async fn delivered(client: &Client, seen: &mut BTreeMap<String, usize>) -> usize {
    let popped = client.pop(&Pop::queue("q").all().partitions(0).batch(1_000).wait_ms(300).auto_ack()).await;
    for message in popped.messages {
        *seen.entry(message.transaction_id).or_default() += 1;
    }
    seen.len()
}

fn timers(from: usize, to: usize, spread_ms: usize) -> Vec<Value> {
    let timer = |nth: usize| {
        let mut timer = schedule(&format!("k{nth}"), (nth % spread_ms) as i64);
        timer["partition"] = format!("p{}", nth % 7).into();
        timer
    };
    (from..to).map(timer).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_brokers_fire_each_timer_once() {
    const TIMERS: usize = 1_000;
    let a = TestBroker::start().await;
    let b = a.another().await;
    for nth in 0..TIMERS / 100 {
        let client = if nth % 2 == 0 { &**a } else { &*b };
        call(client, &timers(nth * 100, (nth + 1) * 100, 800)).await;
    }
    let mut seen = BTreeMap::new();
    eventually(Duration::from_secs(30), async || delivered(&a, &mut seen).await == TIMERS).await;
    delivered(&b, &mut seen).await;
    assert!(seen.values().all(|times| *times == 1), "{seen:?}");
    assert_eq!(a.db.row_counts().await["timers"], 0);
    assert_eq!(a.db.deadlocks().await, 0);
}

/// `kill -9` of brokers in the middle of it: nothing is lost, nothing comes twice.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killed_brokers_lose_no_timer_and_fire_none_twice() {
    const TIMERS: usize = 1_500;
    let db = Database::migrated().await;
    let mut brokers = [BrokerProcess::on(&db.url).await, BrokerProcess::on(&db.url).await];
    for nth in 0..TIMERS / 100 {
        call(&brokers[nth % 2].client(), &timers(nth * 100, (nth + 1) * 100, 1_500)).await;
    }
    for round in 0..4 {
        let left = async || db.row_counts().await["timers"];
        let before = left().await;
        // In the middle of firing, while there is something to fire.
        eventually(Duration::from_secs(20), async || before == 0 || left().await < before).await;
        brokers[round % 2].kill();
        brokers[round % 2].restart().await;
    }
    let client = brokers[0].client();
    eventually(Duration::from_secs(40), async || db.row_counts().await["timers"] == 0).await;
    let mut seen = BTreeMap::new();
    eventually(Duration::from_secs(40), async || delivered(&client, &mut seen).await == TIMERS).await;
    delivered(&client, &mut seen).await;
    assert!(seen.values().all(|times| *times == 1), "{seen:?}");
    brokers.iter_mut().for_each(BrokerProcess::terminate);
}
