//! `steady-nats`: the traffic of `steady --pattern random` on NATS JetStream, with a subject for each partition and a maximum age.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::Args;
use serde::Serialize;
use serde_json::{Value, json};

use super::timeline::{self, Interval, MIB};
use crate::args::{Common, positive};
use crate::peers::driver::{Driver, Shape};
use crate::peers::nats::Nats;
use crate::peers::setup::Setup;
use crate::peers::{Keys, Mode, Peer};
use crate::report::write_json;
use crate::scenario::{million, one_queue, traffic, until_interrupted};

/// Flags of `steady-nats`, which also needs --rate.
#[derive(Args, Debug, Clone, Serialize)]
pub struct SteadyNatsArgs {
    /// The NATS server.
    #[arg(long, value_name = "PROGRAM", default_value = "nats-server")]
    nats_server: String,
    /// How the streams and their clients are configured.
    #[arg(long, value_enum, default_value_t = Setup::Atomic)]
    setup: Setup,
    /// The streams' maximum age and deduplication window.
    #[arg(long, value_name = "SECONDS", default_value_t = 60, value_parser = clap::value_parser!(u32).range(1..))]
    retention: u32,
    /// Length of the short run at full load.
    #[arg(long, value_name = "SECONDS", default_value_t = 12.0, value_parser = positive)]
    short_run: f64,
}

/// Runs the scenario on a new server. A lost, repeated or damaged message is an error.
pub async fn execute(common: &Common, args: &SteadyNatsArgs) -> Result<()> {
    let traffic = traffic(common, one_queue("steady"), &million::DEFAULTS);
    let rate = traffic.rate.context("this scenario needs a --rate above 0")?;
    ensure!(common.every.is_none_or(|every| every > 0.0), "--every must be above 0");
    let (producers, consumers) = (u32::try_from(traffic.producers)?, u32::try_from(traffic.consumers)?);
    ensure!((1..=producers).contains(&consumers), "--consumers must be at least 1, and at most --producers");
    let shape = Shape {
        lanes: producers,
        producers,
        consumers,
        push_batch: traffic.push_batch.try_into()?,
        pop_batch: traffic.pop_batch.try_into()?,
        keys: Keys::Random { per_lane: traffic.lanes.div_ceil(producers) },
        backlog: traffic.backlog,
    };
    let max_age = Duration::from_secs(args.retention.into());
    let nats = Nats::start(&args.nats_server, Mode::Safe, args.setup, shape, Some(max_age)).await?;
    let run = until_interrupted(measure(&nats, common, args, shape, rate)).await;
    let run = nats.stop().await.and(run)?;
    let Some(path) = &common.json else { return Ok(()) };
    write_json(path, "steady-nats", common, serde_json::to_value(args)?, true, vec![run])
}

async fn measure(nats: &Nats, common: &Common, args: &SteadyNatsArgs, shape: Shape, rate: f64) -> Result<Value> {
    let mut driver = Driver::connect(nats, common, shape).await?;
    driver.measure(nats, common.warmup, None).await?;
    let capacity = driver.measure(nats, args.short_run, None).await?.rate;
    println!("{capacity:.0} messages per second at full load, offering {rate}\n{}", timeline::HEADING);

    let duration = Duration::try_from_secs_f64(common.duration.unwrap_or(1_800.0)).context("--duration")?;
    let every = Duration::try_from_secs_f64(common.every.unwrap_or(60.0)).context("--every")?;
    let (mut elapsed, mut intervals) = (Duration::ZERO, Vec::new());
    driver.offer(Some(rate));
    while elapsed < duration {
        let (begun, acked, cpu) = (Instant::now(), driver.acked(), nats.cpu_seconds());
        let length = every.min(duration - elapsed);
        driver.wait(length).await?;
        elapsed += length;
        let (seconds, delivery) = (begun.elapsed().as_secs_f64(), driver.take_delivery());
        let interval = Interval {
            minute: elapsed.as_secs_f64() / 60.0,
            acked_per_second: (driver.acked() - acked) as f64 / seconds,
            p50_ms: delivery.p50_us as f64 / 1e3,
            p99_ms: delivery.p99_us as f64 / 1e3,
            broker_cores: nats.cpu_seconds().zip(cpu).map(|(after, before)| (after - before) / seconds),
            broker_mib: nats.resident_bytes().map(|bytes| bytes as f64 / MIB),
            database_mib: Some(nats.stored_bytes().await? as f64 / MIB),
            ..Interval::default()
        };
        println!("{interval}");
        intervals.push(interval);
    }
    let missing = driver.drain().await?;
    ensure!(missing == 0, "{missing} messages did not arrive within --drain-timeout");
    let extra = json!({ "short_run_per_second": capacity, "offered_per_second": rate });
    Ok(json!({ "versions": { "broker": nats.version() }, "extra": extra, "series": intervals }))
}
