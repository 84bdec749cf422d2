//! Checks that keys and locks are linearizable. Clients send random requests to two brokers, which are killed and
//! disconnected from their database. `porcupine-rs` then searches for an order of the requests that explains every
//! response.

mod model;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering::SeqCst};
use std::time::Duration;

use futures_util::future::join_all;
use model::{Key, Step, operation, version_in};
use porcupine_rs::{CheckResult, Operation, check_operations_timeout};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use reqwest::Method;
use serde_json::{Value, json};

use crate::harness::crossings::{Deployment, PlainCrossing};
use crate::harness::{BrokerProcess, Client, Cut, Database, Proxy, between_attempts, eventually, seeds};

const CLIENTS: u64 = 6;
/// After this many ticks, all clients switch to a new key and lock. This keeps each history short, because every
/// request without a response doubles the search space.
const TICKS_PER_NAME: i64 = 300;
const SLOW: Duration = Duration::from_secs(60);

struct Stage {
    brokers: [Client; 2],
    /// A logical clock, which advances when a request is sent and when it ends.
    clock: AtomicI64,
    /// The tick at which the clients stop.
    end: AtomicI64,
}

/// Generates a request for a key. `seen` is the last version of the key that this client has seen.
fn of_key(random: &mut StdRng, name: &str, seen: i64) -> Value {
    let value = random.random_range(0..1_000_000);
    let mut asked = match random.random_range(0..10) {
        0 | 1 => json!({ "op": "get" }),
        2 => json!({ "op": "put", "value": value }),
        3 => json!({ "op": "put", "value": value, "expect": seen }),
        4 => json!({ "op": "putIfAbsent", "value": value }),
        5 => json!({ "op": "delete" }),
        6 => json!({ "op": "delete", "expect": seen }),
        7 => json!({ "op": "check", "expect": seen }),
        _ => json!({ "op": "incr", "delta": value % 100, "max": 700_000 }),
    };
    (asked["ns"], asked["key"]) = (json!("n"), json!(name));
    asked["required"] = json!(random.random_bool(0.3));
    if asked["op"] != "delete" {
        asked["forever"] = json!(true);
    }
    asked
}

/// Generates a request for a lock. `token` is the last fencing token that this client has seen.
fn of_lock(random: &mut StdRng, name: &str, token: i64, owner: u64) -> Value {
    match ["acquire", "acquire", "renew", "release", "release", "get", "check"][random.random_range(0..7)] {
        "check" => {
            json!({ "op": "check", "ns": "queen-locks", "key": format!("{name}#0"), "expect": token, "required": true })
        }
        op => json!({ "op": op, "name": name, "owner": owner.to_string(), "token": token, "ttlSeconds": 3600 }),
    }
}

async fn client(stage: Arc<Stage>, seed: u64, me: u64) -> Vec<(String, Operation<Key>)> {
    let mut random = StdRng::seed_from_u64(seed.wrapping_mul(CLIENTS).wrapping_add(me));
    let (mut history, mut seen) = (Vec::new(), BTreeMap::<String, i64>::new());
    while stage.clock.load(SeqCst) < stage.end.load(SeqCst) {
        let (called, is_lock) = (stage.clock.fetch_add(1, SeqCst), random.random_bool(0.5));
        let name = format!("{}{}", if is_lock { "lock" } else { "key" }, called / TICKS_PER_NAME);
        // Start with a version that no key ever has.
        let seen = seen.entry(name.clone()).or_insert(1 << 50);
        let asked = if is_lock { of_lock(&mut random, &name, *seen, me) } else { of_key(&mut random, &name, *seen) };
        let (route, body) = match asked.get("name") {
            Some(_) => ("/api/v1/locks", json!([asked])),
            None if random.random_bool(0.6) => ("/api/v1/kv", json!([asked])),
            None => {
                let push = json!({ "type": "push", "queue": "q", "partition": me.to_string(), "payload": 1 });
                ("/api/v1/transaction", json!({ "operations": [push], "kv": [asked] }))
            }
        };
        let broker = &stage.brokers[random.random_range(0..2)];
        let told = match broker.try_send(Method::POST, route, Some(body.to_string().into())).await {
            Err(error) if error.is_connect() => {
                between_attempts().await;
                continue;
            }
            Ok(reply) if ![429, 503].contains(&reply.status) => {
                let whole = reply.expect(200).json();
                Some(whole["results"].as_array().and_then(|results| results.last()).unwrap_or(&whole).clone())
            }
            _ => None,
        };
        // These reasons mean that the request had no effect, and reveal nothing about the key.
        if told.as_ref().is_some_and(|told| told["reason"] == "contended" || told["reason"] == "db_error") {
            continue;
        }
        *seen = told.as_ref().and_then(version_in).filter(|version| *version > 0).unwrap_or(*seen);
        history.push((name, operation(Step { asked, told }, called, stage.clock.fetch_add(1, SeqCst))));
    }
    history
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_order_explains_every_answer_under_kills_and_cuts() {
    for seed in seeds(1) {
        let db = Database::migrated().await;
        let wires = [Proxy::to(&db).await, Proxy::to(&db).await];
        let mut brokers = [BrokerProcess::on(&wires[0].url).await, BrokerProcess::on(&wires[1].url).await];
        let stage = Arc::new(Stage {
            brokers: brokers.each_ref().map(BrokerProcess::client),
            clock: 0.into(),
            end: i64::MAX.into(),
        });
        let clients: Vec<_> = (0..CLIENTS).map(|me| tokio::spawn(client(stage.clone(), seed, me))).collect();
        let a_while = async || {
            let until = stage.clock.load(SeqCst) + TICKS_PER_NAME;
            eventually(SLOW, async || stage.clock.load(SeqCst) > until).await;
        };
        for (broker, wire) in brokers.iter_mut().zip(&wires) {
            for cut in [Cut::After, Cut::Before, Cut::Told, Cut::After] {
                wire.arm(cut, b"COMMIT");
                eventually(SLOW, async || !wire.is_armed()).await;
                a_while().await;
            }
            broker.kill();
            broker.restart().await;
            a_while().await;
        }
        stage.end.store(0, SeqCst);
        let mut histories = BTreeMap::<String, Vec<_>>::new();
        for client in clients {
            client.await.unwrap().into_iter().for_each(|(name, one)| histories.entry(name).or_default().push(one));
        }
        check(seed, &mut histories);
        let all = || histories.values().flatten().map(|one| one.op.told.as_ref());
        let reasons: BTreeSet<&str> = all().filter_map(|told| told?["reason"].as_str()).collect();
        assert!(
            ["exists", "absent", "version", "held", "lost"].iter().all(|reason| reasons.contains(reason)),
            "{reasons:?}"
        );
        println!(
            "seed {seed}: {} requests, {} without an answer",
            all().count(),
            all().filter(Option::is_none).count()
        );
    }
}

fn check(seed: u64, histories: &mut BTreeMap<String, Vec<Operation<Key>>>) {
    for (name, history) in histories {
        history.sort_by_key(|one| one.call_time);
        let line = |one: &Operation<Key>| {
            format!("{} to {}: {} {}\n", one.call_time, one.return_time, one.op.asked, json!(one.op.told))
        };
        let verdict = tokio::task::block_in_place(|| check_operations_timeout(history, SLOW));
        assert_eq!(verdict, CheckResult::Ok, "seed {seed}, {name}:\n{}", history.iter().map(line).collect::<String>());
    }
}

/// Runs all clients for a quarter of `TICKS_PER_NAME`, so that each key and lock is used before, during and after a
/// crossing.
async fn run_phase(deployment: &Deployment, seed: u64, start: i64) -> Vec<(String, Operation<Key>)> {
    let brokers = [0, 1].map(|nth: usize| deployment.clients()[nth % deployment.clients().len()].clone());
    let stage = Arc::new(Stage { brokers, clock: start.into(), end: (start + TICKS_PER_NAME / 4).into() });
    join_all((0..CLIENTS).map(|me| client(stage.clone(), seed ^ start.unsigned_abs(), me)))
        .await
        .into_iter()
        .flatten()
        .collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; .ci/randomized runs it"]
async fn keys_and_locks_stay_linearizable_through_crossings() {
    let run = async |deployment: &Deployment, seed: u64| {
        let (crossings, mut histories) = (PlainCrossing::shuffled(seed), BTreeMap::<String, Vec<_>>::new());
        // Keys outlive a history, so each seed has its own names.
        for (name, crossing) in (seed as i64 * crossings.len() as i64..).zip(crossings) {
            let phase = |nth: i64| run_phase(deployment, seed, name * TICKS_PER_NAME + nth * TICKS_PER_NAME / 3);
            let mut operations = phase(0).await;
            let during = deployment.cross(crossing, &["q"], phase(1)).await;
            if !crossing.loses_steps() {
                operations.extend(during);
            }
            operations.extend(phase(2).await);
            operations.into_iter().for_each(|(name, one)| histories.entry(name).or_default().push(one));
        }
        check(seed, &mut histories);
        Ok(())
    };
    Deployment::run_histories(seeds(1), run).await;
}
