//! Bounds on what the broker takes on at once: every queue is bounded.

use clap::Args;

use super::ConfigError;

/// Admission of requests.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Limits")]
pub struct LimitsConfig {
    /// Requests that may wait their turn; the next is answered with 429 (an ack: with an error per item)
    #[arg(long, env = "REGENT_REQUESTS_WAITING_MAX", value_name = "N", default_value_t = 8_192)]
    pub requests_waiting_max: usize,

    /// Memory of requests under way, in MiB: bodies, what is made of them, answers; beyond it they wait for a moment and are answered
    /// with 429 (an ack: with an error per item)
    #[arg(long = "request-memory-mb", env = "REGENT_REQUEST_MEMORY_MB", value_name = "MIB", default_value_t = 512)]
    pub request_mib_max: usize,

    /// Requests a second of one tenant at this broker, unless it has a limit of its own [default: any number]
    #[arg(long, env = "REGENT_TENANT_REQUESTS_PER_SECOND", value_name = "N")]
    pub tenant_requests_per_second: Option<u64>,

    /// Messages a second that one tenant may push to this broker, unless it has a limit of its own [default: any number]
    #[arg(long, env = "REGENT_TENANT_MESSAGES_PER_SECOND", value_name = "N")]
    pub tenant_messages_per_second: Option<u64>,

    /// Bytes of messages that one tenant may have stored, unless it has a limit of its own [default: any number]
    #[arg(long, env = "REGENT_TENANT_STORED_BYTES", value_name = "N")]
    pub tenant_stored_bytes: Option<u64>,

    /// Queues of one tenant, unless it has a limit of its own [default: any number]
    #[arg(long, env = "REGENT_TENANT_QUEUES", value_name = "N")]
    pub tenant_queues: Option<u64>,

    /// Pops of one tenant that may wait at this broker, unless it has a limit of its own [default: any number]
    #[arg(long, env = "REGENT_TENANT_PARKED_POPS", value_name = "N")]
    pub tenant_parked_pops: Option<u64>,
}

impl LimitsConfig {
    /// Memory of requests, in bytes.
    pub fn request_bytes_max(&self) -> usize {
        self.request_mib_max.saturating_mul(1024 * 1024)
    }

    /// A limit that would not hold must not look as if it did.
    pub(super) fn validate_tenants(&self, are_separate: bool) -> Result<(), ConfigError> {
        let limits = [
            ("tenant-requests-per-second", self.tenant_requests_per_second),
            ("tenant-messages-per-second", self.tenant_messages_per_second),
            ("tenant-stored-bytes", self.tenant_stored_bytes),
            ("tenant-queues", self.tenant_queues),
            ("tenant-parked-pops", self.tenant_parked_pops),
        ];
        match limits.into_iter().find_map(|(flag, limit)| Some((flag, limit?))) {
            Some((flag, limit)) if !are_separate => {
                Err(ConfigError::invalid(flag, limit, "needs QUEEN_TENANCY_HEADER=true"))
            }
            _ => Ok(()),
        }
    }

    pub(super) fn validate(&self, body_bytes_max: usize) -> Result<(), ConfigError> {
        if self.request_bytes_max() < body_bytes_max {
            return Err(ConfigError::invalid(
                "request-memory-mb",
                self.request_mib_max,
                "must have room for one body of --body-bytes-max",
            ));
        }
        Ok(())
    }
}
