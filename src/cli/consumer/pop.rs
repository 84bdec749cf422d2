//! `regent pop`: receives messages once.

use std::time::Duration;

use clap::Args;
use tokio::time::{Instant, sleep, sleep_until};

use super::{Message, Outcome, POLL_INTERVAL_MIN, Subscription, receive, rejection};
use crate::cli::client::{Backoff, Broker};
use crate::cli::filter::conditions_of;
use crate::cli::output::{CliResult, Failure, Out, note};
use crate::cli::values::{duration, lease_seconds};

/// The longest single long poll. Proxies close connections that are silent for long, some after ten seconds.
const POLL_MAX: Duration = Duration::from_secs(5);
/// The longest long poll after one has failed, possibly because of such a proxy.
const POLL_AFTER_FAILURE: Duration = Duration::from_millis(500);

#[derive(Debug, Args)]
pub struct Pop {
    #[command(flatten)]
    subscription: Subscription,
    /// Maximum number of messages to receive, up to 10000
    #[arg(long, short = 'n', value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=10_000))]
    count: u64,
    /// If there are no messages, wait this long for one, such as 30s
    #[arg(long, short, value_name = "TIME", value_parser = duration)]
    wait: Option<Duration>,
    /// How long you have to acknowledge the messages before they are delivered again, such as 5m [default: the queue's
    /// leaseTime]
    #[arg(long, value_name = "TIME", value_parser = lease_seconds)]
    lease: Option<u64>,
    /// Acknowledge the messages as soon as they are printed
    #[arg(long)]
    ack: bool,
}

impl Pop {
    pub async fn run(mut self, broker: &Broker, out: &mut Out) -> CliResult {
        let mut target = self.subscription.target()?;
        // Check that the queue exists first, because a pop would create it.
        if let Some(missing) = self.subscription.missing_queue(broker).await? {
            return Err(Failure::Failed(missing));
        }
        if let Some(created) = self.subscription.new_group(broker).await {
            note(&created);
        }
        let messages = match self.wait_for_messages(broker, &target).await {
            // Unlike a worker, this command uses the filter that its group has.
            Err(Failure::Refused { body, .. })
                if body["code"] == "filter_mismatch" && self.subscription.conditions.is_empty() =>
            {
                self.subscription.conditions = conditions_of(&body["where"]);
                target = self.subscription.target()?;
                self.wait_for_messages(broker, &target).await?
            }
            messages => messages?,
        };
        if messages.is_empty() {
            note(
                "No messages are available. The group has none left, or they are leased, delayed, paused, over a limit \
                 or waiting for earlier ones.",
            );
            return Ok(());
        }
        let printed = messages.iter().try_for_each(|message| self.print(message, out));
        let is_lost = printed.is_err() || out.is_closed;
        if !self.ack && !is_lost {
            if !out.is_json {
                let tenant = broker.tenant_option();
                note(&format!(
                    "Acknowledge a message with: regent ack RECEIPT{tenant}. Otherwise it is delivered again."
                ));
            }
            return Ok(());
        }
        let outcome = if is_lost { Outcome::released() } else { Outcome::completed() };
        let results = outcome.report(broker, &messages.iter().map(Message::receipt).collect::<Vec<_>>()).await?;
        rejection(&results).map_or(printed, |why| Err(Failure::Failed(why)))
    }

    async fn wait_for_messages(&self, broker: &Broker, target: &str) -> CliResult<Vec<Message>> {
        let (started, wait) = (Instant::now(), self.wait.unwrap_or_default());
        let left = || wait.saturating_sub(started.elapsed());
        let (mut poll, mut backoff) = (POLL_MAX, Backoff::default());
        loop {
            let sent = Instant::now();
            let received = receive(broker, &self.subscription, target, self.count, left().min(poll), self.lease).await;
            match received.map(|received| received.messages) {
                result if left().is_zero() => return result,
                Ok(messages) if messages.is_empty() => {
                    backoff = Backoff::default();
                    sleep_until(sent + POLL_INTERVAL_MIN).await;
                }
                Err(failure) if failure.is_transient() => {
                    if std::mem::replace(&mut poll, POLL_AFTER_FAILURE) == POLL_MAX {
                        note(&format!("Cannot receive messages, and will keep trying: {failure}"));
                    }
                    sleep(backoff.after(&failure).min(left())).await;
                }
                result => return result,
            }
        }
    }

    fn print(&self, message: &Message, out: &mut Out) -> CliResult {
        out.line(message.line(out.is_json))?;
        if self.ack || out.is_json { Ok(()) } else { out.line(format!("  receipt: {}", message.receipt())) }
    }
}
