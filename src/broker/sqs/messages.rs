//! Describes, deletes and counts the messages of an SQS queue. All of this applies to the queue's default group.

use std::sync::Arc;

use super::receipts::{Leased, MessageCounts, ReceiptChange, ReceiptOutcome, Receipts, Received};
use super::receiving::leased;
use crate::broker::catalog::groups::GroupDirectory;
use crate::broker::catalog::queues::Queue;
use crate::broker::error::{BrokerError, BrokerResult};
use crate::broker::messages::encryption::Encryption;
use crate::broker::pop::PopDelivery;
use crate::ids::{GroupId, QUEUE_MODE_GROUP};
use crate::store::Store;
use crate::store::catalog::groups::{Registration, StartAt};

/// The count of a queue with more partitions than this builds on the previous one.
const PLAIN_PARTITIONS_MAX: i64 = 256;
/// Counts are served from the cache only while they read more partitions or pages than this.
const EXACT_READS_MAX: u64 = 5000;

/// Cheap to clone.
#[derive(Clone, Debug)]
pub struct Messages {
    pub(super) store: Store,
    pub(super) groups: GroupDirectory,
    pub(super) receipts: Receipts,
    pub(super) encryption: Encryption,
}

impl Messages {
    /// Describes the messages that a receive has delivered.
    pub fn received<'a>(&self, delivery: &'a PopDelivery) -> Vec<Received<'a>> {
        let describe = |message: Leased<'a>| {
            let Leased { queue, frame, .. } = &message;
            match self.encryption.open_if(frame.encrypted, queue.qualified_name(), frame.payload) {
                Some(plain) => Received { payload: plain.into(), ..message.received() },
                None => message.received(),
            }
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
            Some(group) if !changes.is_empty() => self.receipts.change(queue, group, in_order, changes).await,
            _ => Ok(vec![ReceiptOutcome::Gone; changes.len()]),
        }
    }

    /// Counts without the cache, for a decision that an outdated count would make wrong.
    pub(super) async fn count_visible_now(&self, queue: &Queue) -> BrokerResult<i64> {
        let Some(group) = self.default_group(queue).await? else { return Ok(0) };
        Ok(self.store.count_by_visibility(queue, group).await?.visible)
    }

    pub async fn count(&self, queue: &Queue) -> BrokerResult<MessageCounts> {
        let Some(group) = self.default_group(queue).await? else { return Ok(MessageCounts::default()) };
        if !self.store.has_more_partitions_than(queue.id, PLAIN_PARTITIONS_MAX).await? {
            return Ok(self.store.count_by_visibility(queue, group).await?);
        }
        let key = (self.store.generation().current(), group);
        let (store, counted, earlier) = (self.store.clone(), queue.clone(), self.receipts.counts.latest(&key));
        if let Some(earlier) = earlier.as_deref().filter(|earlier| earlier.reads <= EXACT_READS_MAX) {
            let marked = Arc::new(store.count_since(queue, group, Some(earlier)).await?);
            self.receipts.counts.replace_latest(&key, marked.clone());
            return Ok(marked.counts);
        }
        let count = async move { Ok(Arc::new(store.count_since(&counted, group, earlier.as_deref()).await?)) };
        let cached = self.receipts.counts.get_or_wait(&key, self.store.statement_max(), count).await?;
        cached.map(|marked| marked.counts).ok_or(BrokerError::overloaded("the queue's messages are being counted", 1))
    }

    /// Makes retention keep the queue's messages for a receiver that comes after other groups have completed them.
    pub async fn expect_receivers(&self, queue: &Queue) -> BrokerResult<()> {
        self.default_group(queue).await.map(drop)
    }

    /// Returns `None` if the queue was deleted.
    async fn default_group(&self, queue: &Queue) -> BrokerResult<Option<GroupId>> {
        let wanted = Registration { start: StartAt::Beginning, conflation: Some(false) };
        Ok(self.groups.register(queue.id, QUEUE_MODE_GROUP, wanted, None).await?.map(|group| group.row.id))
    }
}
