//! Describes each queue option for the console and `regent queue`: its meaning, how its value is displayed, and how user
//! input is parsed.

use maud::{Html, html};
use serde_json::Value;

use super::frame::Visitor;
use super::text::{bytes, count, counted, duration, link};
use crate::broker::catalog::options::conflicts::{self, deletion_ages};
use crate::broker::catalog::options::words::{self, NOT_SET};
use crate::broker::catalog::queues::Queue;
use crate::broker::reports::console::QueueOptions;
use crate::input::duration::{self as durations, Unit};
use crate::input::{self, rate, size};

/// The type of an option's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Text,
    Switch,
    Factor,
    /// A whole number that may be negative.
    Integer,
    /// A number per second that may be a fraction, where 0 means no limit.
    Rate,
    /// A number of bytes, where 0 means no limit.
    Size,
    /// A whole number. The string, such as "unlimited", is displayed in place of the value 0.
    Count(&'static str),
    /// A duration, stored in the given unit. The string, such as "forever", is displayed in place of the value 0.
    Time(Unit, &'static str),
}

/// The description of one queue option.
pub struct Setting {
    /// The option's name in the HTTP API.
    pub key: &'static str,
    pub name: &'static str,
    pub kind: Kind,
    pub get: fn(&QueueOptions) -> Value,
    pub about: &'static str,
}

const fn setting(
    key: &'static str,
    name: &'static str,
    kind: Kind,
    get: fn(&QueueOptions) -> Value,
    about: &'static str,
) -> Setting {
    Setting { key, name, kind, get, about }
}

const fn seconds(zero: &'static str) -> Kind {
    Kind::Time(Unit::Seconds, zero)
}

const fn milliseconds(zero: &'static str) -> Kind {
    Kind::Time(Unit::Milliseconds, zero)
}

/// The heading of the options that exist for programs that were written for Queen MQ. They are folded away.
pub const FOR_QUEEN: &str = "Options for Queen MQ";
const NO_EFFECT: &str = "Stored for compatibility. It has no effect.";

/// All queue options, the most important first, grouped under the headings of the options form.
#[rustfmt::skip]
pub static SECTIONS: [(&str, &[Setting]); 5] = [
    ("Delivery and retries", &[
        setting("ordered", "Ordered", Kind::Switch, |o| o.ordered.into(),
            "If on, each partition goes to one consumer of a group at a time, in order. Turn it off for independent jobs, so that any number of consumers share a partition."),
        setting("leaseTime", "Lease time", seconds("60 s"), |o| o.lease_time.into(),
            "How long a consumer has to acknowledge a batch before it is delivered again. Regent's workers use it only if you have set it, and they have no leaseSeconds."),
        setting("retryLimit", "Retry limit", Kind::Count("no retries"), |o| o.retry_limit.into(),
            "How many times a failed message is redelivered before it becomes a dead letter. If it is not set, the limit is 3, except for Regent's workers in the named partitions of an ordered queue."),
        setting("retryDelay", "Retry delay", milliseconds(NOT_SET), |o| o.retry_delay.into(),
            "How long a failed message waits before it is redelivered. If it is not set, Regent's workers use their own retryDelaysMs, and other consumers get the message again immediately."),
        setting("retryBackoff", "Retry backoff", Kind::Factor, |o| o.retry_backoff.0.into(),
            "The retry delay is multiplied by this factor each time the same message fails again."),
        setting("retryDelayMax", "Maximum retry delay", milliseconds("unlimited"), |o| o.retry_delay_max.into(),
            "Backoff does not increase the retry delay beyond this time."),
        setting("maxDeliveries", "Maximum deliveries", Kind::Count(NOT_SET), |o| o.max_deliveries.into(),
            "How many times a message's lease can expire without an ack, because the consumer crashed or was slower than the lease time, before the message becomes a dead letter. Later messages then run without it. If it is not set, Regent's workers allow five, after which they pause a named partition of an ordered queue instead. Other consumers have no limit."),
    ]),
    ("Retention", &[
        setting("retentionEnabled", "Retention", Kind::Switch, |o| o.retention_enabled.into(),
            "If this option is on, old messages are deleted according to retentionSeconds and completedRetentionSeconds. A new value for either turns it on."),
        setting("completedRetentionSeconds", "Keep consumed messages for", seconds("forever"), |o| o.completed_retention_seconds.into(),
            "If retention is on, messages older than this are deleted once every consumer group has consumed them."),
        setting("retentionSeconds", "Keep all messages for", seconds("forever"), |o| o.retention_seconds.into(),
            "If retention is on, messages older than this are deleted, whether or not they have been consumed."),
        setting("keepLastMessage", "Keep each key's last message", Kind::Switch, |o| o.keep_last_message.into(),
            "If on, retention never deletes the newest message of a partition, so that a new consumer group can read the current state of every key. The queue must be ordered."),
        setting("deadLetterRetentionSeconds", "Keep dead letters for", seconds("forever"), |o| o.dead_letter_retention_seconds.into(),
            "Dead letters are deleted this long after they failed, even if retention is off."),
        setting("groupExpirySeconds", "Keep unused groups for", seconds("forever"), |o| o.group_expiry_seconds.into(),
            "A consumer group that has not popped from this queue for this long is deleted with its position, so that it no longer holds back retention."),
    ]),
    ("Limits", &[
        setting("maxConcurrency", "Maximum concurrency", Kind::Count("unlimited"), |o| o.max_concurrency.into(),
            "How many partitions each consumer group can lease at a time, or how many messages if the queue is not ordered."),
        setting("maxMessagesPerSecond", "Maximum messages per second", Kind::Count("unlimited"), |o| o.max_messages_per_second.into(),
            "How many messages each consumer group receives per second, over all brokers."),
        setting("maxConcurrencyPerPartition", "Maximum concurrency per partition", Kind::Count("unlimited"), |o| o.max_concurrency_per_partition.into(),
            "How many messages of one partition, such as one customer, each consumer group can lease at a time, up to 100. The queue must not be ordered."),
        setting("maxRatePerPartition", "Maximum rate per partition", Kind::Rate, |o| o.max_rate_per_partition.0.into(),
            "How many messages of one partition each consumer group receives per second. A fraction is allowed: 0.5 or 30/min is one message in two seconds. The queue must not be ordered."),
        setting("maxStoredBytes", "Maximum stored size", Kind::Size, |o| o.max_stored_bytes.into(),
            "Pushes are refused while the queue stores this much, for example 10GB. Consumed messages count until retention deletes them."),
    ]),
    ("Other options", &[
        setting("namespace", "Namespace", Kind::Text, |o| o.namespace.as_str().into(),
            "A label for grouping queues. A consumer can pop from all queues in a namespace with one request."),
        setting("priority", "Priority", Kind::Integer, |o| o.priority.into(),
            "A pop by namespace or task serves the queues with the highest priority first. After ten such pops, one serves the queue that has waited longest."),
        setting("delayedProcessing", "Delivery delay", seconds("none"), |o| o.delayed_processing.into(),
            "How long a message must wait after it is pushed before consumers can receive it."),
        setting("dedupWindowSeconds", "Deduplication window", seconds("off"), |o| o.dedup_window_seconds.into(),
            "A push that repeats a transaction id in the same partition within this time is ignored as a duplicate."),
        setting("encryptionEnabled", "Encryption", Kind::Switch, |o| o.encryption_enabled.into(),
            "New payloads are encrypted before they are stored. Pushes fail if the broker has no encryption key."),
    ]),
    (FOR_QUEEN, &[
        setting("task", "Task", Kind::Text, |o| o.task.as_str().into(),
            "A label for grouping queues, independent of the namespace. A consumer can pop from all queues with the same task label in one request."),
        setting("windowBuffer", "Batching window", seconds("none"), |o| o.window_buffer.into(),
            "How long a partition collects messages before delivering them, so that consumers get larger batches."),
        setting("minPopWaitTime", "Minimum pop wait", milliseconds("none"), |o| o.min_pop_wait_time.into(),
            "How long a long-polling pop waits for more messages when its batch is not yet full."),
        setting("deadLetterQueue", "Dead-letter queue", Kind::Switch, |o| o.dead_letter_queue.into(),
            "If this option or dlqAfterMaxRetries is on, a message that has used up its retries becomes a dead letter. If both are off, the message is dropped."),
        setting("dlqAfterMaxRetries", "Dead letters after retries", Kind::Switch, |o| o.dlq_after_max_retries.into(),
            "If this option or deadLetterQueue is on, a message that has used up its retries becomes a dead letter. If both are off, the message is dropped."),
        setting("maxWaitTimeSeconds", "Maximum message age", seconds("unlimited"), |o| o.max_wait_time_seconds.into(),
            "Messages older than this are deleted, even if retention is off or a consumer is processing them. They do not become dead letters."),
        setting("retentionSinkHold", "Retention hold", Kind::Text, |o| o.retention_sink_hold.as_str().into(),
            "If this option is set to any text, retention deletes only messages that are older than retentionSinkHoldMaxSeconds."),
        setting("retentionSinkHoldMaxSeconds", "Hold time", seconds(""), |o| o.retention_sink_hold_max_seconds.into(),
            "If retentionSinkHold is set, retention does not delete a message until it is at least this old."),
        setting("ttl", "Time to live", seconds(""), |o| o.ttl.into(), NO_EFFECT),
        setting("maxSize", "Maximum size", Kind::Count(""), |o| o.max_size.into(), NO_EFFECT),
    ]),
];

pub fn settings() -> impl Iterator<Item = &'static Setting> {
    SECTIONS.iter().flat_map(|(_, settings)| settings.iter())
}

impl Setting {
    pub fn has_effect(&self) -> bool {
        self.about != NO_EFFECT
    }

    pub fn is_for_queen(&self) -> bool {
        SECTIONS
            .iter()
            .any(|(heading, settings)| *heading == FOR_QUEEN && settings.iter().any(|one| one.key == self.key))
    }

    pub fn is_default(&self, options: &QueueOptions) -> bool {
        match self.key {
            "retryLimit" => !options.has_declared_retry_limit(),
            _ => (self.get)(options) == (self.get)(&QueueOptions::default()),
        }
    }

    /// Whether the option shows its default, although choosing that same value would change how messages are delivered.
    pub fn is_unset(&self, options: &QueueOptions) -> bool {
        self.key == "retryLimit" && self.is_default(options)
    }

    /// Says what Regent's workers use in place of the queue's value, if they do (`docs/reference/protocol/queues.md`).
    pub fn overridden(&self, options: &QueueOptions) -> Option<&'static str> {
        let keeps_letters = options.dead_letter_queue || options.dlq_after_max_retries;
        match self.key {
            "leaseTime" => Some("Regent's workers use their leaseSeconds, then this value if you set it, then 30 s"),
            "retryLimit" if self.is_unset(options) && options.ordered => {
                Some("It is not set, so Regent's workers retry a message in a named partition without limit")
            }
            "retryDelay" if options.retry_delay <= 0 => {
                Some("Regent's workers use their retryDelaysMs, by default about 2, 10 and 50 s")
            }
            "maxDeliveries" if options.max_deliveries == 0 && keeps_letters => {
                Some("Regent's workers use their maxDeliveries, by default 5")
            }
            _ => None,
        }
    }

    /// Formats this queue option's value for an input field, in a form that [`Setting::parse`] accepts.
    pub fn typed(&self, options: &QueueOptions) -> String {
        let value = (self.get)(options);
        match (self.kind, value.as_i64()) {
            (Kind::Time(unit, _), Some(number @ 1..)) => {
                let ms = if unit == Unit::Seconds { number * 1_000 } else { number };
                let units = [(86_400_000, "d"), (3_600_000, "h"), (60_000, "m"), (1_000, "s")];
                let (size, name) = units.into_iter().find(|(size, _)| ms % size == 0).unwrap_or((1, "ms"));
                format!("{}{name}", ms / size)
            }
            (Kind::Size, Some(number @ 1..)) => {
                let units = [(1_i64 << 30, "GB"), (1 << 20, "MB"), (1 << 10, "kB")];
                let (size, name) = units.into_iter().find(|(size, _)| number % size == 0).unwrap_or((1, ""));
                format!("{}{name}", number / size)
            }
            (Kind::Switch, _) => if value == true { "on" } else { "off" }.to_owned(),
            (Kind::Factor, _) => value.as_f64().unwrap_or(1.0).to_string(),
            (Kind::Rate, _) => value.as_f64().unwrap_or(0.0).to_string(),
            // Strip line breaks as a browser does in a text input, so that an untouched field does not look edited.
            (Kind::Text, _) => value.as_str().unwrap_or_default().replace(['\r', '\n'], "").trim().to_owned(),
            _ => value.to_string(),
        }
    }

    /// Converts form input to this option's JSON value for `/configure`. Empty input becomes null, meaning the default.
    pub fn parse(&self, text: &str) -> Result<Value, String> {
        let text = words::numeric(self.key, text);
        let invalid_rate = |error| format!("Invalid rate: {error}.");
        let number = match self.kind {
            _ if text.is_empty() => return Ok(Value::Null),
            Kind::Text | Kind::Switch | Kind::Factor => return Ok(text.into()),
            Kind::Size => return size::parse(text).map(Value::from).map_err(|error| format!("Invalid size: {error}.")),
            Kind::Rate => return rate::parse(text).map(Value::from).map_err(invalid_rate),
            Kind::Integer => {
                let number = input::typed_whole(text).and_then(|number| i32::try_from(number).ok());
                return number.map(Value::from).ok_or_else(|| "Enter a whole number.".to_owned());
            }
            Kind::Count(_) if self.key == "maxMessagesPerSecond" => rate::whole(text).map_err(invalid_rate)?,
            Kind::Count(_) => input::typed_whole(text)
                .and_then(|number| number.try_into().ok())
                .ok_or_else(|| "Enter a whole number, 0 or more.".to_owned())?,
            Kind::Time(unit, _) => {
                durations::count(text, unit).map_err(|error| format!("Invalid duration: {error}."))?
            }
        };
        match i32::try_from(number) {
            // Reject a `minPopWaitTime` above 60,000 ms here, because `/configure` would silently clamp it.
            Ok(60_001..) if self.key == "minPopWaitTime" => Err("Enter at most 60 seconds.".to_owned()),
            Ok(number) => Ok(number.into()),
            Err(_) => Err("This value is too large.".to_owned()),
        }
    }

    /// Formats the option's value for the read-only list on the queue's page.
    pub fn shown(&self, options: &QueueOptions) -> String {
        match (self.kind, (self.get)(options).as_i64()) {
            (Kind::Count(zero) | Kind::Time(_, zero), Some(..=0)) if !zero.is_empty() => zero.to_owned(),
            (Kind::Size, Some(number @ 1..)) => bytes(number),
            (Kind::Size, _) => "unlimited".to_owned(),
            (Kind::Count(_), Some(number)) => count(number),
            (Kind::Time(Unit::Seconds, _), Some(number)) => duration(number as f64),
            (Kind::Time(..), Some(number @ ..10_000)) => format!("{} ms", count(number)),
            (Kind::Time(..), Some(number)) => duration(number as f64 / 1_000.0),
            (Kind::Rate, _) if (self.get)(options) == 0.0 => "unlimited".to_owned(),
            (Kind::Rate, _) => format!("{}/s", self.typed(options)),
            (Kind::Factor, _) => format!("× {}", self.typed(options)),
            _ => Some(self.typed(options)).filter(|text| !text.is_empty()).unwrap_or_else(|| "none".to_owned()),
        }
    }
}

/// Returns a sentence for each option that is defeated by another one.
pub fn warnings(options: &QueueOptions) -> Vec<String> {
    let mut warnings = Vec::from_iter(conflicts::warnings(options).map(|warning| format!("{warning}.")));
    if options.max_stored_bytes > 0 && deletion_ages(options) == [None; 3] {
        warnings.push("Without retention, a queue at maxStoredBytes stays full even after it is consumed.".to_owned());
    } else if options.max_stored_bytes > 0 && options.keep_last_message {
        warnings.push("If the kept last messages alone reach maxStoredBytes, the queue stays full.".to_owned());
    }
    warnings
}

/// Returns a sentence for each kind of data that the `new` options delete sooner than the `old` ones.
pub fn losses(old: &QueueOptions, new: &QueueOptions) -> Vec<String> {
    let subjects = [
        ("Messages older than", "whether or not they have been consumed"),
        ("Messages older than", "once every consumer group has consumed them"),
        ("Messages older than", "even while a consumer is processing them"),
        ("Dead letters older than", "even if they have not been replayed"),
        ("Consumer groups that have not popped for", "together with their positions"),
    ];
    let ages = |options: &QueueOptions| {
        let others = [options.dead_letter_retention_seconds, options.group_expiry_seconds];
        deletion_ages(options).into_iter().chain(others.map(|seconds| (seconds > 0).then_some(seconds)))
    };
    let deletions = ages(old).zip(ages(new)).zip(subjects).filter_map(|((old, new), (subject, condition))| {
        let age = new.filter(|new| old.is_none_or(|old| *new < old))?;
        Some(format!("{subject} {} will be deleted, {condition}.", duration(age.into())))
    });
    deletions.chain(indirect_losses(old, new).map(|loss| format!("The queue will {loss}."))).collect()
}

/// Returns the [`losses`] that come from other options than retention periods, as phrases that begin with a verb.
pub fn indirect_losses(old: &QueueOptions, new: &QueueOptions) -> impl Iterator<Item = String> + use<> {
    let drops = |options: &QueueOptions| !options.dead_letter_queue && !options.dlq_after_max_retries;
    let deliveries =
        |options: &QueueOptions| if options.max_deliveries > 0 { options.max_deliveries } else { i32::MAX };
    let gives_up_sooner = new.retry_limit < old.retry_limit || deliveries(new) < deliveries(old);
    let dropped = (drops(new) && (!drops(old) || gives_up_sooner))
        .then(|| "drop the messages that have used up their retries, without a dead letter".to_owned());
    let forgotten = (new.dedup_window_seconds < old.dedup_window_seconds).then(|| {
        let age = duration(new.dedup_window_seconds.into());
        format!("forget transaction ids after {age}, so that a push that repeats an older one is stored again")
    });
    let released = (old.keep_last_message && !new.keep_last_message && deletion_ages(new) != [None; 3])
        .then(|| "delete the last message of each partition too, once it has expired".to_owned());
    dropped.into_iter().chain(forgotten).chain(released)
}

/// Lists the options that differ from their defaults, followed by the others in a collapsed section.
pub(super) fn list(queue: &Queue, visitor: &Visitor) -> Html {
    let options = &queue.options;
    let (usual, set): (Vec<&Setting>, Vec<&Setting>) = settings().partition(|setting| setting.is_default(options));
    let (for_queen, usual): (Vec<&Setting>, Vec<&Setting>) =
        usual.into_iter().partition(|setting| setting.is_for_queen());
    let rows = |settings: &[&Setting]| {
        html! {
            dl.options {
                @for setting in settings {
                    div { dt { (setting.name) " " code { (setting.key) } } dd.n { @if setting.is_unset(options) { (NOT_SET) } @else { (setting.shown(options)) } } dd { (setting.about) @if let Some(own) = setting.overridden(options) { " " b { (own) "." } } } }
                }
            }
        }
    };
    html! {
        div.bar {
            h2 { "Queue options" }
            @if visitor.rights.may("configure-queue") { a.button.end href=(link("queue-options", &[("name", &queue.name)])) { "Edit options" } }
        }
        @if set.is_empty() { p.more { "All options have their default values." } } @else { (rows(&set)) }
        @for warning in warnings(options) { p.more { span.state.warn { (warning) } } }
        details {
            summary { "Show " (counted(usual.len() as i64, "option")) " with default values" }
            (rows(&usual))
        }
        details { summary { (FOR_QUEEN) } (rows(&for_queen)) }
    }
}
