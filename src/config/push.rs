//! Settings for pushes: fusion (group commit), compression and deduplication.

use clap::Args;

use super::{ConfigError, boolean};

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Push")]
pub struct PushConfig {
    /// Number of workers that write pushed messages to the database in parallel, at most 256. Each worker handles a
    /// share of the partitions and combines their waiting pushes into one commit [default: half the CPU cores, at most
    /// 8]
    #[arg(long = "push-fusion-shards", env = "QUEEN_V2_FUSION_SHARDS", value_name = "N", default_value_t = super::per_two_cores(),
          hide_default_value = true)]
    pub fusion_shards: usize,

    /// The broker combines concurrent push or transaction requests into one database commit. It stops adding requests
    /// to a commit when their payloads total this many bytes. A single larger request is still accepted
    #[arg(long = "push-fusion-bytes-max", env = "REGENT_PUSH_FUSION_BYTES_MAX", value_name = "BYTES", default_value_t = 16 * 1024 * 1024)]
    pub fusion_bytes_max: usize,

    /// Use an optimistic fast path for pushes and pops: one short SQL statement that succeeds only if the partition is
    /// in the state that the broker expects. Otherwise the broker falls back to slower statements. This affects only
    /// speed, not results
    #[arg(long, env = "REGENT_GUARDED_WRITES", value_name = "BOOL", default_value = "true",
          num_args = 0..=1, default_missing_value = "true", action = clap::ArgAction::Set, value_parser = boolean)]
    pub guarded_writes: bool,

    /// zstd compression level for stored messages, from 1 (fastest) to 19 (smallest)
    #[arg(long = "zstd-level", env = "QUEEN_V2_ZSTD_LEVEL", value_name = "N", default_value_t = 1)]
    pub zstd_level: u8,

    /// Cache the deduplication ids (transactionId) of recent messages in memory, so that most pushes need no database
    /// read to check for duplicates. Deduplication is exact with or without the cache
    #[arg(long, env = "QUEEN_DEDUP_CACHE", value_name = "BOOL", default_value = "true",
          num_args = 0..=1, default_missing_value = "true", action = clap::ArgAction::Set, value_parser = boolean)]
    pub dedup_cache: bool,

    /// Memory limit of the cache that detects duplicate pushes, in MiB. If the ids of recent messages do not fit, the
    /// broker checks for duplicates in PostgreSQL, which is slower
    #[arg(long = "dedup-cache-mb", env = "QUEEN_DEDUP_CACHE_MB", value_name = "MIB", default_value_t = 512)]
    pub dedup_cache_mib_max: usize,
}

impl PushConfig {
    /// The memory limit of the deduplication cache, or 0 if it is off and every push must check PostgreSQL for
    /// duplicates.
    pub fn dedup_bytes_max(&self) -> usize {
        if self.dedup_cache { self.dedup_cache_mib_max.saturating_mul(1024 * 1024) } else { 0 }
    }

    pub(super) fn validate(&self) -> Result<(), ConfigError> {
        if !(1..=19).contains(&self.zstd_level) {
            return Err(ConfigError::invalid("zstd-level", self.zstd_level, "must be 1 to 19"));
        }
        if self.fusion_shards > 256 {
            return Err(ConfigError::invalid("push-fusion-shards", self.fusion_shards, "must be at most 256"));
        }
        Ok(())
    }
}
