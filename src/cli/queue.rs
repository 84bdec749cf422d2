//! `regent queue`: shows, creates, configures, pauses or deletes one queue.

mod options;

use std::path::{Path, PathBuf};

use clap::Args;
use serde_json::{Map, Value, json};

use super::client::Broker;
use super::confirm::{Confirm, DryRun, ask_again_if_more};
use super::listings::{show_groups, wait_causes};
use super::names::{self, items, queue_path};
use super::output::{CliResult, Failure, Out, Table, count, shell_word};
use super::sqs::show_profile;
use super::validate;
use super::values::assignment;
use crate::broker::ack::history;
use crate::broker::reports::problems::group_argument;
use crate::http::console::options::indirect_losses;
use crate::http::json::explain;
use crate::input::duration::{self, Unit};
use crate::input::{size, text};
use options::{plain, setting, show_changes};

pub const EXAMPLES: &str = "\
Examples:
  regent queue orders --create --set leaseTime=2m --set retryLimit=5
  regent queue orders --set completedRetentionSeconds=7d
  regent queue hooks --set ordered=false --set maxConcurrencyPerPartition=3 --set maxRatePerPartition=30/min
  regent queue mail.urgent --set namespace=mail --set priority=10
  regent queue orders --delete --dry-run";

/// The options that make the broker delete messages.
const RETENTION_OPTIONS: [&str; 6] = [
    "retentionEnabled",
    "retentionSeconds",
    "completedRetentionSeconds",
    "maxWaitTimeSeconds",
    "retentionSinkHold",
    "retentionSinkHoldMaxSeconds",
];

#[derive(Debug, Args)]
pub struct Queue {
    /// Name of the queue. Without options, the command shows the queue's message counts, consumer groups and
    /// configuration
    name: String,
    /// A second word, as in `regent queue create NAME`
    #[arg(hide = true)]
    surplus: Option<String>,
    /// Create the queue if it does not exist
    #[arg(long, conflicts_with = "act")]
    create: bool,
    /// Set a queue option, such as leaseTime=2m, and keep the others. An empty value restores the default. Repeat the
    /// flag to set several options. An unknown option or a senseless value is an error, and nothing is changed
    #[arg(long, value_name = "OPTION=VALUE", value_parser = assignment, conflicts_with = "act")]
    set: Vec<(String, String)>,
    /// Read queue options from this JSON file, such as {"retryLimit": 5}. Other options keep their values
    #[arg(long, short, value_name = "PATH", conflicts_with = "act")]
    file: Option<PathBuf>,
    /// Permanently delete the queue with its messages, consumer groups and dead letters
    #[arg(long, group = "act")]
    delete: bool,
    /// Stop delivering the queue's messages to consumers. Pushes are still accepted
    #[arg(long, group = "act")]
    pause: bool,
    /// Resume delivering messages from a paused queue
    #[arg(long, group = "act")]
    resume: bool,
    /// Record which consumers receive and acknowledge each message, and keep the records for this many days (at most
    /// 90); 0 turns recording off
    #[arg(long, group = "act", value_name = "DAYS", value_parser = |text: &str| duration::count(text, Unit::Days))]
    history: Option<u64>,
    #[command(flatten)]
    dry_run: DryRun,
}

pub fn long_help() -> String {
    format!("{}\n{EXAMPLES}", options::help())
}

fn read_options(path: &Path) -> Result<Map<String, Value>, String> {
    let json = text::read_file(path).map_err(|error| error.to_string())?;
    if json.trim().is_empty() {
        return Err("the file is empty".to_owned());
    }
    serde_json::from_str(&json).map_err(|error| {
        format!(r#"{}. Expected a JSON object, such as {{"retryLimit": 5}}"#, explain(json.as_bytes(), &error))
    })
}

/// Rejects `regent queue create NAME` and similar syntax from other brokers' tools, and suggests the right flag.
pub fn reject_verb(command: &str, first: &str, second: Option<&str>) -> CliResult {
    let Some(second) = second else { return Ok(()) };
    let flag = |verb: &str| names::flag_for(command, verb);
    let meant = flag(first).map(|flag| (second, flag)).or_else(|| flag(second).map(|flag| (first, flag)));
    let advice = meant.map(|(name, flag)| format!(" Did you mean: regent {command} {}{flag}", shell_word(name)));
    let advice = advice.or_else(|| names::command_hint(command, first));
    Err(Failure::Usage(format!("regent {command} takes one name, and then options.{}", advice.unwrap_or_default())))
}

impl Queue {
    pub async fn run(self, broker: &Broker, out: &mut Out) -> CliResult {
        reject_verb("queue", &self.name, self.surplus.as_deref())?;
        if self.delete {
            self.remove(broker, out).await
        } else if self.create || self.file.is_some() || !self.set.is_empty() {
            self.configure(broker, out).await
        } else if self.pause || self.resume || self.history.is_some() {
            self.switch(broker, out).await
        } else {
            self.show(broker, out).await
        }
    }

    /// Counts what the queue's deletion would destroy.
    async fn contents(&self, broker: &Broker) -> CliResult<Value> {
        // An empty name cannot be part of a URL path.
        let totals = if self.name.is_empty() {
            let queue = names::all_queues(broker).await?.into_iter().find(|queue| queue["name"] == "");
            let queue = queue.ok_or_else(|| Failure::Failed("Queue not found: the name is empty.".to_owned()))?;
            queue["messages"].clone()
        } else {
            names::existing_queue(broker, &self.name).await?["totals"].clone()
        };
        Ok(json!({"queue": self.name, "messages": totals["total"], "deadLetters": totals["deadLetter"]}))
    }

    async fn remove(&self, broker: &Broker, out: &mut Out) -> CliResult {
        let shown = self.contents(broker).await?;
        let action = |contents: &Value| {
            let (stored, letters) = (count(&contents["messages"]), count(&contents["deadLetters"]));
            let name = shell_word(&self.name);
            format!("permanently delete queue {name} with {stored} messages and {letters} dead letters")
        };
        if !self.dry_run.allows(out, Confirm::Always, &action(&shown), shown.clone())? {
            return Ok(());
        }
        let counts = ["messages", "deadLetters"];
        ask_again_if_more(out, Confirm::Always, &shown, &counts, self.contents(broker), action).await?;
        let path =
            if self.name.is_empty() { "/api/v1/resources/queues?name=".to_owned() } else { queue_path(&self.name)? };
        out.print_result(&broker.delete(&path).await?, |out| out.line("Deleted."))
    }

    async fn switch(&self, broker: &Broker, out: &mut Out) -> CliResult {
        let seconds = self.history.map(|days| days.saturating_mul(86_400));
        let days_max = u64::from(history::SECONDS_MAX.unsigned_abs()) / 86_400;
        if self.history > Some(days_max) {
            return Err(Failure::Failed(format!("--history must be at most {days_max} days.")));
        }
        let (route, body, done) = match seconds {
            Some(seconds) => ("history", json!({ "seconds": seconds }), "Delivery history setting updated."),
            None if self.pause => {
                ("pause", json!({}), "Paused. No messages are delivered, but pushes are still accepted.")
            }
            None => ("resume", json!({}), "Resumed."),
        };
        if self.dry_run.is_set || seconds.is_some() {
            let kept = names::existing_queue(broker, &self.name).await?["historySeconds"].as_u64();
            let mut action = match self.history {
                Some(days) => format!("keep the delivery history of queue {} for {days} days", self.name),
                None => format!("{route} queue {}", self.name),
            };
            let mut confirm = Confirm::Never;
            if seconds.is_some() && seconds < kept {
                action.push_str(", and delete older records");
                confirm = Confirm::OnTerminal;
            }
            if !self.dry_run.allows(out, confirm, &action, json!({ "queue": self.name }))? {
                return Ok(());
            }
        }
        out.print_result(&broker.post(&format!("{}/{route}", queue_path(&self.name)?), &body).await?, |out| {
            out.line(done)
        })
    }

    /// Collects the queue options to set from `--file` and `--set`. If both name an option, `--set` wins.
    fn options(&self) -> CliResult<Map<String, Value>> {
        let mut options = Map::new();
        if let Some(path) = &self.file {
            options = read_options(path)
                .map_err(|error| Failure::Failed(format!("cannot read {}: {error}", path.display())))?;
            // The file may nest the options under an `options` key, as the output of `regent queue NAME --json` does.
            if let Some(Value::Object(mut inner)) = options.get("options").cloned() {
                // Such an output has a `retryLimit` even if none is set.
                if options.contains_key("createdAt") {
                    inner = options::chosen(&options.clone().into());
                }
                inner.extend(options.into_iter().filter(|(name, _)| setting(name).is_some()));
                options = inner;
            }
            options.retain(|name, _| name != "queue" && name != "mode");
        }
        for (name, value) in &self.set {
            options.insert(name.trim().to_owned(), options::typed(name.trim(), value.trim()));
        }
        Ok(options)
    }

    async fn configure(&self, broker: &Broker, out: &mut Out) -> CliResult {
        let mut options = self.options()?;
        let before = if self.create {
            names::find_queue(broker, &self.name).await?
        } else {
            let found = names::existing_queue(broker, &self.name).await;
            Some(found.map_err(|failure| failure.and("To create a queue, pass --create."))?)
        };
        options::add_retention_switch(&mut options, before.as_ref())?;
        let body = json!({"queue": self.name, "mode": "merge", "options": options});
        validate::name("the queue name", &self.name)?;
        let planned = options::check(&options, before.as_ref())?;
        let settings: Vec<String> = options
            .iter()
            .map(|(name, value)| format!("{name}={}", options::shown(name, Some(&planned), value)))
            .collect();
        let (name, settings) = (&self.name, settings.join(", "));
        let mut action = match (&before, options.is_empty()) {
            (None, true) => format!("create queue {name}"),
            (None, false) => format!("create queue {name} with {settings}"),
            (Some(_), true) => format!("leave the existing queue {name} as it is"),
            (Some(_), false) => format!("set {settings} on queue {name}"),
        };
        let mut confirm = Confirm::Never;
        let stored = before.as_ref().map(|queue| &queue["totals"]["total"]).filter(|stored| **stored != 0);
        if let Some(stored) = stored.filter(|_| RETENTION_OPTIONS.iter().any(|name| options.contains_key(*name))) {
            action.push_str(&format!(", which may permanently delete some of its {} messages", count(stored)));
            confirm = Confirm::OnTerminal;
        }
        for (option, seconds, what) in [
            ("deadLetterRetentionSeconds", planned.dead_letter_retention_seconds, "old dead letters"),
            ("groupExpirySeconds", planned.group_expiry_seconds, "unused groups"),
        ] {
            if before.is_some() && options.contains_key(option) && seconds > 0 {
                action.push_str(&format!(", and permanently delete its {what}"));
                confirm = Confirm::OnTerminal;
            }
        }
        for loss in before.as_ref().and_then(options::stored).iter().flat_map(|old| indirect_losses(old, &planned)) {
            action.push_str(&format!(", and {loss}"));
            confirm = Confirm::OnTerminal;
        }
        if !self.dry_run.allows(out, confirm, &action, json!({"queue": name, "options": options}))? {
            return Ok(());
        }
        let mut after = broker.post("/api/v1/configure", &body).await?;
        after["created"] = before.is_none().into();
        out.print_result(&after, |out| match &before {
            Some(before) => show_changes(before, &after, &planned, out),
            None => out.line(format!("Created queue {name}.")),
        })
    }

    async fn show(&self, broker: &Broker, out: &mut Out) -> CliResult {
        let mut queue = names::existing_queue(broker, &self.name).await?;
        let groups = names::groups(broker, Some(&self.name)).await?;
        queue["groups"] = groups.clone().into();
        let figure = |key: &str| count(&queue["totals"][key]);
        out.print_result(&queue, |out| {
            if let Some(at) = queue["pausedAt"].as_str() {
                out.line(format!("Paused since {at}."))?;
                out.line("")?;
            }
            let mut table = Table::new(&["pending>", "leased>", "stored>", "dead letters>", "segments>"]);
            let segments = count(&queue["segments"]["segments"]);
            table.row([figure("pending"), figure("processing"), figure("total"), figure("deadLetter"), segments]);
            table.print(out, "")?;
            if let Some(bytes @ 1..) = queue["retainedBytes"].as_i64() {
                let has_limit = queue["options"]["maxStoredBytes"].is_number();
                let overhead =
                    if has_limit { ", and maxStoredBytes also counts their segments and partitions" } else { "" };
                out.line(format!("The messages take about {}{overhead}.", size::format(bytes)))?;
            }
            out.line("")?;
            show_groups(&groups, out)?;
            for group in &groups {
                let advice = items(&group["consumers"]["advice"]);
                for text in wait_causes(group).into_iter().chain(advice.iter().map(plain)) {
                    out.line(format!("{}: {text}", group_argument(&plain(&group["name"]))))?;
                }
            }
            out.line("")?;
            show_profile(&queue["profile"], out)?;
            options::show(&queue, out)
        })
    }
}
