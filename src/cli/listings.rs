//! `regent queues`, `queue`, `groups` and `lag`.

use clap::Args;
use serde_json::{Value, json};

use super::client::{Broker, escaped, query};
use super::output::{Failure, Out, Table, count, duration};

/// Queues of one request.
const PAGE: usize = 10_000;

#[derive(Debug, Args)]
pub struct Queues {
    /// List only queues whose name contains this text, ignoring case
    text: Option<String>,
}

#[derive(Debug, Args)]
pub struct Queue {
    /// Name of the queue. Without options, the command shows the queue's message counts, consumer groups and
    /// configuration
    name: String,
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
    #[arg(long, group = "act", value_name = "DAYS")]
    history: Option<u8>,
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
    /// Exit with code 4 if any consumer group's oldest unconsumed message is older than this many seconds
    #[arg(long, value_name = "SECONDS")]
    max: Option<i64>,
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or("–").to_owned()
}

fn items(value: &Value) -> Vec<Value> {
    value.as_array().cloned().unwrap_or_default()
}

impl Queues {
    pub async fn run(self, broker: &Broker, out: &mut Out) -> Result<(), Failure> {
        let wanted = self.text.unwrap_or_default().to_lowercase();
        let mut queues = Vec::new();
        loop {
            let (limit, offset) = (PAGE.to_string(), queues.len().to_string());
            let path = query(&[("limit", Some(&limit)), ("offset", Some(&offset))]);
            let page = items(&broker.get(&format!("/api/v1/status/queues{path}")).await?["queues"]);
            let is_last = page.len() < PAGE;
            queues.extend(page);
            if is_last {
                break;
            }
        }
        queues.retain(|queue| text(&queue["name"]).to_lowercase().contains(&wanted));
        out.answer(&json!({ "queues": queues }), |out| {
            let mut table = Table::new(&["queue", "waiting>", "leased>", "stored>", "dead letters>", "partitions>"]);
            for queue in &queues {
                let messages = &queue["messages"];
                let figure = |key: &str| count(&messages[key]);
                table.row([
                    text(&queue["name"]),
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

impl Queue {
    pub async fn run(self, broker: &Broker, out: &mut Out) -> Result<(), Failure> {
        let path = format!("/api/v1/resources/queues/{}", escaped(&self.name));
        let switch = match self.history {
            Some(days) => {
                Some(("history", json!({"seconds": u32::from(days) * 86_400}), "Delivery history setting updated."))
            }
            None if self.pause => {
                Some(("pause", json!({}), "Paused. No messages are delivered, but pushes are still accepted."))
            }
            None => self.resume.then(|| ("resume", json!({}), "Resumed.")),
        };
        if let Some((act, body, words)) = switch {
            return out.answer(&broker.post(&format!("{path}/{act}"), &body).await?, |out| out.line(words));
        }
        let mut queue = broker.get(&path).await?;
        let totals = queue["totals"].clone();
        let figure = |key: &str| count(&totals[key]);
        if self.delete {
            let (stored, letters) = (figure("total"), figure("deadLetter"));
            out.ask(&format!(
                "Permanently delete queue {} with {stored} messages and {letters} dead letters?",
                self.name
            ))?;
            let answer = broker.delete(&path).await?;
            return out.answer(&answer, |out| out.line("Deleted."));
        }
        let mut groups = items(&broker.get("/api/v1/consumer-groups").await?);
        groups.retain(|group| group["queueName"] == queue["name"]);
        queue["groups"] = groups.clone().into();
        out.answer(&queue, |out| {
            if let Some(at) = queue["pausedAt"].as_str() {
                out.line(format!("Paused since {at}."))?;
                out.line("")?;
            }
            let mut table = Table::new(&["waiting>", "leased>", "stored>", "dead letters>", "segments>"]);
            let segments = count(&queue["segments"]["segments"]);
            table.row([figure("pending"), figure("processing"), figure("total"), figure("deadLetter"), segments]);
            table.print(out, "")?;
            out.line("")?;
            show_groups(&groups, out)?;
            out.line("")?;
            let mut table = Table::new(&["option", "value"]);
            for (name, value) in queue["options"].as_object().into_iter().flatten() {
                table.row([name.clone(), value.as_str().map_or_else(|| value.to_string(), str::to_owned)]);
            }
            table.print(out, "")
        })
    }
}

fn show_groups(groups: &[Value], out: &mut Out) -> Result<(), Failure> {
    let mut table = Table::new(&["group", "queue", "lag>", "time lag>", "partitions behind>"]);
    for group in groups {
        table.row([
            text(&group["name"]),
            text(&group["queueName"]),
            count(&group["totalLag"]),
            duration(&group["maxTimeLag"]),
            format!("{} of {}", count(&group["partitionsWithLag"]), count(&group["partitionCursors"])),
        ]);
    }
    table.print(out, "No consumer groups found.")
}

async fn groups_of(broker: &Broker, queue: Option<&str>) -> Result<Vec<Value>, Failure> {
    let mut groups = items(&broker.get("/api/v1/consumer-groups").await?);
    groups.retain(|group| queue.is_none_or(|queue| group["queueName"] == queue));
    if let Some(queue) = queue.filter(|_| groups.is_empty()) {
        // A name that is mistyped must not pass for a queue without lag.
        broker.get(&format!("/api/v1/resources/queues/{}", escaped(queue))).await?;
    }
    Ok(groups)
}

impl Groups {
    pub async fn run(self, broker: &Broker, out: &mut Out) -> Result<(), Failure> {
        let groups = groups_of(broker, self.queue.as_deref()).await?;
        out.answer(&json!({ "groups": groups }), |out| show_groups(&groups, out))
    }
}

impl Lag {
    pub async fn run(self, broker: &Broker, out: &mut Out) -> Result<(), Failure> {
        let mut groups = groups_of(broker, self.queue.as_deref()).await?;
        let seconds = |group: &Value| group["maxTimeLag"].as_i64().unwrap_or(0);
        groups.retain(|group| group["totalLag"].as_i64().is_some_and(|lag| lag > 0));
        groups.sort_by_key(|group| std::cmp::Reverse(seconds(group)));
        out.answer(&json!({ "groups": groups }), |out| {
            if groups.is_empty() { out.line("No consumer group is lagging.") } else { show_groups(&groups, out) }
        })?;
        let is_over = self.max.is_some_and(|max| groups.iter().any(|group| seconds(group) > max));
        if is_over { Err(Failure::NotWell) } else { Ok(()) }
    }
}
