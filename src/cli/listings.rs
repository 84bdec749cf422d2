//! `regent queues`, `queue`, `groups` and `lag`.

use clap::Args;
use serde_json::{Value, json};

use super::client::{Broker, escaped, query};
use super::output::{Failure, Out, Table, count, duration};

/// Queues of one request.
const PAGE: usize = 10_000;

#[derive(Debug, Args)]
pub struct Queues {
    /// Only those whose names hold this text, in any case
    text: Option<String>,
}

#[derive(Debug, Args)]
pub struct Queue {
    /// Its name
    name: String,
    /// Delete it with its messages, groups and dead letters
    #[arg(long, group = "act")]
    delete: bool,
    /// Let pops wait; pushes go on
    #[arg(long, group = "act")]
    pause: bool,
    /// End the pause
    #[arg(long, group = "act")]
    resume: bool,
    /// Remember for so many days who gets and acknowledges its messages; 0: not at all
    #[arg(long, group = "act", value_name = "DAYS")]
    history: Option<u8>,
}

#[derive(Debug, Args)]
pub struct Groups {
    /// Only those of this queue
    #[arg(long, short, value_name = "NAME")]
    queue: Option<String>,
}

#[derive(Debug, Args)]
pub struct Lag {
    /// Only those of this queue
    #[arg(long, short, value_name = "NAME")]
    queue: Option<String>,
    /// End with code 4 if a group has not read a message that is older than so many seconds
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
            table.print(out, "There is no such queue.")
        })
    }
}

impl Queue {
    pub async fn run(self, broker: &Broker, out: &mut Out) -> Result<(), Failure> {
        let path = format!("/api/v1/resources/queues/{}", escaped(&self.name));
        let switch = match self.history {
            Some(days) => Some(("history", json!({"seconds": u32::from(days) * 86_400}), "It holds from now on.")),
            None if self.pause => Some(("pause", json!({}), "Paused: pops wait, pushes go on.")),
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
            out.ask(&format!("Delete {} with {stored} messages and {letters} dead letters for good?", self.name))?;
            let answer = broker.delete(&path).await?;
            return out.answer(&answer, |out| out.line("Deleted."));
        }
        let mut groups = items(&broker.get("/api/v1/consumer-groups").await?);
        groups.retain(|group| group["queueName"] == queue["name"]);
        queue["groups"] = groups.clone().into();
        out.answer(&queue, |out| {
            if let Some(at) = queue["pausedAt"].as_str() {
                out.line(format!("Paused since {at}.\n"))?;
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
    let mut table = Table::new(&["group", "queue", "lag>", "oldest>", "partitions behind>"]);
    for group in groups {
        table.row([
            text(&group["name"]),
            text(&group["queueName"]),
            count(&group["totalLag"]),
            duration(&group["maxTimeLag"]),
            format!("{} of {}", count(&group["partitionsWithLag"]), count(&group["partitionCursors"])),
        ]);
    }
    table.print(out, "No group.")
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
            if groups.is_empty() { out.line("Every group has read everything.") } else { show_groups(&groups, out) }
        })?;
        let is_over = self.max.is_some_and(|max| groups.iter().any(|group| seconds(group) > max));
        if is_over { Err(Failure::NotWell) } else { Ok(()) }
    }
}
