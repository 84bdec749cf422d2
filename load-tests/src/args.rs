//! The command line: common flags, and one set of flags per scenario.
//!
//! Every scenario runs on two cores without any flag. `--scale` multiplies what grows with the machine: rates,
//! connections and sizes, as each scenario says.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::{Args, ValueEnum};
use serde::Serialize;

use crate::payload::PayloadPool;
use crate::wire::LANE_MAX;

/// Flags that every scenario understands.
#[derive(Args, Debug, Clone, Serialize)]
pub struct Common {
    /// URL of the broker to test. Only plain HTTP is supported.
    #[arg(long, global = true, default_value = "http://127.0.0.1:6632")]
    pub url: String,
    /// Length of the measured window [default: 30; backoff: 15; compare: 10; flood: 40; chaos: 60; open-transaction, steady: 1800; soak: 3600].
    #[arg(long, global = true, value_name = "SECONDS", visible_alias = "seconds")]
    pub duration: Option<f64>,
    /// Time under load before the measurement starts.
    #[arg(long, global = true, value_name = "SECONDS", default_value_t = 5.0)]
    pub warmup: f64,
    /// Random seed for payloads, the choice of partitions, and the faults in `chaos`.
    #[arg(long, global = true, default_value_t = 1)]
    pub seed: u64,
    /// Size of one payload, as JSON, quotes included; at least 64.
    #[arg(long, global = true, value_name = "BYTES", default_value_t = 256)]
    pub payload: usize,
    /// Send JSON events of at least 230 bytes, which compress as real ones do, instead of random text.
    #[arg(long, global = true)]
    pub events: bool,
    /// Multiply the number of connections, the backlog, the default rate and the size of the scenario.
    #[arg(long, global = true, value_name = "FACTOR", default_value_t = 1.0)]
    pub scale: f64,
    /// Write every figure, the settings, versions and machine to this file.
    #[arg(long, global = true, value_name = "FILE")]
    pub json: Option<PathBuf>,
    /// Process of the broker [default: the one that listens on the port of --url, when that is loopback].
    #[arg(long, global = true, value_name = "PID")]
    pub broker_pid: Option<i32>,
    /// Data directory of the broker's PostgreSQL. It is used to measure that server's CPU time and memory, and to connect to it.
    #[arg(long, global = true, value_name = "DIR")]
    pub pg_data_dir: Option<PathBuf>,
    /// PostgreSQL to ask for WAL, commits, fsyncs and table sizes. `chaos`: also the brokers' database; it may fail over. `steady`: also the broker's database.
    #[arg(long, global = true, value_name = "URL", env = "DATABASE_URL", hide_env_values = true)]
    #[serde(skip)]
    pub database_url: Option<String>,
    /// Messages per second, pushed on a fixed schedule. With 0, producers push as fast as the broker responds [default: by scenario].
    #[arg(long, global = true, value_name = "MSG_PER_S")]
    pub rate: Option<f64>,
    /// Connections that push [default: by scenario].
    #[arg(long, global = true)]
    pub producers: Option<usize>,
    /// Connections that pop and ack, per group [default: by scenario].
    #[arg(long, global = true)]
    pub consumers: Option<usize>,
    /// Messages per push [default: by scenario].
    #[arg(long, global = true)]
    pub push_batch: Option<usize>,
    /// Maximum number of messages per pop [default: by scenario].
    #[arg(long, global = true, visible_alias = "batch")]
    pub pop_batch: Option<usize>,
    /// Maximum number of partitions per pop [default: by scenario].
    #[arg(long, global = true)]
    pub pop_partitions: Option<usize>,
    /// Partitions (queues in `thin` and `parked`) [default: by scenario].
    #[arg(long, global = true, value_parser = clap::value_parser!(u32).range(..=i64::from(LANE_MAX)))]
    pub partitions: Option<u32>,
    /// Producers wait while more messages than this are stored and not acknowledged [default: by scenario].
    #[arg(long, global = true)]
    pub backlog: Option<u64>,
    /// Length of the lease that each pop requests [default: 30; chaos: 5].
    #[arg(long, global = true)]
    pub lease_seconds: Option<u32>,
    /// Options of the queue, sent to `/api/v1/configure` first, as JSON: '{"dedupWindowSeconds":60}'.
    #[arg(long, global = true, value_name = "JSON")]
    pub queue_options: Option<String>,
    /// How long to wait for undelivered messages at the end before they count as lost.
    #[arg(long, global = true, value_name = "SECONDS", default_value_t = 90.0)]
    pub drain_timeout: f64,
    /// Threads of the generator.
    #[arg(long, global = true, default_value_t = 1)]
    pub threads: usize,
    /// Seconds between two progress lines when standard error is not a terminal [default: 5; open-transaction: 10; soak, steady: 60].
    #[arg(long, global = true, value_name = "SECONDS")]
    pub every: Option<f64>,
    /// Send this bearer token.
    #[arg(long, global = true, env = "REGENT_LOAD_TOKEN", hide_env_values = true)]
    #[serde(skip)]
    pub token: Option<String>,
    /// Name this tenant in `x-queen-tenant`.
    #[arg(long, global = true, value_name = "UUID")]
    pub tenant: Option<uuid::Uuid>,
}

impl Common {
    /// The payloads that the flags describe.
    pub fn payloads(&self) -> PayloadPool {
        PayloadPool::new(self.seed, self.payload).with_events(self.events)
    }

    /// The headers that say who asks.
    pub fn identity(&self) -> Vec<(&'static str, String)> {
        let token = self.token.iter().map(|token| ("authorization", format!("Bearer {token}")));
        token.chain(self.tenant.map(|tenant| ("x-queen-tenant", tenant.to_string()))).collect()
    }
}

/// Parses a number that must be above zero.
pub fn positive(text: &str) -> Result<f64, &'static str> {
    text.parse().ok().filter(|number: &f64| number.is_finite() && *number > 0.0).ok_or("expected a number above 0")
}

/// How `thin` consumes.
#[derive(ValueEnum, Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Consume {
    /// One consumer waits on each queue.
    Parked,
    /// `--consumers` workers pop by namespace, over all queues.
    Discovery,
}

/// Flags of `thin`.
#[derive(Args, Debug, Clone, Serialize)]
pub struct ThinArgs {
    /// How messages are consumed.
    #[arg(long, value_enum, default_value_t = Consume::Parked)]
    pub consume: Consume,
}

/// Flags of `ack`.
#[derive(Args, Debug, Clone, Serialize)]
pub struct AckArgs {
    /// Messages per measured round, multiplied by --scale.
    #[arg(long, default_value_t = 200_000)]
    pub messages: u64,
    /// How many times to measure each ack mode. Requires --broker-cmd.
    #[arg(long, default_value_t = 3)]
    pub rounds: usize,
    /// Start and restart the broker with this command; `{port}` and `{dir}` are filled in.
    #[arg(long, value_name = "COMMAND")]
    pub broker_cmd: Option<String>,
    /// Directory given as `{dir}` [default: a temporary one].
    #[arg(long, value_name = "DIR")]
    pub broker_dir: Option<PathBuf>,
    /// Pop everything first, then measure nothing but acks.
    #[arg(long)]
    pub claim_first: bool,
    /// With --claim-first, how many times to push, pop and ack --messages messages. Only the acks are measured.
    #[arg(long, default_value_t = 3)]
    pub waves: usize,
    /// Measure the broker's memory per active lease, by leasing half of the messages and then the rest.
    #[arg(long, conflicts_with_all = ["claim_first", "partial", "lone", "retained"])]
    pub lease_memory: bool,
    /// Pop 1,000 messages and acknowledge some of them singly before the rest, which bypasses the ack fast path.
    #[arg(long, conflicts_with_all = ["claim_first", "lone"])]
    pub partial: bool,
    /// Use one consumer, to measure the latency of an ack that shares its commit with no other.
    #[arg(long)]
    pub lone: bool,
    /// Push and consume this many messages beforehand, so that the tables hold rows.
    #[arg(long, default_value_t = 0)]
    pub retained: u64,
}

/// Which partitions are active in one second.
#[derive(ValueEnum, Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Pattern {
    /// Neighbours in order of creation.
    Rotating,
    /// Spread over all of them.
    Scattered,
    /// Every message goes to another partition, also within one push. The number of active partitions has no effect.
    Distinct,
    /// Every message goes to a random partition, as those of a fleet of devices do.
    Random,
}

impl Pattern {
    /// Whether the messages of one push go to different partitions.
    pub fn spreads_pushes(self) -> bool {
        matches!(self, Pattern::Distinct | Pattern::Random)
    }
}

/// Flags of `million`; the number of partitions is --partitions.
#[derive(Args, Debug, Clone, Serialize)]
pub struct MillionArgs {
    /// Which partitions are active in one second.
    #[arg(long, value_enum, default_value_t = Pattern::Rotating)]
    pub pattern: Pattern,
    /// Number of partitions that receive messages in each second.
    #[arg(long, default_value_t = 1_000)]
    pub active: u32,
    /// After the run, watch the idle broker and database for this long.
    #[arg(long, value_name = "SECONDS", default_value_t = 10.0)]
    pub idle: f64,
    /// Maximum time to wait for vacuum to finish before the idle measurement.
    #[arg(long, value_name = "SECONDS", default_value_t = 300)]
    pub settle: u64,
    /// Start the broker with this command, and time a restart at the end; `{port}` and `{dir}` are filled in.
    #[arg(long, value_name = "COMMAND")]
    pub broker_cmd: Option<String>,
    /// Directory given as `{dir}` [default: a temporary one].
    #[arg(long, value_name = "DIR")]
    pub broker_dir: Option<PathBuf>,
}

/// Flags of `parked`.
#[derive(Args, Debug, Clone, Serialize)]
pub struct ParkedArgs {
    /// Waiting consumers, times --scale.
    #[arg(long, default_value_t = 10_000)]
    pub waiting: usize,
    /// Push through this broker, which shares the database, while the consumers wait at --url [default: --url].
    #[arg(long, value_name = "URL")]
    pub push_url: Option<String>,
}

/// Flags of `two-brokers`.
#[derive(Args, Debug, Clone, Serialize)]
pub struct TwoBrokersArgs {
    /// Start each broker with this command; `{port}` and `{dir}` are filled in. The first runs the database.
    #[arg(long, value_name = "COMMAND")]
    pub broker_cmd: String,
}

/// Flags of `fanout`.
#[derive(Args, Debug, Clone, Serialize)]
pub struct FanoutArgs {
    /// Consumer groups.
    #[arg(long, default_value_t = 4)]
    pub groups: usize,
}

/// Flags of `soak`.
#[derive(Args, Debug, Clone, Serialize)]
pub struct SoakArgs {
    /// The scenario to repeat.
    #[arg(long, value_enum, default_value_t = SoakOf::Ordinary)]
    pub of: SoakOf,
}

/// What `soak` can run.
#[derive(ValueEnum, Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum SoakOf {
    /// See `dense`.
    Dense,
    /// See `ordinary`.
    Ordinary,
    /// See `thin`.
    Thin,
    /// See `million`.
    Million,
    /// See `fanout`.
    Fanout,
    /// See `relay`.
    Relay,
    /// See `parked`.
    Parked,
}

/// Flags of `chaos`.
#[derive(Args, Debug, Clone, Serialize)]
pub struct ChaosArgs {
    /// Start each broker with this command; `{port}` and `{dir}` are filled in.
    #[arg(long, value_name = "COMMAND")]
    pub broker_cmd: String,
    /// Directory given as `{dir}`. With several brokers, each gets a subdirectory [default: a temporary one].
    #[arg(long, value_name = "DIR")]
    pub broker_dir: Option<PathBuf>,
    /// Number of brokers that share the requests. More than one requires --database-url.
    #[arg(long, value_name = "COUNT", default_value_t = 1)]
    pub brokers: usize,
    /// Average time between two faults, in seconds.
    #[arg(long, default_value_t = 4.0)]
    pub kill_every: f64,
    /// Kill only brokers, also when --pg-data-dir is given.
    #[arg(long)]
    pub spare_database: bool,
}

/// What `state` can run.
#[derive(ValueEnum, Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum StatePart {
    /// `put` and `incr`, singly and in batches of 25.
    Keys,
    /// Plain transactions, and transactions that also write a key or a timer.
    Riders,
    /// Timers on two brokers, of which one is killed half way.
    Timers,
    /// An idle broker before and after its tables are filled.
    Idle,
}

/// Flags of `state`; --duration is that of each window [default: 4], --producers the clients [default: 64].
#[derive(Args, Debug, Clone, Serialize)]
pub struct StateArgs {
    /// What to run, in this order.
    #[arg(value_enum, default_values = ["keys", "riders", "timers", "idle"])]
    pub parts: Vec<StatePart>,
    /// Start each broker with this command; `{port}` and `{dir}` are filled in. The first runs the database.
    #[arg(long, value_name = "COMMAND")]
    pub broker_cmd: String,
    /// Number of timers to fire.
    #[arg(long, default_value_t = 100_000)]
    pub timers: u32,
    /// Spread the timers' due times over this period. With 0, all are due at the same instant.
    #[arg(long, value_name = "SECONDS", default_value_t = 60)]
    pub within: u32,
    /// Number of keys to store for `idle`. It also stores a fifth as many timers, due far in the future.
    #[arg(long, default_value_t = 5_000_000)]
    pub resting_keys: u32,
}

/// Flags of `round-robin`.
#[derive(Args, Debug, Clone)]
pub struct RoundRobinArgs {
    /// Address to listen on; port 0 takes any free one.
    #[arg(long, value_name = "ADDRESS:PORT", default_value = "127.0.0.1:0")]
    pub listen: SocketAddr,
    /// A broker, as http://HOST:PORT or https://HOST:PORT; repeat it for each.
    #[arg(long, value_name = "URL", required = true)]
    pub to: Vec<String>,
    /// CA certificate (PEM) for brokers that use TLS. The proxy offers HTTP/2 to every second broker, starting with the first.
    #[arg(long, value_name = "FILE")]
    pub ca: Option<PathBuf>,
}
