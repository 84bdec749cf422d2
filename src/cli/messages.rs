//! `regent push` and `regent tail`.

use std::io::BufRead;

use clap::Args;
use serde_json::{Value, json};

use super::client::{Broker, query};
use super::output::{Failure, Out, count, shown};
use super::seek::instant;

/// Messages of one request.
const BATCH: usize = 1_000;

#[derive(Debug, Args)]
pub struct Push {
    /// The queue; it is made if there is none
    queue: String,
    /// Payloads in JSON; without one, each line of standard input is one
    payloads: Vec<String>,
    /// Lane in which they stay in order
    #[arg(long, short, value_name = "NAME")]
    partition: Option<String>,
    /// Transaction id of a single message: pushed again with it, nothing is written
    #[arg(long, value_name = "ID")]
    id: Option<String>,
    /// Take payloads as text, not as JSON
    #[arg(long)]
    text: bool,
}

impl Push {
    pub async fn run(self, broker: &Broker, out: &mut Out) -> Result<(), Failure> {
        if self.id.is_some() && self.payloads.len() != 1 {
            return Err(Failure::Usage("--id is for exactly one payload on the command line".to_owned()));
        }
        let (mut sums, mut results) = (Sums::default(), Vec::new());
        if self.payloads.is_empty() {
            let mut batch = Vec::new();
            for (nth, line) in std::io::stdin().lock().lines().enumerate() {
                let line = line?;
                if !line.trim().is_empty() {
                    batch.push(self.item(&line, nth + 1)?);
                }
                if batch.len() == BATCH {
                    self.send(broker, std::mem::take(&mut batch), &mut sums, &mut results).await?;
                    out.progress(&format!("{} pushed", sums.queued));
                }
            }
            self.send(broker, batch, &mut sums, &mut results).await?;
            out.progress("");
        } else {
            let items = self.payloads.iter().enumerate().map(|(nth, payload)| self.item(payload, nth + 1));
            let items = items.collect::<Result<Vec<Value>, Failure>>()?;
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
                    (sums.duplicate, "known already, nothing written"),
                    (sums.buffered, "on the broker's disk until its database is back"),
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
            None => Ok(()),
        }
    }

    fn item(&self, payload: &str, nth: usize) -> Result<Value, Failure> {
        let payload = if self.text {
            payload.into()
        } else {
            serde_json::from_str::<Value>(payload).map_err(|error| {
                Failure::Usage(format!("payload {nth} is no JSON ({error}); with --text it is taken as text"))
            })?
        };
        let mut item = json!({"queue": self.queue, "payload": payload});
        for (key, value) in [("partition", &self.partition), ("transactionId", &self.id)] {
            if let Some(value) = value {
                item[key] = value.as_str().into();
            }
        }
        Ok(item)
    }

    async fn send(
        &self,
        broker: &Broker,
        items: Vec<Value>,
        sums: &mut Sums,
        results: &mut Vec<Value>,
    ) -> Result<(), Failure> {
        if items.is_empty() {
            return Ok(());
        }
        let answer = broker.post("/api/v1/push", &json!({ "items": items })).await?;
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
    /// The queue
    queue: String,
    /// Only this partition
    #[arg(long, short, value_name = "NAME")]
    partition: Option<String>,
    /// How many of the newest to begin with
    #[arg(long, short = 'n', value_name = "N", default_value_t = 10, value_parser = clap::value_parser!(u32).range(0..=1000))]
    lines: u32,
    /// Not older than so long (15m, 2d) or an ISO-8601 time
    #[arg(long, value_name = "TIME", default_value = "1d")]
    since: String,
    /// Go on with what comes
    #[arg(long, short)]
    follow: bool,
}

impl Tail {
    pub async fn run(self, broker: &Broker, out: &mut Out) -> Result<(), Failure> {
        let place = [("queue", Some(self.queue.as_str())), ("partition", self.partition.as_deref())];
        let mut from = instant(&self.since)?;
        // The newest is asked for in any case: following begins behind it.
        let path = query(&[place[0], place[1], ("from", Some(&from)), ("limit", Some(&self.lines.max(1).to_string()))]);
        let asked_at = instant("0s")?;
        let page = broker.get(&format!("/api/v1/messages{path}")).await?;
        for listed in page["messages"].as_array().into_iter().flatten().rev().filter(|_| self.lines > 0) {
            let offset: i64 = ["seq", "frameIdx"].iter().filter_map(|key| listed["segment"][key].as_i64()).sum();
            let line = json!({"partition": listed["partition"], "partitionId": listed["partitionId"], "offset": offset,
                              "transactionId": listed["transactionId"], "payload": listed["payload"], "ts": listed["createdAt"]});
            show(&line, out)?;
        }
        if !self.follow {
            return Ok(());
        }
        let newest = &page["messages"][0]["createdAt"];
        from = newest.as_str().map_or(asked_at, str::to_owned);
        let path = query(&[place[0], place[1], ("from", Some(&from)), ("followSeconds", Some(&i32::MAX.to_string()))]);
        let each = |line: Value| match line["error"].as_str() {
            Some(error) => Err(Failure::Failed(error.to_owned())),
            None if line["ts"] == *newest => Ok(()),
            None => show(&line, out),
        };
        broker.lines(&format!("/api/v1/tail{path}"), each).await
    }
}

fn show(message: &Value, out: &mut Out) -> Result<(), Failure> {
    if out.is_json {
        return out.line(message.to_string());
    }
    let text = |key: &str| shown(message[key].as_str().unwrap_or("–"));
    // To the millisecond.
    let at: String = text("ts").chars().take(23).collect();
    out.line(format!(
        "{at}  {}  {}  {}",
        text("partition"),
        text("transactionId"),
        shown(&message["payload"].to_string())
    ))
}
