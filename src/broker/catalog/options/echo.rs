//! Writes a queue's options as the API reports them.

use serde_json::{Map, Value};

use crate::broker::catalog::queues::Queue;
use crate::store::catalog::queues::Backoff;

/// Returns the queue's options as JSON for the configure response, except `namespace` and `task`. Regent's
/// extensions of the protocol, such as `maxDeliveries`, appear only if they are set.
pub fn echo(queue: &Queue) -> Map<String, Value> {
    let o = &queue.options;
    let mut map = Map::new();
    let mut put = |key: &str, value: Value| {
        map.insert(key.to_owned(), value);
    };
    put("leaseTime", o.lease_time.into());
    put("retryLimit", o.retry_limit.into());
    put("deadLetterQueue", o.dead_letter_queue.into());
    put("dlqAfterMaxRetries", o.dlq_after_max_retries.into());
    put("delayedProcessing", o.delayed_processing.into());
    put("windowBuffer", o.window_buffer.into());
    put("minPopWaitTime", o.min_pop_wait_time.into());
    put("retentionEnabled", o.retention_enabled.into());
    put("retentionSeconds", o.retention_seconds.into());
    put("completedRetentionSeconds", o.completed_retention_seconds.into());
    put("maxWaitTimeSeconds", o.max_wait_time_seconds.into());
    put("encryptionEnabled", o.encryption_enabled.into());
    put("dedupWindowSeconds", o.dedup_window_seconds.into());
    put("retentionSinkHold", o.retention_sink_hold.clone().into());
    put("retentionSinkHoldMaxSeconds", o.retention_sink_hold_max_seconds.into());
    put("priority", o.priority.into());
    put("ttl", o.ttl.into());
    put("maxSize", o.max_size.into());
    put("retryDelay", o.retry_delay.into());
    let Backoff(factor) = o.retry_backoff;
    for (name, value, unset) in
        [("retryBackoff", factor, 1.0), ("maxRatePerPartition", o.max_rate_per_partition.0, 0.0)]
    {
        if value > unset {
            put(name, if value.fract() == 0.0 { (value as i64).into() } else { value.into() });
        }
    }
    if o.retry_delay_max > 0 {
        put("retryDelayMax", o.retry_delay_max.into());
    }
    for (name, limit) in [
        ("maxDeliveries", o.max_deliveries),
        ("maxConcurrency", o.max_concurrency),
        ("maxConcurrencyPerPartition", o.max_concurrency_per_partition),
        ("deadLetterRetentionSeconds", o.dead_letter_retention_seconds),
        ("groupExpirySeconds", o.group_expiry_seconds),
        ("maxMessagesPerSecond", o.max_messages_per_second),
    ] {
        if limit > 0 {
            put(name, limit.into());
        }
    }
    if o.max_stored_bytes > 0 {
        put("maxStoredBytes", o.max_stored_bytes.into());
    }
    if o.keep_last_message {
        put("keepLastMessage", true.into());
    }
    if !o.ordered {
        put("ordered", false.into());
    }
    map
}
