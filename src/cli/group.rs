//! `regent group`: shows, pauses or deletes one consumer group, or changes its filter.

use std::time::Duration;

use clap::Args;
use hyper::{Method, StatusCode};
use serde_json::{Value, json};

use super::client::{Broker, escaped, query};
use super::confirm::{Confirm, DryRun};
use super::filter::{Condition, as_options, condition, filter_of};
use super::jobs::{GroupJobs, show_jobs};
use super::keys::text_of;
use super::listings::{show_groups, wait_causes};
use super::names::{self, items};
use super::output::{CliResult, Failure, Out, Table, count, counted, duration, note, shell_word};
use super::queue::reject_verb;
use super::values::milliseconds;
use crate::broker::reports::problems::group_argument;

/// The maximum number of partitions shown in the table. `--json` output is not cut to this limit.
const PARTITIONS_SHOWN: usize = 20;

#[derive(Debug, Args)]
pub struct Group {
    /// Name of the consumer group, or "(default group)". Without options, the command shows the group's lag, consumers, slowest partitions and jobs
    #[arg(value_parser = super::values::group())]
    name: String,
    /// A second word, as in `regent group delete NAME`
    #[arg(hide = true)]
    surplus: Option<String>,
    /// Act on the group in this queue only, instead of in all queues
    #[arg(long, short, value_name = "NAME")]
    queue: Option<String>,
    /// Permanently delete the consumer group and its offsets. This is refused while the group holds a lease or has
    /// popped in the last 30 seconds
    #[arg(long, group = "act")]
    delete: bool,
    /// Delete the group even if it is in use. A running consumer creates it again, and then repeats or skips the stored
    /// messages
    #[arg(long, requires = "delete", conflicts_with_all = ["pause", "resume"])]
    force: bool,
    /// Stop delivering messages to this group, or with --partition only those of one partition. It can still acknowledge the messages that it holds
    #[arg(long, group = "act")]
    pause: bool,
    /// End the pause of a partition after this time, such as 10m. A longer pause stays
    #[arg(long = "for", requires = "pause", requires = "partition", conflicts_with_all = ["resume", "delete"], value_name = "DURATION", value_parser = super::values::duration)]
    duration: Option<Duration>,
    /// Resume delivering messages to a paused group, or with --partition those of a paused partition
    #[arg(long, group = "act")]
    resume: bool,
    /// From now on, deliver only the messages whose header has this value to the group. A final * matches any rest. Repeat
    /// the option for further values or headers. Workers with another filter then receive no more messages
    #[arg(long = "where", group = "act", conflicts_with_all = ["partition", "force", "duration"], value_name = "HEADER=VALUE", value_parser = condition)]
    conditions: Vec<Condition>,
    /// Remove the group's filter, so that it receives all messages from now on
    #[arg(long, group = "act", conflicts_with_all = ["partition", "force", "duration"])]
    no_filter: bool,
    #[command(flatten)]
    jobs: GroupJobs,
    #[command(flatten)]
    dry_run: DryRun,
}

impl Group {
    pub async fn run(self, broker: &Broker, out: &mut Out) -> CliResult {
        reject_verb("group", &self.name, self.surplus.as_deref())?;
        let sets_filter = self.no_filter || !self.conditions.is_empty();
        // The permission `consume` allows this, but not the listing.
        if sets_filter && self.queue.is_some() {
            return self.set_filter(&[], broker, out).await;
        }
        let switches_one = (self.pause || self.resume) && self.queue.is_some();
        let all = match names::groups(broker, self.queue.as_deref()).await {
            // This needs no listing, and only the action's own refusal names what the token lacks.
            Err(failure) if switches_one && failure.status() == Some(StatusCode::FORBIDDEN) => Vec::new(),
            listed => listed?,
        };
        let entries: Vec<Value> = all.iter().filter(|group| group["name"] == self.name.as_str()).cloned().collect();
        // The broker checks a named queue itself, because the list omits groups whose queues have no partitions.
        if (self.pause || self.resume) && (self.queue.is_some() || !entries.is_empty()) {
            return self.switch(&entries, broker, out).await;
        }
        if sets_filter && !entries.is_empty() {
            return self.set_filter(&entries, broker, out).await;
        }
        if entries.is_empty() {
            if let Some(queue) = &self.queue {
                names::existing_queue(broker, queue).await?;
            }
            let (name, near) = (shell_word(group_argument(&self.name)), names::group_suggestion(&self.name, &all));
            // `--delete` may proceed for an unlisted group: the list omits groups whose queues have no
            // partitions.
            if !self.delete || self.name.is_empty() || !near.is_empty() {
                let hint = names::command_hint("group", &self.name).unwrap_or_default();
                return Err(Failure::Failed(format!("Consumer group not found: {name}.{near}{hint}")));
            }
            note(&format!("Consumer group {name} was not found, unless it is waiting for a queue's first message."));
        }
        let path = format!("/api/v1/consumer-groups/{}", escaped(&self.name));
        if self.delete {
            return self.remove(&entries, path, broker, out).await;
        }
        if self.jobs.has_action() {
            return self.jobs.change(&entries, self.dry_run, broker, out).await;
        }
        let jobs = self.jobs.pages(&entries, broker).await;
        let only = self.jobs.partition.as_deref();
        let selection = query(&[("queue", self.queue.as_deref()), ("partition", only)]);
        let (by_queue, mut partitions) = (broker.get(&(path + &selection)).await?, Vec::new());
        for entry in &entries {
            for mut partition in items(&by_queue[text_of(&entry["queueName"])]["partitions"]) {
                partition["queueName"] = entry["queueName"].clone();
                partitions.push(partition);
            }
        }
        partitions
            .sort_by_key(|partition| std::cmp::Reverse((partition["paused"] == true, partition["offsetLag"].as_i64())));
        out.print_result(&json!({"groups": entries, "partitions": partitions, "jobs": jobs}), |out| {
            show_groups(&entries, out)?;
            out.line("")?;
            show_consumers(&entries, out)?;
            show_partitions(&partitions, only, out)?;
            show_jobs(&jobs, out)
        })
    }

    async fn set_filter(&self, entries: &[Value], broker: &Broker, out: &mut Out) -> CliResult {
        let filter = filter_of(&self.conditions)?;
        let queues: Vec<String> = entries.iter().map(|entry| text_of(&entry["queueName"])).collect();
        let Some(queue) = self.queue.as_ref().or(queues.first().filter(|_| queues.len() == 1)) else {
            return Err(Failure::Usage(format!(
                "Choose one of the group's queues with --queue: {}.",
                queues.join(", ")
            )));
        };
        let subject = format!("consumer group {} on queue {queue}", group_argument(&self.name));
        let action = match &filter {
            Some(filter) => format!("set the filter of {subject} to {}", as_options(filter)),
            None => format!("remove the filter of {subject}"),
        };
        let facts = json!({"consumerGroup": self.name, "queue": queue, "where": filter});
        if !self.dry_run.allows(out, Confirm::OnTerminal, &action, facts)? {
            return Ok(());
        }
        let path = format!("/api/v1/consumer-groups/{}/queues/{}/filter", escaped(&self.name), escaped(queue));
        let change: Value = broker.call(Method::PUT, &path, Some(json!({"where": filter}).to_string())).await?;
        out.print_result(&change, |out| {
            out.line(if change["changed"] == true {
                format!("Changed the filter of {subject}. To apply it to earlier messages, use regent seek.")
            } else {
                format!("The filter of {subject} is unchanged.")
            })
        })
    }

    async fn switch(&self, entries: &[Value], broker: &Broker, out: &mut Out) -> CliResult {
        let queues: Vec<String> = match &self.queue {
            Some(queue) => vec![queue.clone()],
            None => entries.iter().map(|entry| text_of(&entry["queueName"])).collect(),
        };
        if let Some(queue) = self.queue.as_ref().filter(|_| self.dry_run.is_set && entries.is_empty()) {
            names::existing_queue(broker, queue).await?;
            if names::new_group(broker, &self.name, queue).await.is_some() {
                return Err(Failure::Failed(format!(
                    "Consumer group not found: {}.",
                    shell_word(group_argument(&self.name))
                )));
            }
        }
        let (verb, done) = if self.pause { ("pause", "Paused") } else { ("resume", "Resumed") };
        if let Some(partition) = &self.jobs.partition {
            return self.switch_partition(&queues, partition, verb, broker, out).await;
        }
        let subject = format!("consumer group {} on {}", group_argument(&self.name), queues.join(", "));
        let facts = json!({"consumerGroup": self.name, "queues": queues, "paused": self.pause});
        if !self.dry_run.allows(out, Confirm::Never, &format!("{verb} {subject}"), facts.clone())? {
            return Ok(());
        }
        for queue in &queues {
            let path = format!("/api/v1/consumer-groups/{}/queues/{}/{verb}", escaped(&self.name), escaped(queue));
            broker.post(&path, &json!({})).await?;
        }
        if self.resume && entries.iter().any(|entry| entry["pausedPartitions"].as_u64() > Some(0)) {
            note("Paused partitions stay paused. To resume one, add --partition.");
        }
        out.print_result(&facts, |out| out.line(format!("{done} {subject}.")))
    }

    async fn switch_partition(
        &self,
        queues: &[String],
        partition: &str,
        verb: &str,
        broker: &Broker,
        out: &mut Out,
    ) -> CliResult {
        let [queue] = queues else {
            return Err(Failure::Usage(format!(
                "Choose one of the group's queues with --queue: {}.",
                queues.join(", ")
            )));
        };
        let subject =
            format!("partition {partition} of queue {queue} for consumer group {}", group_argument(&self.name));
        let facts = json!({"consumerGroup": self.name, "queue": queue, "partition": partition, "paused": self.pause});
        if !self.dry_run.allows(out, Confirm::Never, &format!("{verb} {subject}"), facts)? {
            return Ok(());
        }
        let [group, queue, partition] = [self.name.as_str(), queue, partition].map(escaped);
        let path = format!("/api/v1/consumer-groups/{group}/queues/{queue}/partitions/{partition}/{verb}");
        let body = self.duration.map_or(json!({}), |duration| json!({"delayMs": milliseconds(duration)}));
        let pause = broker.post(&path, &body).await?;
        if pause["newPartition"] == true {
            note("This partition is new: the queue has no messages for it yet. If you expected some, check its name.");
        }
        out.print_result(&pause, |out| match pause["pausedUntil"].as_str() {
            _ if self.resume => out.line(format!("Resumed {subject}.")),
            Some(end) => out.line(format!("Paused {subject} until {end}.")),
            None => out.line(format!("Paused {subject} until it is resumed.")),
        })
    }

    async fn remove(&self, entries: &[Value], mut path: String, broker: &Broker, out: &mut Out) -> CliResult {
        let unfinished: u64 = entries.iter().filter_map(|entry| entry["totalLag"].as_u64()).sum();
        let queues: Vec<String> = entries.iter().map(|entry| text_of(&entry["queueName"])).collect();
        let scope = match &queues[..] {
            [queue] => format!("queue {queue}"),
            _ => counted(queues.len() as u64, "queue"),
        };
        let backlog = counted(unfinished, "pending message");
        let action =
            format!("permanently delete consumer group {} from {scope}, with {backlog}", group_argument(&self.name));
        let facts = json!({"consumerGroup": self.name, "queues": queues, "totalLag": unfinished});
        if let Some(queue) = &self.queue {
            path.push_str(&format!("/queues/{}", escaped(queue)));
        }
        if !self.force {
            path.push_str("?ifUnused=true");
            if self.dry_run.is_set {
                broker.delete(&format!("{path}&dryRun=true")).await.map_err(with_remedy)?;
            }
        }
        if !self.dry_run.allows(out, Confirm::Always, &action, facts)? {
            return Ok(());
        }
        let deleted = broker.delete(&path).await.map_err(with_remedy)?;
        out.print_result(&deleted, |out| out.line(if entries.is_empty() { "Done." } else { "Deleted." }))
    }
}

/// Adds the way out to the refusal of a deletion.
pub(super) fn with_remedy(failure: Failure) -> Failure {
    match failure.status() {
        Some(StatusCode::CONFLICT) => failure.and("Stop its consumers and try again, or pass --force."),
        _ => failure,
    }
}

fn show_consumers(entries: &[Value], out: &mut Out) -> CliResult {
    for entry in entries {
        let (queue, consumers) = (text_of(&entry["queueName"]), &entry["consumers"]);
        let (waiting, holding) = (count(&consumers["waiting"]), count(&consumers["holdingLeases"]));
        out.line(format!("Consumers of {queue}: {waiting} waiting, {holding} holding leases."))?;
        if let Some(filter) = entry.get("where") {
            out.line(format!("  Filter: {}", as_options(filter)))?;
        }
        if let Some(states) = entry.get("partitionsByState") {
            let states = ["ready", "leased", "waiting", "limited", "paused"]
                .map(|state| format!("{} {state}", count(&states[state])));
            let (running, age) = (count(&entry["runningMessages"]), &entry["censusAgeSeconds"]);
            let age = if age.as_i64() > Some(0) { format!(" Counted {} ago.", duration(age)) } else { String::new() };
            out.line(format!("  Partitions: {}. Running messages: {running}.{age}", states.join(", ")))?;
        }
        wait_causes(entry).iter().try_for_each(|cause| out.line(format!("  {cause}")))?;
        for problem in items(&consumers["problems"]) {
            let [severity, since, found, remedy, command] =
                ["severity", "since", "found", "remedy", "command"].map(|key| text_of(&problem[key]));
            out.line(format!("  {} since {since}: {found}", severity.to_uppercase()))?;
            out.line(format!("    {remedy} {command}").trim_end())?;
        }
        out.line("")?;
    }
    Ok(())
}

fn restriction(partition: &Value) -> Option<String> {
    match partition["pausedUntil"].as_str() {
        Some(end) => Some(format!("paused until {end}")),
        None if partition["paused"] == true => Some("paused".to_owned()),
        None => (partition["full"] == true).then(|| "at its limit".to_owned()),
    }
}

fn show_partitions(partitions: &[Value], only: Option<&str>, out: &mut Out) -> CliResult {
    let mut table = Table::new(&["queue", "partition", "pending>", "oldest pending>", "leased"]);
    for partition in partitions.iter().take(PARTITIONS_SHOWN) {
        table.row([
            text_of(&partition["queueName"]),
            text_of(&partition["partition"]),
            count(&partition["offsetLag"]),
            duration(&partition["timeLagSeconds"]),
            match (partition["leaseActive"] == true, restriction(partition)) {
                (true, Some(why)) => format!("yes ({why})"),
                (false, Some(why)) => format!("no ({why})"),
                (true, None) => "yes".to_owned(),
                (false, None) => String::new(),
            },
        ]);
    }
    table
        .print(out, if only.is_some() { "No such partition was found." } else { "The group has no partitions yet." })?;
    if partitions.len() > PARTITIONS_SHOWN { out.line("For more partitions, pass --json.") } else { Ok(()) }
}
