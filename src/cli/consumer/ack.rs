//! `regent ack`: reports the outcome of messages that `regent pop` has received.

use std::io::{self, IsTerminal};
use std::time::Duration;

use clap::Args;
use serde::Deserialize;
use serde_json::{Value, json};

use super::receipt::Receipt;
use super::{Outcome, rejection};
use crate::cli::client::Broker;
use crate::cli::output::{CliResult, Failure, Out, counted};
use crate::cli::records::{self, Format};
use crate::cli::values::duration;

/// The maximum number of messages that one command acknowledges. Their receipts are kept in memory and sent together.
const RECEIPTS_MAX: usize = 100_000;

#[derive(Debug, Args)]
pub struct Ack {
    /// Receipts of the messages to acknowledge; regent pop prints one with each message. If none is given, the command
    /// reads the output of regent pop --json from standard input. On an ordered queue, acknowledging a message also
    /// acknowledges the earlier messages in its partition. With ordered=false it does not, but any status other than
    /// "completed" releases the pop's other messages in that partition
    #[arg(value_name = "RECEIPTS")]
    receipts: Vec<Receipt>,
    /// Result of processing the message. "failed" counts a failure and redelivers the message, or moves it to the
    /// dead-letter queue once its retries are used up, as in regent consume. "retry" redelivers it without counting a failure.
    /// "dlq" moves it to the dead-letter queue immediately [default: completed]
    #[arg(long, short, value_parser = ["completed", "failed", "retry", "dlq"])]
    status: Option<String>,
    /// Why processing failed. The text is saved if the message becomes a dead letter. Requires --status
    #[arg(long, value_name = "TEXT", requires = "status")]
    error: Option<String>,
    /// With "failed" or "retry", deliver the message again after this delay, such as 30s
    #[arg(long, value_name = "TIME", value_parser = duration, requires = "status")]
    delay: Option<Duration>,
    /// With ordered=false, keep the pop's other messages leased
    #[arg(long)]
    keep_lease: bool,
}

impl Ack {
    pub async fn run(self, broker: &Broker, out: &mut Out) -> CliResult {
        let receipts = if self.receipts.is_empty() { read_receipts()? } else { self.receipts };
        let status = self.status.as_deref().unwrap_or("completed");
        let outcome =
            Outcome { error: self.error, delay: self.delay, keeps_lease: self.keep_lease, ..Outcome::new(status) };
        let mut results = Vec::new();
        for of_one_group in receipts.chunk_by(|a, b| a.consumer_group == b.consumer_group) {
            results.extend(outcome.report(broker, of_one_group).await?);
        }
        let with = |key: &str| results.iter().filter(|result: &&Value| result[key] == true).count() as u64;
        out.print_result(&json!({ "results": results }), |out| {
            let mut text = format!("{} acknowledged as {}", counted(with("success"), "message"), outcome.status);
            if with("dlq") > 0 {
                text.push_str(&format!(", {} created", counted(with("dlq"), "dead letter")));
            }
            out.line(text)
        })?;
        rejection(&results).map_or(Ok(()), |why| Err(Failure::Failed(why)))
    }
}

/// Reads the receipts to acknowledge from standard input: the output of `regent pop --json`, or a pop response.
fn read_receipts() -> CliResult<Vec<Receipt>> {
    #[derive(Deserialize)]
    struct Response {
        messages: Vec<Receipt>,
    }
    let usage = "Pass the receipts that regent pop has printed, or pipe regent pop --json into this command.";
    if io::stdin().is_terminal() {
        return Err(Failure::Usage(usage.to_owned()));
    }
    let mut records = records::read(Box::new(io::stdin()), &Format::Json);
    let mut receipts = Vec::new();
    while let Some(record) = records.next_record().map_err(|bad| Failure::Usage(format!("{bad}\n{usage}")))? {
        match serde_json::from_str(&record.json) {
            Ok(Response { messages }) => receipts.extend(messages),
            Err(_) => receipts.push(serde_json::from_str(&record.json).map_err(|_| {
                Failure::Usage(format!("line {}: this is not a message from a pop.\n{usage}", record.line))
            })?),
        }
        if receipts.len() > RECEIPTS_MAX {
            return Err(Failure::Usage(format!("One command can acknowledge at most {RECEIPTS_MAX} messages.")));
        }
    }
    Ok(receipts)
}
