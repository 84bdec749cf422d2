//! The facade's operations on received messages (`broker/receipts`). They all apply to the queue's default group.

use std::time::Duration;

use indexmap::IndexMap;

use super::Broker;
use crate::broker::admin::maintenance::Mode;
use crate::broker::catalog::queues::Queue;
use crate::broker::error::{BrokerError, BrokerResult};
use crate::broker::pop::call::PopCall;
use crate::broker::pop::receive::leased;
use crate::broker::pop::{PopDelivery, PopRequest};
use crate::broker::receipts::{
    Forwarding, Leased, MessageCounts, ReceiptChange, ReceiptOutcome, ReceiveRules, Received,
};
use crate::ids::{GroupId, QUEUE_MODE_GROUP};
use crate::store::catalog::groups::{Registration, StartAt};
use crate::store::unordered::leases::Unacked;

/// How long messages stay hidden if the broker dies while it moves them.
const MOVE_LEASE_SECONDS: u32 = 10;
/// A queue with more partitions than this is counted through the cache.
const EXACT_PARTITIONS_MAX: i64 = 5000;

impl Broker {
    /// Describes the messages that a receive has delivered.
    pub fn received<'a>(&self, delivery: &'a PopDelivery) -> Vec<Received<'a>> {
        let describe = |message: Leased<'a>| match self.open_payload(message.queue.qualified_name(), &message.frame) {
            Some(plain) => Received { payload: plain.into(), ..message.received() },
            None => message.received(),
        };
        leased(&delivery.delivered).map(describe).collect()
    }

    /// Durably deletes received messages or changes their visibility, and returns the outcome of each change.
    pub async fn change_received(
        &self,
        queue: &Queue,
        in_order: bool,
        changes: Vec<ReceiptChange>,
    ) -> BrokerResult<Vec<ReceiptOutcome>> {
        match self.default_group(queue).await? {
            Some(group) if !changes.is_empty() => self.pop.receipts.change(queue, group, in_order, changes).await,
            _ => Ok(vec![ReceiptOutcome::Gone; changes.len()]),
        }
    }

    pub async fn count_messages(&self, queue: &Queue) -> BrokerResult<MessageCounts> {
        let Some(group) = self.default_group(queue).await? else { return Ok(MessageCounts::default()) };
        let (store, counted) = (self.store.clone(), queue.clone());
        let count = async move { Ok(store.count_by_visibility(&counted, group).await?) };
        if !self.store.has_more_partitions_than(queue.id, EXACT_PARTITIONS_MAX).await? {
            return count.await;
        }
        let key = (self.store.generation().current(), group);
        let cached = self.pop.receipts.counts.get_or_refresh(&key, self.store.statement_max(), count).await?;
        cached.ok_or(BrokerError::overloaded("the queue's messages are being counted", 1))
    }

    /// Moves up to `count` visible messages to `destination`, or else to the queues from which they were redriven.
    /// Returns their number, which is 0 only if no message was visible.
    pub async fn move_messages(
        &self,
        source: &Queue,
        in_order: bool,
        destination: Option<&str>,
        count: i64,
    ) -> BrokerResult<u64> {
        if source.is_paused_for(QUEUE_MODE_GROUP)
            || self.maintenance.is_on(Mode::Push)
            || self.maintenance.is_on(Mode::Pop)
        {
            return Err(BrokerError::overloaded("delivery is paused", 1));
        }
        let rules = ReceiveRules { in_order, visibility_seconds: MOVE_LEASE_SECONDS, redrives: false };
        let name = source.qualified_name().to_owned();
        let mut call = PopCall::new(PopRequest::receive(name, rules, count, Duration::ZERO, None));
        // Dropping the delivery releases the messages that were not moved.
        let Some(delivery) = self.pop.pop(&mut call).await?.and_then(|popped| popped.delivery) else {
            let is_limited = source.options.limits_groups() && self.count_messages(source).await?.visible > 0;
            return if is_limited {
                Err(BrokerError::overloaded("the queue is at its delivery limit", 1))
            } else {
                Ok(0)
            };
        };
        let mut by_target: IndexMap<Option<String>, Vec<Leased<'_>>> = IndexMap::new();
        for message in leased(&delivery.delivered) {
            by_target
                .entry(destination.map(str::to_owned).or_else(|| message.received().source))
                .or_default()
                .push(message);
        }
        let (mut moved, mut obstacle) = (0, BrokerError::overloaded("the queues changed during the move", 1));
        for (target, messages) in by_target {
            let Some(target) = target else {
                obstacle = BrokerError::Invalid("a message was not redriven, so it has no source queue".to_owned());
                continue;
            };
            let Some(queue) = self.pop.forwarding_target(source, &target).await? else {
                obstacle = BrokerError::Invalid(format!("the destination queue {target:?} does not exist"));
                continue;
            };
            let forwarded =
                self.pop.receipts.forward(&messages, &queue, Forwarding::AsNew, &delivery.held, &self.activity).await?;
            if forwarded == 0 {
                self.queues.forget(queue.qualified_name());
            }
            moved += forwarded;
        }
        // The next step must see what this one has left.
        let leases: Vec<_> = delivery.lease.into_iter().map(|lease| (lease, None)).collect();
        self.pop.unordered.release(&leases, Unacked::Undelivered).await?;
        delivery.leases.sent();
        if moved == 0 { Err(obstacle) } else { Ok(moved) }
    }

    /// Makes retention keep the queue's messages for a receiver that comes after other groups have completed them.
    pub async fn expect_receivers(&self, queue: &Queue) -> BrokerResult<()> {
        self.default_group(queue).await.map(drop)
    }

    /// Returns `None` if the queue was deleted.
    async fn default_group(&self, queue: &Queue) -> BrokerResult<Option<GroupId>> {
        let wanted = Registration { start: StartAt::Beginning, conflation: Some(false) };
        Ok(self.pop.groups.register(queue.id, QUEUE_MODE_GROUP, wanted).await?.map(|group| group.id))
    }
}
