//! Settings for retention, the background task that deletes old messages and unused partitions.

use std::time::Duration;

use clap::Args;

use super::{ConfigError, boolean};

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Retention")]
pub struct RetentionConfig {
    /// How often the broker checks each queue for messages that are past their retention time, in milliseconds. A queue
    /// that limits how long messages may wait (maxWaitTimeSeconds) is checked at least every 2 seconds, and so is a queue in
    /// which many messages expire. If they are spread over thousands of partitions, they are collected for six intervals instead,
    /// unless the queue has maxWaitTimeSeconds or maxStoredBytes
    #[arg(long = "retention-interval-ms", env = "RETENTION_INTERVAL", value_name = "MS", default_value_t = 5_000)]
    pub interval_ms: u64,

    /// Maximum number of stored message batches (segments) that the broker deletes in one database transaction when it
    /// removes old messages
    #[arg(long = "retention-batch-size", env = "RETENTION_BATCH_SIZE", value_name = "N", default_value_t = 1_000)]
    pub batch_size: u32,

    /// Number of database transactions that can delete old messages in parallel, at most 16
    #[arg(long = "retention-parallelism", env = "RETENTION_PARALLELISM", value_name = "N", default_value_t = 1)]
    pub parallelism: u8,

    /// Interval between full scans for partitions that retention has lost track of, for example after a database
    /// restore, in milliseconds. The scan ensures that their old messages are deleted too. With 0, the scan runs once
    /// and is not repeated
    #[arg(
        long = "retention-safety-walk-ms",
        env = "QUEEN_RETENTION_SAFETY_WALK_MS",
        value_name = "MS",
        default_value_t = 86_400_000
    )]
    pub safety_walk_ms: u64,

    /// Number of days after which an empty partition is deleted if it has had no pushes or pops
    #[arg(long, env = "PARTITION_CLEANUP_DAYS", value_name = "DAYS", default_value_t = 2)]
    pub partition_cleanup_days: u32,

    /// Automatically delete empty partitions that have not been used for a number of days (set by
    /// --partition-cleanup-days)
    #[arg(long = "partition-cleanup", env = "QUEEN_PARTITION_CLEANUP_ENABLED", value_name = "BOOL", default_value = "true",
          num_args = 0..=1, default_missing_value = "true", action = clap::ArgAction::Set, value_parser = boolean)]
    pub partition_cleanup: bool,
}

impl RetentionConfig {
    /// The interval at which each queue is checked for expired messages.
    pub fn interval(&self) -> Duration {
        Duration::from_millis(self.interval_ms)
    }

    /// The interval between scans of all partitions, which find any that retention has missed, for example after a
    /// database restore. `None` means that the scan runs only once.
    pub fn safety_scan_interval(&self) -> Option<Duration> {
        (self.safety_walk_ms > 0).then(|| Duration::from_millis(self.safety_walk_ms))
    }

    /// How long an empty partition must be unused before it is deleted, or `None` if partition cleanup is off.
    pub fn partition_age(&self) -> Option<Duration> {
        self.partition_cleanup.then(|| Duration::from_secs(u64::from(self.partition_cleanup_days) * 86_400))
    }

    /// The maximum number of partitions in one step.
    pub fn step_partitions(&self) -> usize {
        self.batch_size.saturating_mul(u32::from(self.parallelism)).saturating_mul(10) as usize
    }

    pub(super) fn validate(&self) -> Result<(), ConfigError> {
        if self.parallelism > 16 {
            return Err(ConfigError::invalid("retention-parallelism", self.parallelism, "must be at most 16"));
        }
        Ok(())
    }
}
