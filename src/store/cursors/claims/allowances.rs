//! Counts a group's leases and deliveries against `maxConcurrency` and `maxMessagesPerSecond`, over all brokers.

use crate::ids::{GroupId, LeaseId, PartitionId};
use crate::store::Store;
use crate::store::catalog::queues::QueueOptions;
use crate::store::error::{StoreResult, Timed};

/// What a group may still take. A field is `None` if the queue has no such limit.
#[derive(Clone, Copy, Debug, sqlx::FromRow)]
pub struct Allowance {
    /// Leased partitions on an ordered queue, and leased messages on an unordered one.
    pub slots_left: Option<i64>,
    /// Delivered messages.
    pub tokens_left: Option<f64>,
}

impl Allowance {
    pub fn is_exceeded(self) -> bool {
        self.slots_left.is_some_and(|slots| slots < 0) || self.tokens_left.is_some_and(|tokens| tokens < 0.0)
    }
}

impl Store {
    /// Records a pop's leases and messages, and returns what is left. Records nothing if that exceeds the allowance.
    ///
    /// If at least `slots_wanted` slots are left, the result may understate their number.
    pub async fn spend_allowance(
        &self,
        group: GroupId,
        options: &QueueOptions,
        leases: &[(PartitionId, LeaseId)],
        messages: i64,
        slots_wanted: i64,
    ) -> StoreResult<Allowance> {
        sqlx::query_as("SELECT * FROM queen.update_allowance($1, $2, $3, $4, $5, $6, $7)")
            .bind(group.0)
            .bind(options.max_concurrency)
            .bind(options.max_messages_per_second)
            .bind(leases.iter().map(|(partition, _)| partition.0).collect::<Vec<_>>())
            .bind(leases.iter().map(|(_, lease)| lease.0).collect::<Vec<_>>())
            .bind(messages)
            .bind(slots_wanted)
            .fetch_one(&self.claims)
            .timed("group limits")
            .await
    }

    /// Returns the tokens of messages that were recorded, but not delivered.
    pub async fn refund_tokens(&self, group: GroupId, messages: i64) -> StoreResult<()> {
        let refund = sqlx::query("SELECT queen.refund_tokens($1, $2)").bind(group.0).bind(messages);
        refund.execute(&self.claims).timed("group limits").await.map(drop)
    }
}
