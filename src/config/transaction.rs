//! Settings for the fusion (group commit) of transaction requests.

use clap::Args;

use super::{ConfigError, boolean};

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Transactions")]
pub struct TransactionConfig {
    /// Combine concurrent transaction requests into one database commit (group commit). This affects only speed, not
    /// results
    #[arg(long = "transaction-fusion", env = "REGENT_TRANSACTION_FUSION", value_name = "BOOL", default_value = "true",
          num_args = 0..=1, default_missing_value = "true", action = clap::ArgAction::Set, value_parser = boolean)]
    pub fusion: bool,

    /// The broker combines concurrent transaction requests into one database commit. This is the number of such commits
    /// that can run in parallel, at most 64 [default: half the CPU cores, at most 4]
    #[arg(long = "transaction-lanes", env = "REGENT_TRANSACTION_LANES", value_name = "N", default_value_t = lanes_default(),
          hide_default_value = true)]
    pub lanes: usize,
}

fn lanes_default() -> usize {
    std::thread::available_parallelism().map_or(1, |cores| cores.get().div_ceil(2).min(4))
}

impl TransactionConfig {
    pub(super) fn validate(&self) -> Result<(), ConfigError> {
        if self.lanes > 64 {
            return Err(ConfigError::invalid("transaction-lanes", self.lanes, "must be at most 64"));
        }
        Ok(())
    }
}
