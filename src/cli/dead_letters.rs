//! `regent dlq`: lists dead letters grouped by cause, and replays or deletes them.

use std::collections::BTreeSet;
use std::time::Duration;

use chrono::{DateTime, TimeDelta, Utc};
use clap::{Args, Subcommand};
use serde_json::{Value, json};

use super::client::{Broker, escaped, query};
use super::confirm::{Confirm, DryRun};
use super::jobs::both_ids;
use super::names;
use super::output::{CliResult, Failure, Out, Table, bar, count, note};
use super::validate;
use super::values::{instant, timestamp};
use crate::broker::dead_letters::causes::SAMPLE;
use crate::broker::reports::problems::group_argument;
use crate::ids::QUEUE_MODE_GROUP;

/// How often the command polls the progress of a background replay or deletion of dead letters.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub struct DeadLetters {
    #[command(subcommand)]
    act: Option<DlqCommand>,
    #[command(flatten)]
    which: Filter,
}

#[derive(Debug, Subcommand)]
enum DlqCommand {
    /// Count dead letters, grouped by similar error message, with the most frequent error first
    List(Filter),
    /// List single dead letters, newest first
    Messages {
        #[command(flatten)]
        which: Filter,
        /// How many dead letters to list, at most 1000
        #[arg(long, short = 'n', value_name = "N", default_value_t = 50, value_parser = clap::value_parser!(u16).range(1..=1000))]
        limit: u16,
    },
    /// Push the selected dead letters back to the end of their partitions, in their original order. Only the
    /// consumer group that failed to process a message receives it, unless you pass --all-groups or --into
    Replay {
        #[command(flatten)]
        which: Filter,
        /// Push the dead letters to this queue instead of the queue that they came from. All groups of that queue
        /// receive them
        #[arg(long, value_name = "QUEUE")]
        into: Option<String>,
        /// Deliver each message only to the consumer group that failed to process it, also with --into
        #[arg(long)]
        only_failed_group: bool,
        /// Deliver each message to every consumer group, including those that have already completed it
        #[arg(long, conflicts_with = "only_failed_group")]
        all_groups: bool,
        #[command(flatten)]
        dry_run: DryRun,
    },
    /// Permanently delete matching dead letters
    Delete {
        #[command(flatten)]
        which: Filter,
        #[command(flatten)]
        dry_run: DryRun,
    },
    /// List the bulk operations that replay or delete dead letters. An operation runs on the brokers, and continues if
    /// you interrupt the command that started it
    #[command(visible_alias = "operations")]
    Jobs,
    /// Cancel a bulk operation that is replaying or deleting dead letters
    Cancel {
        /// The id of the operation, as shown by `regent dlq operations`
        #[arg(value_name = "ID")]
        job: String,
    },
}

#[derive(Clone, Debug, Args)]
struct Filter {
    /// Only dead letters of this queue
    #[arg(long, short, value_name = "NAME")]
    queue: Option<String>,
    /// Only dead letters of this consumer group
    #[arg(long, short, value_name = "NAME", value_parser = super::values::group())]
    group: Option<String>,
    /// Only dead letters of the partitions with this name
    #[arg(long, short, value_name = "NAME")]
    partition: Option<String>,
    /// Only dead letters whose error message contains this text, ignoring case
    #[arg(long, short, value_name = "TEXT")]
    text: Option<String>,
    /// Only dead letters with this kind of error, given as an id from the "key" column of `regent dlq list`. Similar
    /// error messages share one id. Repeat the flag to select several kinds of error
    #[arg(long, value_name = "KEY")]
    cause: Vec<String>,
    /// Only dead letters created within this period (such as 1h or 2d), or since this date or time
    #[arg(long, value_name = "TIME", allow_hyphen_values = true)]
    since: Option<String>,
    /// Only dead letters older than this (such as 30d), or created before this date or time
    #[arg(long, value_name = "TIME", allow_hyphen_values = true)]
    before: Option<String>,
}

impl Filter {
    /// Returns `--since` and `--before` as timestamps.
    fn period(&self) -> CliResult<[Option<String>; 2]> {
        let time = |text: Option<&str>| text.map(instant).transpose();
        let (since, before) = (time(self.since.as_deref())?, time(self.before.as_deref())?);
        if since.zip(before).is_some_and(|(since, before)| since >= before) {
            return Err(Failure::Usage("--since must be earlier than --before".to_owned()));
        }
        Ok([since.map(timestamp), before.map(timestamp)])
    }

    /// Fetches the causes of the matching dead letters, and the newest `letters` of them.
    async fn fetch(&self, broker: &Broker, letters: Option<u16>) -> CliResult<Value> {
        // Reject empty filters, so that an unset variable in a script does not select every dead letter.
        if [&self.queue, &self.group, &self.partition].into_iter().flatten().any(String::is_empty)
            || self.text.iter().chain(&self.cause).any(|text| text.trim().is_empty())
        {
            return Err(Failure::Usage(
                "--queue, --group, --partition, --text and --cause must not be empty".to_owned(),
            ));
        }
        let [since, before] = self.period()?;
        let (causes, letters) = (letters.map(|_| self.cause.join(",")), letters.map(|limit| limit.to_string()));
        let path = query(&[
            ("queue", self.queue.as_deref()),
            ("consumerGroup", self.group.as_deref()),
            ("partition", self.partition.as_deref()),
            ("text", self.text.as_deref()),
            ("since", since.as_deref()),
            ("before", before.as_deref()),
            ("causes", causes.as_deref().filter(|keys| !keys.is_empty())),
            ("letters", letters.as_deref()),
        ]);
        broker.get(&format!("/api/v1/dlq/causes{path}")).await
    }

    /// Fetches the matching dead letters, grouped by similar error message. Only the newest [`SAMPLE`] are examined.
    async fn causes(&self, broker: &Broker) -> CliResult<Vec<Value>> {
        let response = self.fetch(broker, None).await?;
        let mut causes = response["causes"].as_array().cloned().unwrap_or_default();
        causes.retain(|cause| self.cause.is_empty() || self.cause.iter().any(|key| cause["key"].as_str() == Some(key)));
        Ok(causes)
    }

    /// Like [`Filter::causes`], but also prints a note if the result is empty because the queue does not exist.
    async fn explained_causes(&self, broker: &Broker) -> CliResult<Vec<Value>> {
        let causes = self.causes(broker).await?;
        if let Some(queue) = self.queue.as_deref().filter(|_| causes.is_empty())
            && let Some(missing) = names::missing_queue(broker, queue).await
        {
            note(&missing);
        }
        Ok(causes)
    }

    /// Whether there are at least [`SAMPLE`] dead letters. If so, [`Filter::causes`] may have missed older matches.
    async fn exceeds_sample(&self, broker: &Broker) -> CliResult<bool> {
        let sampled = Filter { text: None, cause: Vec::new(), ..self.clone() }.causes(broker).await?;
        Ok(total(&sampled) >= SAMPLE)
    }
}

/// The queue and consumer groups that receive replayed dead letters.
#[derive(Default)]
struct Target {
    into: Option<String>,
    /// `None` leaves the choice to the broker, which delivers to all groups of another queue.
    only_failed_group: Option<bool>,
}

impl Target {
    /// The queue that receives the dead letters of `place`, and whether only the group that failed does.
    fn destination<'a>(&'a self, place: &'a Value) -> (&'a str, bool) {
        let own = place["queue"].as_str().unwrap_or_default();
        // The broker takes an empty name for none.
        let queue = self.into.as_deref().filter(|into| !into.is_empty()).unwrap_or(own);
        (queue, self.only_failed_group.unwrap_or(queue == own))
    }

    /// Prints which consumer groups will receive the replayed dead letters, one line per destination.
    async fn show_receivers(&self, causes: &[Value], broker: &Broker, out: &mut Out) -> CliResult {
        for (queue, is_for_one) in places(causes).map(|place| self.destination(place)).collect::<BTreeSet<_>>() {
            let groups = if is_for_one { Ok(Vec::new()) } else { names::groups(broker, Some(queue)).await };
            let groups = match groups {
                Ok(groups) => groups,
                // The group names are only informational, so the replay continues without them.
                Err(failure) => {
                    note(&format!("Cannot list the consumer groups: {failure}"));
                    out.line("Every consumer group of the queue will receive the messages.")?;
                    continue;
                }
            };
            let names: BTreeSet<&str> = if is_for_one {
                places(causes)
                    .filter(|place| self.destination(place) == (queue, true))
                    .filter_map(|place| place["consumerGroup"].as_str())
                    .collect()
            } else {
                groups.iter().filter_map(|group| group["name"].as_str()).collect()
            };
            let shown =
                names.iter().map(|name| if *name == QUEUE_MODE_GROUP { "consumers without a group" } else { name });
            let names = shown.collect::<Vec<_>>().join(", ");
            out.line(if is_for_one {
                format!("In queue {queue}, each message will go only to the consumer group that failed to process it: {names}")
            } else if names.is_empty() {
                format!("Queue {queue} has no consumer groups yet.")
            } else {
                format!("Every consumer group of queue {queue} will receive the messages: {names}")
            })?;
        }
        Ok(())
    }
}

impl DeadLetters {
    pub async fn run(self, broker: &Broker, out: &mut Out) -> CliResult {
        match self.act.unwrap_or(DlqCommand::List(self.which)) {
            DlqCommand::List(which) => {
                let causes = which.explained_causes(broker).await?;
                out.print_result(&json!({ "causes": causes }), |out| show(&causes, out))
            }
            DlqCommand::Replay { which, into, only_failed_group, all_groups, dry_run } => {
                let only_failed_group = (only_failed_group || all_groups).then_some(only_failed_group);
                run_job(&which, Target { into, only_failed_group }, "replay", dry_run, broker, out).await
            }
            DlqCommand::Messages { which, limit } => list_letters(&which, limit, broker, out).await,
            DlqCommand::Jobs => list_jobs(broker, out).await,
            DlqCommand::Cancel { job } => {
                let job = broker.post(&format!("/api/v1/dlq/jobs/{}/cancel", escaped(&job)), &json!({})).await?;
                out.print_result(&job, |out| out.line(outcome(&job)))
            }
            DlqCommand::Delete { which, dry_run } => {
                run_job(&which, Target::default(), "delete", dry_run, broker, out).await
            }
        }
    }
}

/// The queue and consumer group of the dead letters of each cause.
fn places(causes: &[Value]) -> impl Iterator<Item = &Value> {
    causes.iter().flat_map(|cause| cause["places"].as_array()).flatten()
}

fn total(causes: &[Value]) -> i64 {
    causes.iter().filter_map(|cause| cause["messages"].as_i64()).sum()
}

fn show(causes: &[Value], out: &mut Out) -> CliResult {
    let mut table = Table::new(&["messages>", "key", "latest", "queue", "cause"]);
    for cause in causes {
        let text = |key: &str| cause[key].as_str().unwrap_or_default().to_owned();
        let places = cause["places"].as_array().cloned().unwrap_or_default();
        let queue = places.first().and_then(|place| place["queue"].as_str()).unwrap_or_default();
        let queue = if places.len() > 1 { format!("{queue} and others") } else { queue.to_owned() };
        let latest = text("latest").chars().take(19).collect();
        table.row([count(&cause["messages"]), text("key"), latest, queue, text("text")]);
    }
    table.print(out, "No dead letters.")
}

/// Asks for confirmation, has the broker replay or delete the matching dead letters, and shows the progress.
async fn run_job(
    which: &Filter,
    target: Target,
    act: &str,
    dry_run: DryRun,
    broker: &Broker,
    out: &mut Out,
) -> CliResult {
    validate::name("--into", target.into.as_deref().unwrap_or_default())?;
    // Resolve relative times now, so that the time spent at the confirmation prompt does not shift them.
    let [since, before] = which.period()?;
    let causes = which.explained_causes(broker).await?;
    let total = total(&causes);
    let exceeds_sample = which.exceeds_sample(broker).await?;
    if total == 0 && !exceeds_sample {
        return out.print_result(&json!({"done": 0, "total": 0}), |out| out.line("No dead letters match."));
    }
    let filters = [
        ("queue", &which.queue),
        ("consumerGroup", &which.group),
        ("partition", &which.partition),
        ("text", &which.text),
        ("since", &since),
        ("before", &before),
    ];
    let is_unfiltered = which.cause.is_empty() && filters.iter().all(|(_, value)| value.is_none());
    let (matching, sample) = (count(&total.into()), count(&SAMPLE.into()));
    let scope = which.partition.as_ref().map(|name| format!(" in partition {name}")).unwrap_or_default();
    let selection = match (exceeds_sample, is_unfiltered) {
        (true, _) => format!("{matching} of the newest {sample} dead letters, and all older ones that match"),
        (false, true) => format!("every dead letter of every queue ({matching})"),
        (false, false) => format!("all matching dead letters ({matching})"),
    };
    let (verb, confirm) = match act {
        "delete" => ("permanently delete", Confirm::Always),
        _ => (act, if is_unfiltered { Confirm::Always } else { Confirm::OnTerminal }),
    };
    if !out.is_json && total > 0 {
        show(&causes, out)?;
        if act == "replay" {
            target.show_receivers(&causes, broker, out).await?;
        }
    }
    let facts = json!({"total": total, "truncated": exceeds_sample, "causes": causes});
    let is_own_queue = total > 0 && places(&causes).all(|place| target.destination(place).1);
    let stays = act == "replay" && (target.into.is_none() || is_own_queue);
    let receivers = match target.only_failed_group.or(stays.then_some(true)) {
        Some(true) => " only for the consumer group that failed",
        Some(false) => " for all consumer groups, including any that succeeded",
        None => "",
    };
    if !dry_run.allows(out, confirm, &format!("{verb} {selection}{scope}{receivers}"), facts)? {
        return Ok(());
    }
    let cutoff = cutoff_after(&causes, before.as_deref()).filter(|_| !out.is_confirmed);
    // Build the request from the user's filters, not from the error groups that were just printed. Those groups cover
    // only the newest dead letters, and a group can include errors that do not match `--text`.
    let mut body = json!({});
    if is_unfiltered {
        // The broker requires at least one filter, so send one that matches every dead letter.
        body["since"] = "1970-01-01T00:00:00Z".into();
    } else if !which.cause.is_empty() {
        body["causes"] = json!(which.cause);
    }
    for (name, value) in filters.into_iter().chain([("toQueue", &target.into), ("before", &cutoff)]) {
        if let Some(value) = value {
            body[name] = value.as_str().into();
        }
    }
    if let Some(only_failed_group) = target.only_failed_group {
        body["onlyFailedGroup"] = only_failed_group.into();
    }
    let mut job = broker.post(&format!("/api/v1/dlq/{act}"), &body).await?;
    let path = format!("/api/v1/dlq/jobs/{}", job["id"].as_str().unwrap_or_default());
    while job["endedAt"].is_null() {
        let number = |key: &str| job[key].as_u64().unwrap_or(0);
        out.progress(&format!("{} {}", bar(number("done"), number("total")), outcome(&job)));
        tokio::time::sleep(POLL_INTERVAL).await;
        job = broker.get(&path).await?;
    }
    out.progress("");
    out.print_result(&job, |out| out.line(outcome(&job)))?;
    match job["error"].as_str() {
        Some(error) => Err(Failure::Failed(error.to_owned())),
        None if job["state"] == "cancelled" => Err(Failure::Failed("The operation was cancelled.".to_owned())),
        None => Ok(()),
    }
}

/// Returns the time that leaves out the dead letters that arrive while the question is open, unless `before` does that.
/// There is none if a wrong clock has dated the newest dead letter ahead.
fn cutoff_after(causes: &[Value], before: Option<&str>) -> Option<String> {
    let time = |text: &str| text.parse::<DateTime<Utc>>().ok();
    let cutoff = causes.iter().filter_map(|cause| time(cause["latest"].as_str()?)).max()? + TimeDelta::milliseconds(1);
    (cutoff < before.and_then(time).unwrap_or_else(|| Utc::now() + TimeDelta::minutes(5))).then(|| timestamp(cutoff))
}

fn outcome(job: &Value) -> String {
    let did = if job["action"] == "delete" { "deleted" } else { "replayed" };
    let stay: i64 = ["kept", "failed"].iter().filter_map(|key| job[key].as_i64()).sum();
    let rest = if stay > 0 { format!(", {stay} left in the dead-letter queue") } else { String::new() };
    let superseded = match job["superseded"].as_i64() {
        Some(letters) => format!(" ({letters} superseded: their group takes only a partition's newest message)"),
        None => String::new(),
    };
    format!("{} of {} {did}{rest}{superseded}", count(&job["done"]), count(&job["total"]))
}

async fn list_letters(which: &Filter, limit: u16, broker: &Broker, out: &mut Out) -> CliResult {
    let response = which.fetch(broker, Some(limit)).await?;
    let letters = response["letters"].as_array();
    let letters = letters.ok_or_else(|| Failure::Failed("the broker's response has no letters".to_owned()))?;
    if letters.is_empty() {
        which.explained_causes(broker).await?;
    }
    out.print_result(&json!({ "letters": letters }), |out| {
        let mut table = Table::new(&["failed", "queue", "partition", "group", "transaction id", "error"]);
        for letter in letters {
            let keys = ["failedAt", "queue", "partition", "consumerGroup", "transactionId", "errorMessage"];
            table.row(keys.map(|key| {
                let text = letter[key].as_str().unwrap_or_default();
                match key {
                    "consumerGroup" => group_argument(text).to_owned(),
                    "transactionId" => both_ids(letter),
                    _ => text.to_owned(),
                }
            }));
        }
        table.print(out, "No dead letters.")
    })
}

async fn list_jobs(broker: &Broker, out: &mut Out) -> CliResult {
    let response = broker.get("/api/v1/dlq/jobs").await?;
    out.print_result(&response, |out| {
        let mut table = Table::new(&["operation", "started", "state", "progress", "partition"]);
        for job in response["jobs"].as_array().into_iter().flatten() {
            let text = |key: &str| job[key].as_str().unwrap_or_default().to_owned();
            table.row([text("id"), text("createdAt"), text("state"), outcome(job), text("partition")]);
        }
        table.print(out, "No replay or delete operations in the last 7 days.")
    })
}
