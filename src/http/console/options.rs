//! What the options of a queue mean, in words.

use maud::{Markup, html};

use super::text::{count, counted, duration, shell};
use crate::broker::catalog::queues::Queue;

/// One option: its name for people, its key, its value, what it does, whether it is what a new queue has.
struct Line {
    name: &'static str,
    key: &'static str,
    value: String,
    about: &'static str,
    is_default: bool,
}

fn seconds(value: i32, otherwise: &str) -> String {
    if value > 0 { duration(f64::from(value)) } else { otherwise.to_owned() }
}

fn switch(is_on: bool) -> String {
    if is_on { "on" } else { "off" }.to_owned()
}

fn lines(queue: &Queue) -> Vec<Line> {
    let o = &queue.options;
    let keeps = |value: i32| if o.retention_enabled { seconds(value, "forever") } else { "forever".to_owned() };
    let retries = match o.retry_delay {
        delay if delay > 0 && o.retry_backoff.0 > 1.0 => {
            format!("{}, the first after {}", o.retry_limit, duration(f64::from(delay) / 1_000.0))
        }
        delay if delay > 0 => format!("{}, {} apart", o.retry_limit, duration(f64::from(delay) / 1_000.0)),
        _ => o.retry_limit.to_string(),
    };
    let line = |name, key, value, about, is_default| Line { name, key, value, about, is_default };
    vec![
        line(
            "Lease time",
            "leaseTime",
            seconds(o.lease_time, "60 s"),
            "How long a consumer has to acknowledge a batch before it is delivered again.",
            o.lease_time == 300,
        ),
        line(
            "Retry limit",
            "retryLimit",
            retries,
            "How many times a failed message is redelivered before it becomes a dead letter.",
            o.retry_limit == 3 && o.retry_delay == 0,
        ),
        line(
            "Retry backoff",
            "retryBackoff",
            if o.retry_backoff.0 > 1.0 { format!("× {}", o.retry_backoff.0) } else { "none".to_owned() },
            "The retry delay is multiplied by this factor each time the same message fails again.",
            o.retry_backoff.0 <= 1.0,
        ),
        line(
            "Maximum retry delay",
            "retryDelayMax",
            if o.retry_delay_max > 0 {
                duration(f64::from(o.retry_delay_max) / 1_000.0)
            } else {
                "unlimited".to_owned()
            },
            "Backoff does not increase the retry delay beyond this time.",
            o.retry_delay_max == 0,
        ),
        line(
            "Maximum deliveries",
            "maxDeliveries",
            if o.max_deliveries > 0 { count(o.max_deliveries.into()) } else { "unlimited".to_owned() },
            "A message becomes a dead letter after this many deliveries whose lease expired without an ack.",
            o.max_deliveries == 0,
        ),
        line(
            "Retention",
            "retentionSeconds",
            keeps(o.retention_seconds),
            "Messages older than this are deleted, whether or not they have been consumed.",
            !o.retention_enabled || o.retention_seconds == 0,
        ),
        line(
            "Retention of consumed messages",
            "completedRetentionSeconds",
            keeps(o.completed_retention_seconds),
            "Messages older than this are deleted once every consumer group has consumed them.",
            !o.retention_enabled || o.completed_retention_seconds == 0,
        ),
        line(
            "Deduplication window",
            "dedupWindowSeconds",
            seconds(o.dedup_window_seconds, "off"),
            "A push that repeats a transaction id in the same partition within this time is ignored as a duplicate.",
            o.dedup_window_seconds == 3_600,
        ),
        line(
            "Dead-letter queue",
            "deadLetterQueue",
            switch(o.dead_letter_queue || o.dlq_after_max_retries),
            "When on, a message that has used up its retries is kept as a dead letter. When off, it is dropped.",
            o.dead_letter_queue || o.dlq_after_max_retries,
        ),
        line(
            "Delivery delay",
            "delayedProcessing",
            seconds(o.delayed_processing, "none"),
            "How long a message must wait after it is pushed before consumers can receive it.",
            o.delayed_processing <= 0,
        ),
        line(
            "Batching window",
            "windowBuffer",
            seconds(o.window_buffer, "none"),
            "How long a partition collects messages before delivering them, so that consumers get larger batches.",
            o.window_buffer <= 0,
        ),
        line(
            "Minimum pop wait",
            "minPopWaitTime",
            if o.min_pop_wait_time > 0 {
                format!("{} ms", count(o.min_pop_wait_time.into()))
            } else {
                "none".to_owned()
            },
            "How long a long-polling pop waits for more messages when its batch is not yet full.",
            o.min_pop_wait_time == 0,
        ),
        line(
            "Maximum message age",
            "maxWaitTimeSeconds",
            seconds(o.max_wait_time_seconds, "unlimited"),
            "Messages older than this are deleted, even while a consumer is processing them. No dead letter is created.",
            o.max_wait_time_seconds <= 0,
        ),
        line(
            "Encryption",
            "encryptionEnabled",
            switch(o.encryption_enabled),
            "When on, message payloads are encrypted before they are stored.",
            !o.encryption_enabled,
        ),
    ]
}

/// Those that were set, then the others, with a line that changes one.
pub fn list(queue: &Queue, host: &str) -> Markup {
    let (usual, set): (Vec<Line>, Vec<Line>) = lines(queue).into_iter().partition(|line| line.is_default);
    let body = serde_json::json!({"queue": queue.name, "mode": "merge", "options": {"leaseTime": 60}});
    html! {
        div.bar { h2 { "Queue options" } }
        @if set.is_empty() { p.more { "All options have their default values." } } @else { (rows(&set)) }
        details {
            summary { "Show " (counted(usual.len() as i64, "option")) " with default values" }
            (rows(&usual))
        }
        details {
            summary { "Change an option" }
            (shell("Example: set the lease time to 60 seconds", "configure", host, "POST", "api/v1/configure", Some(&body.to_string())))
        }
    }
}

fn rows(lines: &[Line]) -> Markup {
    html! {
        dl.options {
            @for line in lines {
                div { dt { (line.name) " " code { (line.key) } } dd.n { (line.value) } dd { (line.about) } }
            }
        }
    }
}
