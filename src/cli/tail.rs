//! `regent tail`: shows a queue's newest messages without consuming them, and optionally follows the queue.

use std::collections::HashMap;

use chrono::{DateTime, TimeDelta};
use clap::Args;
use hyper::Method;
use serde::Deserialize;
use serde_json::value::RawValue;
use serde_json::{Value, json};

use super::client::{Broker, query, with_raw};
use super::names;
use super::output::{CliResult, Failure, Out, json_line, message_line, note};
use super::values::{Position, instant, timestamp};
use crate::broker::reports::inspect::messages::PAGE_MAX;
use crate::broker::reports::inspect::push_order::{self, Stored};

/// The partitions of one push are assumed to be committed within this time of each other.
const PUSH_SPREAD: TimeDelta = TimeDelta::seconds(1);

#[derive(Debug, Args)]
pub struct Tail {
    /// Queue to show messages from
    queue: String,
    /// Show only messages in this partition
    #[arg(long, short, value_name = "NAME")]
    partition: Option<String>,
    /// Number of recent messages to show, from 0 to 1000
    #[arg(long, short = 'n', value_name = "N", default_value_t = 10, value_parser = clap::value_parser!(u32).range(0..=1000))]
    lines: u32,
    /// Show only messages newer than this: an age such as 15m or 2d, a time such as "2030-01-31 14:00", or "start"
    #[arg(long, value_name = "TIME", default_value = "1d", allow_hyphen_values = true)]
    since: String,
    /// Keep running, and print new messages as they arrive
    #[arg(long, short)]
    follow: bool,
}

/// A message whose fields are kept as raw JSON, because a `Value` cannot represent every payload exactly.
type Fields = HashMap<String, Box<RawValue>>;

#[derive(Deserialize)]
struct Page {
    messages: Vec<Fields>,
}

fn field(message: &Fields, name: &str) -> Value {
    message.get(name).and_then(|raw| serde_json::from_str(raw.get()).ok()).unwrap_or_default()
}

fn stored(message: &Fields) -> Stored<String> {
    Stored {
        partition: field(message, "partitionId").to_string(),
        offset: ["seq", "frameIdx"].iter().filter_map(|key| field(message, "segment")[key].as_i64()).sum(),
        at: field(message, "createdAt").as_str().and_then(|at| at.parse().ok()).unwrap_or_default(),
        id: field(message, "id").as_str().and_then(|id| id.parse().ok()),
    }
}

/// Returns the last `lines` messages of a listing in the order of their pushes, and the newest commit time.
///
/// The broker lists by commit time, so a page can end in the middle of a push to several partitions, and omit its last
/// messages. The page is therefore enlarged until it reaches back to an earlier time.
async fn newest(broker: &Broker, path: &str, lines: usize) -> CliResult<(Vec<Fields>, Value)> {
    let (mut limit, mut best) = (lines, (Vec::new(), Value::Null));
    let has_payload = |message: &&Fields| message.get("payload").is_some_and(|payload| payload.get() != "null");
    loop {
        let Page { messages } = broker.call(Method::GET, &format!("{path}&limit={limit}"), None).await?;
        let at = |nth: usize| messages.get(nth - 1).map(|message| stored(message).at);
        let is_enough = at(lines).zip(at(limit)).is_none_or(|(wanted, oldest)| wanted - oldest > PUSH_SPREAD);
        let newest = messages.first().map(|newest| field(newest, "createdAt")).unwrap_or_default();
        let mut messages = push_order::sorted(messages, stored);
        messages.drain(..messages.len().saturating_sub(lines));
        // The broker omits payloads from a page that is too large.
        if messages.iter().filter(has_payload).count() < best.0.iter().filter(has_payload).count() {
            return Ok(best);
        }
        best = (messages, newest);
        if is_enough || limit >= PAGE_MAX {
            return Ok(best);
        }
        limit = PAGE_MAX.min(limit * 10);
    }
}

impl Tail {
    pub async fn run(self, broker: &Broker, out: &mut Out) -> CliResult {
        let scope = [("queue", Some(self.queue.as_str())), ("partition", self.partition.as_deref())];
        let is_all = Position::named(&self.since) == Some(Position::Start);
        let mut from = timestamp(if is_all { DateTime::UNIX_EPOCH } else { instant(&self.since)? });
        let path = format!("/api/v1/messages{}", query(&[scope[0], scope[1], ("from", Some(&from))]));
        let asked_at = timestamp(instant("now")?);
        // Fetch at least one message even with `--lines 0`, because `--follow` starts after the newest one.
        let (messages, newest) = newest(broker, &path, self.lines.max(1) as usize).await?;
        for listed in messages.iter().filter(|_| self.lines > 0) {
            show(listed, &json!(stored(listed).offset), &field(listed, "createdAt"), out)?;
        }
        if messages.is_empty() {
            self.explain_silence(broker, &from).await;
        }
        if !self.follow {
            return Ok(());
        }
        from = newest.as_str().map_or(asked_at, str::to_owned);
        let path = query(&[scope[0], scope[1], ("from", Some(&from)), ("followSeconds", Some(&i32::MAX.to_string()))]);
        let each = |line: Fields| match field(&line, "error").as_str() {
            Some(error) => Err(Failure::Failed(error.to_owned())),
            None if field(&line, "ts") == newest => Ok(()),
            None => show(&line, &field(&line, "offset"), &field(&line, "ts"), out),
        };
        broker.lines(&format!("/api/v1/tail{path}"), each).await
    }

    /// Explains why there is no message to show. A missing queue is not an error, because its first push creates it.
    async fn explain_silence(&self, broker: &Broker, from: &str) {
        match names::missing_queue(broker, &self.queue).await {
            Some(missing) if self.follow => note(&format!("{missing} Waiting for its first message.")),
            Some(missing) => note(&missing),
            None if self.follow => {}
            None => {
                let scope = self.partition.as_ref().map(|name| format!("partition {name} of ")).unwrap_or_default();
                note(&format!(
                    "No messages in {scope}queue {} since {from}. For older ones, pass --since.",
                    self.queue
                ));
            }
        }
    }
}

fn show(fields: &Fields, offset: &Value, at: &Value, out: &mut Out) -> CliResult {
    let mut message = json!({"partition": field(fields, "partition"), "partitionId": field(fields, "partitionId"), "offset": offset,
                         "transactionId": field(fields, "transactionId"), "ts": at});
    let headers = Some(field(fields, "headers")).filter(Value::is_object);
    if let Some(headers) = headers {
        message["headers"] = headers;
    }
    let payload: &RawValue = fields.get("payload").map_or(RawValue::NULL, |raw| &**raw);
    let line =
        if out.is_json { json_line(&with_raw(&message, "payload", payload)) } else { message_line(&message, payload) };
    out.line(line)?;
    if out.is_closed { Err(Failure::Closed) } else { Ok(()) }
}
