//! `compare`: the same traffic against Regent and other brokers, in alternation. Every run starts a new server.

use anyhow::{Context, Result, ensure};
use clap::{Args, ValueEnum};
use serde::Serialize;
use serde_json::{Value, json};

use crate::args::{Common, positive};
use crate::broker_process::BrokerProcess;
use crate::figures::median;
use crate::peers::driver::{Driver, Period, Shape};
use crate::peers::regent::Regent;
use crate::peers::setup::Setup;
use crate::peers::sqs::Sqs;
use crate::peers::table::Table;
use crate::peers::{Keys, Mode, Peer};
use crate::report::write_json;

/// Producers wait while more messages are unacknowledged than this many full pops of every consumer.
const BACKLOG_POPS: u32 = 4;
/// A peer that carries less than this share of an offered rate is overloaded.
const CARRIED_MIN: f64 = 0.95;

/// Flags of `compare`; --duration is the time at full rate [default: 10].
#[derive(Args, Debug, Clone, Serialize)]
pub struct CompareArgs {
    /// Start Regent with this command; `{port}` and `{dir}` are filled in. Its PostgreSQL serves the plain table too.
    #[arg(long, value_name = "COMMAND")]
    broker_cmd: String,
    /// The brokers to compare [default: all].
    #[arg(long, value_enum, value_delimiter = ',')]
    peers: Vec<Setting>,
    /// Measure only these setups of the peers [default: all that suit the peer and the traffic].
    #[arg(long, value_enum, value_delimiter = ',')]
    setups: Vec<Setup>,
    /// The kinds of traffic [default: all].
    #[arg(long, value_enum, value_delimiter = ',')]
    traffic: Vec<Traffic>,
    /// Rounds over all peers. Each figure is the median of the rounds.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,
    /// The rates at which latency is measured, the same for every peer [default: 2000,8000; single: 300,2000].
    #[arg(long, value_name = "MSG_PER_S", value_delimiter = ',', value_parser = positive)]
    offered: Vec<f64>,
    /// The time at each offered rate; 0 skips the latency measurements.
    #[arg(long, value_name = "SECONDS", default_value_t = 10.0)]
    moderate: f64,
    /// The NATS server.
    #[arg(long, value_name = "PROGRAM", default_value = "nats-server")]
    nats_server: String,
    /// RabbitMQ's own start script, not Debian's wrapper. Erlang must be in the same directory or on the PATH.
    #[arg(long, value_name = "PROGRAM", default_value = "/usr/lib/rabbitmq/bin/rabbitmq-server")]
    rabbitmq_server: String,
}

/// A broker in one of its settings.
#[derive(ValueEnum, Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
enum Setting {
    Regent,
    /// Regent through the SQS protocol. It runs only with jobs1 and jobs10.
    Sqs,
    NatsSafe,
    RabbitmqSafe,
    TableSafe,
    NatsFast,
    RabbitmqFast,
    TableFast,
}

impl Setting {
    /// Its name, and its guarantees in this setting.
    fn described(self) -> (&'static str, &'static str) {
        match self {
            Setting::Regent => ("Regent", "pushes and acks on disk, deduplication, order by partition except for jobs"),
            Setting::Sqs => ("Regent, SQS protocol", "sends and deletes on disk"),
            Setting::NatsSafe => ("NATS JetStream, `sync_interval: always`", "pushes on disk, deduplication"),
            Setting::RabbitmqSafe => ("RabbitMQ, quorum queue", "pushes on disk"),
            Setting::TableSafe => ("`SKIP LOCKED` table", "pushes and acks on disk"),
            Setting::NatsFast => ("NATS JetStream, no flush", "on disk within two minutes"),
            Setting::RabbitmqFast => ("RabbitMQ, transient", "lost with a restart"),
            Setting::TableFast => ("`SKIP LOCKED` table, unlogged", "lost with a crash"),
        }
    }

    fn is_built_in(self) -> bool {
        cfg!(feature = "compare")
            || matches!(self, Setting::Regent | Setting::Sqs | Setting::TableSafe | Setting::TableFast)
    }

    /// The setups that can be the best for this traffic. There are none if the peer cannot carry it.
    fn setups(self, traffic: Traffic) -> &'static [Setup] {
        match (self, traffic.shape().push_batch) {
            // A standard SQS queue has no partitions, and its batches hold at most ten messages.
            (Setting::Sqs, _) if !matches!(traffic, Traffic::Jobs1 | Traffic::Jobs10) => &[],
            (Setting::Regent | Setting::Sqs, _) | (Setting::TableSafe | Setting::TableFast, 2..) => &[Setup::Plain],
            // An atomic batch takes four flushes whatever its size, and any other push takes one for each message.
            (Setting::NatsSafe, 1) | (Setting::NatsFast, _) => &[Setup::Plain, Setup::Split],
            (Setting::NatsSafe, 100..) => &[Setup::Atomic, Setup::SplitAtomic],
            (Setting::NatsSafe, _) => &[Setup::Plain, Setup::Atomic, Setup::Split, Setup::SplitAtomic],
            (Setting::RabbitmqSafe | Setting::RabbitmqFast, _) => &[Setup::Plain, Setup::Tuned],
            (Setting::TableSafe | Setting::TableFast, _) => &[Setup::Plain, Setup::SmallPool],
        }
    }

    async fn run(self, setup: Setup, plan: &Plan<'_>) -> Result<Round> {
        let is_fast = matches!(self, Setting::NatsFast | Setting::RabbitmqFast | Setting::TableFast);
        let mode = if is_fast { Mode::Fast } else { Mode::Safe };
        match self {
            #[cfg(feature = "compare")]
            Setting::NatsSafe | Setting::NatsFast => {
                let shape = plan.traffic.shape();
                let nats = crate::peers::nats::Nats::start(&plan.args.nats_server, mode, setup, shape, None).await?;
                let round = plan.measure(&nats).await;
                nats.stop().await.and(round)
            }
            #[cfg(feature = "compare")]
            Setting::RabbitmqSafe | Setting::RabbitmqFast => {
                let rabbit = crate::peers::rabbitmq::RabbitMq::start(&plan.args.rabbitmq_server, mode, setup).await?;
                let round = plan.measure(&rabbit).await;
                rabbit.stop().await.and(round)
            }
            _ => {
                let mut broker = BrokerProcess::prepare(&plan.args.broker_cmd, None)?;
                let round = async {
                    broker.start_with_own_database().await?;
                    match self {
                        Setting::Regent => {
                            let regent = Regent::new(&broker, plan.traffic.is_ordered()).await?;
                            plan.measure(&regent.with_pops_for(plan.traffic.shape())).await
                        }
                        Setting::Sqs => plan.measure(&Sqs::create(&broker).await?).await,
                        _ => plan.measure(&Table::create(&broker, mode, setup).await?).await,
                    }
                };
                let round = round.await;
                broker.finish(round.is_err()).await.and(round)
            }
        }
    }
}

#[derive(ValueEnum, Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
enum Traffic {
    /// Pushes of 100 to one partition, pops of 1,000, 16 producers.
    Dense,
    /// The same with 4 producers.
    Few,
    /// Like dense, but each message of a push goes to another of 9,600 partitions.
    Devices,
    /// Pushes of 10, pops of 100, 64 producers.
    Ordinary,
    /// One message at a time, 128 producers and 128 consumers.
    Single,
    /// Independent jobs, one at a time, 64 producers and 64 workers. Regent uses one partition with `ordered: false`.
    Jobs1,
    /// The same in batches of 10.
    Jobs10,
    /// The same in batches of 100.
    Jobs100,
}

impl Traffic {
    fn is_ordered(self) -> bool {
        !matches!(self, Traffic::Jobs1 | Traffic::Jobs10 | Traffic::Jobs100)
    }

    fn shape(self) -> Shape {
        let (lanes, producers, consumers, push_batch, pop_batch) = match self {
            Traffic::Dense => (192, 16, 8, 100, 1_000),
            Traffic::Few => (192, 4, 4, 100, 1_000),
            Traffic::Devices => (96, 16, 8, 100, 1_000),
            Traffic::Ordinary => (1_024, 64, 32, 10, 100),
            Traffic::Single => (1_024, 128, 128, 1, 1),
            Traffic::Jobs1 => (64, 64, 64, 1, 1),
            Traffic::Jobs10 => (64, 64, 64, 10, 10),
            Traffic::Jobs100 => (64, 64, 64, 100, 100),
        };
        let backlog = u64::from(BACKLOG_POPS * consumers * pop_batch);
        let keys = if self == Traffic::Devices { Keys::OnePerMessage } else { Keys::OnePerLane };
        Shape { lanes, producers, consumers, push_batch, pop_batch, keys, backlog }
    }

    fn offered(self, args: &CompareArgs) -> &[f64] {
        match self {
            _ if args.moderate <= 0.0 => &[],
            _ if !args.offered.is_empty() => &args.offered,
            Traffic::Single | Traffic::Jobs1 => &[300.0, 2_000.0],
            _ => &[2_000.0, 8_000.0],
        }
    }
}

/// What every peer gets in one round.
struct Plan<'a> {
    common: &'a Common,
    args: &'a CompareArgs,
    traffic: Traffic,
}

impl Plan<'_> {
    async fn measure(&self, peer: &impl Peer) -> Result<Round> {
        let Plan { common, args, traffic } = *self;
        super::until_interrupted(async {
            let mut driver = Driver::connect(peer, common, traffic.shape()).await?;
            driver.measure(peer, common.warmup, None).await?;
            // The full rate comes last, because it leaves the most clean-up work behind, and more for a faster peer.
            let mut paced = Vec::new();
            for &rate in traffic.offered(args) {
                paced.push(Figures::of(Some(rate), driver.measure(peer, args.moderate, Some(rate)).await?));
            }
            let rate = common.rate.filter(|rate| *rate > 0.0);
            let full = Figures::of(rate, driver.measure(peer, common.duration.unwrap_or(10.0), rate).await?);
            Ok(Round { version: peer.version().to_owned(), full, paced })
        })
        .await
    }
}

/// The figures at one rate.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
struct Figures {
    offered: Option<f64>,
    rate: f64,
    cpu_us: f64,
    p50_ms: f64,
    p99_ms: f64,
}

impl Figures {
    fn of(offered: Option<f64>, Period { rate, cpu_us, delivery }: Period) -> Figures {
        Figures { offered, rate, cpu_us, p50_ms: delivery.p50_us as f64 / 1e3, p99_ms: delivery.p99_us as f64 / 1e3 }
    }

    fn median(all: &[Figures]) -> Figures {
        let of = |read: fn(&Figures) -> f64| median(all.iter().map(read).collect()).unwrap_or(f64::NAN);
        Figures {
            offered: all.first().and_then(|first| first.offered),
            rate: of(|figures| figures.rate),
            cpu_us: of(|figures| figures.cpu_us),
            p50_ms: of(|figures| figures.p50_ms),
            p99_ms: of(|figures| figures.p99_ms),
        }
    }

    /// The latency of an overloaded peer only shows how long the measurement ran, so it is left out.
    fn latency(&self) -> String {
        match self.offered.unwrap_or_default() {
            offered if self.rate < offered * CARRIED_MIN => format!("at {offered}: carried only {:.0}", self.rate),
            offered => format!("at {offered}: {:.1} / {:.1}", self.p50_ms, self.p99_ms),
        }
    }
}

/// One run of one peer, or the medians of its runs.
#[derive(Debug, Clone, Serialize)]
struct Round {
    version: String,
    full: Figures,
    paced: Vec<Figures>,
}

impl Round {
    fn median(rounds: &[Round]) -> Option<Round> {
        let first = rounds.first()?;
        let of = |read: &dyn Fn(&Round) -> Figures| Figures::median(&rounds.iter().map(read).collect::<Vec<_>>());
        let paced = (0..first.paced.len()).map(|nth| of(&|round| round.paced[nth])).collect();
        Some(Round { version: first.version.clone(), full: of(&|round| round.full), paced })
    }

    fn row(&self, traffic: Traffic, (peer, setup): (Setting, Setup)) -> String {
        let ((name, guarantees), setup, version) = (peer.described(), setup.name(), &self.version);
        let latencies = self.paced.iter().map(Figures::latency).collect::<Vec<_>>().join("; ");
        let (traffic, Figures { cpu_us, rate, .. }) = (format!("{traffic:?}").to_lowercase(), self.full);
        format!("| {traffic} | {name} | {setup} | {version} | {cpu_us:.1} | {rate:.0} | {latencies} | {guarantees} |")
    }
}

fn or_all<T: ValueEnum>(chosen: &[T]) -> &[T] {
    if chosen.is_empty() { T::value_variants() } else { chosen }
}

/// Each peer in each of its setups that is among the chosen ones.
fn contestants(peers: &[Setting], chosen: &[Setup], traffic: Traffic) -> Vec<(Setting, Setup)> {
    let all = peers.iter().flat_map(|&peer| peer.setups(traffic).iter().map(move |&setup| (peer, setup)));
    all.filter(|(_, setup)| chosen.contains(setup)).collect()
}

/// Runs the comparison and prints one table. A peer that loses or damages a message ends it with an error.
pub async fn execute(common: &Common, args: &CompareArgs) -> Result<()> {
    let peers = or_all(&args.peers);
    ensure!(
        peers.iter().all(|peer| peer.is_built_in()),
        "NATS and RabbitMQ need a build with `--features regent-load/compare`; or pass --peers regent,table-safe"
    );
    ensure!(!(common.events && peers.contains(&Setting::Sqs)), "the peer sqs cannot send --events; pass --peers");
    let (mut rows, mut runs) = (Vec::new(), Vec::<Value>::new());
    for &traffic in or_all(&args.traffic) {
        let peers = contestants(peers, or_all(&args.setups), traffic);
        let mut measured = vec![Vec::new(); peers.len()];
        for round in 0..usize::from(args.rounds) {
            // Each round starts with another peer, so that no peer always has the same position.
            for nth in (0..peers.len()).map(|turn| (round + turn) % peers.len()) {
                let (peer, setup) = peers[nth];
                let run = peer.run(setup, &Plan { common, args, traffic }).await;
                let run = run.with_context(|| format!("{peer:?}, {setup:?}, {traffic:?}"))?;
                eprintln!("{}", run.row(traffic, peers[nth]));
                measured[nth].push(run);
            }
        }
        for (&(peer, setup), rounds) in peers.iter().zip(measured) {
            let median = Round::median(&rounds).context("no round was run")?;
            rows.push(median.row(traffic, (peer, setup)));
            runs.push(json!({ "traffic": traffic, "peer": peer, "setup": setup, "median": median, "rounds": rounds }));
        }
        // Saved after each kind of traffic, so that a later failure does not lose it.
        if let Some(path) = &common.json {
            write_json(path, "compare", common, serde_json::to_value(args)?, true, runs.clone())?;
        }
    }
    ensure!(
        !rows.is_empty(),
        "none of these peers has one of --setups for this traffic; sqs needs --traffic jobs1 or jobs10"
    );
    println!(
        "| Traffic | Broker | Setup | Version | CPU µs per message | Messages per second | Delivery p50 / p99 in ms, by offered rate | Guarantees |"
    );
    println!("|---|---|---|---|--:|--:|---|---|\n{}", rows.join("\n"));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at_2000(rate: f64, cpu_us: f64, p99_ms: f64) -> Figures {
        Figures { offered: Some(2_000.0), rate, cpu_us, p50_ms: 1.0, p99_ms }
    }

    #[test]
    fn each_figure_has_its_own_median() {
        let rounds = [at_2000(1_990.0, 30.0, 9.0), at_2000(2_000.0, 10.0, 5.0), at_2000(1_000.0, 20.0, 900.0)];
        assert_eq!(Figures::median(&rounds), at_2000(1_990.0, 20.0, 9.0));
    }

    #[test]
    fn nats_gets_atomic_batches_for_every_traffic_with_batches() {
        for &traffic in Traffic::value_variants() {
            let atomic = contestants(&[Setting::Regent, Setting::NatsSafe], &[Setup::Atomic], traffic);
            let expected = (traffic.shape().push_batch > 1).then_some((Setting::NatsSafe, Setup::Atomic));
            assert_eq!(atomic, Vec::from_iter(expected), "{traffic:?}");
        }
    }

    #[test]
    fn an_overloaded_peer_shows_no_latency() {
        assert_eq!(at_2000(1_990.0, 1.0, 9.0).latency(), "at 2000: 1.0 / 9.0");
        assert_eq!(at_2000(1_500.0, 1.0, 9.0).latency(), "at 2000: carried only 1500");
    }
}
