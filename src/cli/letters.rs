//! `regent dlq`: dead letters by cause.

use std::time::Duration;

use clap::{Args, Subcommand};
use serde_json::{Value, json};

use super::client::{Broker, escaped, query};
use super::output::{Failure, Out, Table, count};
use super::seek::instant;
use crate::broker::admin::letter_jobs::NAMED_MAX;

/// Pause between two looks at a job.
const LOOK_EVERY: Duration = Duration::from_millis(200);
/// Characters of its bar.
const BAR: usize = 30;

#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub struct Letters {
    #[command(subcommand)]
    act: Option<Act>,
    #[command(flatten)]
    which: Which,
}

#[derive(Debug, Subcommand)]
enum Act {
    /// List causes, the commonest first
    List(Which),
    /// Move them to the end of their partitions, in their old order; every group of the queue gets them
    Replay {
        #[command(flatten)]
        which: Which,
        /// Into another queue
        #[arg(long, value_name = "QUEUE")]
        into: Option<String>,
    },
    /// Delete them for good
    Delete(Which),
    /// List replays and deletions: they go on in the brokers when this command is ended
    Jobs,
    /// End one of those
    Cancel {
        /// Its id
        job: String,
    },
}

#[derive(Clone, Debug, Args)]
struct Which {
    /// Of this queue
    #[arg(long, short, value_name = "NAME")]
    queue: Option<String>,
    /// That this group gave up
    #[arg(long, short, value_name = "NAME")]
    group: Option<String>,
    /// With these words in the reason
    #[arg(long, short, value_name = "WORDS")]
    text: Option<String>,
    /// With this cause, by its key; may be repeated
    #[arg(long, value_name = "KEY")]
    cause: Vec<String>,
    /// Given up since so long (1h, 2d) or an ISO-8601 time
    #[arg(long, value_name = "TIME")]
    since: Option<String>,
}

impl Which {
    /// Their causes.
    async fn causes(&self, broker: &Broker) -> Result<Vec<Value>, Failure> {
        // A variable of a script that is not set must not mean everything.
        if [&self.queue, &self.group, &self.text].into_iter().flatten().any(String::is_empty) {
            return Err(Failure::Usage("--queue, --group and --text must not be empty".to_owned()));
        }
        let since = self.since.as_deref().map(instant).transpose()?;
        let path = query(&[
            ("queue", self.queue.as_deref()),
            ("consumerGroup", self.group.as_deref()),
            ("text", self.text.as_deref()),
            ("since", since.as_deref()),
        ]);
        let answer = broker.get(&format!("/api/v1/dlq/causes{path}")).await?;
        let mut causes = answer["causes"].as_array().cloned().unwrap_or_default();
        causes.retain(|cause| self.cause.is_empty() || self.cause.iter().any(|key| cause["key"].as_str() == Some(key)));
        Ok(causes)
    }
}

impl Letters {
    pub async fn run(self, broker: &Broker, out: &mut Out) -> Result<(), Failure> {
        match self.act.unwrap_or(Act::List(self.which)) {
            Act::List(which) => {
                let causes = which.causes(broker).await?;
                out.answer(&json!({ "causes": causes }), |out| show(&causes, out))
            }
            Act::Replay { which, into } => begin(&which, into, "replay", broker, out).await,
            Act::Jobs => list_jobs(broker, out).await,
            Act::Cancel { job } => {
                let job = broker.post(&format!("/api/v1/dlq/jobs/{}/cancel", escaped(&job)), &json!({})).await?;
                out.answer(&job, |out| out.line(outcome(&job)))
            }
            Act::Delete(which) => begin(&which, None, "delete", broker, out).await,
        }
    }
}

fn total(causes: &[Value]) -> i64 {
    causes.iter().filter_map(|cause| cause["messages"].as_i64()).sum()
}

fn show(causes: &[Value], out: &mut Out) -> Result<(), Failure> {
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

/// Files a job and watches it to its end.
async fn begin(which: &Which, into: Option<String>, act: &str, broker: &Broker, out: &mut Out) -> Result<(), Failure> {
    // Before the question, however long the answer takes.
    let since = which.since.as_deref().map(instant).transpose()?;
    let causes = which.causes(broker).await?;
    let total = total(&causes);
    if total == 0 {
        return out.answer(&json!({"done": 0, "total": 0}), |out| out.line("No dead letters match."));
    }
    if !out.is_json {
        show(&causes, out)?;
    }
    if act == "delete" {
        out.ask(&format!("Delete {} dead letters, and older ones that match, for good?", count(&total.into())))?;
    } else if which.cause.is_empty()
        && [&which.queue, &which.group, &which.text, &since].into_iter().all(Option::is_none)
    {
        out.ask("Replay every dead letter of every queue?")?;
    }
    let keys: Vec<&Value> = causes.iter().map(|cause| &cause["key"]).collect();
    let mut body = if keys.len() <= NAMED_MAX || !which.cause.is_empty() {
        json!({ "causes": keys })
    } else {
        // Too many to name: chosen as they were found.
        json!({"text": which.text.as_deref().unwrap_or_default(), "since": "1970-01-01T00:00:00Z"})
    };
    for (name, value) in
        [("queue", &which.queue), ("consumerGroup", &which.group), ("since", &since), ("toQueue", &into)]
    {
        if let Some(value) = value {
            body[name] = value.as_str().into();
        }
    }
    let mut job = broker.post(&format!("/api/v1/dlq/{act}"), &body).await?;
    let path = format!("/api/v1/dlq/jobs/{}", job["id"].as_str().unwrap_or_default());
    while job["endedAt"].is_null() {
        let number = |key: &str| job[key].as_u64().unwrap_or(0) as usize;
        let bar = "#".repeat((number("done") * BAR / number("total").max(1)).min(BAR));
        out.progress(&format!("[{bar:BAR$}] {}", outcome(&job)));
        tokio::time::sleep(LOOK_EVERY).await;
        job = broker.get(&path).await?;
    }
    out.progress("");
    out.answer(&job, |out| out.line(outcome(&job)))?;
    match job["error"].as_str() {
        Some(error) => Err(Failure::Failed(error.to_owned())),
        None if job["state"] == "cancelled" => Err(Failure::Failed("The job was cancelled.".to_owned())),
        None => Ok(()),
    }
}

fn outcome(job: &Value) -> String {
    let did = if job["action"] == "delete" { "deleted" } else { "replayed" };
    let stay: i64 = ["kept", "failed"].iter().filter_map(|key| job[key].as_i64()).sum();
    let rest = if stay > 0 { format!(", {stay} stay") } else { String::new() };
    format!("{} of {} {did}{rest}", count(&job["done"]), count(&job["total"]))
}

async fn list_jobs(broker: &Broker, out: &mut Out) -> Result<(), Failure> {
    let answer = broker.get("/api/v1/dlq/jobs").await?;
    out.answer(&answer, |out| {
        let mut table = Table::new(&["job", "begun", "state", "so far"]);
        for job in answer["jobs"].as_array().into_iter().flatten() {
            let text = |key: &str| job[key].as_str().unwrap_or_default().to_owned();
            table.row([text("id"), text("createdAt"), text("state"), outcome(job)]);
        }
        table.print(out, "No jobs within a week.")
    })
}
