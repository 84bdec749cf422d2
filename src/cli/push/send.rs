//! Sends the messages of `regent push` to the broker, and counts the results.

use std::time::Duration;

use hyper::{Method, StatusCode};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::stop::{STOP_TIMEOUT, Stop};
use crate::cli::client::{Backoff, Broker};
use crate::cli::output::{CliResult, Failure, Out, count, counted, note};

/// The time limit for retrying messages that the broker cannot accept at present.
const RETRY_MAX: Duration = Duration::from_secs(60);

/// The results of the messages sent so far, counted by status.
#[derive(Debug, Default)]
pub struct Totals {
    may_spool_ordered: bool,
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
    pub fn new(may_spool_ordered: bool) -> Totals {
        Totals { may_spool_ordered, ..Totals::default() }
    }

    /// The number of messages that the broker has accepted, including duplicates and spooled messages.
    pub fn stored(&self) -> u64 {
        self.queued + self.duplicate + self.buffered
    }

    /// The number of messages for which the broker has returned a result.
    pub fn sent(&self) -> u64 {
        self.stored() + self.failed
    }

    /// Pushes `items` in order. After a failure, the totals cover the items before the first unconfirmed one.
    pub async fn send(&mut self, broker: &Broker, items: &[String], stop: &Stop) -> CliResult {
        let mut results = vec![None; items.len()];
        let sent = self.send_until_confirmed(broker, items, &mut results, stop).await;
        let later = results.iter().skip_while(|result| result.is_some()).flatten().count() as u64;
        self.add(results.into_iter().map_while(|result| result));
        sent.map_err(|failure| match later {
            0 => failure,
            _ => {
                failure.and(&format!("The broker has accepted {} in other partitions.", counted(later, "later record")))
            }
        })
    }

    /// Always sends the first items that have no result. The broker accepts or refuses the items of a partition
    /// together, so none overtakes another.
    async fn send_until_confirmed(
        &mut self,
        broker: &Broker,
        items: &[String],
        results: &mut [Option<Value>],
        stop: &Stop,
    ) -> CliResult {
        let mut length = items.len();
        let (mut started, mut backoff) = (Instant::now(), Backoff::default());
        loop {
            let open = items.iter().zip(&mut *results).filter(|(_, result)| result.is_none()).take(length);
            let (batch, slots): (Vec<&str>, Vec<_>) = open.map(|(item, result)| (item.as_str(), result)).unzip();
            if batch.is_empty() {
                return Ok(());
            }
            let field = if self.may_spool_ordered { "" } else { r#""spoolOrdered":false,"# };
            let body = format!(r#"{{{field}"items":[{}]}}"#, batch.join(","));
            let response =
                stop.overdue.run_until_cancelled(broker.call(Method::POST, "/api/v1/push", Some(body))).await;
            let Err(failure) = response.ok_or_else(|| unconfirmed(batch.len()))?.and_then(|given| fill(slots, given))
            else {
                (started, backoff) = (Instant::now(), Backoff::default());
                continue;
            };
            match failure.status() {
                Some(StatusCode::PAYLOAD_TOO_LARGE) if batch.len() > 1 => length = batch.len() / 2,
                Some(StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE)
                    if started.elapsed() < RETRY_MAX =>
                {
                    if self.noted_at.is_none_or(|at| at.elapsed() >= RETRY_MAX) {
                        note(&format!("{failure}. Retrying for up to {} s.", RETRY_MAX.as_secs()));
                        self.noted_at = Some(Instant::now());
                    }
                    if stop.overdue.run_until_cancelled(sleep(backoff.after(&failure))).await.is_none() {
                        return Err(failure.and("Interrupted while waiting to retry."));
                    }
                }
                _ => return Err(failure),
            }
        }
    }

    fn add(&mut self, results: impl Iterator<Item = Value>) {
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

/// Keeps the final results of a response. Items that were not spooled count as a refusal, like a whole request of them.
fn fill(slots: Vec<&mut Option<Value>>, results: Vec<Value>) -> CliResult {
    if results.len() != slots.len() {
        return Err(Failure::Failed(format!(
            "the broker returned {} results for {} items",
            results.len(),
            slots.len()
        )));
    }
    let mut refusal = None;
    for (slot, result) in slots.into_iter().zip(results) {
        if result["code"] == "not_spooled" {
            refusal.get_or_insert_with(|| result["error"].as_str().unwrap_or("not spooled").to_owned());
        } else {
            *slot = Some(result);
        }
    }
    let refused = |text| Failure::Refused {
        text,
        status: StatusCode::SERVICE_UNAVAILABLE,
        retry_after: None,
        body: Box::default(),
    };
    refusal.map(refused).map_or(Ok(()), Err)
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
