//! Refuses changes to a queue that the other brokers, or the queue's present use, do not allow.
//!
//! These checks run before the change and take no lock. The change back to ordered delivery is checked under a lock,
//! in `Store::configure_queue`.

use super::Broker;
use crate::broker::catalog::options::ConfigureRequest;
use crate::broker::error::{BrokerError, BrokerResult};
use crate::ids::{QueueName, TenantId};
use crate::store::catalog::queues::{QueueOptions, QueueRow};

/// Applies a request to the locked queue. An SQS queue keeps the options that hold its attributes, unless they are named.
pub(super) fn new_options(request: &ConfigureRequest, present: Option<QueueRow>) -> BrokerResult<QueueOptions> {
    let options = request.apply(present.as_ref().map(|queue| queue.options.clone()));
    let mut options = options.map_err(|error| BrokerError::Invalid(error.to_string()))?;
    let Some(before) = present.filter(|queue| queue.profile.0.is_some()).map(|queue| queue.options) else {
        return Ok(options);
    };
    if options.ordered {
        return Err(BrokerError::Conflict("ordered cannot be set to true on an SQS queue".to_owned()));
    }
    if !request.names("retentionEnabled") {
        options.retention_enabled = before.retention_enabled;
    }
    if !request.names("retentionSeconds") {
        options.retention_seconds = before.retention_seconds;
    }
    if !request.names("delayedProcessing") {
        options.delayed_processing = before.delayed_processing;
    }
    Ok(options)
}

impl Broker {
    pub(super) async fn check_options(&self, tenant: TenantId, request: &ConfigureRequest) -> BrokerResult<()> {
        let asked = request.apply(None).map_err(|error| BrokerError::Invalid(error.to_string()))?;
        if !asked.ordered || asked.limits_groups() {
            self.require_upgraded_brokers("setting ordered, maxConcurrency or maxMessagesPerSecond").await?;
        }
        // An older broker would ignore the limit, and would not report that a group is in use.
        if asked.max_stored_bytes > 0 || asked.group_expiry_seconds > 0 {
            self.require_upgraded_brokers("setting maxStoredBytes or groupExpirySeconds").await?;
        }
        if asked.ordered || !request.names("ordered") {
            return Ok(());
        }
        let facts = self.store.kind_facts(QueueName { tenant, name: &request.queue }).await?;
        let why = match (facts.conflating_group, facts.stream_query) {
            (Some(group), _) => format!("the group {group:?} uses conflation"),
            (_, Some(query)) => format!("the stream query {query:?} reads this queue"),
            _ => return Ok(()),
        };
        Err(BrokerError::Conflict(format!("ordered cannot be set to false while {why}")))
    }

    pub(super) async fn require_upgraded_brokers(&self, action: &str) -> BrokerResult<()> {
        match self.store.broker_without_job_queues().await? {
            None => Ok(()),
            Some(name) => Err(BrokerError::Conflict(format!("upgrade the broker {name:?} before {action}"))),
        }
    }
}
