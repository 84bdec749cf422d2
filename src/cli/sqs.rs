//! `regent sqs`: gets keys for SQS clients, and shows what is stored with an SQS queue.

use clap::Subcommand;
use serde_json::{Value, json};

use super::client::Broker;
use super::output::{CliResult, Out, escape_controls, note, shell_word};
use super::values;

#[derive(Debug, Subcommand)]
pub enum Sqs {
    /// Exchange the token for an access key with the same tenant and roles, and print it as shell commands
    Credentials {
        /// How long the key is valid, such as 90d. Only an admin's key can outlast the token [default: as long as the
        /// token]
        #[arg(long, value_name = "DURATION", value_parser = values::seconds)]
        expires_in: Option<u64>,
    },
}

impl Sqs {
    pub async fn run(self, broker: &Broker, out: &mut Out) -> CliResult {
        let Sqs::Credentials { expires_in } = self;
        let key = broker.post("/api/v1/sqs/credentials", &json!({ "expiresInSeconds": expires_in })).await?;
        let field = |name: &str| key[name].as_str().unwrap_or_default();
        out.print_result(&key, |out| {
            for (variable, value) in [
                ("AWS_ACCESS_KEY_ID", field("accessKeyId")),
                ("AWS_SECRET_ACCESS_KEY", field("secretAccessKey")),
                ("AWS_DEFAULT_REGION", field("region")),
                ("AWS_ENDPOINT_URL_SQS", broker.url()),
            ] {
                out.line(format!("export {variable}={}", shell_word(value)))?;
            }
            if let Some(at) = key["expiresAt"].as_str() {
                note(&format!("The key expires at {at}."));
            }
            Ok(())
        })
    }
}

/// Prints the kind, attributes and tags of an SQS queue, and nothing for other queues.
pub fn show_profile(profile: &Value, out: &mut Out) -> CliResult {
    let Some(is_fifo) = profile["fifo"].as_bool() else { return Ok(()) };
    out.line(if is_fifo { "SQS FIFO queue" } else { "SQS standard queue" })?;
    for (field, label) in [("attributes", ""), ("tags", "tag ")] {
        for (name, value) in profile[field].as_object().into_iter().flatten() {
            out.line(escape_controls(&format!("  {label}{name} = {}", value.as_str().unwrap_or_default())))?;
        }
    }
    out.line("")
}
