//! `chaos`: produce and consume while brokers and their database are killed with `kill -9`, stopped for a while, and cut
//! off from each other and from their clients.
//!
//! Nothing answered `queued` may get lost, nothing answered `success` may come back, whatever fails when.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use rand::rngs::SmallRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use serde_json::json;
use tokio::net::TcpListener;
use tokio::sync::Mutex;

use super::{Defaults, one_queue, traffic};
use crate::args::{ChaosArgs, Common};
use crate::broker_process::{BrokerProcess, kill_postmaster};
use crate::client::Endpoint;
use crate::database_wire::DatabaseWire;
use crate::engine::{Bench, Workers};
use crate::report::Report;
use crate::round_robin::Ring;
use crate::run::Run;
use crate::sample::Sampler;

const POLL: Duration = Duration::from_millis(50);

/// Everything that can be disturbed.
struct Scene {
    brokers: Vec<BrokerProcess>,
    /// One for each broker, if they were given a database.
    wires: Vec<DatabaseWire>,
    /// Between clients and brokers: one ring of all, for pops and acks, and for pushes one around each.
    rings: Vec<Arc<Ring>>,
    /// Data directory of a database that may be killed.
    database: Option<PathBuf>,
}

/// What can be done to a scene.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Disturbance {
    KillBroker,
    KillDatabase,
    KillBoth,
    PauseBroker,
    CutClients,
    CutDatabase,
    HoldDatabase,
}

/// What was done, and what came of it.
#[derive(Default)]
struct Toll {
    counts: BTreeMap<&'static str, u64>,
    longest_return: Duration,
    longest_standstill: Duration,
}

/// Runs it.
pub async fn execute(common: &Common, args: &ChaosArgs) -> Result<Report> {
    if args.brokers > 1 && common.database_url.is_none() {
        bail!("several brokers need a database that they share: --database-url");
    }
    let scene = Arc::new(Mutex::new(Scene::prepare(common, args).await?));
    let report = disturbed(&scene, common, args).await;
    // Whatever happens, brokers are stopped in an orderly way: killed, they would leave their database running.
    let failed = report.as_ref().map_or(true, |report| !report.verdict.holds());
    for broker in &mut scene.lock().await.brokers {
        broker.finish(failed).await?;
    }
    report
}

async fn disturbed(shared: &Arc<Mutex<Scene>>, common: &Common, args: &ChaosArgs) -> Result<Report> {
    let mut scene = shared.lock().await;
    for nth in 0..scene.brokers.len() {
        scene.spawn(nth)?;
        scene.brokers[nth].wait_ready().await?;
    }
    let mut common = common.clone();
    common.lease_seconds.get_or_insert(5);
    let own_data_dir = scene.brokers[0].pg_data_dir();
    if !args.spare_database {
        // Below the directory that this broker was given: it is this broker's own.
        scene.database = common.pg_data_dir.clone().or_else(|| own_data_dir.clone());
    }
    let mut endpoints = Vec::new();
    for ring in &scene.rings {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.context("listen for clients")?;
        endpoints.push(Arc::new(Endpoint::local(listener.local_addr()?.port())));
        tokio::spawn(ring.clone().listen(listener));
    }
    let of_all = endpoints.remove(0);
    let data_dir = scene.database.clone().or(own_data_dir);
    let sampler = Sampler::find(&common, scene.brokers[0].endpoint(), scene.brokers[0].pid(), data_dir).await;
    let mut bench = Bench::with(&common, of_all, sampler, 60.0);
    bench.push_endpoints = endpoints;
    // A crash or a failover of the database may lose a lease that was committed asynchronously: legal.
    let keeps_leases = scene.database.is_none() && scene.wires.is_empty();
    drop(scene);
    let defaults = Defaults {
        lanes: 100,
        producers: 8,
        consumers: 8,
        push_batch: 10,
        pop_batch: 50,
        pop_partitions: 5,
        rate: None,
        backlog: 5_000,
    };
    let run = bench.run("chaos", traffic(&common, one_queue("chaos"), &defaults), keeps_leases);
    bench.prepare(&run).await?;

    let toll = Arc::new(Mutex::new(Toll::default()));
    let mut workers = Workers::plain(&run);
    workers.producers.spawn(disturb(run.clone(), shared.clone(), toll.clone(), args.kill_every, common.seed));
    workers.producers.spawn(watch_standstill(run.clone(), toll.clone()));
    let mut report = bench.measure("chaos", &run, workers).await?;
    let toll = toll.lock().await;
    for name in ["broker_kills", "database_kills"] {
        report.extra.insert(name.to_owned(), json!(0));
    }
    report.extra.extend(toll.counts.iter().map(|(name, count)| ((*name).to_owned(), json!(count))));
    report.extra.insert("longest_outage_ms".to_owned(), json!(toll.longest_return.as_millis() as u64));
    report.extra.insert("longest_standstill_ms".to_owned(), json!(toll.longest_standstill.as_millis() as u64));
    Ok(report)
}

impl Scene {
    async fn prepare(common: &Common, args: &ChaosArgs) -> Result<Self> {
        let (mut brokers, mut wires) = (Vec::new(), Vec::new());
        for nth in 1..=args.brokers.max(1) {
            let dir = args.broker_dir.as_ref().map(|dir| match args.brokers {
                0 | 1 => dir.clone(),
                _ => dir.join(format!("broker-{nth}")),
            });
            brokers.push(BrokerProcess::prepare(&args.broker_cmd, dir.as_deref())?);
            if let Some(url) = &common.database_url {
                wires.push(DatabaseWire::to(url).await?);
            }
        }
        let urls: Vec<String> = brokers.iter().map(|broker| format!("http://{}", broker.endpoint().host)).collect();
        let mut rings = vec![Ring::of(&urls, false)?];
        for url in &urls {
            rings.push(Ring::of(std::slice::from_ref(url), false)?);
        }
        Ok(Self { brokers, wires, rings, database: None })
    }

    fn spawn(&mut self, nth: usize) -> Result<()> {
        let database = self.wires.get(nth).map(|wire| ("DATABASE_URL", wire.url.as_str()));
        self.brokers[nth].spawn(database.as_slice())
    }

    fn possible(&self) -> Vec<Disturbance> {
        use Disturbance::*;
        let mut possible = vec![KillBroker, PauseBroker, CutClients];
        if self.database.is_some() {
            possible.extend([KillDatabase, KillBoth]);
        }
        if !self.wires.is_empty() {
            possible.extend([CutDatabase, HoldDatabase]);
        }
        possible
    }

    /// Does it, and waits until the broker concerned serves again.
    async fn suffer(&mut self, what: Disturbance, nth: usize, absence: Duration, toll: &Mutex<Toll>) -> Result<()> {
        let mut done = Vec::new();
        if let (Disturbance::KillDatabase | Disturbance::KillBoth, Some(dir)) = (what, self.database.as_deref()) {
            // It may still be down from an earlier kill, if the broker was not asked to wait for it.
            match kill_postmaster(dir) {
                Ok(()) => done.push("database_kills"),
                Err(error) => eprintln!("database not killed: {error:#}"),
            }
        }
        match what {
            Disturbance::KillBroker | Disturbance::KillBoth => {
                self.brokers[nth].kill().await?;
                done.push("broker_kills");
                tokio::time::sleep(absence).await;
                self.spawn(nth)?;
            }
            Disturbance::PauseBroker => {
                self.brokers[nth].pause(true)?;
                done.push("broker_pauses");
                tokio::time::sleep(absence).await;
                self.brokers[nth].pause(false)?;
            }
            Disturbance::CutClients => {
                self.rings.iter().for_each(|ring| ring.cut());
                done.push("client_cuts");
            }
            Disturbance::CutDatabase => {
                self.wires[nth].cut();
                done.push("database_cuts");
            }
            Disturbance::HoldDatabase => {
                self.wires[nth].hold(true);
                done.push("database_holds");
                tokio::time::sleep(absence).await;
                self.wires[nth].hold(false);
            }
            Disturbance::KillDatabase => {}
        }
        for name in done {
            *toll.lock().await.counts.entry(name).or_default() += 1;
        }
        self.brokers[nth].wait_ready().await
    }
}

/// Disturbs until production ends; leaves everything running.
async fn disturb(run: Arc<Run>, scene: Arc<Mutex<Scene>>, toll: Arc<Mutex<Toll>>, every: f64, seed: u64) -> Result<()> {
    let mut rng = SmallRng::seed_from_u64(seed);
    let lease = f64::from(run.traffic.lease_seconds);
    // Each kind in its turn: a short run has the kill of a broker, a longer one has everything.
    let mut due: Vec<Disturbance> = Vec::new();
    loop {
        let until = Instant::now() + Duration::from_secs_f64(every.max(0.1) * rng.random_range(0.2..1.8));
        while Instant::now() < until {
            if !run.is_producing() {
                return Ok(());
            }
            tokio::time::sleep(POLL).await;
        }
        let begun = Instant::now();
        let mut scene = scene.lock().await;
        if due.is_empty() {
            due = scene.possible();
            due[1..].shuffle(&mut rng);
            due.reverse();
        }
        let Some(what) = due.pop() else { return Ok(()) };
        let nth = rng.random_range(0..scene.brokers.len());
        // Some absences outlast a lease.
        let longest = if rng.random_bool(0.25) { lease * 1.5 } else { 1.0 };
        let absence = Duration::from_secs_f64(rng.random_range(0.0..longest));
        scene.suffer(what, nth, absence, &toll).await.with_context(|| format!("after {what:?} (seed {seed})"))?;
        let mut toll = toll.lock().await;
        toll.longest_return = toll.longest_return.max(begun.elapsed());
    }
}

/// The longest time in which nothing was stored, delivered or acknowledged.
async fn watch_standstill(run: Arc<Run>, toll: Arc<Mutex<Toll>>) -> Result<()> {
    let (mut seen, mut since) = (0, Instant::now());
    while run.is_producing() {
        let counts = run.figures.counters.snapshot();
        let moved = counts.pushed + counts.delivered + counts.acked;
        if moved != seen {
            (seen, since) = (moved, Instant::now());
        }
        let mut toll = toll.lock().await;
        toll.longest_standstill = toll.longest_standstill.max(since.elapsed());
        drop(toll);
        tokio::time::sleep(POLL).await;
    }
    Ok(())
}
