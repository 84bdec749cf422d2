//! Settings for pops: their defaults, long polls and the segment cache.

use clap::{Args, ValueEnum};

use super::AutopilotConfig;

/// Where a new consumer group starts reading.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum SubscriptionMode {
    /// Start after the messages that exist at the group's first pop.
    #[value(alias = "new-only")]
    New,
    /// Start at the oldest retained message.
    #[value(alias = "from_beginning", alias = "from-beginning", alias = "earliest")]
    All,
}

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Pop")]
pub struct PopConfig {
    /// Where a new consumer group starts reading if its pop does not say: "new" skips existing
    /// messages, and "all" starts at the oldest stored message
    #[arg(
        long = "default-subscription-mode",
        env = "DEFAULT_SUBSCRIPTION_MODE",
        value_name = "MODE",
        value_enum,
        ignore_case = true,
        hide_possible_values = true,
        default_value = "new"
    )]
    pub subscription_mode_default: SubscriptionMode,

    /// How long a long poll (a pop with wait=true) waits for messages if the request gives no timeout, in milliseconds
    #[arg(long = "pop-timeout-ms", env = "DEFAULT_TIMEOUT", value_name = "MS", default_value_t = 30_000)]
    pub timeout_ms_default: u64,

    /// Maximum number of pops that can wait for messages at the same time. Further long polls are rejected with HTTP
    /// 429
    #[arg(long, env = "REGENT_LONG_POLLS_MAX", value_name = "N", default_value_t = 200_000)]
    pub long_polls_max: usize,

    /// A long poll that has waited this long frees the HTTP buffers of its connection. Only tests change it.
    #[arg(skip = 100_u64)]
    pub rest_after_ms: u64,

    /// Maximum number of parallel database queries that lease messages to consumers. One query serves many waiting
    /// pops. Queries that read the leased messages have a separate limit of the same size [default: half the CPU cores,
    /// at most 8]
    #[arg(long, env = "REGENT_POP_WORKERS", value_name = "N", default_value_t = super::per_two_cores(),
          hide_default_value = true)]
    pub pop_workers: usize,

    /// Memory limit of the cache of recently pushed messages, in MiB; 0 turns the cache off. Consumers that keep up get
    /// their messages from this cache instead of PostgreSQL
    #[arg(long = "segment-cache-mb", env = "REGENT_SEGMENT_CACHE_MB", value_name = "MIB", default_value_t = 64)]
    pub segment_cache_mib_max: usize,

    #[command(flatten)]
    pub autopilot: AutopilotConfig,
}

impl PopConfig {
    pub fn segment_cache_bytes_max(&self) -> usize {
        self.segment_cache_mib_max.saturating_mul(1024 * 1024)
    }
}
