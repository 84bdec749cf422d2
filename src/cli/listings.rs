//! `regent queues`, `regent groups` and `regent lag`: list queues and consumer groups.

use std::collections::HashSet;

use clap::Args;
use serde_json::{Value, json};

use super::client::Broker;
use super::keys::text_of;
use super::names;
use super::output::{CliResult, Failure, Out, Table, count, counted, duration, note};
use super::values::seconds;
use crate::broker::reports::problems::group_argument;
use crate::input::case::folded;
use crate::input::duration::DurationError;

#[derive(Debug, Args)]
pub struct Queues {
    /// List only queues whose name contains this text, ignoring case
    text: Option<String>,
}

#[derive(Debug, Args)]
pub struct Groups {
    /// Show only the consumer groups of this queue
    #[arg(long, short, value_name = "NAME")]
    queue: Option<String>,
}

#[derive(Debug, Args)]
pub struct Lag {
    /// Show only the consumer groups of this queue
    #[arg(long, short, value_name = "NAME")]
    queue: Option<String>,
    /// Exit with code 4 if the oldest pending message of a consumer group, or of a queue without groups, is older than
    /// this, such as 5m. A number without a unit is in seconds. Groups that are shown as paused or limited do not count
    #[arg(long, value_name = "TIME", value_parser = lag_limit)]
    max: Option<i64>,
}

/// Parses the `--max` option of `regent lag` into seconds. Negative numbers are accepted.
fn lag_limit(text: &str) -> Result<i64, DurationError> {
    text.parse().or_else(|_| seconds(text).map(|seconds| i64::try_from(seconds).unwrap_or(i64::MAX)))
}

impl Queues {
    pub async fn run(self, broker: &Broker, out: &mut Out) -> CliResult {
        let wanted = self.text.unwrap_or_default();
        let mut queues = names::all_queues(broker).await?;
        queues.retain(|queue| folded(&text_of(&queue["name"])).contains(&folded(&wanted)));
        // A script may really search for a word such as "config", and expects an empty list.
        if let Some(hint) = names::command_hint("queue", &wanted.to_lowercase()).filter(|_| !out.is_json) {
            if queues.is_empty() {
                note(&format!("No queue has {wanted:?} in its name.{hint}"));
            } else {
                note(&format!("Showing only the queues that have {wanted:?} in their name."));
            }
        }
        out.print_result(&json!({ "queues": queues }), |out| {
            let mut table = Table::new(&["queue", "pending>", "leased>", "stored>", "dead letters>", "partitions>"]);
            for queue in &queues {
                let messages = &queue["messages"];
                let figure = |key: &str| count(&messages[key]);
                table.row([
                    if queue["name"] == "" { "''".to_owned() } else { text_of(&queue["name"]) },
                    figure("pending"),
                    figure("processing"),
                    figure("total"),
                    figure("deadLetter"),
                    count(&queue["partitions"]),
                ]);
            }
            table.print(out, "No queues found.")
        })
    }
}

/// Says how an operator has restricted the group, so that its lag is intended.
fn restriction(group: &Value) -> Option<&'static str> {
    ["paused", "limited"].into_iter().find(|key| group[*key] == true)
}

/// Returns a sentence for each reason for which messages of a group wait as designed.
pub fn wait_causes(group: &Value) -> Vec<String> {
    let amount = |key: &str, noun: &str| group[key].as_u64().map(|number| counted(number, noun));
    let causes = [
        amount("fullPartitions", "partition")
            .map(|full| format!("The limit per partition holds back messages in {full}.")),
        amount("pausedPartitions", "partition").map(|paused| format!("The group is paused in {paused}.")),
        amount("waitingJobs", "waiting job").map(|jobs| format!("Earlier jobs hold back {jobs}.")),
        group["higherQueue"]
            .as_str()
            .map(|queue| format!("Messages wait for queue {queue}, which has a higher priority.")),
    ];
    causes.into_iter().flatten().collect()
}

/// Prints one row for each consumer group and queue.
pub fn show_groups(groups: &[Value], out: &mut Out) -> CliResult {
    let mut table = Table::new(&["group", "queue", "pending>", "oldest pending>", "lagging partitions>"]);
    for group in groups {
        let mark = restriction(group).map(|word| format!(" ({word})")).unwrap_or_default();
        let filtered = if group["where"].is_object() { " (filtered)" } else { "" };
        table.row([
            group_argument(&text_of(&group["name"])).to_owned() + &mark + filtered,
            text_of(&group["queueName"]),
            count(&group["totalLag"]),
            duration(&group["maxTimeLag"]),
            format!("{} of {}", count(&group["partitionsWithLag"]), count(&group["partitionCursors"])),
        ]);
    }
    table.print(out, "No consumer groups found.")
}

async fn groups_of(broker: &Broker, queue: Option<&str>) -> CliResult<Vec<Value>> {
    let groups = names::groups(broker, queue).await?;
    if let Some(queue) = queue.filter(|_| groups.is_empty()) {
        // Report a mistyped queue name, which would otherwise look like a queue without lag.
        names::existing_queue(broker, queue).await?;
    }
    Ok(groups)
}

/// The queues that have a backlog but none of `groups`, because no consumer has run yet. The oldest backlog is first.
async fn unread_queues(broker: &Broker, queue: Option<&str>, groups: &[Value]) -> CliResult<Vec<Value>> {
    let read: HashSet<_> = groups.iter().map(|group| group["queueName"].as_str()).collect();
    let mut queues = names::queues(broker, queue).await?;
    queues.retain(|queue| queue["messages"]["pending"].as_i64() > Some(0) && !read.contains(&queue["name"].as_str()));
    queues.sort_by_key(|queue| std::cmp::Reverse(queue["maxTimeLag"].as_i64()));
    let entry = |queue: &Value| json!({"queueName": queue["name"], "totalLag": queue["messages"]["pending"], "maxTimeLag": queue["maxTimeLag"]});
    Ok(queues.iter().map(entry).collect())
}

impl Groups {
    pub async fn run(self, broker: &Broker, out: &mut Out) -> CliResult {
        let groups = groups_of(broker, self.queue.as_deref()).await?;
        out.print_result(&json!({ "groups": groups }), |out| show_groups(&groups, out))
    }
}

impl Lag {
    pub async fn run(self, broker: &Broker, out: &mut Out) -> CliResult {
        let mut groups = groups_of(broker, self.queue.as_deref()).await?;
        let seconds = |group: &Value| group["maxTimeLag"].as_i64().unwrap_or(0);
        let queues = unread_queues(broker, self.queue.as_deref(), &groups).await?;
        groups.retain(|group| group["totalLag"].as_i64().is_some_and(|lag| lag > 0));
        groups.sort_by_key(|group| std::cmp::Reverse(seconds(group)));
        let mut result = json!({ "groups": groups });
        if !queues.is_empty() {
            result["queuesWithoutGroups"] = json!(queues);
        }
        out.print_result(&result, |out| {
            if !groups.is_empty() {
                show_groups(&groups, out)?;
            } else if queues.is_empty() {
                out.line("No consumer group is lagging.")?;
            }
            queues.iter().try_for_each(|queue| {
                let (name, age) = (text_of(&queue["queueName"]), duration(&queue["maxTimeLag"]));
                out.line(format!(
                    "Queue {name} has no consumer group: {} pending, the oldest for {age}.",
                    count(&queue["totalLag"])
                ))
            })
        })?;
        let is_over = self.max.is_some_and(|max| {
            groups.iter().chain(&queues).any(|entry| seconds(entry) > max && restriction(entry).is_none())
        });
        if is_over { Err(Failure::CheckFailed) } else { Ok(()) }
    }
}
