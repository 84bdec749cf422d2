//! Sends messages. Unlike a push, a send confirms a message only once it is in the database, and never creates a queue.

use std::sync::Arc;

use chrono::{TimeDelta, Utc};

use super::receipts::envelope::Envelope;
use super::receipts::{Outgoing, Receipts, Sent};
use crate::broker::admin::maintenance::{Maintenance, Mode};
use crate::broker::admission::Admission;
use crate::broker::catalog::queues::{Queue, QueueDirectory};
use crate::broker::error::{BrokerError, BrokerResult};
use crate::broker::push::{Producer, PushItem, PushPath, PushResult, PushStatus};
use crate::broker::spool::Spool;
use crate::broker::timers::Operation;
use crate::broker::timers::delayed::Delay;
use crate::broker::transaction::{StateOperations, TransactionPath};
use crate::ids::Offset;

/// Stores plain messages as pushes, delayed ones as timers, and those with a key through [`Receipts`].
#[derive(Debug)]
pub struct Sender {
    pub(in crate::broker) queues: QueueDirectory,
    pub(in crate::broker) maintenance: Maintenance,
    pub(in crate::broker) spool: Spool,
    pub(in crate::broker) admission: Admission,
    pub(in crate::broker) push: PushPath,
    pub(in crate::broker) transactions: TransactionPath,
    pub(in crate::broker) receipts: Receipts,
}

impl Sender {
    /// Stores the messages, and returns where each one or its original is. `None` means that the queue was deleted.
    pub async fn send(
        &self,
        queue: &Queue,
        messages: &[Outgoing<'_>],
        producer: Producer<'_>,
    ) -> BrokerResult<Option<Vec<Sent>>> {
        let is_delayed = |message: &Outgoing<'_>| message.delay_seconds > 0;
        if self.maintenance.is_on(Mode::Push)
            || messages.iter().any(is_delayed) && self.maintenance.is_on(Mode::TimersSet)
        {
            return Err(BrokerError::overloaded("sends are paused for maintenance", 5));
        }
        let _admitted = self.spool.fences().admit_push(producer.tenant)?;
        let headers_of = |message: &Outgoing<'_>| {
            let sent_ms = is_delayed(message).then(|| Utc::now().timestamp_millis());
            Envelope { attributes: message.attributes.clone(), sent_ms, redriven: None }.write(None)
        };
        let headers: Vec<Option<String>> = messages.iter().map(headers_of).collect();
        let (mut items, mut timers) = (Vec::with_capacity(messages.len()), Vec::new());
        for (message, headers) in messages.iter().zip(&headers) {
            let Outgoing { partition, payload, .. } = *message;
            let item = PushItem {
                queue: &queue.name,
                partition,
                transaction_id: None,
                trace_id: None,
                payload,
                headers: headers.as_deref(),
            };
            if is_delayed(message) {
                timers.push(Delay::For(TimeDelta::seconds(message.delay_seconds.into())).schedule(&item, timers.len()));
            } else {
                items.push(item);
            }
        }
        self.admission.admit_to_existing(producer.tenant, &items, &timers)?;
        let keys: Vec<&str> = messages.iter().filter_map(|message| message.key.as_deref()).collect();
        let mut stored = self.store_sent(queue, &items, &keys, producer).await;
        if matches!(stored, Ok(None)) {
            self.queues.forget(queue.qualified_name());
            if let Some(current) =
                self.queues.find(queue.qualified_name()).await?.filter(|current| current.id == queue.id)
            {
                stored = Box::pin(self.store_sent(&current, &items, &keys, producer)).await;
            }
        }
        self.push.count_direct(producer.tenant, &items, stored.as_ref().ok().and_then(Option::as_deref));
        let Some(stored) = stored? else { return Ok(None) };
        let scheduled =
            if timers.is_empty() { Vec::new() } else { Box::pin(self.schedule_sent(timers, producer)).await? };
        let (mut stored, mut scheduled) = (stored.iter().map(sent_of), scheduled.into_iter());
        Ok(messages.iter().map(|message| if is_delayed(message) { scheduled.next() } else { stored.next() }).collect())
    }

    async fn store_sent(
        &self,
        queue: &Queue,
        items: &[PushItem<'_>],
        keys: &[&str],
        producer: Producer<'_>,
    ) -> BrokerResult<Option<Vec<PushResult>>> {
        if keys.is_empty() {
            return self.push.push_direct(queue, items, producer).await;
        }
        let result = |(Sent { id, offset }, is_duplicate)| {
            let status = if is_duplicate { PushStatus::Duplicate { offset } } else { PushStatus::Queued { offset } };
            PushResult::new(id, status)
        };
        let sent = Box::pin(self.receipts.send_with_keys(queue, items, keys, producer)).await?;
        Ok(sent.map(|sent| sent.into_iter().map(result).collect()))
    }

    /// Stores delayed messages as timers, without checking the tenant's quota of timers.
    async fn schedule_sent(&self, timers: Vec<Operation>, producer: Producer<'_>) -> BrokerResult<Vec<Sent>> {
        let operations = Arc::new(StateOperations { kv: Vec::new(), timers });
        let done = self.transactions.change_state(&operations, producer).await?;
        let done = done.map_err(|refusal| BrokerError::Failed(refusal.to_string()))?;
        Ok(done.timers.iter().filter_map(|timer| timer.set).map(|(id, _)| Sent { id, offset: Offset::NONE }).collect())
    }
}

fn sent_of(result: &PushResult) -> Sent {
    let offset = match result.status {
        PushStatus::Queued { offset } | PushStatus::Duplicate { offset } => offset,
        PushStatus::Buffered | PushStatus::Failed { .. } => Offset::NONE,
    };
    Sent { id: result.message_id, offset }
}
