//! `regent timers`: lists, shows, schedules and cancels timers. A timer that is not pending results in exit code 1.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use clap::{ArgGroup, Args, Subcommand};
use hyper::Method;
use serde_json::value::RawValue;
use serde_json::{Value, json};

use super::client::{Broker, escaped, query};
use super::confirm::{Confirm, DryRun};
use super::keys::{Range, json_of, print_page, text_of};
use super::output::{CliResult, Failure, Out, count, json_line};
use super::validate;
use super::values::{duration, header, instant, milliseconds, seconds, timestamp};
use crate::broker::timers::repeat::Repeat;

const NOT_PENDING: &str = "No such timer is pending. It may have fired or been cancelled already.";

#[derive(Debug, Subcommand)]
pub enum Timers {
    /// List the pending timers of a queue, sorted by key
    List {
        /// Queue whose timers to list
        queue: String,
        #[command(flatten)]
        range: Range,
    },
    /// Show a pending timer with its payload
    Show(Name),
    /// Schedule a message for later delivery, once or repeatedly. Asks for confirmation if a timer with the same key
    /// exists
    Set(Box<Set>),
    /// Cancel a pending timer, after asking for confirmation
    Cancel {
        #[command(flatten)]
        name: Name,
        #[command(flatten)]
        dry_run: DryRun,
    },
}

#[derive(Debug, Args)]
pub struct Name {
    /// Queue that receives the timer's message
    queue: String,
    /// Key that identifies the timer within the queue
    key: String,
}

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("when").required(true).multiple(true).args(["delay", "at", "every", "cron"])))]
pub struct Set {
    #[command(flatten)]
    name: Name,
    /// Payload of the message, as JSON
    #[arg(value_parser = json_of, allow_negative_numbers = true)]
    payload: Box<RawValue>,
    /// Send the message after this delay, such as 90s, 15m, 1h or 2d. For a repeating timer, this is the delay before
    /// the first message
    #[arg(long = "in", value_name = "TIME", value_parser = duration)]
    delay: Option<Duration>,
    /// Like --in, with a time such as "2030-01-31 14:00", in UTC unless it names a zone. A time in the past means now
    #[arg(long, value_name = "TIME", conflicts_with = "delay")]
    at: Option<String>,
    /// Repeat at this interval, such as 90s, 15m, 1h or 2d
    #[arg(long, value_name = "TIME", value_parser = seconds, group = "repeat")]
    every: Option<u64>,
    /// Repeat on a cron schedule with five fields: minute, hour, day of month, month and day of week
    #[arg(long, value_name = "EXPRESSION", group = "repeat")]
    cron: Option<String>,
    /// Time zone of the --cron schedule, such as Europe/Berlin [default: UTC]
    #[arg(long, value_name = "NAME", requires = "cron")]
    zone: Option<String>,
    /// What a repeating timer does about runs that it missed while no broker was running. "once" sends a single message
    /// for all of them, and "all" sends one message per missed run, for at most 10,000 intervals. "none" skips runs
    /// that are more than a minute late
    #[arg(long, value_parser = ["once", "all", "none"], default_value = "once", requires = "repeat")]
    missed: String,
    /// Partition that receives the message
    #[arg(long, short, value_name = "NAME", default_value = "Default")]
    partition: String,
    /// Id that identifies the timer's message for deduplication (its transactionId) [default: a random UUID]
    #[arg(long, value_name = "ID")]
    id: Option<String>,
    /// Header of the message, such as type=reminder. Repeat the flag to set several headers
    #[arg(long = "header", short = 'H', value_name = "NAME=VALUE", value_parser = header)]
    headers: Vec<(String, String)>,
    #[command(flatten)]
    dry_run: DryRun,
}

impl Name {
    fn path(&self) -> String {
        format!("/api/v1/timers/{}/{}", escaped(&self.queue), escaped(&self.key))
    }

    /// Asks for confirmation before a pending `timer` is replaced or cancelled.
    fn allows(&self, dry_run: DryRun, out: &mut Out, verb: &str, timer: &Value) -> CliResult<bool> {
        let (key, due) = (&self.key, timer["deliverAt"].as_str());
        let (confirm, action) = match due {
            Some(due) => {
                (Confirm::Always, format!("{verb} timer {key}, which is due at {due} (schedule: {})", schedule(timer)))
            }
            None => (Confirm::Never, format!("create timer {key}")),
        };
        dry_run.allows(out, confirm, &action, json!({"timerKey": key, "found": due.is_some()}))
    }
}

fn schedule(timer: &Value) -> String {
    Repeat::describe(timer["repeat"].is_object().then(|| timer["repeat"].to_string()).as_deref())
}

impl Timers {
    pub async fn run(self, broker: &Broker, out: &mut Out) -> CliResult {
        let response = match &self {
            Timers::List { queue, range: Range { prefix, after, limit } } => {
                let range = query(&[
                    ("prefix", prefix.as_deref()),
                    ("after", after.as_deref()),
                    ("limit", Some(&limit.to_string())),
                ]);
                let path = format!("/api/v1/timers/{}{range}", escaped(queue));
                let page: Box<RawValue> = broker.call(Method::GET, &path, None).await?;
                return print_page(out, &page, ["key", "due", "schedule", "partition", "failures>"], |row: &Value| {
                    [
                        text_of(&row["timerKey"]),
                        text_of(&row["deliverAt"]),
                        schedule(row),
                        text_of(&row["partition"]),
                        count(&row["attempts"]),
                    ]
                });
            }
            Timers::Show(name) => broker.get(&name.path()).await?,
            Timers::Set(set) => {
                let operation = set.operation()?;
                if set.dry_run.is_set {
                    validate::operation(broker, "/api/v1/timers", &operation.to_string()).await?;
                }
                let timer = broker.get(&set.name.path()).await?;
                if !set.name.allows(set.dry_run, out, "replace", &timer)? {
                    return Ok(());
                }
                broker.post("/api/v1/timers", &json!([operation])).await?["results"][0].clone()
            }
            Timers::Cancel { name, dry_run } => {
                let timer = broker.get(&name.path()).await?;
                if timer["found"] != true && dry_run.is_set {
                    return Err(Failure::Failed(NOT_PENDING.to_owned()));
                }
                if !name.allows(*dry_run, out, "cancel", &timer)? {
                    return Ok(());
                }
                broker.delete(&name.path()).await?
            }
        };
        if response["found"] != true && response["ok"] != true {
            out.print_result(&response, |_| Ok(()))?;
            return Err(Failure::Failed(NOT_PENDING.to_owned()));
        }
        out.print_result(&response, |out| match self {
            Timers::Set(_) => out.line(format!("Due at {}.", text_of(&response["deliverAt"]))),
            Timers::Cancel { .. } => out.line("Cancelled."),
            _ => show(out, &response),
        })
    }
}

impl Set {
    fn operation(&self) -> CliResult<Value> {
        let id = self.id.clone().unwrap_or_else(|| uuid::Uuid::new_v4().to_string());
        let mut operation = json!({"op": "schedule", "queue": self.name.queue, "timerKey": self.name.key, "txn": id,
                                   "partition": self.partition, "payload": STANDARD.encode(self.payload.get())});
        if let Some(delay) = self.delay {
            operation["delayMs"] = json!(milliseconds(delay));
        }
        if let Some(text) = &self.at {
            // As a time, 15m means 15 minutes ago, so the timer would fire immediately.
            if duration(text).is_ok() {
                return Err(Failure::Usage(format!("--at needs a date and time. For a delay, use --in {text}.")));
            }
            operation["deliverAt"] = json!(timestamp(instant(text)?));
        }
        if self.every.is_some() || self.cron.is_some() {
            operation["repeat"] =
                json!({"everySeconds": self.every, "cron": self.cron, "timeZone": self.zone, "missed": self.missed});
        }
        for (name, value) in &self.headers {
            if !std::mem::replace(&mut operation["headers"][name], json!(value)).is_null() {
                return Err(Failure::Usage(format!("--header {name} is given more than once")));
            }
        }
        Ok(operation)
    }
}

fn show(out: &mut Out, timer: &Value) -> CliResult {
    let payload = match STANDARD.decode(text_of(&timer["payload"])) {
        Ok(bytes) if timer["encrypted"] != true && timer["payloadZstd"] != true => String::from_utf8(bytes).ok(),
        _ => None,
    };
    let payload = match payload {
        Some(json) if serde_json::from_str::<&RawValue>(&json).is_ok() => json_line(&json),
        Some(text) => text,
        None => "(encrypted, compressed or binary; use --json to get the stored bytes in base64)".to_owned(),
    };
    let facts = [
        ("due", text_of(&timer["deliverAt"])),
        ("schedule", schedule(timer)),
        ("partition", text_of(&timer["partition"])),
        ("transaction id", text_of(&timer["txn"])),
        ("last failure", text_of(&timer["lastError"])),
        ("payload", payload),
    ];
    let headers = timer.get("headers").map(|headers| ("headers", json_line(&headers.to_string())));
    facts.iter().chain(&headers).try_for_each(|(what, text)| out.line(format!("{what:<16}{text}")))
}
