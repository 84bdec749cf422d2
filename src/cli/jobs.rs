//! The jobs of `regent group`, which are the messages that are running or wait for a retry or for earlier
//! jobs, and `regent message`.

use chrono::{DateTime, Utc};
use clap::builder::NonEmptyStringValueParser;
use clap::{ArgGroup, Args};
use serde_json::{Value, json};

use super::client::{Broker, escaped, query};
use super::confirm::{Confirm, DryRun, ask_again_if_more};
use super::keys::text_of;
use super::names::{self, items, queue_path};
use super::output::{CliResult, Failure, Out, Table, count, counted, duration, note, shell_word};
use crate::broker::reports::problems::group_argument;
use crate::ids::DEFAULT_PARTITION;

/// The rows of one table. `--json` prints a whole page of the API.
const JOBS_SHOWN: usize = 20;
const ERROR_CHARS_SHOWN: usize = 80;
const STATES: [&str; 3] = ["retrying", "running", "waiting"];

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("job_action").requires("job_selection").conflicts_with("act")))]
#[command(group(ArgGroup::new("job_selection").requires("job_action")))]
pub struct GroupJobs {
    /// Retry the selected jobs now. A running job loses its lease
    #[arg(long, group = "job_action")]
    retry: bool,
    /// Make dead letters of the selected jobs
    #[arg(long, group = "job_action")]
    dead_letter: bool,
    /// Select the group's unfinished job with this transaction id, from --partition or else from the default partition. If several have it, use --offset
    #[arg(long, group = "job_selection", value_name = "ID", value_parser = NonEmptyStringValueParser::new())]
    id: Option<String>,
    /// Select the job at this offset, from --partition or else from the default partition
    #[arg(long, group = "job_selection", value_name = "N", value_parser = clap::value_parser!(i64).range(0..))]
    offset: Option<i64>,
    /// Select all jobs that wait for a retry
    #[arg(long, group = "job_selection")]
    all: bool,
    /// Select running jobs instead
    #[arg(long, requires = "job_action")]
    running: bool,
    /// List or select only the jobs of this partition, or pause or resume only this partition
    #[arg(long, short, conflicts_with = "delete", value_name = "NAME", value_parser = NonEmptyStringValueParser::new())]
    pub(super) partition: Option<String>,
}

/// Returns the path of the jobs of an entry in the list of consumer groups.
fn jobs_path(entry: &Value) -> String {
    let (group, queue) = (escaped(&text_of(&entry["name"])), escaped(&text_of(&entry["queueName"])));
    format!("/api/v1/consumer-groups/{group}/queues/{queue}/jobs")
}

impl GroupJobs {
    pub fn has_action(&self) -> bool {
        self.retry || self.dead_letter
    }

    /// Returns the first page of each queue and state that has jobs. A failure does not hide the rest of the report.
    pub async fn pages(&self, entries: &[Value], broker: &Broker) -> Vec<Value> {
        match entries {
            [] => Vec::new(),
            [entry] => self.pages_of_one(entry, broker).await,
            [first, ..] => {
                self.pages_of_all(&text_of(&first["name"]), entries, broker).await.unwrap_or_else(|failure| {
                    note(&format!("Could not list the jobs: {failure}"));
                    Vec::new()
                })
            }
        }
    }

    async fn pages_of_all(&self, group: &str, entries: &[Value], broker: &Broker) -> CliResult<Vec<Value>> {
        let (mut pages, mut after) = (Vec::new(), None::<String>);
        loop {
            let filter = query(&[("after", after.as_deref()), ("partition", self.partition.as_deref())]);
            let listed = broker.get(&format!("/api/v1/consumer-groups/{}/jobs{filter}", escaped(group))).await?;
            for of_queue in items(&listed["jobs"]).chunk_by(|a, b| a["queue"] == b["queue"]) {
                for state in STATES {
                    let jobs: Vec<&Value> = of_queue.iter().filter(|job| job["state"] == state).collect();
                    if let Some(first) = jobs.first() {
                        pages.push(
                            json!({"queueName": first["queue"], "state": state, "total": jobs.len(), "jobs": jobs}),
                        );
                    }
                }
            }
            let Some(queue) = listed["stoppedAt"].as_str() else { return Ok(pages) };
            let entry = entries.iter().find(|entry| entry["queueName"] == queue).cloned();
            let entry = entry.unwrap_or_else(|| json!({"name": group, "queueName": queue}));
            pages.extend(self.pages_of_one(&entry, broker).await);
            // An empty parameter counts as absent, and would start the list again.
            after = Some(queue.max("\u{1}").to_owned());
        }
    }

    async fn pages_of_one(&self, entry: &Value, broker: &Broker) -> Vec<Value> {
        let mut pages = Vec::new();
        // The entry has `waitingJobs` only if there are any, which saves a request.
        for state in STATES.into_iter().filter(|state| *state != "waiting" || entry["waitingJobs"].is_number()) {
            let filter = query(&[("state", Some(state)), ("partition", self.partition.as_deref())]);
            match broker.get(&format!("{}{filter}", jobs_path(entry))).await {
                Ok(page) if page["total"] == 0 => {}
                Ok(page) => pages.push(json!({
                    "queueName": entry["queueName"], "state": state, "total": page["total"], "jobs": page["jobs"],
                })),
                Err(failure) => note(&format!("Could not list the {state} jobs: {failure}")),
            }
        }
        pages
    }

    pub async fn change(&self, entries: &[Value], dry_run: DryRun, broker: &Broker, out: &mut Out) -> CliResult {
        let [entry] = entries else {
            return Err(Failure::Usage("The group consumes from several queues; choose one with --queue.".to_owned()));
        };
        let (verb, done) =
            if self.retry { ("retry", "will be retried now") } else { ("dead-letter", "went to the dead letters") };
        let path = format!("{}/{verb}", jobs_path(entry));
        let mut body = json!({
            "partition": self.partition, "transactionId": self.id, "offset": self.offset, "all": self.all,
            "state": self.running.then_some("running"), "dryRun": true,
        });
        let jobs = |number: &Value| counted(number.as_u64().unwrap_or(0), "job");
        let preview =
            broker.post(&path, &body).await.map_err(|failure| with_hint(failure, self.partition.as_deref()))?;
        let (group, queue) = (text_of(&entry["name"]), text_of(&entry["queueName"]));
        let group = group_argument(&group);
        let action =
            |preview: &Value| format!("{verb} {} of consumer group {group} on queue {queue}", jobs(&preview["jobs"]));
        let confirm = if self.all && (self.dead_letter || self.running) { Confirm::Always } else { Confirm::Never };
        if !dry_run.allows(out, confirm, &action(&preview), preview.clone())? {
            return Ok(());
        }
        ask_again_if_more(out, confirm, &preview, &["jobs"], broker.post(&path, &body), action).await?;
        body["dryRun"] = false.into();
        let result = broker.post(&path, &body).await?;
        let done =
            if result["paused"] == true { "will be retried. Paused jobs run only after their pause" } else { done };
        out.print_result(&result, |out| out.line(format!("{} {done}.", jobs(&result["jobs"]))))?;
        if let Some(reason) = result["skipReason"].as_str() {
            note(&format!("Skipped {}: {reason}.", jobs(&result["skipped"])));
        }
        if result["complete"] == false {
            return Err(Failure::Failed("The time ran out. Run the command again for the remaining jobs.".to_owned()));
        }
        if result["jobs"] == 0 && result["skipped"].as_u64() > Some(0) {
            return Err(Failure::Failed("Nothing was changed.".to_owned()));
        }
        Ok(())
    }
}

fn with_hint(failure: Failure, partition: Option<&str>) -> Failure {
    if failure.is_not_found() && partition.is_none() {
        return failure.and("If the message is not in the default partition, pass --partition.");
    }
    failure
}

fn time_until(at: &Value) -> String {
    let Some(at) = at.as_str().and_then(|text| text.parse::<DateTime<Utc>>().ok()) else { return String::new() };
    let seconds = (at - Utc::now()).num_seconds();
    if seconds > 0 { format!("in {}", duration(&json!(seconds))) } else { "now".to_owned() }
}

fn time_since(at: &Value) -> String {
    let at = at.as_str().and_then(|text| text.parse::<DateTime<Utc>>().ok());
    at.map(|at| duration(&json!((Utc::now() - at).num_seconds().max(0)))).unwrap_or_default()
}

/// Says when a job that is not running will be delivered, or what it waits for.
fn next_attempt(job: &Value) -> String {
    match job["waitsFor"].as_str() {
        Some("earlier_jobs") => "after earlier jobs".to_owned(),
        Some("pause" | "paused") => "after the pause".to_owned(),
        Some("partition_limit") => "when its partition's limit allows".to_owned(),
        Some("higher_priority") => format!("after queue {}, which has a higher priority", text_of(&job["higherQueue"])),
        _ => time_until(&job["nextAttemptAt"]),
    }
}

/// The id of a job or dead letter. A replay is named by its producer's id too.
pub fn both_ids(message: &Value) -> String {
    let id = text_of(&message["transactionId"]);
    match message["originalTransactionId"].as_str() {
        Some(original) => format!("{original} (replayed as {id})"),
        None => id,
    }
}

/// Prints the result of [`GroupJobs::pages`].
pub fn show_jobs(pages: &[Value], out: &mut Out) -> CliResult {
    for page in pages {
        let (title, head) = match page["state"].as_str() {
            Some("running") => ("Running", "running for"),
            Some("waiting") => ("Waiting for earlier jobs", "next attempt"),
            _ => ("Waiting for a retry", "next attempt"),
        };
        let jobs = items(&page["jobs"]);
        let part = if jobs.len() > JOBS_SHOWN {
            format!(", of which these are the first {JOBS_SHOWN}")
        } else {
            String::new()
        };
        out.line("")?;
        out.line(format!("{title} on {}: {}{part}", text_of(&page["queueName"]), count(&page["total"])))?;
        let mut table = Table::new(&["partition", "transaction id", "attempts>", head, "last error"]);
        for job in jobs.iter().take(JOBS_SHOWN) {
            let error = job["lastError"].as_str().unwrap_or_default();
            let start: String = error.chars().take(ERROR_CHARS_SHOWN).collect();
            table.row([
                text_of(&job["partition"]),
                both_ids(job),
                count(&job["attempts"]),
                match time_since(&job["deliveredAt"]) {
                    _ if page["state"] != "running" => next_attempt(job),
                    age => format!("{age} (lease expires {})", time_until(&job["leaseExpiresAt"])),
                },
                if start.len() < error.len() { format!("{start}…") } else { start },
            ]);
        }
        table.print(out, "")?;
    }
    Ok(())
}

#[derive(Debug, Args)]
pub struct Message {
    /// Name of the queue
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    queue: String,
    /// Transaction id of the message
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    id: String,
    /// Partition of the message, if it is not the default partition
    #[arg(long, short, value_name = "NAME", value_parser = NonEmptyStringValueParser::new())]
    partition: Option<String>,
}

impl Message {
    pub async fn run(self, broker: &Broker, out: &mut Out) -> CliResult {
        let partition = self.partition.as_deref().unwrap_or(DEFAULT_PARTITION);
        let path =
            format!("{}/partitions/{}/messages/{}", queue_path(&self.queue)?, escaped(partition), escaped(&self.id));
        let found = match broker.get(&format!("{path}?includeDelayed=true")).await {
            Err(failure) if failure.is_not_found() => {
                let failure = with_hint(failure, self.partition.as_deref());
                return Err(names::missing_queue(broker, &self.queue).await.map_or(failure, Failure::Failed));
            }
            found => found?,
        };
        out.print_result(&found, |out| {
            let (id, at, offset) = (shell_word(&self.id), text_of(&found["createdAt"]), count(&found["offset"]));
            if let Some(due) = found["deliverAt"].as_str() {
                let key = shell_word(&text_of(&found["timerKey"]));
                out.line(format!(
                    "Message {id} is delayed until {due} ({}), as the timer {key}.",
                    time_until(&found["deliverAt"])
                ))?;
            }
            if found["staged"] == true {
                out.line(format!(
                    "Message {id} is staged: it was committed from SQL, and no broker has stored it yet."
                ))?;
                out.line("Do not push it again. If it stays staged, check for push maintenance with regent doctor.")?;
            }
            if found["deliverAt"].is_string() || found["staged"] == true {
                if found["partitionId"].is_null() {
                    return Ok(());
                }
                out.line("An earlier message has the same id.")?;
            }
            if found["truncated"] == true {
                note("The backlog is too large to search all of it, so a replay of this message may still be waiting.");
            }
            out.line(format!("Message {id} was pushed at {at}, and has offset {offset} in partition {partition}."))?;
            out.line("")?;
            let mut table = Table::new(&["group", "state", "attempts>", "next attempt", "last error"]);
            for group in items(&found["groups"]) {
                let age =
                    group["deliveredAt"].is_string().then(|| format!(" for {}", time_since(&group["deliveredAt"])));
                let replay = group["replayTransactionId"].as_str().map(|id| format!(" (replayed as {id})"));
                table.row([
                    group_argument(&text_of(&group["consumerGroup"])).to_owned(),
                    text_of(&group["state"]).replace('_', " ") + &age.unwrap_or_default() + &replay.unwrap_or_default(),
                    count(&group["attempts"]),
                    next_attempt(&group),
                    group["lastError"].as_str().unwrap_or_default().to_owned(),
                ]);
            }
            table.print(out, "No consumer group reads this message.")
        })
    }
}
