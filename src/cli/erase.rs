//! `regent erase`: empties a queue, erases a partition, or removes one message.

use std::time::Duration;

use clap::builder::NonEmptyStringValueParser;
use clap::{ArgGroup, Args};
use serde_json::Value;

use super::client::{Broker, escaped};
use super::confirm::{Confirm, DryRun, ask_again_if_more};
use super::names::{self, queue_path};
use super::output::{CliResult, Failure, Out, count, shell_word};
use crate::broker::reports::problems::group_argument;
use crate::ids::DEFAULT_PARTITION;

const POLL_INTERVAL: Duration = Duration::from_secs(3);

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("extent").required(true).multiple(true)))]
pub struct Erase {
    /// Name of the queue
    queue: String,
    /// Erase this partition's messages, dead letters, timers and stream state
    #[arg(long, short, group = "extent", value_name = "NAME", value_parser = NonEmptyStringValueParser::new())]
    partition: Option<String>,
    /// Remove only the message with this transaction id, from --partition or else from the default partition
    #[arg(long, group = "extent", value_name = "ID", value_parser = NonEmptyStringValueParser::new())]
    id: Option<String>,
    /// Erase all partitions. The queue keeps its options and consumer groups
    #[arg(long, group = "extent", conflicts_with_all = ["partition", "id"])]
    all: bool,
    #[command(flatten)]
    dry_run: DryRun,
}

impl Erase {
    pub async fn run(self, broker: &Broker, out: &mut Out) -> CliResult {
        let (path, verb) = self.target()?;
        let preview_path = format!("{path}?dryRun=true");
        let preview = match broker.delete(&preview_path).await {
            Err(failure) if failure.is_not_found() => {
                return Err(names::missing_queue(broker, &self.queue).await.map_or(failure, Failure::Failed));
            }
            preview => preview?,
        };
        let action = |preview: &Value| {
            format!("{verb} queue {}, permanently deleting {}", shell_word(&self.queue), self.summary(preview))
        };
        if !self.dry_run.allows(out, Confirm::Always, &action(&preview), preview.clone())? {
            return Ok(());
        }
        // A truncated preview has only named lower bounds.
        if preview["truncated"] != true {
            let counts = ["messages", "deadLetters", "timers"];
            ask_again_if_more(out, Confirm::Always, &preview, &counts, broker.delete(&preview_path), action).await?;
        }
        let mut result = broker.delete(&path).await?;
        while result["complete"] == false {
            tokio::time::sleep(POLL_INTERVAL).await;
            result["complete"] = match broker.delete(&preview_path).await {
                Ok(polled) => polled["complete"].clone(),
                Err(failure) if failure.is_not_found() => true.into(),
                Err(failure) => return Err(failure.and("The erasure continues in the background.")),
            };
            result["truncated"] = true.into();
        }
        out.print_result(&result, |out| out.line(format!("Deleted {}.", self.summary(&result))))
    }

    /// Returns the request's path, and the start of the phrase that describes it.
    fn target(&self) -> CliResult<(String, String)> {
        let (queue, name) = (queue_path(&self.queue)?, self.partition.as_deref().unwrap_or(DEFAULT_PARTITION));
        let partition = format!("{queue}/partitions/{}", escaped(name));
        Ok(match &self.id {
            _ if self.all => (format!("{queue}/messages"), "empty".to_owned()),
            None => (partition, format!("erase partition {} of", shell_word(name))),
            Some(id) => (format!("{partition}/messages/{}", escaped(id)), format!("remove {} from", shell_word(id))),
        })
    }

    fn summary(&self, result: &Value) -> String {
        let [messages, letters, timers] =
            [("messages", "message"), ("deadLetters", "dead letter"), ("timers", "timer")].map(|(field, noun)| {
                format!("{} {noun}{}", count(&result[field]), if result[field] == 1 { "" } else { "s" })
            });
        let groups: Vec<&str> = result["receivedBy"]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(Value::as_str)
            .map(group_argument)
            .collect();
        let bound = if result["truncated"] == true { "at least " } else { "" };
        let note = match &self.id {
            Some(_) if groups.is_empty() && !bound.is_empty() => String::new(),
            Some(_) if groups.is_empty() => " (received by no group)".to_owned(),
            Some(_) => format!(" (already received by {})", groups.join(", ")),
            None if !self.all && bound.is_empty() && result["partitions"] == 0 => " (no such partition)".to_owned(),
            None => String::new(),
        };
        format!("{bound}{messages}, {letters} and {timers}{note}")
    }
}
