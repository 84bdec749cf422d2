//! Everything at once on two brokers: no circle of waiting, neither one that PostgreSQL sees nor one over two connections.

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use reqwest::Method;
use serde_json::json;

use crate::harness::{Client, Pop, TestBroker, between_attempts, number, seed};

const QUEUES: [&str; 3] = ["a", "b", "c"];
const GROUPS: [&str; 3] = ["g", "h", "i"];
const WORKERS: u64 = 12;
/// How long the mix goes on.
const SECONDS: u64 = 12;
/// A wait in a circle over two connections lasts until a timeout of the server, 30 s. On a busy machine an honest one is far shorter.
const WAIT_MAX: f64 = 10.0;

/// One operation of any kind. What it answers is no matter here, as long as it answers.
async fn act(client: &Client, random: &mut StdRng) {
    let queue = QUEUES[random.random_range(0..QUEUES.len())];
    let group = GROUPS[random.random_range(0..GROUPS.len())];
    let partition = |random: &mut StdRng| format!("p{}", random.random_range(0..40));
    let pop = Pop::queue(queue).group(group).all().partitions(random.random_range(1..20)).batch(50);
    let admin = format!("/api/v1/consumer-groups/{group}");
    match random.random_range(0..100) {
        0..30 => {
            let item = |_| json!({ "queue": queue, "partition": partition(random), "payload": 1 });
            client.push(json!((0..8).map(item).collect::<Vec<_>>())).await;
        }
        30..50 => drop(client.pop_reply(&pop.auto_ack()).await),
        50..70 => {
            let popped = client.pop(&pop.lease(2)).await;
            if !popped.is_empty() {
                let status = ["completed", "failed", "retry", "dlq"][random.random_range(0..4)];
                client.ack(group, popped.items(status)).await;
            }
        }
        70..78 => {
            let popped = client.pop(&pop.lease(2)).await;
            let acks: Vec<_> = popped.items("completed");
            let push = json!({ "type": "push", "items": [
                { "queue": queue, "partition": partition(random), "payload": 1 },
                { "queue": "c", "partition": partition(random), "payload": 1 }] });
            let mut operations = vec![push];
            operations.extend(acks.into_iter().map(|mut ack| {
                ack["type"] = "ack".into();
                ack["consumerGroup"] = group.into();
                ack
            }));
            client.post_json("/api/v1/transaction", &json!({ "operations": operations })).await;
        }
        78..88 => {
            let to =
                if random.random() { json!({ "toEnd": true }) } else { json!({ "timestamp": "1970-01-01T00:00:00Z" }) };
            client.post_json(&format!("{admin}/queues/{queue}/seek"), &to).await;
        }
        88..92 => {
            let options = json!({ "retentionEnabled": random.random::<bool>(), "retentionSeconds": 1, "completedRetentionSeconds": 1 });
            client.configure_reply(&json!({ "queue": queue, "options": options })).await;
        }
        92..95 => {
            let instant = json!({ "subscriptionTimestamp": "2020-01-01T00:00:00Z" });
            client.post_json(&format!("{admin}/subscription"), &instant).await;
        }
        95..98 => {
            let query = if random.random() { "" } else { "?deleteMetadata=false" };
            client.try_send(Method::DELETE, &format!("{admin}{query}"), None).await.unwrap();
        }
        _ => drop(client.delete_queue(queue).await),
    }
}

/// Mixes of everything, for some seconds each: `REGENT_IT_SEED` repeats what each worker asks for, `REGENT_IT_SECONDS` mixes longer.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_mix_of_operations_waits_in_a_circle() {
    let seed = seed();
    let a = TestBroker::start().await;
    let b = a.another().await;
    let end = Instant::now() + Duration::from_secs(number("REGENT_IT_SECONDS").unwrap_or(SECONDS));
    let workers = (0..WORKERS).map(|worker| {
        let client: Client = if worker % 2 == 0 { (*a).clone() } else { (*b).clone() };
        tokio::spawn(async move {
            let mut random = StdRng::seed_from_u64(seed ^ worker);
            assert!(Instant::now() < end, "the time was up before this worker began");
            while Instant::now() < end {
                act(&client, &mut random).await;
            }
        })
    });
    let workers = tokio::spawn(join_all(workers.collect::<Vec<_>>()));
    let waits = "SELECT coalesce(max(extract(epoch FROM clock_timestamp() - query_start)), 0)::float8, \
                   coalesce((array_agg(query ORDER BY query_start))[1], '') \
                 FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'";
    while !workers.is_finished() {
        let (longest, query): (f64, String) = sqlx::query_as(waits).fetch_one(&a.db.pool).await.unwrap();
        assert!(longest < WAIT_MAX, "REGENT_IT_SEED={seed}: {longest:.1} s: {query}");
        between_attempts().await;
    }
    workers.await.unwrap().into_iter().for_each(|worker| worker.unwrap());
    assert_eq!(a.db.deadlocks().await, 0, "REGENT_IT_SEED={seed}");
}
