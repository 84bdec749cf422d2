//! Sends the messages of `regent push` to the broker, and counts the results.

use std::time::Duration;

use hyper::{Method, StatusCode};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::stop::{STOP_TIMEOUT, Stop};
use crate::cli::client::{Backoff, Broker};
use crate::cli::output::{CliResult, Failure, Out, count, counted, note};

/// The time limit for retrying a push request that the broker keeps rejecting with HTTP 429.
const THROTTLED_MAX: Duration = Duration::from_secs(60);

/// The results of the messages sent so far, counted by status.
#[derive(Debug, Default)]
pub struct Totals {
    queued: u64,
    duplicate: u64,
    buffered: u64,
    failed: u64,
    pub first_error: Option<String>,
    last: Value,
    /// When the user was last told that the command is waiting.
    noted_at: Option<Instant>,
}

impl Totals {
    /// The number of messages that the broker has accepted, including duplicates and spooled messages.
    pub fn stored(&self) -> u64 {
        self.queued + self.duplicate + self.buffered
    }

    /// The number of messages for which the broker has returned a result.
    pub fn sent(&self) -> u64 {
        self.stored() + self.failed
    }

    /// Pushes `items` in order. A request is retried only after a 413 or 429, which guarantee that nothing was stored.
    pub async fn send(&mut self, broker: &Broker, mut items: &[String], stop: &Stop) -> CliResult {
        let mut length = items.len();
        let (mut started, mut backoff) = (Instant::now(), Backoff::default());
        while !items.is_empty() {
            let (batch, rest) = items.split_at(length.min(items.len()));
            let body = format!(r#"{{"items":[{}]}}"#, batch.join(","));
            let response =
                stop.overdue.run_until_cancelled(broker.call(Method::POST, "/api/v1/push", Some(body))).await;
            match response.ok_or_else(|| unconfirmed(batch.len()))? {
                Ok(results) => {
                    self.add(results);
                    (items, started, backoff) = (rest, Instant::now(), Backoff::default());
                }
                Err(failure) => match failure.status() {
                    Some(StatusCode::PAYLOAD_TOO_LARGE) if batch.len() > 1 => length = batch.len() / 2,
                    Some(StatusCode::TOO_MANY_REQUESTS) if started.elapsed() < THROTTLED_MAX => {
                        if self.noted_at.is_none_or(|at| at.elapsed() >= THROTTLED_MAX) {
                            note(&format!("{failure}. Retrying for up to {} s.", THROTTLED_MAX.as_secs()));
                            self.noted_at = Some(Instant::now());
                        }
                        if stop.overdue.run_until_cancelled(sleep(backoff.after(&failure))).await.is_none() {
                            return Err(failure.and("Interrupted while waiting to retry."));
                        }
                    }
                    _ => return Err(failure),
                },
            }
        }
        Ok(())
    }

    fn add(&mut self, results: Vec<Value>) {
        for result in results {
            match result["status"].as_str() {
                Some("queued") => self.queued += 1,
                Some("duplicate") => self.duplicate += 1,
                Some("buffered") => self.buffered += 1,
                _ => {
                    self.failed += 1;
                    self.first_error.get_or_insert_with(|| result["error"].as_str().unwrap_or("not stored").to_owned());
                }
            }
            self.last = result;
        }
    }

    pub fn print(&self, out: &mut Out) -> CliResult {
        let totals = json!({"queued": self.queued, "duplicate": self.duplicate, "buffered": self.buffered,
                            "failed": self.failed, "firstError": self.first_error, "last": self.last});
        out.print_result(&totals, |out| {
            let mut text = format!("{} stored", count(&self.queued.into()));
            for (number, what) in [
                (self.duplicate, "skipped as duplicates"),
                (self.buffered, "buffered on the broker's disk, to be stored in the database later"),
                (self.failed, "failed"),
            ] {
                if number > 0 {
                    text.push_str(&format!(", {} {what}", count(&number.into())));
                }
            }
            out.line(text)
        })
    }
}

/// The failure of a command that had to stop while it was waiting for the response to a request.
fn unconfirmed(records: usize) -> Failure {
    Failure::Failed(format!(
        "Interrupted, and the push did not finish within {} s. The last request, with {}, may have been stored. \
         Later records were not sent.",
        STOP_TIMEOUT.as_secs(),
        counted(records as u64, "record")
    ))
}
