//! `regent push` and `regent tail`.

use std::collections::{HashMap, HashSet};
use std::io::{BufRead, BufReader};

use clap::Args;
use hyper::Method;
use serde::Deserialize;
use serde_json::value::{RawValue, to_raw_value};
use serde_json::{Value, json};

use super::client::{Broker, query, with_raw};
use super::output::{Failure, Out, count, json_line};
use super::seek::instant;

/// Messages of one request.
const BATCH: usize = 1_000;
/// What is read of standard input at once, and so about the most of one request.
const INPUT_BYTES: usize = 1 << 20;

#[derive(Debug, Args)]
pub struct Push {
    /// Queue to push to. It is created if it does not exist
    queue: String,
    /// Message payloads as JSON, one per argument. If none is given, each non-empty line of standard input is pushed as
    /// one message
    #[arg(allow_negative_numbers = true)]
    payloads: Vec<String>,
    /// Partition to push to. Messages in one partition are delivered in order [default: Default]
    #[arg(long, short, value_name = "NAME")]
    partition: Option<String>,
    /// Deduplication id of the message (its transactionId). A repeated push with the same id to the same partition is
    /// not stored again. Requires exactly one payload argument
    #[arg(long, value_name = "ID")]
    id: Option<String>,
    /// Header to send with every message, such as type=order.paid. Repeat the flag to send several headers
    #[arg(long = "header", short = 'H', value_name = "NAME=VALUE", value_parser = header)]
    headers: Vec<(String, String)>,
    /// Treat each payload as plain text, and store it as a JSON string
    #[arg(long)]
    text: bool,
}

pub(super) fn header(text: &str) -> Result<(String, String), &'static str> {
    let (name, value) = text.split_once('=').ok_or("expected NAME=VALUE")?;
    Ok((name.to_owned(), value.to_owned()))
}

impl Push {
    pub async fn run(self, broker: &Broker, out: &mut Out) -> Result<(), Failure> {
        if self.id.is_some() && self.payloads.len() != 1 {
            return Err(Failure::Usage("--id requires exactly one payload on the command line".to_owned()));
        }
        let mut names = HashSet::new();
        if let Some((name, _)) = self.headers.iter().find(|(name, _)| !names.insert(name)) {
            return Err(Failure::Usage(format!("--header {name} is given more than once")));
        }
        let (mut sums, mut results) = (Sums::default(), Vec::new());
        let mut ended = Ok(());
        if self.payloads.is_empty() {
            // What was stored before a failure is told all the same.
            ended = self.send_input(broker, out, &mut sums, &mut results).await;
            out.progress("");
        } else {
            let items = self.payloads.iter().enumerate().map(|(nth, payload)| self.item(payload, nth + 1));
            let items = items.collect::<Result<Vec<String>, Failure>>()?;
            for batch in items.chunks(BATCH) {
                self.send(broker, batch.to_vec(), &mut sums, &mut results).await?;
            }
        }
        out.answer(
            &json!({"queued": sums.queued, "duplicate": sums.duplicate, "buffered": sums.buffered,
                           "failed": sums.failed, "firstError": sums.error, "last": results.last()}),
            |out| {
                let mut text = format!("{} stored", count(&sums.queued.into()));
                for (number, what) in [
                    (sums.duplicate, "skipped as duplicates"),
                    (sums.buffered, "buffered on the broker's disk, to be stored in the database later"),
                    (sums.failed, "failed"),
                ] {
                    if number > 0 {
                        text.push_str(&format!(", {} {what}", count(&number.into())));
                    }
                }
                out.line(text)
            },
        )?;
        match sums.error {
            Some(error) => Err(Failure::Failed(error)),
            None => ended,
        }
    }

    async fn send_input(
        &self,
        broker: &Broker,
        out: &Out,
        sums: &mut Sums,
        results: &mut Vec<Value>,
    ) -> Result<(), Failure> {
        let mut input = BufReader::with_capacity(INPUT_BYTES, std::io::stdin());
        let (mut batch, mut line, mut nth) = (Vec::new(), String::new(), 0);
        let unreadable =
            |nth: usize, error| Failure::Failed(format!("cannot read line {nth} of standard input: {error}"));
        while input.read_line(&mut line).map_err(|error| unreadable(nth + 1, error))? > 0 {
            nth += 1;
            let payload = line.strip_suffix("\r\n").or(line.strip_suffix('\n')).unwrap_or(&line);
            // As text, a line of spaces is a payload.
            let is_empty = if self.text { payload.is_empty() } else { payload.trim().is_empty() };
            if !is_empty {
                batch.push(self.item(payload, nth)?);
            }
            line.clear();
            // The next line may be long in coming, or never come.
            if batch.len() == BATCH || !input.buffer().contains(&b'\n') {
                self.send(broker, std::mem::take(&mut batch), sums, results).await?;
                out.progress(&format!("{} pushed", sums.queued));
            }
        }
        Ok(())
    }

    fn item(&self, payload: &str, nth: usize) -> Result<String, Failure> {
        let payload = if self.text { to_raw_value(payload) } else { serde_json::from_str(payload) };
        let payload = payload.map_err(|error| {
            Failure::Usage(format!("payload {nth} is not valid JSON ({error}); use --text to push plain text"))
        })?;
        let mut item = json!({"queue": self.queue});
        for (key, value) in [("partition", &self.partition), ("transactionId", &self.id)] {
            if let Some(value) = value {
                item[key] = value.as_str().into();
            }
        }
        if !self.headers.is_empty() {
            item["headers"] = self.headers.iter().cloned().collect();
        }
        Ok(with_raw(&item, "payload", &payload))
    }

    async fn send(
        &self,
        broker: &Broker,
        items: Vec<String>,
        sums: &mut Sums,
        results: &mut Vec<Value>,
    ) -> Result<(), Failure> {
        if items.is_empty() {
            return Ok(());
        }
        let body = format!(r#"{{"items":[{}]}}"#, items.join(","));
        let answer: Value = broker.call(Method::POST, "/api/v1/push", Some(body)).await?;
        for result in answer.as_array().into_iter().flatten() {
            match result["status"].as_str() {
                Some("queued") => sums.queued += 1,
                Some("duplicate") => sums.duplicate += 1,
                Some("buffered") => sums.buffered += 1,
                _ => {
                    sums.failed += 1;
                    sums.error.get_or_insert(result["error"].as_str().unwrap_or("not stored").to_owned());
                }
            }
        }
        results.clear();
        results.extend(answer.as_array().and_then(|results| results.last()).cloned());
        Ok(())
    }
}

#[derive(Default)]
struct Sums {
    queued: i64,
    duplicate: i64,
    buffered: i64,
    failed: i64,
    error: Option<String>,
}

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
    /// Show only messages newer than this: an age such as 15m or 2d, or a timestamp such as 2030-01-31T14:00:00Z
    #[arg(long, value_name = "TIME", default_value = "1d")]
    since: String,
    /// Keep running, and print new messages as they arrive
    #[arg(long, short)]
    follow: bool,
}

/// A message whose fields are not parsed yet: not every payload fits into a `Value`.
type Fields = HashMap<String, Box<RawValue>>;

#[derive(Deserialize)]
struct Page {
    messages: Vec<Fields>,
}

fn field(message: &Fields, name: &str) -> Value {
    message.get(name).and_then(|raw| serde_json::from_str(raw.get()).ok()).unwrap_or_default()
}

impl Tail {
    pub async fn run(self, broker: &Broker, out: &mut Out) -> Result<(), Failure> {
        let place = [("queue", Some(self.queue.as_str())), ("partition", self.partition.as_deref())];
        let mut from = instant(&self.since)?;
        // The newest is asked for in any case: following begins behind it.
        let path = query(&[place[0], place[1], ("from", Some(&from)), ("limit", Some(&self.lines.max(1).to_string()))]);
        let asked_at = instant("0s")?;
        let page: Page = broker.call(Method::GET, &format!("/api/v1/messages{path}"), None).await?;
        for listed in page.messages.iter().rev().filter(|_| self.lines > 0) {
            let offset: i64 = ["seq", "frameIdx"].iter().filter_map(|key| field(listed, "segment")[key].as_i64()).sum();
            show(listed, &json!(offset), &field(listed, "createdAt"), out)?;
        }
        if !self.follow {
            return Ok(());
        }
        let newest = page.messages.first().map(|newest| field(newest, "createdAt")).unwrap_or_default();
        from = newest.as_str().map_or(asked_at, str::to_owned);
        let path = query(&[place[0], place[1], ("from", Some(&from)), ("followSeconds", Some(&i32::MAX.to_string()))]);
        let each = |line: Fields| match field(&line, "error").as_str() {
            Some(error) => Err(Failure::Failed(error.to_owned())),
            None if field(&line, "ts") == newest => Ok(()),
            None => show(&line, &field(&line, "offset"), &field(&line, "ts"), out),
        };
        broker.lines(&format!("/api/v1/tail{path}"), each).await
    }
}

fn show(fields: &Fields, offset: &Value, at: &Value, out: &mut Out) -> Result<(), Failure> {
    let mut message = json!({"partition": field(fields, "partition"), "partitionId": field(fields, "partitionId"), "offset": offset,
                         "transactionId": field(fields, "transactionId"), "ts": at});
    let headers = Some(field(fields, "headers")).filter(Value::is_object);
    let shown_headers = headers.as_ref().map(|headers| format!("  headers: {}", json_line(&headers.to_string())));
    if let Some(headers) = headers {
        message["headers"] = headers;
    }
    let payload: &RawValue = fields.get("payload").map_or(RawValue::NULL, |raw| &**raw);
    let text = |key: &str| message[key].as_str().unwrap_or("–").to_owned();
    let line = if out.is_json {
        json_line(&with_raw(&message, "payload", payload))
    } else {
        let payload = json_line(payload.get()) + &shown_headers.unwrap_or_default();
        // To the millisecond.
        format!("{:.23}  {}  {}  {payload}", text("ts"), text("partition"), text("transactionId"))
    };
    out.line(line)?;
    if out.is_closed { Err(Failure::Closed) } else { Ok(()) }
}
