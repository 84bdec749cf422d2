//! `regent consume`: receives messages until it is stopped, and prints each one or passes it to a program.
//!
//! Each worker holds one lease at a time, and acknowledges its messages before it pops again. On an ordered queue,
//! the broker leases a partition to one worker at a time, so its messages are processed in order.

use std::cell::Cell;
use std::convert::Infallible;
use std::time::Duration;

use clap::Args;
use futures_util::future::join_all;
use serde_json::Value;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;

use super::lease::Lease;
use super::program::{Ended, Program};
use super::retry_delays::RetryDelays;
use super::supervisor::GRACE;
use super::{Message, Outcome, POLL_INTERVAL_MIN, Received, Subscription, receive, rejection};
use crate::broker::ack::retries::AskedLimit;
use crate::broker::catalog::options::DELIVERIES_MAX;
use crate::cli::client::{Backoff, Broker};
use crate::cli::names;
use crate::cli::output::{CliResult, Failure, Out, count, escape_controls, note, shell_word};
use crate::cli::values::{duration, lease_seconds};
use crate::ids::QUEUE_MODE_GROUP;

/// The timeout of each long poll. Shutdown waits for a running poll, because cancelling it could lose a new lease.
const POLL: Duration = Duration::from_secs(1);
/// How long a stopping worker waits for a broker that does not respond.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// The number of messages requested per pop when there is no `--exec` program and messages are only printed.
const PRINT_BATCH: u64 = 200;
/// The length of a lease if neither --lease nor the queue sets one.
const LEASE_SECONDS: u64 = 60;
/// The limit on deliveries if neither --max-deliveries nor the queue sets one.
const DELIVERIES: u16 = 5;
/// The largest fraction by which a delay of --retry-delays is shortened, so that retries do not stay in step.
const JITTER_MAX: f64 = 0.2;

#[derive(Debug, Args)]
pub struct Consume {
    #[command(flatten)]
    subscription: Subscription,
    /// Shell command to run for each message, with the payload on its standard input. Exit code 0 acknowledges the
    /// message. Exit codes 126 and 127 (the program cannot be run) stop the command. Any other result fails the message,
    /// with the last line of standard error as the reason
    #[arg(long, short, value_name = "PROGRAM")]
    exec: Option<String>,
    /// If a payload is a JSON string, pass it to the --exec program as plain text, without JSON quotes or escapes
    #[arg(long, requires = "exec")]
    text: bool,
    /// Run up to this many copies of the --exec program concurrently. Each needs a partition of its own, unless the
    /// queue has the option ordered=false
    #[arg(long, short, value_name = "N", default_value_t = 1, requires = "exec", value_parser = clap::value_parser!(u16).range(1..=256))]
    concurrency: u16,
    /// Terminate the --exec program if it spends longer than this on one message, such as 10m, and report the message
    /// as failed
    #[arg(long, value_name = "TIME", requires = "exec", value_parser = duration)]
    timeout: Option<Duration>,
    /// How long a failed message waits before each retry, such as 1s,30s,5m, or 0 for no delay. The last value repeats.
    /// On an ordered queue without a retry limit, it waits 1 to 10 minutes after three retries [default: the queue's
    /// retryDelay, or 2s and then five times as long each time]
    #[arg(long, value_name = "TIMES", requires = "exec")]
    retry_delays: Option<RetryDelays>,
    /// Make a failed message a dead letter after this many retries, or never with "unlimited" [default: a retryLimit that
    /// was set on the queue, or unlimited in a named partition of an ordered queue, or 3]
    #[arg(long, value_name = "N", requires = "exec", value_parser = |text: &str| AskedLimit::parse(text).ok_or(AskedLimit::EXPECTED))]
    retry_limit: Option<AskedLimit>,
    /// Make a message a dead letter once its lease has expired this often, for example because it crashes this command.
    /// 0 means never [default: the queue's maxDeliveries, or 5, which in a named partition of an ordered queue pauses the
    /// partition instead]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(0..=i64::from(DELIVERIES_MAX)))]
    max_deliveries: Option<u16>,
    /// Exit after this many deliveries, including failed ones
    #[arg(long, short = 'n', value_name = "N")]
    count: Option<u64>,
    /// Exit when no message has been available for this long, such as 5s. Messages that wait for a retry stay in the
    /// queue
    #[arg(long, value_name = "TIME", value_parser = duration)]
    idle: Option<Duration>,
    /// How long each received message is leased (reserved) to this command. The command renews the lease while it
    /// processes the message. If the command is killed, the message is delivered again when the lease expires
    /// [default: a leaseTime that was set on the queue, or 60s]
    #[arg(long, value_name = "TIME", value_parser = lease_seconds)]
    lease: Option<u64>,
}

/// The state that the workers share. They all run on one thread.
struct Session<'a> {
    options: &'a Consume,
    broker: &'a Broker,
    program: Option<Program<'a>>,
    target: String,
    started: Instant,
    is_json: bool,
    /// When this is cancelled, workers finish their current message and exit.
    stop: CancellationToken,
    /// When this is cancelled, workers terminate their programs and exit.
    abort: CancellationToken,
    /// How many more messages `--count` allows. A pop subtracts its batch size in advance and returns the unused part.
    unreserved: Cell<u64>,
    /// The number of workers that are processing a message.
    busy: Cell<usize>,
    /// The number of workers that are waiting for a message.
    polling: Cell<usize>,
    /// When a worker last finished a message or failed to pop.
    idle_since: Cell<Instant>,
    is_disconnected: Cell<bool>,
    completed: Cell<u64>,
    failed: Cell<u64>,
}

impl Consume {
    pub async fn run(self, broker: &Broker, out: &mut Out) -> CliResult {
        let (started, path) = (Instant::now(), self.subscription.target()?);
        let own_limit = self.max_deliveries.map(|limit| format!("&deliveryLimit={limit}")).unwrap_or_default();
        let (limit, prefers_lease_time) = (self.max_deliveries.unwrap_or(DELIVERIES), self.lease.is_none());
        let target = format!(
            "{path}&keepOrder=true{own_limit}&fallbackMaxDeliveries={limit}&preferLeaseTime={prefers_lease_time}"
        );
        let queue = self.subscription.queue.as_deref().unwrap_or_default();
        let program = self.exec.as_deref().map(|command| Program::new(command, queue, self.text, self.timeout));
        if let Some(program) = &program {
            program.check().await?;
        }
        // Fail fast at startup, where an unreachable broker usually means a wrong address.
        match self.subscription.missing_queue(broker).await? {
            Some(missing) if queue.is_empty() => note(&format!("{missing} Waiting for such a queue.")),
            Some(missing) => note(&format!("{missing} Waiting for its first message.")),
            None => self.subscription.new_group(broker).await.iter().for_each(|created| note(created)),
        }
        let signals = [signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?];
        let session = Session {
            options: &self,
            broker,
            program,
            target,
            started,
            is_json: out.is_json,
            stop: CancellationToken::new(),
            abort: CancellationToken::new(),
            unreserved: Cell::new(self.count.unwrap_or(u64::MAX)),
            busy: Cell::new(0),
            polling: Cell::new(0),
            idle_since: Cell::new(Instant::now()),
            is_disconnected: Cell::new(false),
            completed: Cell::new(0),
            failed: Cell::new(0),
        };
        let worker = async |_| session.work().await.inspect_err(|_| session.stop.cancel());
        let results = tokio::select! {
            results = join_all((0..self.concurrency).map(worker)) => results,
            () = session.watch(signals) => Vec::new(),
            never = session.explain_idle_workers() => match never {},
        };
        note(&format!(
            "{} completed, {} failed",
            count(&session.completed.get().into()),
            count(&session.failed.get().into())
        ));
        if session.abort.is_cancelled() {
            return Err(Failure::Failed("Interrupted. Unfinished messages will be delivered again.".to_owned()));
        }
        results.into_iter().collect()
    }
}

impl Session<'_> {
    /// Handles SIGINT and SIGTERM. Returns only if the workers do not exit in time after the second signal.
    async fn watch(&self, [mut interrupt, mut terminate]: [Signal; 2]) {
        for token in [&self.stop, &self.abort] {
            tokio::select! {
                _ = interrupt.recv() => {}
                _ = terminate.recv() => {}
            }
            token.cancel();
            if self.busy.get() > 0 && !self.abort.is_cancelled() {
                note("Stopping after the current message. Interrupt again to stop immediately.");
            }
        }
        sleep(STOP_TIMEOUT).await;
    }

    /// Says once why some workers have nothing to do, if the backlog is in leased partitions.
    async fn explain_idle_workers(&self) -> Infallible {
        let Subscription { queue, group, .. } = &self.options.subscription;
        let name = group.as_deref().unwrap_or(QUEUE_MODE_GROUP);
        let Some(queue) = queue.as_ref().filter(|_| self.options.concurrency > 1) else {
            match std::future::pending::<Infallible>().await {}
        };
        let mut interval = POLL;
        loop {
            sleep(interval).await;
            while self.polling.get() == 0 || self.busy.get() == 0 {
                sleep(POLL).await;
            }
            let groups = names::groups(self.broker, Some(queue.as_str())).await.unwrap_or_default();
            let is_held = groups.iter().any(|group| group["name"] == name && group["consumers"]["heldByOrder"] == true);
            if is_held && self.polling.get() > 0 {
                note(&format!(
                    "Workers are idle although messages are pending, because a partition is delivered to one worker at a time. \
                     Push to more partitions or, if the messages need no order, run: regent queue {} --set ordered=false{}",
                    shell_word(queue),
                    self.broker.tenant_option()
                ));
                break;
            }
            // The listing is expensive with many partitions, so ask less and less often.
            interval *= 2;
        }
        std::future::pending().await
    }

    async fn work(&self) -> CliResult {
        let mut backoff = Backoff::default();
        while !self.stop.is_cancelled() {
            let batch = self.unreserved.get().min(if self.program.is_some() { 1 } else { PRINT_BATCH });
            if batch == 0 {
                break;
            }
            self.unreserved.update(|left| left - batch);
            let started = Instant::now();
            self.polling.update(|polling| polling + 1);
            let popped = self.pop(batch).await;
            self.polling.update(|polling| polling - 1);
            let received = popped.as_ref().map_or(0, |popped| popped.messages.len() as u64);
            self.unreserved.update(|left| left + batch.saturating_sub(received));
            let Received { messages, has_unread } = match popped {
                Err(failure) if failure.is_transient() => {
                    if !self.is_disconnected.replace(true) {
                        note(&format!("Cannot receive messages, and will keep trying: {failure}"));
                    }
                    self.stop.run_until_cancelled(sleep(backoff.after(&failure))).await;
                    self.idle_since.set(Instant::now());
                    continue;
                }
                popped => popped?,
            };
            backoff = Backoff::default();
            if self.is_disconnected.replace(false) {
                note("Receiving messages again.");
            }
            if !messages.is_empty() {
                self.busy.update(|busy| busy + 1);
                let handled = self.handle(&messages, started).await;
                self.busy.update(|busy| busy - 1);
                self.idle_since.set(Instant::now());
                handled?;
            } else if !has_unread && self.is_idle(started) {
                break;
            } else {
                sleep_until(started + POLL_INTERVAL_MIN).await;
            }
        }
        Ok(())
    }

    /// Whether `--idle` has elapsed without any message. Only a pop that started after the last ack proves that the
    /// queue is empty: an earlier pop may have skipped a partition that this command still had leased.
    fn is_idle(&self, pop_started: Instant) -> bool {
        let since = self.idle_since.get();
        self.busy.get() == 0 && since <= pop_started && self.options.idle.is_some_and(|idle| since.elapsed() >= idle)
    }

    /// The length of a message's lease, or the length to ask for.
    fn lease_seconds(&self, message: Option<&Message>) -> u64 {
        message.and_then(|message| message.lease_seconds).or(self.options.lease).unwrap_or(LEASE_SECONDS)
    }

    async fn pop(&self, batch: u64) -> CliResult<Received> {
        let wait = self.options.idle.map_or(POLL, |idle| idle.min(POLL));
        let given_up = async {
            self.stop.cancelled().await;
            sleep(STOP_TIMEOUT).await;
        };
        let target = format!("{}&workerAgeMs={}", self.target, self.started.elapsed().as_millis());
        tokio::select! {
            popped = receive(self.broker, &self.options.subscription, &target, batch, wait, Some(self.lease_seconds(None))) => popped,
            () = given_up => Ok(Received::default()),
        }
    }

    /// Processes and acknowledges the messages of one pop, and extends their lease meanwhile.
    async fn handle(&self, messages: &[Message], requested: Instant) -> CliResult {
        let Some(first) = messages.first() else { return Ok(()) };
        let lease = Lease::new(requested, Duration::from_secs(self.lease_seconds(Some(first))));
        let work = async {
            let (outcome, result) = match self.process(first, messages, &lease).await {
                Ok(None) => return Ok(()),
                Ok(Some(outcome)) => (outcome, Ok(())),
                Err(failure) => {
                    // Stop first, so that no other worker takes the released message.
                    self.stop.cancel();
                    (Outcome::released(), Err(failure))
                }
            };
            self.acknowledge(messages, &outcome).await?;
            result
        };
        let keep_lease = async {
            self.abort.run_until_cancelled(lease.extend_until_lost(self.broker, &first.lease_id)).await;
            lease.end(GRACE);
            std::future::pending().await
        };
        tokio::select! {
            result = work => result,
            never = keep_lease => never,
        }
    }

    /// Returns the outcome to report, or `None` if the lease should expire.
    async fn process(&self, first: &Message, all: &[Message], lease: &Lease) -> CliResult<Option<Outcome>> {
        if self.stop.is_cancelled() {
            return Ok(Some(Outcome::not_started()));
        }
        let id = first.id();
        // After a late response, another consumer may have finished these messages and later ones.
        let Some(deadline) = lease.confirmed().await else {
            let verb = if self.program.is_some() { "start the program for" } else { "print" };
            note(&format!("Did not {verb} message {id}, because its lease has ended."));
            return Ok(Some(Outcome::not_started()));
        };
        let Some(program) = &self.program else { return self.print(all).await.map(|()| Some(Outcome::completed())) };
        Ok(match program.run(first, deadline).await? {
            Ended::Succeeded => Some(Outcome::completed()),
            // At shutdown, systemd also signals the program. That is not the message's fault, so count no failure.
            Ended::Failed { by_signal: true, .. } if self.stop.is_cancelled() => Some(Outcome::released()),
            Ended::Failed { reason, .. } => {
                note(&format!("Message {id} failed: {reason}"));
                Some(self.failure(reason, first.failures))
            }
            Ended::Cancelled if self.abort.is_cancelled() => {
                note(&format!("Terminated the program for message {id}, because of a second signal."));
                Some(Outcome::released())
            }
            // The broker may hold the lease a moment longer. An ack would keep the loss from counting as a delivery.
            Ended::Cancelled => {
                note(&format!(
                    "Terminated the program for message {id}, because its lease has ended or could not be extended."
                ));
                None
            }
        })
    }

    fn failure(&self, reason: String, earlier_failures: usize) -> Outcome {
        let Consume { retry_delays, retry_limit, .. } = self.options;
        let delay = retry_delays.clone().unwrap_or_default().after(earlier_failures);
        let jittered = |delay: Duration| delay.mul_f64(1.0 - JITTER_MAX * rand::random::<f64>());
        Outcome {
            error: Some(reason),
            delay: delay.filter(|_| retry_delays.is_some()).map(jittered),
            fallback_delay: delay,
            retry_limit: *retry_limit,
            has_started: Some(true),
            ..Outcome::new("failed")
        }
    }

    /// Prints on another thread, so that the lease is extended while a slow reader blocks standard output.
    async fn print(&self, messages: &[Message]) -> CliResult {
        let lines: Vec<String> =
            messages.iter().map(|message| escape_controls(&message.line(self.is_json)) + "\n").collect();
        let print = move || {
            let mut out = Out::new(false, false);
            out.text(&lines.concat())?;
            if out.is_closed { Err(Failure::Closed) } else { Ok(()) }
        };
        tokio::task::spawn_blocking(print).await.map_err(|error| Failure::Failed(error.to_string()))?
    }

    /// Acknowledges the messages. Transient errors are retried for up to the length of their lease.
    async fn acknowledge(&self, messages: &[Message], outcome: &Outcome) -> CliResult {
        let receipts: Vec<_> = messages.iter().map(Message::receipt).collect();
        let (started, mut backoff) = (Instant::now(), Backoff::default());
        let results = loop {
            let failure = match outcome.report(self.broker, &receipts).await {
                Ok(results) if !results.iter().any(needs_retry) => break results,
                Ok(_) => Failure::Failed("the broker's database is unavailable".to_owned()),
                Err(failure) if failure.is_transient() => failure,
                Err(failure) => return Err(failure),
            };
            if started.elapsed().as_secs() >= self.lease_seconds(messages.first()) {
                note(&format!("Cannot send an ack, so its messages will be delivered again: {failure}"));
                return Ok(());
            }
            sleep(backoff.after(&failure)).await;
        };
        let total = match outcome.status.as_str() {
            "completed" => &self.completed,
            "failed" => &self.failed,
            _ => return Ok(()),
        };
        total.update(|total| total + results.iter().filter(|result| result["success"] == true).count() as u64);
        if let Some(why) = rejection(&results) {
            note(&format!("{why}. The message may be delivered again."));
        }
        Ok(())
    }
}

/// Whether the broker could not record an ack, and asks for it to be sent again.
fn needs_retry(result: &Value) -> bool {
    result["error"].as_str().is_some_and(|error| error == "pool" || error.starts_with("ack flush failed"))
}
