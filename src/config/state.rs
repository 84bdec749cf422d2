//! Keys, locks and timers: sizes, quotas, and their work in the background.

use clap::Args;

use super::{ConfigError, boolean};

/// Keys, locks and timers.
#[derive(Debug, Clone, Copy, Args)]
pub struct StateConfig {
    /// Keys and locks.
    #[command(flatten)]
    pub keys: KeysConfig,
    /// Timers.
    #[command(flatten)]
    pub timers: TimersConfig,
    /// What tenants may do with both.
    #[command(flatten)]
    pub quotas: QuotasConfig,
}

/// Keys and locks.
#[derive(Debug, Clone, Copy, Args)]
#[command(next_help_heading = "Keys and locks")]
pub struct KeysConfig {
    /// Largest value of a key
    #[arg(long = "kv-value-bytes-max", id = "kv_value_bytes_max", env = "QUEEN_KV_MAX_VALUE_BYTES", value_name = "BYTES", default_value_t = 64 << 10)]
    pub value_bytes_max: usize,

    /// Longest key
    #[arg(
        long = "kv-key-bytes-max",
        id = "kv_key_bytes_max",
        env = "QUEEN_KV_MAX_KEY_BYTES",
        value_name = "BYTES",
        default_value_t = 512
    )]
    pub key_bytes_max: usize,

    /// Operations of one call; a transaction has at most 64
    #[arg(
        long = "kv-operations-max",
        id = "kv_operations_max",
        env = "QUEEN_KV_MAX_OPS_PER_CALL",
        value_name = "N",
        default_value_t = 256
    )]
    pub operations_max: usize,

    /// Keys that one call names; a transaction at most 256
    #[arg(
        long = "kv-keys-max",
        id = "kv_keys_max",
        env = "QUEEN_KV_MAX_KEYS_PER_CALL",
        value_name = "N",
        default_value_t = 1024
    )]
    pub keys_max: usize,

    /// Keys of one page
    #[arg(
        long = "kv-page-max",
        id = "kv_page_max",
        env = "QUEEN_KV_PREFIX_LIMIT",
        value_name = "N",
        default_value_t = 1000
    )]
    pub page_max: u32,

    /// Bytes of values after which the reads of many keys in one call stop
    #[arg(long = "kv-read-bytes-max", id = "kv_read_bytes_max", env = "QUEEN_KV_MAX_READ_BYTES", value_name = "BYTES", default_value_t = 4 << 20)]
    pub read_bytes_max: usize,

    /// Connections of the pool that reads of keys and timers may have at once [default: a tenth, 4 to 32]
    #[arg(long = "kv-pool-size", id = "kv_pool_size", env = "QUEEN_KV_POOL_SIZE", value_name = "N")]
    pub pool_size: Option<u32>,

    /// Pause between two looks for keys that have expired; they are absent before
    #[arg(
        long = "kv-expire-every-ms",
        id = "kv_expire_every_ms",
        env = "QUEEN_KV_EXPIRE_EVERY_MS",
        value_name = "MS",
        default_value_t = 1000
    )]
    pub expire_every_ms: u64,

    /// Expired keys that one statement deletes
    #[arg(
        long = "kv-expire-batch",
        id = "kv_expire_batch",
        env = "QUEEN_KV_EXPIRE_BATCH",
        value_name = "N",
        default_value_t = 1000
    )]
    pub expire_batch: u32,
}

/// Timers.
#[derive(Debug, Clone, Copy, Args)]
#[command(next_help_heading = "Timers")]
pub struct TimersConfig {
    /// How far ahead a timer may be set
    #[arg(long = "timers-horizon-seconds", id = "timers_horizon_seconds", env = "QUEEN_TIMERS_MAX_HORIZON_S", value_name = "SECONDS", default_value_t = 90 * 86_400)]
    pub horizon_seconds: u32,

    /// Largest payload of a timer
    #[arg(long = "timers-payload-bytes-max", id = "timers_payload_bytes_max", env = "QUEEN_TIMERS_MAX_PAYLOAD_BYTES", value_name = "BYTES", default_value_t = 1 << 20)]
    pub payload_bytes_max: usize,

    /// Operations on timers in one call or transaction
    #[arg(
        long = "timers-operations-max",
        id = "timers_operations_max",
        env = "QUEEN_TIMERS_MAX_OPS_PER_CALL",
        value_name = "N",
        default_value_t = 256
    )]
    pub operations_max: usize,

    /// Whether this broker fires timers and deletes expired keys. Nothing is lost while none does
    #[arg(long, env = "QUEEN_SWEEPER", value_name = "BOOL", default_value = "true",
          num_args = 0..=1, default_missing_value = "true", action = clap::ArgAction::Set, value_parser = boolean)]
    pub sweeper: bool,

    /// Shortest pause between two commits of due timers that are not full
    #[arg(
        long = "timers-pause-min-ms",
        id = "timers_pause_min_ms",
        env = "QUEEN_SWEEPER_MIN_SLEEP_MS",
        value_name = "MS",
        default_value_t = 5
    )]
    pub pause_min_ms: u32,

    /// Longest pause between two looks: so late may a timer be whose broker has died
    #[arg(
        long = "timers-pause-max-ms",
        id = "timers_pause_max_ms",
        env = "QUEEN_SWEEPER_MAX_SLEEP_MS",
        value_name = "MS",
        default_value_t = 1000
    )]
    pub pause_max_ms: u32,

    /// Due timers of one commit
    #[arg(
        long = "timers-fire-batch",
        id = "timers_fire_batch",
        env = "QUEEN_SWEEPER_CLAIM_BATCH",
        value_name = "N",
        default_value_t = 500
    )]
    pub fire_batch: u32,

    /// Payload bytes at which such a commit is full
    #[arg(long = "timers-fire-bytes-max", id = "timers_fire_bytes_max", env = "QUEEN_SWEEPER_MAX_FIRE_BYTES", value_name = "BYTES", default_value_t = 8 << 20)]
    pub fire_bytes_max: u32,

    /// Times that a timer's message may fail to be stored before it is a dead letter
    #[arg(
        long = "timers-attempts-max",
        id = "timers_attempts_max",
        env = "QUEEN_SWEEPER_MAX_ATTEMPTS",
        value_name = "N",
        default_value_t = 5
    )]
    pub attempts_max: u16,

    /// Pause after the first of these; it doubles
    #[arg(
        long = "timers-backoff-min-ms",
        id = "timers_backoff_min_ms",
        env = "QUEEN_SWEEPER_BACKOFF_MIN_MS",
        value_name = "MS",
        default_value_t = 1000
    )]
    pub backoff_min_ms: u32,

    /// Longest of these pauses
    #[arg(
        long = "timers-backoff-max-ms",
        id = "timers_backoff_max_ms",
        env = "QUEEN_SWEEPER_BACKOFF_MAX_MS",
        value_name = "MS",
        default_value_t = 60_000
    )]
    pub backoff_max_ms: u32,

    /// Pause after a failure of the database, which counts as no attempt
    #[arg(
        long = "timers-transient-backoff-ms",
        id = "timers_transient_backoff_ms",
        env = "QUEEN_SWEEPER_TRANSIENT_BACKOFF_MS",
        value_name = "MS",
        default_value_t = 1000
    )]
    pub transient_backoff_ms: u32,
}

/// What tenants may do with keys and timers.
#[derive(Debug, Clone, Copy, Args)]
#[command(next_help_heading = "Quotas of keys and timers")]
pub struct QuotasConfig {
    /// Tenants other than the default one have keys, locks and timers only with a quota
    #[arg(long = "kv-require-grant", env = "QUEEN_KV_REQUIRE_GRANT", value_name = "BOOL", default_value = "true",
          num_args = 0..=1, default_missing_value = "true", action = clap::ArgAction::Set, value_parser = boolean)]
    pub require_grant: bool,

    /// Reading calls a second of one tenant; 0: any [default: 200, any for the default tenant]
    #[arg(long = "kv-read-rate", id = "kv_read_rate", env = "QUEEN_KV_READ_RATE", value_name = "N")]
    pub read_rate: Option<u32>,

    /// So many of them at once
    #[arg(
        long = "kv-read-burst",
        id = "kv_read_burst",
        env = "QUEEN_KV_READ_BURST",
        value_name = "N",
        default_value_t = 400
    )]
    pub read_burst: u32,

    /// Writing calls a second of one tenant; 0: any [default: 100, any for the default tenant]
    #[arg(long = "kv-write-rate", id = "kv_write_rate", env = "QUEEN_KV_WRITE_RATE", value_name = "N")]
    pub write_rate: Option<u32>,

    /// So many of them at once
    #[arg(
        long = "kv-write-burst",
        id = "kv_write_burst",
        env = "QUEEN_KV_WRITE_BURST",
        value_name = "N",
        default_value_t = 200
    )]
    pub write_burst: u32,

    /// Calls a second of all tenants together; 0: any [default: 2000, without the default tenant]
    #[arg(long = "kv-cell-rate", id = "kv_cell_rate", env = "QUEEN_KV_CELL_RATE", value_name = "N")]
    pub cell_rate: Option<u32>,

    /// Tenants whose rates and usage are remembered
    #[arg(
        long = "kv-tenants-max",
        id = "kv_tenants_max",
        env = "QUEEN_KV_MAX_TENANTS",
        value_name = "N",
        default_value_t = 10_000
    )]
    pub tenants_max: usize,

    /// How long a quota holds here after it was changed elsewhere
    #[arg(
        long = "kv-quota-refresh-ms",
        id = "kv_quota_refresh_ms",
        env = "QUEEN_KV_QUOTA_REFRESH_MS",
        value_name = "MS",
        default_value_t = 30_000
    )]
    pub refresh_ms: u64,

    /// How long a count of what a tenant has is used, far from its quota
    #[arg(
        long = "kv-usage-every-ms",
        id = "kv_usage_every_ms",
        env = "QUEEN_KV_USAGE_EVERY_MS",
        value_name = "MS",
        default_value_t = 300_000
    )]
    pub usage_every_ms: u64,

    /// Share of its quota from which a tenant is counted often
    #[arg(
        long = "kv-quota-hot-percent",
        id = "kv_quota_hot_percent",
        env = "QUEEN_KV_QUOTA_HOT_PERCENT",
        value_name = "PERCENT",
        default_value_t = 80
    )]
    pub hot_percent: u8,

    /// Share of its quota at which a tenant that was full may write again
    #[arg(
        long = "kv-quota-release-percent",
        id = "kv_quota_release_percent",
        env = "QUEEN_KV_QUOTA_RELEASE_PERCENT",
        value_name = "PERCENT",
        default_value_t = 90
    )]
    pub release_percent: u8,
}

impl StateConfig {
    /// What holds where nothing is set.
    #[cfg(test)]
    #[allow(clippy::unwrap_used)]
    pub fn usual() -> StateConfig {
        super::Config::with_data_dir("data").unwrap().state
    }

    pub(super) fn validate(&self) -> Result<(), ConfigError> {
        let StateConfig { keys, timers, quotas } = self;
        for (flag, value, most) in [
            // A key must fit an entry of an index, and each operation takes a place in PostgreSQL's table of locks.
            ("kv-key-bytes-max", keys.key_bytes_max, 1024),
            ("kv-operations-max", keys.operations_max, 1024),
            ("timers-operations-max", timers.operations_max, 1024),
            ("kv-value-bytes-max", keys.value_bytes_max, 1 << 20),
            ("kv-read-bytes-max", keys.read_bytes_max, 16 << 20),
            ("timers-payload-bytes-max", timers.payload_bytes_max, 16 << 20),
            ("kv-quota-hot-percent", quotas.hot_percent.into(), 100),
            ("kv-quota-release-percent", quotas.release_percent.into(), 100),
        ] {
            if value > most {
                return Err(ConfigError::invalid(flag, value, format!("must be at most {most}")));
            }
        }
        Ok(())
    }
}
