//! Settings of the pop autopilot, with which the broker chooses a pop's batch size and number of partitions.

use std::time::Duration;

use clap::{Args, ValueEnum};

use super::ConfigError;

/// The highest valid value of `--pop-autopilot-batch`.
const BATCH_MAX: u32 = 10_000;
/// The highest valid value of `--pop-autopilot-target-age-ms`.
const TARGET_AGE_MS_MAX: f64 = 3_600_000.0;

/// Whether the broker chooses the batch size and number of partitions for pops that send `autopilot=true`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum PopAutopilot {
    /// Choose them, and report the choice in the response.
    On,
    /// Only record the choice in the metrics. Pops keep their defaults.
    Shadow,
    /// Pops keep their defaults.
    Off,
}

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Pop autopilot")]
pub struct AutopilotConfig {
    /// A pop that sends autopilot=true asks the broker to choose how many messages and partitions it reads. With "on",
    /// the broker chooses. With "off", the pop gets the normal defaults. With "shadow", the pop gets the normal
    /// defaults, and metrics show what the broker would have chosen
    #[arg(
        long = "pop-autopilot",
        env = "QUEEN_POP_AUTOPILOT",
        value_name = "MODE",
        value_enum,
        ignore_case = true,
        hide_possible_values = true,
        default_value = "on"
    )]
    pub mode: PopAutopilot,

    /// Largest batch for pops that leave the choice to the broker (they send autopilot=true and no batch size). Such a pop
    /// returns at most this many messages. The range is 1 to 10000
    #[arg(
        id = "pop_autopilot_batch",
        long = "pop-autopilot-batch",
        env = "QUEEN_POP_AUTOPILOT_BATCH",
        value_name = "N",
        default_value_t = 100
    )]
    pub batch: u32,

    /// Target for how long available messages wait before a consumer pops them, in milliseconds. If they wait longer,
    /// the broker lets each pop read from more partitions, so that consumers catch up. This applies only to pops that
    /// send autopilot=true
    #[arg(
        long = "pop-autopilot-target-age-ms",
        env = "QUEEN_POP_AUTOPILOT_TARGET_AGE_MS",
        value_name = "MS",
        default_value_t = 25.0
    )]
    pub target_age_ms: f64,

    /// Pops that send autopilot=true let the broker adjust how many partitions each pop reads. This is the minimum time
    /// between two adjustments for a consumer group, in milliseconds
    #[arg(
        long = "pop-autopilot-dwell-ms",
        env = "QUEEN_POP_AUTOPILOT_DWELL_MS",
        value_name = "MS",
        default_value_t = 500
    )]
    pub dwell_ms: u64,

    /// The minimum number of pops between two adjustments for a consumer group. Only tests change it.
    #[arg(skip = 16_u32)]
    pub dwell_pops: u32,

    /// Pops that send autopilot=true let the broker adjust how many partitions each pop reads. The broker does this for
    /// at most this many pairs of consumer group and queue. Any further pair gets one partition per pop
    #[arg(
        long = "pop-autopilot-lanes-max",
        env = "QUEEN_POP_AUTOPILOT_MAX_LANES",
        value_name = "N",
        default_value_t = 50_000
    )]
    pub lanes_max: usize,
}

impl AutopilotConfig {
    pub fn target_age(&self) -> Duration {
        Duration::from_secs_f64(self.target_age_ms / 1e3)
    }

    pub(super) fn validate(&self) -> Result<(), ConfigError> {
        if !(1..=BATCH_MAX).contains(&self.batch) {
            let why = format!("must be 1 to {BATCH_MAX}");
            return Err(ConfigError::invalid("pop-autopilot-batch", self.batch, why));
        }
        if !(self.target_age_ms > 0.0 && self.target_age_ms <= TARGET_AGE_MS_MAX) {
            let why = format!("must be above 0 and at most {TARGET_AGE_MS_MAX}");
            return Err(ConfigError::invalid("pop-autopilot-target-age-ms", self.target_age_ms, why));
        }
        Ok(())
    }
}
