//! The three phases, and the figures of each interval in them.

use std::collections::BTreeMap;
use std::fmt;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use serde::Serialize;

use super::OpenTransactionArgs;
use super::database::{Database, TableSize};
use super::load::Load;
use crate::args::Common;
use crate::sample::{Resources, Sampler};

pub const MIB: f64 = 1_048_576.0;

/// Where an interval lies in relation to the long transaction.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Phase {
    #[default]
    Alone,
    Open,
    After,
}

/// The lengths of the parts of a run.
#[derive(Debug, Clone, Copy)]
pub struct Plan {
    warmup: Duration,
    phases: [(Phase, Duration); 3],
    every: Duration,
}

impl Plan {
    pub fn new(common: &Common, args: &OpenTransactionArgs) -> Result<Plan> {
        let length = |flag: &str, seconds: f64| {
            let length = Duration::try_from_secs_f64(seconds).ok().filter(|length| !length.is_zero());
            length.with_context(|| format!("{flag} must be a number of seconds above 0"))
        };
        Ok(Plan {
            warmup: Duration::try_from_secs_f64(common.warmup).context("--warmup")?,
            phases: [
                (Phase::Alone, length("--alone", args.alone)?),
                (Phase::Open, length("--duration", common.duration.unwrap_or(1_800.0))?),
                (Phase::After, length("--after", args.after)?),
            ],
            every: length("--every", common.every.unwrap_or(10.0))?,
        })
    }
}

/// The figures of one interval. A figure that is not finite is saved as `null`: latency and CPU time per message are
/// infinite if no message arrived, and CPU time is NaN if the processes are on another machine.
#[derive(Debug, Clone, Default, Serialize)]
pub struct Interval {
    pub phase: Phase,
    /// The end of the interval, in seconds after the warm-up.
    pub at_s: f64,
    pub seconds: f64,
    pub acked: u64,
    /// Messages acknowledged per second.
    pub rate: f64,
    pub backlog: u64,
    pub broker_cpu_us: f64,
    pub postgres_cpu_us: f64,
    pub p50_ms: f64,
    pub p99_ms: f64,
    pub max_ms: f64,
    pub broker_rss_bytes: Option<u64>,
    /// Transactions since the open one took its snapshot.
    pub snapshot_age: Option<i32>,
    pub tables: BTreeMap<String, TableSize>,
}

/// Runs the warm-up and the three phases, and prints a line for each interval.
pub async fn record(plan: Plan, load: &mut Load, database: &mut Database, sampler: &Sampler) -> Result<Vec<Interval>> {
    load.wait_until(Instant::now() + plan.warmup).await?;
    load.take_delivery();
    let (begun, mut series) = (Instant::now(), Vec::new());
    for (phase, length) in plan.phases {
        match phase {
            Phase::Alone => {}
            Phase::Open => database.begin().await?,
            Phase::After => {
                database.commit().await?;
                // A queue that fell behind would otherwise spend this phase catching up at its highest rate.
                load.restart_schedule().await?;
            }
        }
        let (start, mut cpu_before, mut acked_before) = (Instant::now(), sampler.cpu(), load.acked());
        // The summary needs two intervals to measure growth within a phase.
        let count = (length.div_duration_f64(plan.every).round() as u32).max(2);
        for nth in 1..=count {
            load.wait_until(start + length * nth / count).await?;
            let (cpu, acked_now, delivery) = (sampler.cpu(), load.acked(), load.take_delivery());
            let (mut used, acked) = (Resources::default(), acked_now - acked_before);
            used.add_cpu(&cpu_before, &cpu);
            (cpu_before, acked_before) = (cpu, acked_now);
            let per_message = |seconds: Option<f64>| match (seconds, acked) {
                (None, _) => f64::NAN,
                (Some(_), 0) => f64::INFINITY,
                (Some(seconds), _) => seconds * 1e6 / acked as f64,
            };
            let ms = |us: u64| if delivery.count == 0 { f64::INFINITY } else { us as f64 / 1e3 };
            let interval = Interval {
                phase,
                at_s: begun.elapsed().as_secs_f64(),
                seconds: used.seconds,
                acked,
                rate: acked as f64 / used.seconds,
                backlog: load.backlog(),
                broker_cpu_us: per_message(used.broker_cpu_seconds),
                postgres_cpu_us: per_message(used.postgres_cpu_seconds),
                p50_ms: ms(delivery.p50_us),
                p99_ms: ms(delivery.p99_us),
                max_ms: ms(delivery.max_us),
                broker_rss_bytes: sampler.broker_rss(),
                snapshot_age: database.snapshot_age().await?,
                tables: database.tables().await?,
            };
            eprintln!("{interval}");
            series.push(interval);
        }
    }
    Ok(series)
}

impl fmt::Display for Interval {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Interval { at_s, rate, backlog, broker_cpu_us, postgres_cpu_us, p50_ms, p99_ms, .. } = self;
        let all = self.tables.values().map(|table| table.bytes).sum::<i64>() as f64 / MIB;
        let hot = self.tables.values().filter(|table| table.hot).map(|table| table.bytes).sum::<i64>() as f64 / MIB;
        write!(
            f,
            "{:<5} {at_s:>5.0}s  acked {rate:.0}/s  backlog {backlog}  CPU us broker {broker_cpu_us:.1} postgres \
             {postgres_cpu_us:.1}  delivery ms p50 {p50_ms:.1} p99 {p99_ms:.1}  tables MiB hot {hot:.1} all {all:.0}",
            format!("{:?}", self.phase).to_lowercase()
        )
    }
}
