//! Finds Regent's own options that a configure request resets by omitting them. The Queen MQ clients cannot name these
//! options, so a worker that declares its queue removes them unintentionally.

use super::ConfigureRequest;
use crate::store::catalog::queues::QueueOptions;

fn own_options(options: &QueueOptions) -> [(&'static str, String); 10] {
    [
        ("maxConcurrency", options.max_concurrency.to_string()),
        ("maxMessagesPerSecond", options.max_messages_per_second.to_string()),
        ("maxConcurrencyPerPartition", options.max_concurrency_per_partition.to_string()),
        ("maxRatePerPartition", options.max_rate_per_partition.0.to_string()),
        ("maxDeliveries", options.max_deliveries.to_string()),
        ("maxStoredBytes", options.max_stored_bytes.to_string()),
        ("retryBackoff", options.retry_backoff.0.to_string()),
        ("retryDelayMax", options.retry_delay_max.to_string()),
        ("deadLetterRetentionSeconds", options.dead_letter_retention_seconds.to_string()),
        ("groupExpirySeconds", options.group_expiry_seconds.to_string()),
    ]
}

impl ConfigureRequest {
    /// Returns the options that have changed although the request does not name them, each as `name=former value`.
    pub fn removed_options(&self, old: &QueueOptions, new: &QueueOptions) -> Vec<String> {
        let pairs = own_options(old).into_iter().zip(own_options(new));
        let removed = pairs.filter(|(old, new)| old != new && !self.names(old.0));
        removed.map(|((name, value), _)| format!("{name}={value}")).collect()
    }

    pub fn named_own_options(&self) -> Vec<&'static str> {
        let names = own_options(&QueueOptions::default()).map(|(name, _)| name);
        names.into_iter().filter(|name| self.names(name)).collect()
    }
}

pub fn warning(removed: &str) -> String {
    format!("{removed} was removed, because the request omits it; to keep omitted options, send \"mode\": \"merge\"")
}
