//! I7: of a partition, messages stand as they were called in their transaction, and behind those of every transaction that had been
//! committed when they were pushed.

use std::sync::atomic::{AtomicU64, Ordering};

use futures_util::future::join_all;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use sqlx::Connection;

use super::{application, push};
use crate::harness::{PATIENCE, Pop, TestBroker, eventually, random_pause, seeds};

const WRITERS: u64 = 10;
const TRANSACTIONS: usize = 25;
const PARTITIONS: usize = 3;

/// A message that was committed: where, what, and when its transaction began and had ended.
struct Sent {
    partition: usize,
    id: String,
    began: u64,
    ended: u64,
}

/// Two brokers carry the messages on, some applications call in one transaction for longer than a broker stays awake.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn transactions_that_follow_each_other_stay_in_order() {
    for seed in seeds(2) {
        let broker = TestBroker::start().await;
        let _other = broker.another().await;
        let clock = AtomicU64::new(0);
        let now = || clock.fetch_add(1, Ordering::SeqCst);
        let writers = (0..WRITERS).map(|writer| {
            let db = &broker.db;
            async move {
                let mut rng = StdRng::seed_from_u64(seed * WRITERS + writer);
                let mut app = application(db).await;
                let mut sent = Vec::new();
                for nth in 0..TRANSACTIONS {
                    let began = now();
                    let mut tx = app.begin().await.unwrap();
                    let mut calls = Vec::new();
                    for call in 0..rng.random_range(1..5) {
                        let (partition, id) = (rng.random_range(0..PARTITIONS), format!("{writer}.{nth}.{call}"));
                        push(&mut *tx, "q", &format!("p{partition}"), &id).await;
                        calls.push((partition, id));
                        if rng.random_bool(0.1) {
                            random_pause(&mut rng, 0..200).await;
                        }
                    }
                    if rng.random_bool(0.2) {
                        tx.rollback().await.unwrap();
                    } else {
                        tx.commit().await.unwrap();
                        let ended = now();
                        sent.extend(calls.into_iter().map(|(partition, id)| Sent { partition, id, began, ended }));
                    }
                }
                sent
            }
        });
        let sent: Vec<Sent> = join_all(writers).await.into_iter().flatten().collect();
        eventually(PATIENCE, async || broker.db.row_counts().await["staged_messages"] == 0).await;
        for partition in 0..PARTITIONS {
            let pop = Pop::partition("q", &format!("p{partition}")).group("g").all().batch(10_000);
            let popped = broker.pop(&pop).await;
            let of_partition = || sent.iter().filter(|sent| sent.partition == partition);
            let mut expected: Vec<&str> = of_partition().map(|sent| sent.id.as_str()).collect();
            let mut found = popped.ids();
            let place = |id: &str| found.iter().position(|found| *found == id);
            for one in of_partition() {
                for other in of_partition() {
                    let follows = one.ended < other.began || one.began == other.began && one.id < other.id;
                    assert!(!follows || place(&one.id) < place(&other.id), "seed {seed}: {} {}", one.id, other.id);
                }
            }
            found.sort_unstable();
            expected.sort_unstable();
            assert_eq!(found, expected, "seed {seed}");
        }
    }
}

/// The usual way to tell of a change: the row is locked, then the message pushed. Who began to write first must not count.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_push_stands_behind_what_was_committed_before_the_call() {
    let broker = TestBroker::start().await;
    let hold = async |on: bool| {
        broker.post_json("/api/v1/system/maintenance", &serde_json::json!({ "enabled": on })).await.expect(200)
    };
    hold(true).await;
    let (mut early, mut other) = (application(&broker.db).await, application(&broker.db).await);
    let mut tx = early.begin().await.unwrap();
    push(&mut *tx, "q", "elsewhere", "x").await;
    // More than one look takes.
    let many = "SELECT queen.push('q', 'p', '1', n::text) FROM generate_series(1, 1100) n";
    sqlx::query(many).execute(&mut other).await.unwrap();
    push(&mut *tx, "q", "p", "1101").await;
    tx.commit().await.unwrap();
    hold(false).await;
    eventually(3 * PATIENCE, async || broker.db.row_counts().await["staged_messages"] == 0).await;
    let popped = broker.pop(&Pop::partition("q", "p").group("g").all().batch(2000)).await;
    assert_eq!(popped.ids(), (1..=1101).map(|n| n.to_string()).collect::<Vec<_>>());
}
