//! `compare`: the same traffic against Regent and against other brokers, each started here, fresh for every run.
//!
//! One driver (`drive.rs`) makes the messages, keeps the pace, counts and checks. A peer only says how a batch is sent and taken.

mod drive;
mod nats;
mod rabbitmq;
mod regent;
mod server;
mod table;

use anyhow::{Context, Result};
use clap::{Args, ValueEnum};
use serde::Serialize;

use crate::args::Common;
use drive::{Measured, Shape, measure};

/// Flags of `compare`.
#[derive(Args, Debug, Clone, Serialize)]
pub struct CompareArgs {
    /// Start Regent with this command; `{port}` and `{dir}` are filled in. Its PostgreSQL serves the plain table too.
    #[arg(long, value_name = "COMMAND")]
    broker_cmd: String,
    /// Who takes part [default: all].
    #[arg(long, value_enum, value_delimiter = ',')]
    peers: Vec<Setting>,
    /// Which traffic [default: all].
    #[arg(long, value_enum, value_delimiter = ',')]
    traffic: Vec<Traffic>,
    /// Rounds over all peers; the table shows the run with the median CPU time.
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// After the full rate, so long at half and at a tenth of it; 0 leaves that out.
    #[arg(long, value_name = "SECONDS", default_value_t = 5.0)]
    moderate: f64,
    /// The NATS server.
    #[arg(long, value_name = "PROGRAM", default_value = "nats-server")]
    nats_server: String,
    /// RabbitMQ's own start script, not a distribution's wrapper of it.
    #[arg(long, value_name = "PROGRAM", default_value = "/usr/lib/rabbitmq/bin/rabbitmq-server")]
    rabbitmq_server: String,
}

/// A broker in one of its settings. Regent has one.
#[derive(ValueEnum, Debug, Clone, Copy, PartialEq, Eq, Serialize)]
enum Setting {
    Regent,
    NatsSafe,
    RabbitmqSafe,
    TableSafe,
    NatsFast,
    RabbitmqFast,
    TableFast,
}

/// What a peer is set up for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Mode {
    /// A push is answered when it is on the disk.
    Safe,
    /// It is answered before.
    Fast,
}

impl Setting {
    /// Its name, and what it promises as it is run here.
    fn described(self) -> (&'static str, &'static str) {
        match self {
            Setting::Regent => ("Regent", "pushes and acks on disk, deduplication, order by partition"),
            Setting::NatsSafe => ("NATS JetStream, `sync_interval: always`", "pushes on disk, deduplication"),
            Setting::RabbitmqSafe => ("RabbitMQ, quorum queue", "pushes on disk"),
            Setting::TableSafe => ("`SKIP LOCKED` table", "pushes and acks on disk"),
            Setting::NatsFast => ("NATS JetStream, no flush", "on disk within two minutes"),
            Setting::RabbitmqFast => ("RabbitMQ, transient", "lost with a restart"),
            Setting::TableFast => ("`SKIP LOCKED` table, unlogged", "lost with a crash"),
        }
    }

    async fn run(self, common: &Common, args: &CompareArgs, shape: Shape) -> Result<Measured> {
        let is_fast = matches!(self, Setting::NatsFast | Setting::RabbitmqFast | Setting::TableFast);
        let (mode, moderate) = (if is_fast { Mode::Fast } else { Mode::Safe }, args.moderate);
        match self {
            Setting::Regent => measure(regent::Regent::start(&args.broker_cmd).await?, common, shape, moderate).await,
            Setting::NatsSafe | Setting::NatsFast => {
                measure(nats::Nats::start(&args.nats_server, mode).await?, common, shape, moderate).await
            }
            Setting::RabbitmqSafe | Setting::RabbitmqFast => {
                measure(rabbitmq::RabbitMq::start(&args.rabbitmq_server, mode).await?, common, shape, moderate).await
            }
            Setting::TableSafe | Setting::TableFast => {
                measure(table::Table::start(&args.broker_cmd, mode).await?, common, shape, moderate).await
            }
        }
    }
}

#[derive(ValueEnum, Debug, Clone, Copy, PartialEq, Eq, Serialize)]
enum Traffic {
    /// Pushes of 100, pops of 1,000, 16 producers.
    Dense,
    /// The same with 4 producers.
    Few,
    /// Pushes of 10, pops of 100, 64 producers.
    Ordinary,
    /// One message at a time, 128 producers and 128 consumers.
    Single,
}

impl Traffic {
    fn shape(self) -> Shape {
        let (lanes, producers, consumers, push_batch, pop_batch) = match self {
            Traffic::Dense => (192, 16, 8, 100, 1_000),
            Traffic::Few => (192, 4, 4, 100, 1_000),
            Traffic::Ordinary => (1_024, 64, 32, 10, 100),
            Traffic::Single => (1_024, 128, 128, 1, 1),
        };
        Shape { lanes, producers, consumers, push_batch, pop_batch }
    }
}

fn or_all<T: ValueEnum>(chosen: &[T]) -> &[T] {
    if chosen.is_empty() { T::value_variants() } else { chosen }
}

/// Runs it and prints one table. A peer that loses or damages a message ends it with an error.
pub async fn execute(common: &Common, args: &CompareArgs) -> Result<()> {
    let mut rows = Vec::new();
    for traffic in or_all(&args.traffic) {
        let mut runs: Vec<(Setting, Vec<Measured>)> = or_all(&args.peers).iter().map(|&peer| (peer, vec![])).collect();
        for _ in 0..args.rounds {
            for (peer, measured) in &mut runs {
                let run = peer.run(common, args, traffic.shape()).await;
                let run = run.with_context(|| format!("{peer:?}, {traffic:?}"))?;
                eprintln!("{}", row(*traffic, *peer, &run));
                measured.push(run);
            }
        }
        for (peer, mut measured) in runs {
            measured.sort_by(|a, b| a.full.cpu_us.total_cmp(&b.full.cpu_us));
            rows.extend(measured.get(measured.len() / 2).map(|&median| (*traffic, peer, median)));
        }
    }
    println!(
        "| traffic | broker | CPU µs a message | messages a second | ms to delivery, p50 / p99: full rate | half | a tenth | promises |"
    );
    println!("|---|---|--:|--:|--:|--:|--:|---|");
    rows.iter().for_each(|(traffic, peer, run)| println!("{}", row(*traffic, *peer, run)));
    if let Some(path) = &common.json {
        let all = serde_json::json!({ "common": common, "settings": args, "rows": rows });
        std::fs::write(path, all.to_string()).with_context(|| format!("write {}", path.display()))?;
    }
    Ok(())
}

fn row(traffic: Traffic, peer: Setting, run: &Measured) -> String {
    let (name, promises) = peer.described();
    let [full, half, tenth] = [Some(run.full), run.half, run.tenth].map(|phase| {
        phase.map_or_else(String::new, |phase| {
            format!("{:.1} / {:.1}", phase.delivery.p50_us as f64 / 1e3, phase.delivery.p99_us as f64 / 1e3)
        })
    });
    let traffic = format!("{traffic:?}").to_lowercase();
    format!(
        "| {traffic} | {name} | {:.1} | {:.0} | {full} | {half} | {tenth} | {promises} |",
        run.full.cpu_us, run.full.rate
    )
}
