//! `regent pop`, `regent ack` and `regent consume`, and the parts of the protocol that they share.

pub mod ack;
pub mod consume;
mod lease;
mod needed_files;
pub mod pop;
mod program;
mod receipt;
mod retry_delays;
pub mod supervisor;

use std::time::Duration;

use clap::Args;
use hyper::Method;
use serde::Deserialize;
use serde_json::value::RawValue;
use serde_json::{Value, json};

use super::client::{Broker, escaped, query, with_raw};
use super::filter::{Condition, condition, filter_of};
use super::names;
use super::output::{CliResult, Failure, json_line, message_line, shell_word};
use super::values::{Position, instant, milliseconds, timestamp};
use crate::broker::ack::retries::AskedLimit;
use receipt::Receipt;

/// The shortest time between two pops that return nothing.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(100);
/// The header in which a replayed dead letter keeps the id that its producer gave.
const ORIGINAL_ID_HEADER: &str = "queen-original-transaction-id";

/// Which messages to receive.
#[derive(Debug, Args)]
struct Subscription {
    /// Queue to receive messages from
    #[arg(required_unless_present_any = ["namespace", "task"], value_parser = clap::builder::NonEmptyStringValueParser::new())]
    queue: Option<String>,
    /// Instead of naming a queue, receive from all queues with this namespace, those with the highest priority first
    #[arg(long, value_name = "NAME", conflicts_with_all = ["queue", "partition"], value_parser = clap::builder::NonEmptyStringValueParser::new())]
    namespace: Option<String>,
    /// Like --namespace, for the queue option task. With both, a queue must match both
    #[arg(long, value_name = "NAME", conflicts_with_all = ["queue", "partition"], value_parser = clap::builder::NonEmptyStringValueParser::new())]
    task: Option<String>,
    /// Consumer group to receive the messages for. It is created if it does not exist [default: one group shared by
    /// all consumers that do not name one]
    #[arg(long, short, value_name = "NAME", value_parser = super::values::non_empty_group())]
    group: Option<String>,
    /// Receive only messages in this partition
    #[arg(long, short, value_name = "NAME", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    partition: Option<String>,
    /// Where a new consumer group begins: "start", "end", an age such as 15m, or a time such as "2030-01-31 14:00". An
    /// existing group continues from its position. regent consume needs this option for a new group that would repeat
    /// finished messages [default: start]
    #[arg(long, value_name = "POSITION", allow_hyphen_values = true)]
    from: Option<String>,
    /// Receive only the newest message of each partition, and skip the older ones. The group's first pop fixes this choice
    #[arg(long, requires = "group")]
    newest_only: bool,
    /// Receive only the messages whose header has this value, and skip the others for the whole group. A final * matches any
    /// rest. Repeat the option for further values or headers. The group's first pop stores the filter, and regent group changes it
    #[arg(long = "where", conflicts_with = "newest_only", value_name = "HEADER=VALUE", value_parser = condition)]
    conditions: Vec<Condition>,
}

impl Subscription {
    /// Builds the URL path and query that all pops of this subscription share. Each pop appends its batch size.
    fn target(&self) -> CliResult<String> {
        let (mode, from) = match self.from.as_deref() {
            None => ("all", None),
            Some(text) => match Position::named(text) {
                Some(Position::Start) => ("all", None),
                Some(Position::End) => ("new", None),
                None => ("new", Some(timestamp(instant(text)?))),
            },
        };
        if mode == "new" && self.group.is_none() {
            return Err(Failure::Usage("Without --group, --from can only be start.".to_owned()));
        }
        let partition = self.partition.as_deref().map(|name| format!("/partition/{}", escaped(name)));
        let filter = filter_of(&self.conditions)?.map(|filter| filter.to_string());
        let parameters = query(&[
            ("namespace", self.namespace.as_deref()),
            ("task", self.task.as_deref()),
            ("consumerGroup", self.group.as_deref()),
            ("subscriptionMode", Some(mode)),
            ("subscriptionFrom", from.as_deref()),
            ("guardStart", self.from.is_none().then_some("true")),
            ("conflation", Some(if self.newest_only { "true" } else { "false" })),
            ("strictConflation", Some("true")),
            ("where", filter.as_deref()),
            // A pop that has only skipped messages must not look like an empty queue.
            ("reportUnfinished", filter.is_some().then_some("true")),
        ]);
        let queue = self.queue.as_deref().map(|name| format!("/queue/{}", escaped(name)));
        Ok(format!("/api/v1/pop{}{}{parameters}", queue.unwrap_or_default(), partition.unwrap_or_default()))
    }

    /// Returns a message for the user if no queue matches. It fails only if the broker is unreachable, because a
    /// consumer may lack the right to read queues.
    async fn missing_queue(&self, broker: &Broker) -> CliResult<Option<String>> {
        let missing = match &self.queue {
            Some(queue) => match names::find_queue(broker, queue).await {
                Ok(None) => Ok(Some(names::queue_not_found(broker, queue).await)),
                other => other.map(|_| None),
            },
            None => self.unused_labels(broker).await,
        };
        missing.or_else(|failure| if matches!(failure, Failure::Unreachable(_)) { Err(failure) } else { Ok(None) })
    }

    async fn unused_labels(&self, broker: &Broker) -> CliResult<Option<String>> {
        let labels = [("namespace", self.namespace.as_deref()), ("task", self.task.as_deref())];
        let listed = broker.get(&format!("/api/v1/status/queues{}&limit=1", query(&labels))).await?;
        let named: Vec<String> =
            labels.into_iter().filter_map(|(label, name)| Some(format!("the {label} {}", shell_word(name?)))).collect();
        Ok(listed["queues"][0].is_null().then(|| format!("No queue has {}.", named.join(" and "))))
    }

    /// Returns a notice for the user if the first pop will create the consumer group.
    async fn new_group(&self, broker: &Broker) -> Option<String> {
        names::new_group(broker, self.group.as_deref()?, self.queue.as_deref()?).await
    }
}

/// A message that a pop has leased.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Message {
    transaction_id: String,
    partition_id: String,
    lease_id: String,
    consumer_group: String,
    /// Only a pop by namespace or task names the queue.
    queue: Option<String>,
    partition: String,
    created_at: String,
    delivery_attempt: u64,
    /// Like `delivery_attempt`, without the deliveries in which the message is known not to have started.
    attempt: u64,
    failures: usize,
    headers: Option<Value>,
    /// Only a message that has waited for earlier ones has this count.
    dead_letters_before: Option<u64>,
    /// The length of the lease, if the pop has left it to the queue.
    #[serde(skip)]
    lease_seconds: Option<u64>,
    /// The payload as raw JSON, because a `Value` would round numbers.
    data: Box<RawValue>,
}

impl Message {
    /// The id that the producer gave. A replay has another transaction id.
    fn id(&self) -> &str {
        let original = self.headers.as_ref().and_then(|headers| headers[ORIGINAL_ID_HEADER].as_str());
        original.unwrap_or(&self.transaction_id)
    }

    fn receipt(&self) -> Receipt {
        Receipt {
            partition_id: self.partition_id.clone(),
            lease_id: self.lease_id.clone(),
            consumer_group: self.consumer_group.clone(),
            transaction_id: self.transaction_id.clone(),
        }
    }

    /// Formats the message as one output line, with the same field names as `regent tail`.
    fn line(&self, is_json: bool) -> String {
        let mut fields = json!({"partition": self.partition, "partitionId": self.partition_id,
                                "transactionId": self.transaction_id, "ts": self.created_at,
                                "consumerGroup": self.consumer_group, "leaseId": self.lease_id,
                                "deliveryAttempt": self.delivery_attempt, "receipt": self.receipt().to_string()});
        if let Some(headers) = &self.headers {
            fields["headers"] = headers.clone();
        }
        let mut suffix = String::new();
        if let Some(queue) = &self.queue {
            fields["queue"] = queue.as_str().into();
            suffix += &format!("  queue: {queue}");
        }
        if let Some(letters) = self.dead_letters_before {
            fields["deadLettersBefore"] = letters.into();
            suffix += &format!("  dead letters before: {letters}");
        }
        if is_json {
            json_line(&with_raw(&fields, "payload", &self.data))
        } else {
            message_line(&fields, &self.data) + &suffix
        }
    }
}

/// The result of one pop.
#[derive(Debug, Default)]
struct Received {
    messages: Vec<Message>,
    /// Whether the broker has found none yet, but has more messages to read.
    has_unread: bool,
}

/// Leases up to `batch` messages. `lease` is the lease time in seconds, if it differs from the queue's.
async fn receive(
    broker: &Broker,
    subscription: &Subscription,
    target: &str,
    batch: u64,
    wait: Duration,
    lease: Option<u64>,
) -> CliResult<Received> {
    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Popped {
        messages: Vec<Message>,
        lease_seconds: Option<u64>,
        #[serde(default)]
        conflation: bool,
        #[serde(default)]
        conflation_conflict: bool,
        #[serde(default)]
        filtered: bool,
        unfinished: Option<String>,
    }
    let lease = lease.map(|seconds| format!("&leaseSeconds={seconds}")).unwrap_or_default();
    let wait = if wait.is_zero() { String::new() } else { format!("&wait=true&timeout={}", wait.as_millis().max(1)) };
    // Only a pop with `details` learns that the broker has lost its database, instead of finding no messages.
    let path = format!("{target}&batch={batch}&partitions={batch}{wait}{lease}&details=true");
    let popped: Option<Popped> = broker.call(Method::GET, &path, None).await?;
    let Some(popped) = popped else { return Ok(Received::default()) };
    if popped.conflation_conflict {
        let why = if popped.conflation {
            "The consumer group skips all but the newest message of each partition. Pass --newest-only to keep skipping, \
             or use a new --group to receive every message."
        } else {
            "The consumer group receives every message. Omit --newest-only, or use a new --group."
        };
        return Err(Failure::Failed(why.to_owned()));
    }
    if !subscription.conditions.is_empty() && !popped.filtered && !popped.messages.is_empty() {
        Outcome::not_started()
            .report(broker, &popped.messages.iter().map(Message::receipt).collect::<Vec<_>>())
            .await?;
        return Err(Failure::Failed("This broker does not support --where. Upgrade all brokers first.".to_owned()));
    }
    let has_unread = popped.unfinished.as_deref() == Some("arriving");
    let messages =
        popped.messages.into_iter().map(|message| Message { lease_seconds: popped.lease_seconds, ..message });
    Ok(Received { messages: messages.collect(), has_unread })
}

/// The status, error and redelivery delay that an ack reports for its messages.
#[derive(Debug)]
struct Outcome {
    /// `completed`, `failed`, `retry` or `dlq`.
    status: String,
    error: Option<String>,
    delay: Option<Duration>,
    /// The delay of a failed message if its queue has no `retryDelay`.
    fallback_delay: Option<Duration>,
    retry_limit: Option<AskedLimit>,
    /// Whether the work on the messages had started, if that is known.
    has_started: Option<bool>,
    keeps_lease: bool,
}

impl Outcome {
    fn new(status: &str) -> Outcome {
        let status = status.to_owned();
        Outcome {
            status,
            error: None,
            delay: None,
            fallback_delay: None,
            retry_limit: None,
            has_started: None,
            keeps_lease: false,
        }
    }

    fn completed() -> Outcome {
        Outcome::new("completed")
    }

    /// Releases the messages for redelivery without counting a failure.
    fn released() -> Outcome {
        Outcome::new("retry")
    }

    /// Releases the messages without counting an attempt either.
    fn not_started() -> Outcome {
        Outcome { has_started: Some(false), ..Outcome::released() }
    }

    /// Acknowledges messages of one consumer group, and returns the broker's result for each.
    async fn report(&self, broker: &Broker, receipts: &[Receipt]) -> CliResult<Vec<Value>> {
        let Some(first) = receipts.first() else { return Ok(Vec::new()) };
        let item = |receipt: &Receipt| {
            let mut item = json!({"transactionId": receipt.transaction_id, "partitionId": receipt.partition_id,
                                  "leaseId": receipt.lease_id, "status": self.status, "error": self.error});
            if let Some(delay) = self.delay {
                item["delayMs"] = milliseconds(delay).into();
            }
            if let Some(delay) = self.fallback_delay {
                item["fallbackDelayMs"] = milliseconds(delay).into();
            }
            if self.status == "failed" {
                item["keepOrder"] = true.into();
            }
            match self.retry_limit {
                Some(AskedLimit::Retries(retries)) => item["retryLimit"] = retries.into(),
                Some(_) => item["retryLimit"] = "unlimited".into(),
                None => {}
            }
            if let Some(has_started) = self.has_started {
                item["started"] = has_started.into();
            }
            if self.keeps_lease {
                item["keepLease"] = true.into();
            }
            item
        };
        let items: Vec<Value> = receipts.iter().map(item).collect();
        let body = json!({"consumerGroup": first.consumer_group, "acknowledgments": items});
        Ok(names::items(&broker.post("/api/v1/ack/batch", &body).await?))
    }
}

/// Returns an error message for the first ack in `results` that the broker rejected, if any.
fn rejection(results: &[Value]) -> Option<String> {
    let rejected = results.iter().find(|result| result["success"] != true)?;
    let text = |key: &str| rejected[key].as_str().unwrap_or_default();
    Some(format!("The ack of message {} was rejected: {}", text("transactionId"), text("error")))
}
