//! `steady`: the traffic of `million` at a fixed rate for half an hour, with retention, and with the database across a
//! network. A short run at full load, before anything expires, sets the rate. The report explains each stall.

mod chart;
mod distance;
#[cfg(feature = "compare")]
pub mod nats;
mod stalls;
mod timeline;
mod watch;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::Args;
use serde::Serialize;
use serde_json::json;

use super::{Defaults, million, one_queue, traffic, until_interrupted};
use crate::args::{Common, Pattern, positive};
use crate::broker_process::BrokerProcess;
use crate::engine::{Bench, Workers, configure, produce};
use crate::report::Report;
use crate::run::{Phase, Run};
use crate::sample::lag_age::LagAges;
use crate::sample::{Sampler, postgres};
use timeline::Interval;
use watch::Watch;

const ACTIVE_PARTITIONS: u32 = 1_000;
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Flags of `steady`.
#[derive(Args, Debug, Clone, Serialize)]
pub struct SteadyArgs {
    /// Start the broker with this command; `{port}` and `{dir}` are filled in.
    #[arg(long, value_name = "COMMAND")]
    broker_cmd: String,
    /// Which partitions are active in one second.
    #[arg(long, value_enum, default_value_t = Pattern::Rotating)]
    pattern: Pattern,
    /// The time to add to each round trip between the broker and its database.
    #[arg(long, value_name = "MILLISECONDS", default_value_t = 2)]
    distance_ms: u64,
    /// The queue's retention period.
    #[arg(long, value_name = "SECONDS", default_value_t = 60, value_parser = clap::value_parser!(u32).range(1..))]
    retention: u32,
    /// The queue's deduplication window [default: --retention].
    #[arg(long, value_name = "SECONDS")]
    dedup_window: Option<u32>,
    /// The `max_wal_size` of the embedded database. A model with fewer partitions needs proportionally less, to write as many page images.
    #[arg(long, value_name = "MIB", conflicts_with = "database_url", value_parser = clap::value_parser!(u32).range(32..))]
    max_wal: Option<u32>,
    /// Length of the short run at full load. With --rate, there is no short run.
    #[arg(long, value_name = "SECONDS", default_value_t = 12.0, value_parser = positive)]
    short_run: f64,
    /// The share of the short run's rate to offer.
    #[arg(long, value_name = "SHARE", default_value_t = 0.7, value_parser = positive, conflicts_with = "rate")]
    share_of_capacity: f64,
    /// A delivery that takes longer than this is a stall. The report shows what the database and the machine did meanwhile.
    #[arg(long, value_name = "SECONDS", default_value_t = 1.0, value_parser = positive)]
    stall: f64,
    /// Draw the run into this SVG file.
    #[arg(long, value_name = "FILE")]
    chart: Option<PathBuf>,
}

/// Runs the scenario on --database-url, or else on a new embedded PostgreSQL.
pub async fn execute(common: &Common, args: &SteadyArgs) -> Result<Report> {
    ensure!(common.rate.is_none_or(|rate| rate > 0.0), "this scenario needs a --rate above 0, or --share-of-capacity");
    ensure!(common.every.is_none_or(|every| every > 0.0), "--every must be above 0");
    ensure!(common.queue_options.is_none(), "this scenario sets the queue's options itself; use --retention");
    // Fails now, and not after half an hour, if the file cannot be written.
    write_chart(args, "", &[])?;
    let mut host = BrokerProcess::prepare(&args.broker_cmd, None)?;
    let mut broker = BrokerProcess::prepare(&args.broker_cmd, None)?;
    let report = until_interrupted(async {
        let url = match &common.database_url {
            Some(url) => url.clone(),
            None => new_database(&mut host, "steady").await?,
        };
        if let Some(mib) = args.max_wal {
            limit_wal(&url, mib).await?;
        }
        broker.start(&[("DATABASE_URL", &distance::add(&url, Duration::from_millis(args.distance_ms))?)]).await?;
        let common = Common { database_url: Some(url), every: common.every.or(Some(60.0)), ..common.clone() };
        let sampler = Sampler::find(&common, broker.endpoint(), broker.pid(), host.pg_data_dir()).await;
        measure(&mut Bench::with(&common, broker.endpoint(), sampler, 1_800.0), args).await
    })
    .await;
    let failed = !report.as_ref().is_ok_and(|report| report.verdict.holds());
    broker.finish(failed).await.and(host.finish(failed).await).and(report)
}

/// Starts a broker only for its embedded server, and creates a second database there. In a shared database, that broker
/// would take over background work from the measured brokers.
pub(super) async fn new_database(host: &mut BrokerProcess, name: &'static str) -> Result<String> {
    host.start_with_own_database().await?;
    let url = host.embedded_url()?;
    let mut connection = postgres::connect(&url).await?;
    let create = sqlx::AssertSqlSafe(format!("CREATE DATABASE {name}"));
    sqlx::raw_sql(create).execute(&mut connection).await.context("create the database")?;
    postgres::close(connection).await;
    Ok(url.replace("/regent?", &format!("/{name}?")))
}

async fn limit_wal(url: &str, mib: u32) -> Result<()> {
    let mut connection = postgres::connect(url).await?;
    for sql in [format!("ALTER SYSTEM SET max_wal_size = '{mib}MB'"), "SELECT pg_reload_conf()".to_owned()] {
        sqlx::raw_sql(sqlx::AssertSqlSafe(sql)).execute(&mut connection).await.context("set max_wal_size")?;
    }
    postgres::close(connection).await;
    Ok(())
}

async fn measure(bench: &mut Bench, args: &SteadyArgs) -> Result<Report> {
    let defaults = Defaults { lanes: ACTIVE_PARTITIONS, ..million::DEFAULTS };
    let mut traffic = traffic(&bench.common, one_queue("steady"), &defaults);
    million::apply_pattern(&mut traffic, &bench.common, ACTIVE_PARTITIONS, args.pattern);
    let run = bench.run("steady", traffic, true);
    let set_retention = async |is_enabled: bool| {
        let (seconds, window) = (args.retention, args.dedup_window.unwrap_or(args.retention));
        let options =
            json!({ "retentionEnabled": is_enabled, "retentionSeconds": seconds, "dedupWindowSeconds": window });
        configure(&run.endpoint(), &run.traffic.layout.queue(0), &options.to_string()).await
    };
    // Creating many partitions can take longer than the retention period.
    set_retention(false).await?;
    bench.prepare(&run).await?;
    million::create_partitions(bench, &run).await?;

    let mut workers = Workers::default();
    workers.consume(&run);
    let (capacity, rate) = match run.traffic.rate {
        Some(rate) => (None, rate),
        None => {
            let capacity = short_run(bench, &run, args).await?;
            (Some(capacity), (capacity * args.share_of_capacity).ceil())
        }
    };
    set_retention(true).await?;
    let (partitions, distance, retention) = (run.traffic.lanes, args.distance_ms, args.retention);
    let spread = match args.pattern {
        Pattern::Distinct => ", one for each message",
        Pattern::Random => " in random order",
        Pattern::Rotating | Pattern::Scattered => "",
    };
    let title = format!("{partitions} partitions{spread}, retention of {retention} s, database {distance} ms away");
    println!("{title}: offering {rate} messages per second\n{}", timeline::HEADING);
    let watch = Watch::start(&run, bench.common.database_url.as_deref().context("no database to watch")?).await?;
    let measured = long_run(bench, &run, workers, rate).await;
    // The stalls are printed even if the run has failed, because they may show why.
    let stalls = watch.finish().await.map(|evidence| evidence.stalls(args.stall));
    stalls.iter().flatten().for_each(|stall| println!("{stall}"));
    let ((mut report, intervals), stalls) = (measured?, stalls?);
    write_chart(args, &title, &intervals)?;

    let rates = [("short_run_per_second", capacity), ("offered_per_second", Some(rate))];
    let figures = rates.into_iter().chain(timeline::last_third(&intervals));
    report.extra.extend(figures.map(|(name, value)| (name.to_owned(), json!(value))));
    let unexplained = stalls.iter().filter(|stall| !stall.is_pause_of_machine).count();
    report.extra.insert("stall_count".to_owned(), json!(stalls.len()));
    report.extra.insert("stalls_without_pause".to_owned(), json!(unexplained));
    report.extra.insert("stalls".to_owned(), json!({ "limit_seconds": args.stall, "periods": stalls }));
    report.series = intervals.iter().map(|interval| json!(interval)).collect();
    Ok(report)
}

/// Returns the messages per second at full load. The consumers must be running.
async fn short_run(bench: &Bench, run: &Arc<Run>, args: &SteadyArgs) -> Result<f64> {
    let mut producers = Workers::default();
    producers.produce(run);
    wait_until(Instant::now() + Duration::from_secs_f64(bench.common.warmup), &mut producers).await?;
    let (started, before) = (Instant::now(), run.figures.counters.snapshot());
    wait_until(started + Duration::from_secs_f64(args.short_run), &mut producers).await?;
    let rate = run.figures.counters.snapshot().since(&before).acked as f64 / started.elapsed().as_secs_f64();
    ensure!(rate > 0.0, "the short run completed no message");
    run.enter(Phase::Drain);
    producers.join().await?;
    // Its backlog would count as a stall of the long run.
    let drain_timeout = Duration::try_from_secs_f64(bench.common.drain_timeout).context("--drain-timeout")?;
    let ended = Instant::now();
    while !run.ledger.is_settled() && ended.elapsed() < drain_timeout {
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
    Ok(rate)
}

async fn long_run(
    bench: &mut Bench,
    run: &Arc<Run>,
    mut workers: Workers,
    rate: f64,
) -> Result<(Report, Vec<Interval>)> {
    let first = (bench.sampler.take(true).await, run.figures.counters.snapshot());
    run.enter(Phase::Measure);
    let lag_ages = tokio::spawn(LagAges::sample(run.clone()));
    for index in 0..run.traffic.producers {
        workers.producers.spawn(produce::produce(run.clone(), index, Some(rate)));
    }
    let (started, mut elapsed) = (Instant::now(), Duration::ZERO);
    let (mut previous, mut intervals) = (first.clone(), Vec::new());
    while elapsed < bench.duration {
        elapsed = (elapsed + bench.every).min(bench.duration);
        wait_until(started + elapsed, &mut workers).await?;
        let (sample, counts) = (bench.sampler.take(true).await, run.figures.counters.snapshot());
        let minute = elapsed.as_secs_f64() / 60.0;
        let interval = Interval::close(run, minute, counts.since(&previous.1), sample.since(&previous.0));
        println!("{interval}");
        intervals.push(interval);
        previous = (sample, counts);
    }
    bench.drain(run, &[], workers).await?;
    // The intervals have the delivery times. The few that remain would misrepresent the run.
    run.figures.delivery.take();
    let mut report =
        Report::new("steady", run, previous.1.since(&first.1), previous.0.since(&first.0), run.ledger.close());
    report.versions = bench.sampler.versions();
    report.extra.extend(lag_ages.await?.figures().map(|(name, figure)| (name.to_owned(), figure)));
    Ok((report, intervals))
}

/// Fails as soon as a worker has failed.
async fn wait_until(deadline: Instant, workers: &mut Workers) -> Result<()> {
    while let Some(left) = deadline.checked_duration_since(Instant::now()) {
        tokio::time::sleep(left.min(CHECK_INTERVAL)).await;
        workers.check()?;
    }
    Ok(())
}

fn write_chart(args: &SteadyArgs, title: &str, intervals: &[Interval]) -> Result<()> {
    let Some(path) = &args.chart else { return Ok(()) };
    std::fs::write(path, chart::draw(title, intervals)).with_context(|| format!("write {}", path.display()))
}
