//! The scenarios: a file each. This one holds what they share: the flags with their defaults.

mod ack;
mod ack_steps;
mod ack_waves;
mod backoff;
mod chaos;
mod compare;
mod dense;
mod fanout;
mod flood;
mod million;
mod open_transaction;
mod ordinary;
mod parked;
mod relay;
mod soak;
mod state;
mod steady;
mod thin;
mod two_brokers;

use anyhow::{Result, bail};
use clap::Subcommand;
use serde_json::Value;

use crate::args::{
    AckArgs, ChaosArgs, Common, FanoutArgs, MillionArgs, ParkedArgs, RoundRobinArgs, SoakArgs, StateArgs, ThinArgs,
    TwoBrokersArgs,
};
use crate::report::{Report, write_json};
use crate::round_robin;
use crate::run::{Layout, Traffic};
use backoff::BackoffArgs;
use compare::CompareArgs;
use flood::FloodArgs;
use open_transaction::OpenTransactionArgs;
use steady::SteadyArgs;

/// What to run.
#[derive(Subcommand, Debug, Clone)]
pub enum Scenario {
    /// 200 partitions, pushes of 100, pops of 1000, everything acknowledged.
    Dense,
    /// 1,000 partitions, pushes of 10, pops of 100.
    Ordinary,
    /// 10,000 queues, one message at a time, one waiting consumer on each.
    Thin(ThinArgs),
    /// A pre-filled queue, only pops and acks; can compare the broker's switches.
    Ack(AckArgs),
    /// Create a million partitions by pushing, then use 1,000 of them each second.
    Million(MillionArgs),
    /// Many waiting consumers on quiet queues, then a trickle.
    Parked(ParkedArgs),
    /// Several groups over one queue.
    Fanout(FanoutArgs),
    /// One of 100,000 customers floods a queue with a limit per partition. Compares the other customers' latency before and during it.
    Flood(FloodArgs),
    /// 100,000 partitions wait an hour for a retry. Measures one healthy customer's delay and the database's work beside them.
    Backoff(BackoffArgs),
    /// Consume, forward in a transaction, consume again.
    Relay,
    /// Run another scenario for hours, and print its progress.
    Soak(SoakArgs),
    /// A fixed rate for 30 minutes, with retention, and with the database 2 ms away.
    Steady(SteadyArgs),
    /// The traffic of `steady --pattern random` on NATS JetStream.
    #[cfg(feature = "compare")]
    SteadyNats(steady::nats::SteadyNatsArgs),
    /// A fixed rate before, beside and after a long database transaction.
    OpenTransaction(OpenTransactionArgs),
    /// Two brokers on one database, which write to each partition in turn.
    TwoBrokers(TwoBrokersArgs),
    /// Produce and consume while brokers and their database are killed, paused and cut off.
    Chaos(ChaosArgs),
    /// The cost of keys and timers, and the accuracy of timers when a broker is killed.
    State(StateArgs),
    /// Run a proxy that spreads client requests over several brokers. It generates no load.
    RoundRobin(RoundRobinArgs),
    /// The same traffic against Regent, NATS JetStream, RabbitMQ and a plain table.
    Compare(CompareArgs),
}

/// Runs the chosen scenario, prints its tables, writes its file, and says whether every promise was kept.
pub async fn execute(scenario: &Scenario, common: &Common) -> Result<bool> {
    let (name, settings, reports): (&str, Value, Vec<Report>) = match scenario {
        Scenario::Dense => ("dense", Value::Null, vec![dense::execute(common).await?]),
        Scenario::Ordinary => ("ordinary", Value::Null, vec![ordinary::execute(common).await?]),
        Scenario::Thin(args) => ("thin", serde_json::to_value(args)?, vec![thin::execute(common, args).await?]),
        Scenario::Ack(args) => ("ack", serde_json::to_value(args)?, ack::execute(common, args).await?),
        Scenario::Million(args) => {
            ("million", serde_json::to_value(args)?, vec![million::execute(common, args).await?])
        }
        Scenario::Parked(args) => ("parked", serde_json::to_value(args)?, vec![parked::execute(common, args).await?]),
        Scenario::Fanout(args) => ("fanout", serde_json::to_value(args)?, vec![fanout::execute(common, args).await?]),
        Scenario::Relay => ("relay", Value::Null, vec![relay::execute(common).await?]),
        Scenario::Soak(args) => ("soak", serde_json::to_value(args)?, vec![soak::execute(common, args).await?]),
        Scenario::Steady(args) => ("steady", serde_json::to_value(args)?, vec![steady::execute(common, args).await?]),
        Scenario::TwoBrokers(args) => {
            ("two-brokers", serde_json::to_value(args)?, vec![two_brokers::execute(common, args).await?])
        }
        Scenario::Chaos(args) => ("chaos", serde_json::to_value(args)?, vec![chaos::execute(common, args).await?]),
        Scenario::RoundRobin(args) => return round_robin::serve(args, &common.identity()).await.map(|()| true),
        Scenario::OpenTransaction(args) => return open_transaction::execute(common, args).await,
        Scenario::Flood(args) => return flood::execute(common, args).await,
        Scenario::Backoff(args) => return backoff::execute(common, args).await,
        Scenario::Compare(args) => return compare::execute(common, args).await.map(|()| true),
        #[cfg(feature = "compare")]
        Scenario::SteadyNats(args) => return steady::nats::execute(common, args).await.map(|()| true),
        Scenario::State(args) => return state::execute(common, args).await,
    };
    for report in &reports {
        println!("{}", report.table());
    }
    let holds = reports.iter().all(|report| report.verdict.holds());
    if let Some(path) = &common.json {
        write_json(path, name, common, settings, holds, reports.iter().map(Report::json).collect())?;
    }
    Ok(holds)
}

/// Turns Ctrl-C into an error, so that the caller can still stop the servers that it started.
async fn until_interrupted<T>(work: impl Future<Output = Result<T>>) -> Result<T> {
    tokio::select! {
        outcome = work => outcome,
        _ = tokio::signal::ctrl_c() => bail!("interrupted"),
    }
}

/// What a scenario starts from before flags are applied.
struct Defaults {
    lanes: u32,
    producers: usize,
    consumers: usize,
    push_batch: usize,
    pop_batch: usize,
    pop_partitions: usize,
    rate: Option<f64>,
    backlog: u64,
}

/// Multiplies by --scale; never below one.
fn scaled(common: &Common, count: usize) -> usize {
    ((count as f64 * common.scale).round() as usize).max(1)
}

/// The traffic of a scenario: its defaults under the flags. Connections, rate and backlog grow with --scale.
fn traffic(common: &Common, layout: Layout, d: &Defaults) -> Traffic {
    Traffic {
        lanes: common.partitions.unwrap_or(d.lanes).max(1),
        layout,
        groups: vec!["load".to_owned()],
        producers: common.producers.unwrap_or_else(|| scaled(common, d.producers)).max(1),
        consumers: common.consumers.unwrap_or_else(|| scaled(common, d.consumers)),
        push_batch: common.push_batch.unwrap_or(d.push_batch).max(1),
        push_lanes: 1,
        pop_batch: common.pop_batch.unwrap_or(d.pop_batch).max(1),
        pop_partitions: common.pop_partitions.unwrap_or(d.pop_partitions).max(1),
        rate: match common.rate {
            Some(rate) => (rate > 0.0).then_some(rate),
            None => d.rate.map(|rate| rate * common.scale),
        },
        backlog: common.backlog.unwrap_or_else(|| scaled(common, d.backlog as usize) as u64),
        lease_seconds: common.lease_seconds.unwrap_or(30),
        wait_ms: 2_000,
        active: None,
        brokers_in_turn: false,
    }
}

/// A queue name that no earlier run has used.
fn fresh_queue(scenario: &str) -> String {
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap_or_default();
    format!("load-{scenario}-{:x}-{}", now.as_millis(), std::process::id())
}

/// One queue of the scenario's own.
fn one_queue(scenario: &str) -> Layout {
    Layout::OneQueue { queue: fresh_queue(scenario) }
}
