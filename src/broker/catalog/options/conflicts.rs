//! Finds queue options that are valid one by one, but defeat each other.

use crate::store::catalog::queues::QueueOptions;

/// The sum of a message's retry delays follows their growth for this many retries, and then repeats the last delay.
const GROWING_RETRIES_MAX: i32 = 1_000;
/// The options that decide when a message is deleted, first delivered, and last retried.
const LIFETIME: [&str; 5] =
    ["retentionEnabled", "retentionSeconds", "maxWaitTimeSeconds", "retentionSinkHold", "retentionSinkHoldMaxSeconds"];
const DELIVERY: [&str; 2] = ["delayedProcessing", "windowBuffer"];
const RETRIES: [&str; 5] = ["delayedProcessing", "retryLimit", "retryDelay", "retryBackoff", "retryDelayMax"];

/// Returns a warning for each option that is defeated by another one.
pub fn warnings(options: &QueueOptions) -> impl Iterator<Item = String> {
    [early_expiry, idle_retention, idle_backoff, idle_priority].into_iter().filter_map(|check| check(options))
}

/// Returns each option that is set, but does nothing without another one, with a sentence that says so. A retention
/// period is not among them, because users turn retention off and keep its periods.
pub(super) fn idle_options(options: &QueueOptions) -> impl Iterator<Item = (&'static str, String)> {
    let lone_switch = |is_on: bool, is_other_on: bool| {
        let why = "a queue keeps its dead letters until both deadLetterQueue and dlqAfterMaxRetries are false";
        (!is_on && is_other_on).then(|| why.to_owned())
    };
    let checks = [
        ("retryBackoff", idle_backoff(options)),
        ("priority", idle_priority(options)),
        ("deadLetterQueue", lone_switch(options.dead_letter_queue, options.dlq_after_max_retries)),
        ("dlqAfterMaxRetries", lone_switch(options.dlq_after_max_retries, options.dead_letter_queue)),
    ];
    checks.into_iter().filter_map(|(name, why)| Some((name, why?)))
}

/// Returns the message ages, in seconds, at which three rules delete messages: retention of all messages, retention of
/// consumed messages, and `maxWaitTimeSeconds`. `None` means that the rule is off.
pub fn deletion_ages(options: &QueueOptions) -> [Option<i32>; 3] {
    let hold = if options.retention_sink_hold.is_empty() { 0 } else { options.retention_sink_hold_max_seconds };
    let retained = |seconds: i32| (options.retention_enabled && seconds > 0).then_some(seconds.max(hold));
    let oldest = Some(options.max_wait_time_seconds).filter(|seconds| *seconds > 0);
    [retained(options.retention_seconds), retained(options.completed_retention_seconds), oldest]
}

/// The age in seconds at which an unconsumed message is deleted, and the option that causes it.
fn lifetime(options: &QueueOptions) -> Option<(i32, &'static str)> {
    let [retained, _, oldest] = deletion_ages(options);
    [retained.zip(Some("retentionSeconds")), oldest.zip(Some("maxWaitTimeSeconds"))].into_iter().flatten().min()
}

/// Returns a warning if messages expire before their first delivery.
pub fn expiry_before_delivery(options: &QueueOptions) -> Option<String> {
    let (age, rule) = lifetime(options)?;
    let (delay, option) =
        (options.delayed_processing, "delayedProcessing").max((options.window_buffer, "windowBuffer"));
    (delay >= age).then(|| {
        format!("{option} holds messages back for {delay} s, but {rule} deletes them after {age} s, before they are delivered")
    })
}

/// Says why messages would expire before their first delivery or their last retry, if a named option is involved.
pub(super) fn named_early_expiry(options: &QueueOptions, is_named: impl Fn(&str) -> bool) -> Option<String> {
    let involves = |delays: &[&str]| LIFETIME.iter().chain(delays).any(|name| is_named(name));
    let before_delivery = expiry_before_delivery(options).filter(|_| involves(&DELIVERY));
    before_delivery.or_else(|| expiry_before_last_retry(options).filter(|_| involves(&RETRIES)))
}

fn early_expiry(options: &QueueOptions) -> Option<String> {
    named_early_expiry(options, |_| true)
}

fn expiry_before_last_retry(options: &QueueOptions) -> Option<String> {
    let (age, rule) = lifetime(options).filter(|_| options.retry_delay > 0)?;
    // Without a limit, retention is meant to end the retries, so only the first one must fit.
    let retries = if options.retry_limit == i32::MAX { 1 } else { options.retry_limit };
    let longest = f64::from(if options.retry_delay_max > 0 { options.retry_delay_max } else { i32::MAX });
    let (mut delay, mut retries_ms) = (f64::from(options.retry_delay).min(longest), 0.0);
    for _ in 0..retries.min(GROWING_RETRIES_MAX) {
        retries_ms += delay;
        delay = (delay * options.retry_backoff.0).min(longest);
    }
    retries_ms += delay * f64::from(retries.max(GROWING_RETRIES_MAX) - GROWING_RETRIES_MAX);
    let last_retry = f64::from(options.delayed_processing.max(0)) + retries_ms / 1_000.0;
    (retries > 0 && last_retry >= f64::from(age)).then(|| {
        format!(
            "retryDelay spreads the retries of a message over {last_retry:.0} s, but {rule} deletes it after {age} s, \
             without a dead letter"
        )
    })
}

/// Returns a warning if no pop by label can select a queue that has a `priority`.
fn idle_priority(options: &QueueOptions) -> Option<String> {
    let is_idle = options.priority != 0 && options.namespace.is_empty() && options.task.is_empty();
    is_idle.then(|| "priority has no effect until you set namespace or task, and pop by it".to_owned())
}

/// Returns a warning if `retryBackoff` has no delay to multiply.
fn idle_backoff(options: &QueueOptions) -> Option<String> {
    let is_idle = options.retry_delay <= 0 && options.retry_backoff.0 > 1.0;
    is_idle.then(|| "retryBackoff has no effect until you set retryDelay".to_owned())
}

/// Returns a warning if a retention period is set while retention is off.
fn idle_retention(options: &QueueOptions) -> Option<String> {
    let subject = match (options.retention_seconds > 0, options.completed_retention_seconds > 0) {
        _ if options.retention_enabled => return None,
        (false, false) => return None,
        (true, false) => "retentionSeconds has",
        (false, true) => "completedRetentionSeconds has",
        (true, true) => "retentionSeconds and completedRetentionSeconds have",
    };
    Some(format!("{subject} no effect until you set retentionEnabled"))
}
