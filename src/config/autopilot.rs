//! Pop autopilot: sizes that a pop leaves to the broker.

use clap::{Args, ValueEnum};

use super::ConfigError;

/// Messages that one pop may be given at most.
const BATCH_MAX: u32 = 10_000;
/// Longest wait that makes a pop late.
const TARGET_AGE_MS_MAX: f64 = 3_600_000.0;

/// Whether the broker chooses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum PopAutopilot {
    /// It chooses, and says so in the answer.
    On,
    /// It decides and counts, and pops keep their defaults.
    Shadow,
    /// Pops keep their defaults.
    Off,
}

/// When and how it chooses.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Pop autopilot")]
pub struct AutopilotConfig {
    /// Whether the broker chooses the batch size and number of partitions for pops that send autopilot=true: "on"
    /// chooses them, "shadow" only reports its choice in metrics, and "off" uses the normal pop defaults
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

    /// Maximum number of messages returned by a pop that sends autopilot=true and no batch size, from 1 to 10000
    #[arg(
        id = "pop_autopilot_batch",
        long = "pop-autopilot-batch",
        env = "QUEEN_POP_AUTOPILOT_BATCH",
        value_name = "N",
        default_value_t = 100
    )]
    pub batch: u32,

    /// Target for how long a partition with messages waits to be popped, in milliseconds. If partitions wait longer,
    /// the autopilot gives each pop more partitions
    #[arg(
        long = "pop-autopilot-target-age-ms",
        env = "QUEEN_POP_AUTOPILOT_TARGET_AGE_MS",
        value_name = "MS",
        default_value_t = 25.0
    )]
    pub target_age_ms: f64,

    /// Minimum time before the autopilot changes a consumer group's number of partitions per pop again, in milliseconds
    #[arg(
        long = "pop-autopilot-dwell-ms",
        env = "QUEEN_POP_AUTOPILOT_DWELL_MS",
        value_name = "MS",
        default_value_t = 500
    )]
    pub dwell_ms: u64,

    /// Minimum number of pops before the autopilot changes a consumer group's number of partitions per pop again
    #[arg(
        long = "pop-autopilot-dwell-pops",
        env = "QUEEN_POP_AUTOPILOT_DWELL_POPS",
        value_name = "N",
        default_value_t = 16
    )]
    pub dwell_pops: u32,

    /// Maximum number of consumer groups, counted once per queue, that the autopilot tunes. Further groups get one
    /// partition per pop
    #[arg(
        long = "pop-autopilot-lanes-max",
        env = "QUEEN_POP_AUTOPILOT_MAX_LANES",
        value_name = "N",
        default_value_t = 50_000
    )]
    pub lanes_max: usize,
}

impl AutopilotConfig {
    /// # Errors
    /// A number out of range.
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
