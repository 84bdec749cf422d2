//! Nobody starves: no partition, no queue, no parked consumer, while others are served by several brokers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use serde_json::json;
use tokio::sync::Mutex;

use super::two_brokers;
use crate::harness::{Client, Pop, eventually, numbered};

/// A quiet partition's message may wait this long behind hot ones. Every pop takes one message of one partition.
const PATIENCE: Duration = Duration::from_secs(3);

/// Two brokers, consumers that take one message at a time, hot partitions with an endless backlog: a message of a quiet
/// partition, and one of a quiet queue under the same label, comes out soon all the same.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hot_partitions_and_queues_starve_no_quiet_ones() {
    let (a, b) = two_brokers().await;
    let (stop, served) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicUsize::new(0)));
    let seen: Arc<Mutex<BTreeMap<String, Instant>>> = Arc::default();
    for n in 0..3 {
        a.push_ids("ns.hot", &format!("hot{n}"), numbered("h", 0..3_000)).await;
    }
    let consumers: Vec<_> = (0..6)
        .map(|n| {
            let client: Client = if n % 2 == 0 { (*a).clone() } else { (*b).clone() };
            let (stop, seen, served) = (stop.clone(), seen.clone(), served.clone());
            let pop = if n < 4 { Pop::queue("ns.hot") } else { Pop::discover().set("namespace", "ns") };
            let pop = pop.group("g").all().batch(1).wait_ms(1_000);
            tokio::spawn(async move {
                let mut count = 0;
                while !stop.load(Ordering::SeqCst) {
                    let popped = client.pop(&pop).await;
                    let now = Instant::now();
                    for message in popped.messages.iter().filter(|m| m.transaction_id.starts_with("quiet")) {
                        seen.lock().await.insert(message.transaction_id.clone(), now);
                    }
                    count += popped.messages.len();
                    served.fetch_add(popped.messages.len(), Ordering::SeqCst);
                    client.ack("g", popped.items("completed")).await;
                }
                count
            })
        })
        .collect();
    let mut pushed = BTreeMap::new();
    for round in 0..20 {
        for (queue, partition) in [("ns.hot", format!("lane{}", round % 5)), ("ns.quiet", "p".to_owned())] {
            let id = format!("quiet-{queue}-{round}");
            let client: &Client = if round % 2 == 0 { &a } else { &b };
            client.push_ids(queue, &partition, [&id]).await;
            pushed.insert(id, Instant::now());
        }
        // The next quiet messages arrive while the consumers are busy with hot ones.
        let before = served.load(Ordering::SeqCst);
        eventually(Duration::from_secs(10), async || served.load(Ordering::SeqCst) >= before + 12).await;
    }
    eventually(Duration::from_secs(10), async || seen.lock().await.len() == pushed.len()).await;
    stop.store(true, Ordering::SeqCst);
    let counts: Vec<usize> = join_all(consumers).await.into_iter().map(Result::unwrap).collect();
    let seen = seen.lock().await;
    let slowest = pushed.iter().map(|(id, at)| (seen[id].saturating_duration_since(*at), id)).max().unwrap();
    println!("served {counts:?}, slowest {slowest:?}");
    assert!(slowest.0 < PATIENCE, "{slowest:?}");
    assert!(counts.iter().sum::<usize>() > pushed.len() * 2, "the hot ones were served meanwhile: {counts:?}");
}

/// Consumers parked on one queue on two brokers, pushes on both: each gets its share.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn parked_consumers_are_served_in_turn_on_both_brokers() {
    const MESSAGES: usize = 240;
    let (a, b) = two_brokers().await;
    let served = Arc::new(AtomicUsize::new(0));
    let consumers: Vec<_> = (0..8)
        .map(|n| {
            let client: Client = if n % 2 == 0 { (*a).clone() } else { (*b).clone() };
            let served = served.clone();
            tokio::spawn(async move {
                let mut count = 0;
                while served.load(Ordering::SeqCst) < MESSAGES {
                    let popped = client.pop(&Pop::queue("q").batch(1).auto_ack().wait_ms(1_000)).await;
                    served.fetch_add(popped.messages.len(), Ordering::SeqCst);
                    count += popped.messages.len();
                }
                count
            })
        })
        .collect();
    for n in 0..MESSAGES / 2 {
        let are_all_waiting = async || served.load(Ordering::SeqCst) == 2 * n && a.parked() + b.parked() == 8;
        eventually(Duration::from_secs(10), are_all_waiting).await;
        let item = |client: &str| json!([{ "queue": "q", "partition": format!("{client}{}", n % 10), "payload": n }]);
        tokio::join!(a.push(item("a")), b.push(item("b")));
    }
    eventually(Duration::from_secs(10), async || served.load(Ordering::SeqCst) >= MESSAGES).await;
    let counts: Vec<usize> = join_all(consumers).await.into_iter().map(Result::unwrap).collect();
    println!("served {counts:?}");
    assert_eq!(counts.iter().sum::<usize>(), MESSAGES);
    let share = MESSAGES / 8;
    assert!(counts.iter().all(|count| *count >= share / 3), "each at least a third of an equal share: {counts:?}");
}
