//! The traffic of the scenario: over HTTP and checked by the ledger, or in SQL and checked by the driver of the peers.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

use crate::args::Common;
use crate::engine::{Bench, Workers};
use crate::figures::Quantiles;
use crate::ledger::{Verdict, Violation};
use crate::peers::driver::{Driver, Shape};
use crate::peers::{Keys, Peer};
use crate::run::{Phase, Run, Traffic};
use crate::scenario::one_queue;

/// How long the highest rate is measured.
pub const CAPACITY_SECONDS: f64 = 10.0;
const CHECK_EVERY: Duration = Duration::from_millis(200);
/// The time that producers get to finish the push in flight.
const LAST_PUSH_TIMEOUT: Duration = Duration::from_secs(120);

/// Producers and consumers that are running.
pub enum Load {
    Broker { run: Arc<Run>, workers: Workers },
    Peer { driver: Driver, rate: Option<f64> },
}

impl Load {
    /// Starts the traffic on the broker. With a share of its capacity, this replaces the rate in `traffic`.
    pub async fn on_broker(bench: &mut Bench, traffic: &mut Traffic, share: Option<f64>) -> Result<Load> {
        if let Some(share) = share {
            let run =
                bench.run("capacity", Traffic { rate: None, layout: one_queue("capacity"), ..traffic.clone() }, true);
            bench.prepare(&run).await?;
            bench.duration = Duration::from_secs_f64(CAPACITY_SECONDS);
            let report = bench.measure("capacity", &run, Workers::plain(&run)).await?;
            ensure!(report.verdict.holds(), "while measuring the capacity:\n{}", report.verdict.lines());
            traffic.rate = Some(share_of(report.counts.acked as f64 / report.resources.seconds, share)?);
        }
        let run = bench.run("open-transaction", traffic.clone(), true);
        bench.prepare(&run).await?;
        run.enter(Phase::Measure);
        Ok(Load::Broker { workers: Workers::plain(&run), run })
    }

    /// The same on a peer.
    pub async fn on_peer(peer: &impl Peer, common: &Common, traffic: &mut Traffic, share: Option<f64>) -> Result<Load> {
        let shape = Shape {
            lanes: traffic.lanes,
            producers: traffic.lanes.min(traffic.producers.try_into()?),
            consumers: traffic.consumers.try_into()?,
            push_batch: traffic.push_batch.try_into()?,
            pop_batch: traffic.pop_batch.try_into()?,
            keys: Keys::OnePerLane,
            backlog: traffic.backlog,
        };
        let mut driver = Driver::connect(peer, common, shape).await?;
        if let Some(share) = share {
            driver.measure(peer, common.warmup, None).await?;
            traffic.rate = Some(share_of(driver.measure(peer, CAPACITY_SECONDS, None).await?.rate, share)?);
        }
        driver.offer(traffic.rate);
        Ok(Load::Peer { driver, rate: traffic.rate })
    }

    /// Waits, and fails when a client has failed.
    pub async fn wait_until(&mut self, end: Instant) -> Result<()> {
        let left = || end.saturating_duration_since(Instant::now());
        match self {
            Load::Broker { workers, .. } => {
                while !left().is_zero() {
                    tokio::time::sleep(left().min(CHECK_EVERY)).await;
                    workers.check()?;
                }
                Ok(())
            }
            Load::Peer { driver, .. } => driver.wait(left()).await,
        }
    }

    /// Drops the pushes that are overdue, and continues at the same rate.
    pub async fn restart_schedule(&mut self) -> Result<()> {
        match self {
            Load::Broker { run, workers } => {
                run.enter(Phase::Drain);
                let ended = Workers { producers: std::mem::take(&mut workers.producers), ..Workers::default() }.join();
                tokio::time::timeout(LAST_PUSH_TIMEOUT, ended).await.context("a push got no response")??;
                run.enter(Phase::Measure);
                workers.produce(run);
            }
            Load::Peer { driver, rate } => driver.offer(*rate),
        }
        Ok(())
    }

    /// Messages acknowledged so far.
    pub fn acked(&self) -> u64 {
        match self {
            Load::Broker { run, .. } => run.figures.counters.snapshot().acked,
            Load::Peer { driver, .. } => driver.acked(),
        }
    }

    /// Messages pushed and not yet acknowledged.
    pub fn backlog(&self) -> u64 {
        match self {
            Load::Broker { run, .. } => run.ledger.backlog(),
            Load::Peer { driver, .. } => driver.backlog(),
        }
    }

    /// The delivery latency since the previous call, counted from the time at which each push was due.
    pub fn take_delivery(&self) -> Quantiles {
        match self {
            Load::Broker { run, .. } => run.figures.delivery.take(),
            Load::Peer { driver, .. } => driver.take_delivery(),
        }
    }

    /// Stops the producers, and checks that every message arrives.
    pub async fn finish(self, bench: &mut Bench) -> Result<Verdict> {
        match self {
            Load::Broker { run, workers } => {
                bench.drain(&run, &[], workers).await?;
                Ok(run.ledger.close())
            }
            Load::Peer { mut driver, .. } => {
                let (missing, acked) = (driver.drain().await?, driver.acked());
                let violations = (missing > 0).then_some((Violation::Lost, missing)).into_iter().collect();
                Ok(Verdict { stored: acked + missing, acked, violations, ..Verdict::default() })
            }
        }
    }
}

fn share_of(capacity: f64, share: f64) -> Result<f64> {
    let rate = (capacity * share).round();
    ensure!(rate > 0.0, "the capacity is only {capacity:.0} messages per second");
    eprintln!("capacity {capacity:.0} messages per second, offering {rate}");
    Ok(rate)
}
