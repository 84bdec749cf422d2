//! Settings for the Amazon SQS protocol.

use clap::Args;

use super::secret::Secret;
use super::{ConfigError, boolean};

const SECRET_BYTES_MIN: usize = 32;

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Amazon SQS protocol")]
pub struct SqsConfig {
    /// Serve the SQS protocol. With false, this broker runs no SQS action and issues no keys. SQS queues stay available
    /// through Regent's own API
    #[arg(long, env = "REGENT_SQS_ENABLED", value_name = "BOOL", default_value = "true",
          num_args = 0..=1, default_missing_value = "true", action = clap::ArgAction::Set, value_parser = boolean)]
    pub sqs_enabled: bool,

    /// Account number, of 12 digits, in the URLs and ARNs of SQS queues
    #[arg(long, env = "REGENT_SQS_ACCOUNT", value_name = "DIGITS", default_value = "123456789012")]
    pub sqs_account: String,

    /// Region in the ARNs of SQS queues. Clients may sign their requests for any region
    #[arg(long, env = "REGENT_SQS_REGION", value_name = "NAME", default_value = "us-east-1")]
    pub sqs_region: String,

    /// Secret of at least 32 bytes from which the keys of SQS clients are derived. With authentication, SQS requests are
    /// refused unless it is set. Give all brokers the same secret. Changing it revokes all keys
    #[arg(long, env = "REGENT_SQS_SECRET", value_name = "TEXT")]
    pub sqs_secret: Option<Secret>,
}

impl SqsConfig {
    pub(super) fn validate(&self) -> Result<(), ConfigError> {
        let (account, region) = (&self.sqs_account, &self.sqs_region);
        if account.len() != 12 || !account.bytes().all(|byte| byte.is_ascii_digit()) {
            return Err(ConfigError::invalid("sqs-account", account, "must be 12 digits"));
        }
        if !(1..=64).contains(&region.len()) || !region.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
        {
            return Err(ConfigError::invalid("sqs-region", region, "must be 1 to 64 letters, digits or hyphens"));
        }
        if self.sqs_secret.as_ref().is_some_and(|secret| secret.expose().len() < SECRET_BYTES_MIN) {
            return Err(ConfigError::invalid(
                "sqs-secret",
                "...",
                format!("must have at least {SECRET_BYTES_MIN} bytes"),
            ));
        }
        Ok(())
    }
}
