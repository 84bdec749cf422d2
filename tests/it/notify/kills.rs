//! Kills or pauses a broker while other brokers keep running.
//!
//! `REGENT_IT_SEED=<seed>` repeats a run, and `REGENT_IT_SECONDS=<n>` keeps it running for that long.

use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::{BOUND, park};
use crate::harness::crossings::{Deployment, PlainCrossing};
use crate::harness::{
    Broker, BrokerProcess, Crew, Cut, Database, Load, Node, PATIENCE, Pop, Proxy, Road, comes_true, eventually, rounds,
    seed, seeds,
};

const CREW: Crew =
    Crew { partitions: 8, workers: 4, groups: &["g", "h"], wait_ms: 12_000, pause: Duration::from_millis(45) };
/// The longest time from a confirmed push to its delivery while brokers are killed. It allows for detecting a dead
/// broker, for the expiry of its two-second leases, and for the load of starting processes.
const BOUND_UNDER_KILLS: Duration = Duration::from_secs(20);

/// Kills random brokers with `SIGKILL` while some notifications are lost. No accepted message may be lost, no
/// acknowledged message may be redelivered, and every group must receive all messages in order and in time.
async fn random_kills(brokers: usize) {
    let mut rng = StdRng::seed_from_u64(seed());
    let db = Database::migrated().await;
    let mut nodes = Vec::new();
    for _ in 0..brokers {
        nodes.push(Node::start(&db, &[]).await);
    }
    let clients: Vec<_> = nodes.iter().map(|node| node.process.client()).collect();
    let load = Load::start(&clients, CREW);
    for _ in rounds(3) {
        kill_one(&mut rng, &mut nodes, &load).await;
    }
    load.runs_for(60).await;
    let longest = load.settles().await;
    assert!(longest < BOUND_UNDER_KILLS, "{longest:?}");
    assert_eq!(db.deadlocks().await, 0);
    nodes.iter_mut().for_each(|node| node.process.terminate());
}

/// Kills and restarts a random broker while some notifications are lost.
async fn kill_one(rng: &mut StdRng, nodes: &mut [Node], load: &Load) {
    let lossy = rng.random_range(0..60);
    nodes.iter().for_each(|node| node.proxy.swallow(lossy));
    load.runs_for(rng.random_range(40..200)).await;
    let victim = rng.random_range(0..nodes.len());
    println!("{lossy} % lost, broker {victim} dies");
    nodes[victim].process.kill();
    if rng.random_bool(0.7) && nodes.len() > 1 {
        load.runs_for(rng.random_range(20..80)).await;
    }
    nodes[victim].restart().await;
    nodes.iter().for_each(|node| node.proxy.swallow(0));
}

/// After a failover, the producers send the lost messages again, and the groups must receive whatever they had not acknowledged
/// when replication stopped.
async fn run_with_crossing(deployment: &Deployment, seed: u64) -> Result<(), String> {
    let (crossing, mut rng) = (PlainCrossing::of(seed), StdRng::seed_from_u64(seed));
    let mut run_phase = async |load: Load| {
        kill_one(&mut rng, &mut deployment.nodes().await, &load).await;
        let ledger = load.pause().await;
        deployment.wait_until_served().await;
        ledger
    };
    let before = run_phase(Load::start(deployment.clients(), CREW)).await;
    let steps = async { run_phase(Load::resume(deployment.clients(), CREW, &before)).await };
    let during = deployment.cross(crossing, &["q"], steps).await;
    let kept = if crossing.loses_steps() { before } else { during };
    let load = Load::resume(deployment.clients(), CREW, &kept);
    kill_one(&mut rng, &mut deployment.nodes().await, &load).await;
    load.settles().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; .ci/randomized runs it"]
async fn random_kills_around_a_crossing_lose_nothing_and_bring_nothing_back() {
    Deployment::run_histories(seeds(5), run_with_crossing).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn random_kills_of_two_brokers_lose_nothing_and_bring_nothing_back() {
    random_kills(2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn random_kills_of_three_brokers_lose_nothing_and_bring_nothing_back() {
    random_kills(3).await;
}

/// A broker dies after it has confirmed a push, but before it has notified its peers. They must detect its death and
/// find the message.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_last_push_of_a_killed_broker_is_delivered_by_the_others() {
    let db = Database::migrated().await;
    let wire = Proxy::to(&db).await;
    let mut a = BrokerProcess::on(&wire.url).await;
    let b = Broker::start(&db.url, Road::Fused).await;
    eventually(PATIENCE, async || a.client().metric("regent_peers").await == 1.0).await;
    a.client().push_ids("q", "p", ["warm"]).await;
    eventually(PATIENCE, async || !b.pop(&Pop::queue("q").auto_ack()).await.is_empty()).await;
    let parked = [park(&b, Pop::queue("q").auto_ack()), park(&b, Pop::partition("r", "p").auto_ack())];
    b.wait_until_parked(2).await;
    for (queue, parked) in ["q", "r"].into_iter().zip(parked) {
        wire.arm(Cut::Before, b"Landed");
        a.client().push_ids(queue, "p", ["last words"]).await;
        let answered = Instant::now();
        eventually(PATIENCE, async || !wire.is_armed()).await;
        if queue == "r" {
            a.kill();
        }
        let (popped, at) = parked.await.unwrap();
        assert_eq!(popped.ids(), ["last words"]);
        assert!(at.saturating_duration_since(answered) < BOUND, "{:?}", at - answered);
    }
}

/// A broker is paused for so long that its peer considers it dead and stops notifying it. It must still find the
/// messages that were pushed meanwhile.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_broker_taken_for_dead_misses_nothing() {
    let db = Database::migrated().await;
    let (a, b) = (BrokerProcess::on(&db.url).await, BrokerProcess::on(&db.url).await);
    let (a_client, b_client) = (a.client(), b.client());
    a_client.push_ids("q", "p", ["warm"]).await;
    eventually(PATIENCE, async || !b_client.pop(&Pop::queue("q").auto_ack()).await.is_empty()).await;
    let parked = park(&b_client, Pop::queue("q").auto_ack());
    eventually(PATIENCE, async || b_client.metric("queen_parked_long_polls").await == 1.0).await;
    b.signal(Signal::SIGSTOP);
    let alone = comes_true(PATIENCE, async || {
        db.execute("UPDATE queen.brokers SET last_seen = last_seen - interval '10 seconds'").await;
        a_client.metric("regent_peers").await == 0.0
    })
    .await;
    assert!(alone, "the first believes that it is alone");
    a_client.push_ids("q", "p", ["unsaid"]).await;
    b.signal(Signal::SIGCONT);
    let risen = Instant::now();
    let (popped, at) = parked.await.unwrap();
    assert_eq!(popped.ids(), ["unsaid"]);
    assert!(at.saturating_duration_since(risen) < BOUND, "{:?}", at - risen);
}
