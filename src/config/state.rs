//! Settings for the key-value store, locks and timers: size limits, quotas and background tasks.

use clap::Args;

use super::{ConfigError, boolean};

#[derive(Debug, Clone, Copy, Args)]
pub struct StateConfig {
    #[command(flatten)]
    pub keys: KeysConfig,
    #[command(flatten)]
    pub timers: TimersConfig,
    #[command(flatten)]
    pub quotas: QuotasConfig,
}

#[derive(Debug, Clone, Copy, Args)]
#[command(next_help_heading = "Key-value store and locks")]
pub struct KeysConfig {
    /// Maximum size of a value in the key-value store, in bytes; at most 1048576 (1 MiB)
    #[arg(long = "kv-value-bytes-max", id = "kv_value_bytes_max", env = "QUEEN_KV_MAX_VALUE_BYTES", value_name = "BYTES", default_value_t = 64 << 10)]
    pub value_bytes_max: usize,

    /// Maximum length of a key in the key-value store, in bytes; at most 1024
    #[arg(
        long = "kv-key-bytes-max",
        id = "kv_key_bytes_max",
        env = "QUEEN_KV_MAX_KEY_BYTES",
        value_name = "BYTES",
        default_value_t = 512
    )]
    pub key_bytes_max: usize,

    /// Maximum number of operations (such as get or put) in one request to the key-value API. The highest allowed
    /// setting is 1024. Requests to the transaction API also have a fixed limit of 64 key-value operations
    #[arg(
        long = "kv-operations-max",
        id = "kv_operations_max",
        env = "QUEEN_KV_MAX_OPS_PER_CALL",
        value_name = "N",
        default_value_t = 256
    )]
    pub operations_max: usize,

    /// Maximum number of keys that one request to the key-value API can refer to. Requests to the transaction API also
    /// have a fixed limit of 256 keys
    #[arg(
        long = "kv-keys-max",
        id = "kv_keys_max",
        env = "QUEEN_KV_MAX_KEYS_PER_CALL",
        value_name = "N",
        default_value_t = 1024
    )]
    pub keys_max: usize,

    /// Maximum number of keys returned in one page of a key listing (getPrefix)
    #[arg(
        long = "kv-page-max",
        id = "kv_page_max",
        env = "QUEEN_KV_PREFIX_LIMIT",
        value_name = "N",
        default_value_t = 1000
    )]
    pub page_max: u32,

    /// Maximum total size of the values that one request can read with the multi-key operations getMany and getPrefix,
    /// in bytes. A larger result is cut short and marked as truncated. The highest allowed setting is 16777216 (16 MiB)
    #[arg(long = "kv-read-bytes-max", id = "kv_read_bytes_max", env = "QUEEN_KV_MAX_READ_BYTES", value_name = "BYTES", default_value_t = 4 << 20)]
    pub read_bytes_max: usize,

    /// Interval between background deletions of expired keys, in milliseconds. An expired key is treated as absent even
    /// before it is deleted
    #[arg(
        long = "kv-expire-every-ms",
        id = "kv_expire_every_ms",
        env = "QUEEN_KV_EXPIRE_EVERY_MS",
        value_name = "MS",
        default_value_t = 1000
    )]
    pub expire_every_ms: u64,

    /// Maximum number of expired keys that one SQL statement deletes
    #[arg(
        long = "kv-expire-batch",
        id = "kv_expire_batch",
        env = "QUEEN_KV_EXPIRE_BATCH",
        value_name = "N",
        default_value_t = 1000
    )]
    pub expire_batch: u32,
}

#[derive(Debug, Clone, Copy, Args)]
#[command(next_help_heading = "Timers")]
pub struct TimersConfig {
    /// How far in the future a timer can be scheduled, in seconds. The default is five years
    #[arg(long = "timers-horizon-seconds", id = "timers_horizon_seconds", env = "QUEEN_TIMERS_MAX_HORIZON_S", value_name = "SECONDS", default_value_t = 1827 * 86_400)]
    pub horizon_seconds: u32,

    /// Maximum size of a timer's payload, in bytes; at most 16777216 (16 MiB)
    #[arg(long = "timers-payload-bytes-max", id = "timers_payload_bytes_max", env = "QUEEN_TIMERS_MAX_PAYLOAD_BYTES", value_name = "BYTES", default_value_t = 1 << 20)]
    pub payload_bytes_max: usize,

    /// Maximum number of timers that one request can schedule or cancel. The highest allowed setting is 1024
    #[arg(
        long = "timers-operations-max",
        id = "timers_operations_max",
        env = "QUEEN_TIMERS_MAX_OPS_PER_CALL",
        value_name = "N",
        default_value_t = 256
    )]
    pub operations_max: usize,

    /// Let this broker fire due timers and delete expired keys. If this is off on every broker, timers stay pending
    /// until it is turned on again
    #[arg(long, env = "QUEEN_SWEEPER", value_name = "BOOL", default_value = "true",
          num_args = 0..=1, default_missing_value = "true", action = clap::ArgAction::Set, value_parser = boolean)]
    pub sweeper: bool,

    /// Maximum interval between checks of the database for due timers, in milliseconds. If the broker that scheduled a
    /// timer has stopped, another broker finds the timer with this check, so it can fire late by up to this interval
    #[arg(
        long = "timers-pause-max-ms",
        id = "timers_pause_max_ms",
        env = "QUEEN_SWEEPER_MAX_SLEEP_MS",
        value_name = "MS",
        default_value_t = 1000
    )]
    pub pause_max_ms: u32,

    /// Maximum number of due timers that are fired in one database commit
    #[arg(
        long = "timers-fire-batch",
        id = "timers_fire_batch",
        env = "QUEEN_SWEEPER_CLAIM_BATCH",
        value_name = "N",
        default_value_t = 500
    )]
    pub fire_batch: u32,

    /// How many times the broker tries to push a timer's message to its queue when the timer fires. If every attempt
    /// fails, the message goes to the dead-letter queue
    #[arg(
        long = "timers-attempts-max",
        id = "timers_attempts_max",
        env = "QUEEN_SWEEPER_MAX_ATTEMPTS",
        value_name = "N",
        default_value_t = 5
    )]
    pub attempts_max: u16,

    /// The delay after the first failure to store a timer's message, which then doubles. Only tests change it.
    #[arg(skip = 1000_u32)]
    pub backoff_min_ms: u32,

    /// The delay after a temporary database error, which counts as no attempt. Only tests change it.
    #[arg(skip = 1000_u32)]
    pub transient_backoff_ms: u32,
}

#[derive(Debug, Clone, Copy, Args)]
#[command(next_help_heading = "Quotas for keys and timers")]
pub struct QuotasConfig {
    /// Allow a tenant to use the key-value store, locks, timers and stream queries only after an administrator has
    /// given it a quota. The default tenant, which serves requests that name no tenant, never needs a quota
    #[arg(long = "kv-require-grant", env = "QUEEN_KV_REQUIRE_GRANT", value_name = "BOOL", default_value = "true",
          num_args = 0..=1, default_missing_value = "true", action = clap::ArgAction::Set, value_parser = boolean)]
    pub require_grant: bool,

    /// Maximum number of requests per second that one tenant can send to this broker to read keys or timers; 0 means
    /// unlimited [default: 200, but unlimited for the default tenant]
    #[arg(long = "kv-read-rate", id = "kv_read_rate", env = "QUEEN_KV_READ_RATE", value_name = "RATE")]
    pub read_rate: Option<u32>,

    /// Number of requests to read keys or timers that a tenant can send in one burst before the rate limit
    /// (--kv-read-rate) applies
    #[arg(
        long = "kv-read-burst",
        id = "kv_read_burst",
        env = "QUEEN_KV_READ_BURST",
        value_name = "N",
        default_value_t = 400
    )]
    pub read_burst: u32,

    /// Maximum number of requests per second that one tenant can send to this broker to write keys or timers; 0 means
    /// unlimited [default: 100, but unlimited for the default tenant]
    #[arg(long = "kv-write-rate", id = "kv_write_rate", env = "QUEEN_KV_WRITE_RATE", value_name = "RATE")]
    pub write_rate: Option<u32>,

    /// Number of requests to write keys or timers that a tenant can send in one burst before the rate limit
    /// (--kv-write-rate) applies
    #[arg(
        long = "kv-write-burst",
        id = "kv_write_burst",
        env = "QUEEN_KV_WRITE_BURST",
        value_name = "N",
        default_value_t = 200
    )]
    pub write_burst: u32,

    /// Maximum number of requests per second that all tenants together can send to this broker to read or write keys
    /// and timers; 0 means unlimited [default: 2000, not counting the default tenant]
    #[arg(long = "kv-cell-rate", id = "kv_cell_rate", env = "QUEEN_KV_CELL_RATE", value_name = "RATE")]
    pub cell_rate: Option<u32>,

    /// To enforce key-value quotas and rate limits, the broker keeps a record for each tenant in memory. This is the
    /// maximum number of such records
    #[arg(
        long = "kv-tenants-max",
        id = "kv_tenants_max",
        env = "QUEEN_KV_MAX_TENANTS",
        value_name = "N",
        default_value_t = 10_000
    )]
    pub tenants_max: usize,
}

impl StateConfig {
    /// The default settings, for tests.
    #[cfg(test)]
    pub fn defaults() -> StateConfig {
        super::Config::with_data_dir("data").unwrap().state
    }

    pub(super) fn validate(&self) -> Result<(), ConfigError> {
        let StateConfig { keys, timers, .. } = self;
        for (flag, value, most) in [
            // A key must fit into a B-tree index entry, and each operation takes a slot in PostgreSQL's lock table.
            ("kv-key-bytes-max", keys.key_bytes_max, 1024),
            ("kv-operations-max", keys.operations_max, 1024),
            ("timers-operations-max", timers.operations_max, 1024),
            ("kv-value-bytes-max", keys.value_bytes_max, 1 << 20),
            ("kv-read-bytes-max", keys.read_bytes_max, 16 << 20),
            ("timers-payload-bytes-max", timers.payload_bytes_max, 16 << 20),
        ] {
            if value > most {
                return Err(ConfigError::invalid(flag, value, format!("must be at most {most}")));
            }
        }
        Ok(())
    }
}
