//! Settings for acks: the lease registry, and the fusion (group commit) of cursor updates.

use clap::Args;

use super::{ConfigError, boolean};

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Ack")]
pub struct FusionConfig {
    /// Keep active leases in memory, so that the broker need not look up the lease in PostgreSQL when a consumer
    /// acknowledges a whole batch. This affects only speed, not results
    #[arg(long, env = "QUEEN_ACK_REGISTRY", value_name = "BOOL", default_value = "true",
          num_args = 0..=1, default_missing_value = "true", action = clap::ArgAction::Set, value_parser = boolean)]
    pub ack_registry: bool,

    /// Memory limit of the lease registry (--ack-registry), in MiB. When the registry is full, the least recently
    /// used leases are evicted. Acks for those leases still work, but need a database lookup
    #[arg(long = "ack-registry-mb", env = "QUEEN_ACK_REGISTRY_MB", value_name = "MIB", default_value_t = 64)]
    pub ack_registry_mib_max: usize,

    /// Combine the acks of concurrent requests into one database commit (group commit). This affects only speed, not
    /// results
    #[arg(long, env = "QUEEN_ACK_FUSION", value_name = "BOOL", default_value = "true",
          num_args = 0..=1, default_missing_value = "true", action = clap::ArgAction::Set, value_parser = boolean)]
    pub ack_fusion: bool,

    /// Process acks one at a time, without the lease registry (--ack-registry) or group commit (--ack-fusion). This is
    /// slow and is meant only as a baseline for benchmarks
    #[arg(long, env = "REGENT_ACK_SERIAL", value_name = "BOOL", default_value = "false",
          num_args = 0..=1, default_missing_value = "true", action = clap::ArgAction::Set, value_parser = boolean)]
    pub ack_serial: bool,

    /// The broker combines concurrent acks into one database commit. This is the number of such commits that can run in
    /// parallel. It must not exceed 256 or the size of the connection pool (--pool-size) [default: half the CPU cores,
    /// at most 8]
    #[arg(long, env = "QUEEN_ACK_FUSION_SHARDS", value_name = "N", default_value_t = super::per_two_cores(),
          hide_default_value = true)]
    pub ack_fusion_shards: usize,

    /// The broker combines concurrent acks into one database commit. This is the maximum number of consumer group
    /// offsets that one such commit updates
    #[arg(long, env = "REGENT_ACK_FUSION_ROWS_MAX", value_name = "N", default_value_t = 1_000)]
    pub ack_fusion_rows_max: usize,

    /// The broker combines concurrent acks into one database commit. This is the maximum size of the SQL parameters for
    /// one such commit, in bytes. Each acknowledged batch of messages takes 44 bytes
    #[arg(long, env = "REGENT_ACK_FUSION_BYTES_MAX", value_name = "BYTES", default_value_t = 1024 * 1024)]
    pub ack_fusion_bytes_max: usize,

    /// Maximum number of acknowledged message batches that can wait to be written to the database. The limit applies to
    /// each of the parallel writers (--ack-fusion-shards). It must be at least as large as --ack-fusion-rows-max
    #[arg(long, env = "REGENT_ACK_FUSION_QUEUE_MAX", value_name = "N", default_value_t = 8_192)]
    pub ack_fusion_queue_max: usize,
}

impl FusionConfig {
    /// The size of the SQL parameters for one cursor update: partition id, group id, lease id and two offsets.
    pub const ACK_ROW_BYTES: usize = 8 + 4 + 16 + 8 + 8;

    pub fn ack_registry_bytes_max(&self) -> usize {
        self.ack_registry_mib_max.saturating_mul(1024 * 1024)
    }

    /// Caps the default number of parallel ack writers at the pool size, because each writer needs a connection.
    pub(super) fn fit_default_shards(&mut self, connections: u32) {
        self.ack_fusion_shards = self.ack_fusion_shards.min(connections as usize).max(1);
    }

    /// Returns warnings about ack settings that have no effect because of another setting.
    pub(super) fn warnings(&self) -> Vec<String> {
        if self.ack_serial {
            let ignored = [("--ack-registry", self.ack_registry), ("--ack-fusion", self.ack_fusion)];
            let ignored: Vec<&str> = ignored.into_iter().filter_map(|(flag, on)| on.then_some(flag)).collect();
            let suffix = if ignored.is_empty() {
                String::new()
            } else {
                format!("; these settings are ignored: {}", ignored.join(", "))
            };
            return vec![format!("--ack-serial processes one ack at a time, which is slow{suffix}")];
        }
        Vec::new()
    }

    /// Validates the ack settings. `connections` is the size of the main PostgreSQL connection pool.
    pub(super) fn validate(&self, connections: u32) -> Result<(), ConfigError> {
        if self.ack_fusion_shards > 256 {
            return Err(ConfigError::invalid("ack-fusion-shards", self.ack_fusion_shards, "must be at most 256"));
        }
        if self.ack_fusion_shards > connections as usize {
            return Err(ConfigError::invalid(
                "ack-fusion-shards",
                self.ack_fusion_shards,
                "must not exceed --pool-size, because each shard needs a connection for its commit",
            ));
        }
        if self.ack_fusion_bytes_max < Self::ACK_ROW_BYTES {
            let why = format!("must be at least {}, the size of one cursor update", Self::ACK_ROW_BYTES);
            return Err(ConfigError::invalid("ack-fusion-bytes-max", self.ack_fusion_bytes_max, why));
        }
        if self.ack_fusion_queue_max < self.ack_fusion_rows_max {
            return Err(ConfigError::invalid(
                "ack-fusion-queue-max",
                self.ack_fusion_queue_max,
                "must be at least --ack-fusion-rows-max, so that a full commit can be queued",
            ));
        }
        Ok(())
    }
}
