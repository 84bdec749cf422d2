//! Messages: from the staging table into the log, by the ordinary flushes of pushes.
//!
//! Of a partition, rows are read in order, and those of one look are one job, whose commit takes the rows with it. The next look begins
//! when that is known. So whoever reads a row of a transaction that began after another's COMMIT has read that one's before, or it
//! is stored. A later look may find rows with lower keys, of transactions that were open: nobody has seen them, so they may come later.

use std::collections::{HashMap, HashSet};

use futures_util::future::join_all;
use tokio::sync::oneshot;
use uuid::{Builder, Uuid};

use super::{Known, StagedWork};
use crate::broker::catalog::queues::Queue;
use crate::broker::concurrency::long_work;
use crate::broker::concurrency::memory::{Held, Purpose};
use crate::broker::error::{BrokerError, BrokerResult};
use crate::broker::messages::packed::Packed;
use crate::broker::messages::segment::Frame;
use crate::broker::push::shards::{Origin, PushJob};
use crate::broker::push::{JobError, StoredItem};
use crate::broker::spool::backlog::PartitionName;
use crate::ids::Offset;
use crate::metrics as names;
use crate::store::messages::partitions::PartitionKey;
use crate::store::staged::{Desk, Look, StagedMessage};

/// Memory that a byte of a payload takes: as it was read, and like a push.
const COPIES: usize = 4;
/// Times that a job follows a queue that is deleted and made again, or configured, under it.
const QUEUE_GONE_RETRIES: usize = 3;

/// Why messages were not stored.
enum Refusal {
    /// The database cannot be reached.
    Away(BrokerError),
    /// It can, and still these have to wait: for a key, a lock, somebody who mends something.
    Held(String),
}

impl StagedWork {
    /// Stores what `look` found, and what is behind it in the same sight. Answers whether anything was stored.
    pub(super) async fn store_messages(
        &self,
        desk: &mut Desk,
        mut look: Look,
        known: &mut Known,
        is_whole: bool,
    ) -> BrokerResult<bool> {
        let within = look.sight.clone();
        let mut any = false;
        // With everything, what was held up is tried again.
        let before = if is_whole { std::mem::take(&mut known.held) } else { HashSet::new() };
        loop {
            let (is_full, last) = (look.is_full(), look.messages.last().map(|message| message.key));
            if !look.messages.is_empty() {
                let memory = &self.memory_for(&mut look, known).await?;
                for message in look.messages.iter_mut().filter(|message| message.payload.is_none()) {
                    message.payload = desk.payload(message.key).await?;
                }
                // What has none by now was stored by another broker.
                look.messages.retain(|message| message.payload.is_some());
                let lanes = by_partition(std::mem::take(&mut look.messages), &known.held);
                let mut jobs = Vec::with_capacity(lanes.len());
                for (name, messages) in lanes {
                    jobs.push(async move {
                        let stored = self.store_lane(&name, &messages, memory).await;
                        (name, stored)
                    });
                }
                for (name, stored) in join_all(jobs).await {
                    match stored {
                        Ok(()) => any = true,
                        Err(Refusal::Away(error)) => return Err(error),
                        Err(Refusal::Held(error)) => {
                            if !before.contains(&name) {
                                tracing::warn!(
                                    queue = name.queue.name,
                                    partition = name.partition,
                                    error,
                                    "messages that an application has committed cannot be stored now; they wait, in order"
                                );
                            }
                            known.held.insert(name);
                        }
                    }
                }
            }
            if !is_full {
                return Ok(any);
            }
            look = desk.look(known.since.as_ref(), Some(&within), last, &known.held_names()).await?;
        }
    }

    /// Memory for what a look found. A large payload, which is its last, holds up only its own partition if there is none for it.
    async fn memory_for(&self, look: &mut Look, known: &mut Known) -> BrokerResult<Held> {
        let error = match self.memory.take(Purpose::Request, COPIES * look.bytes()).await {
            Ok(held) => return Ok(held),
            Err(error) => error,
        };
        let Some(large) = look.messages.pop_if(|message| message.payload.is_none()) else { return Err(error) };
        let name = PartitionName { queue: large.queue, partition: large.partition };
        tracing::warn!(
            queue = name.queue.name,
            partition = name.partition,
            "a large message that an application has committed waits for memory"
        );
        known.held.insert(name);
        self.memory.take(Purpose::Request, COPIES * look.bytes()).await
    }

    /// Stores messages of one partition, in their order, all or none.
    async fn store_lane(&self, name: &PartitionName, messages: &[StagedMessage], held: &Held) -> Result<(), Refusal> {
        let mut attempt = 0;
        loop {
            match self.try_lane(name, messages, held).await? {
                Ok((queue, items)) => {
                    self.count_stored(&queue, messages, &items);
                    return Ok(());
                }
                Err(JobError::QueueGone) if attempt < QUEUE_GONE_RETRIES => {
                    self.queues.forget(name.queue.borrow());
                }
                Err(JobError::Failed(error) | JobError::Unknown { error, .. }) if error.is_connection() => {
                    return Err(Refusal::Away(BrokerError::NoDatabase(error)));
                }
                Err(error) => return Err(Refusal::Held(error.text().to_string())),
            }
            attempt += 1;
        }
    }

    async fn try_lane(
        &self,
        name: &PartitionName,
        messages: &[StagedMessage],
        held: &Held,
    ) -> Result<Result<(Queue, Vec<StoredItem>), JobError>, Refusal> {
        let PartitionName { queue: called, partition } = name;
        let found = self.queues.find_or_create(called.tenant, &[&called.name]).await.map_err(|error| match error {
            BrokerError::NoDatabase(_) => Refusal::Away(error),
            error => Refusal::Held(error.to_string()),
        })?;
        let Some(queue) = found.get(&called.name) else { return Ok(Err(JobError::QueueGone)) };
        let bytes = messages.iter().map(|message| message.bytes).sum();
        let packed = long_work::on_bytes(bytes, || self.pack_staged(queue, messages)).map_err(Refusal::Held)?;
        let (reply, outcome) = oneshot::channel();
        let job = PushJob {
            key: PartitionKey { queue: queue.id, name: partition.clone() },
            packed,
            origin: Origin::Staged(messages.iter().map(|message| message.key).collect()),
            tried: Vec::new(),
            reply,
            held: held.clone(),
        };
        self.fusion.submit(job).await.map_err(|error| Refusal::Held(error.to_string()))?;
        let outcome = outcome.await.map_err(|_| Refusal::Held("the push flush stopped".into()))?;
        Ok(outcome.map(|items| (queue.clone(), items)))
    }

    fn pack_staged(&self, queue: &Queue, messages: &[StagedMessage]) -> Result<Packed, String> {
        // The queue may encrypt since they were pushed.
        let encrypt = queue.options.encryption_enabled;
        let mut packed = Packed::default();
        for (id, message) in ids_of(messages).into_iter().zip(messages) {
            let payload = message.payload.as_deref().unwrap_or_default().as_bytes();
            let sealed =
                self.encryption.seal_if(encrypt, queue.called(), payload).map_err(|error| error.to_string())?;
            let frame = Frame {
                id,
                transaction_id: message.transaction_id.as_deref(),
                trace_id: None,
                producer_sub: None,
                encrypted: encrypt,
                payload: sealed.as_deref().unwrap_or(payload),
            };
            packed.add(&frame, frame.transaction_hash());
        }
        Ok(packed)
    }

    fn count_stored(&self, queue: &Queue, messages: &[StagedMessage], items: &[StoredItem]) {
        // The others were stored by another broker.
        let stored = items.iter().filter(|item| item.original.is_none() && item.offset != Offset::NONE).count() as u64;
        let duplicates = items.iter().filter(|item| item.original.is_some()).count() as u64;
        metrics::counter!(names::STAGED_MESSAGES, "result" => "stored").increment(stored);
        metrics::counter!(names::STAGED_MESSAGES, "result" => "duplicate").increment(duplicates);
        self.activity.pushed(queue.id, stored);
        if let Some(oldest) = messages.iter().map(|message| message.age).max() {
            metrics::histogram!(names::STAGED_AGE).record(oldest.as_secs_f64());
        }
    }
}

/// Messages by partition, those of each in order, without partitions that are held up.
fn by_partition(
    messages: Vec<StagedMessage>,
    held: &HashSet<PartitionName>,
) -> HashMap<PartitionName, Vec<StagedMessage>> {
    let mut lanes: HashMap<PartitionName, Vec<StagedMessage>> = HashMap::new();
    for message in messages {
        let name = PartitionName { queue: message.queue.clone(), partition: message.partition.clone() };
        if !held.contains(&name) {
            lanes.entry(name).or_default().push(message);
        }
    }
    lanes
}

/// Ids that say when the messages were pushed, and stand in their order.
fn ids_of(messages: &[StagedMessage]) -> Vec<Uuid> {
    let mut latest = 0;
    let mut id = |(nth, message): (u16, &StagedMessage)| {
        latest = u64::try_from(message.staged_at.timestamp_millis()).unwrap_or(0).max(latest);
        let (random, nth) = (*Uuid::new_v4().as_bytes(), nth.to_be_bytes());
        let [a, b, c, d, e, f, _, g, _, h, ..] = random;
        Builder::from_unix_timestamp_millis(latest, &[nth[0], nth[1], a, b, c, d, e, f, g, h]).into_uuid()
    };
    (0..).zip(messages).map(&mut id).collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::time::Duration;

    use chrono::DateTime;

    use super::*;
    use crate::ids::{QueueName, TenantId, made_ms};
    use crate::store::staged::StagedKey;

    fn message(id: i64, partition: &str, staged_ms: i64) -> StagedMessage {
        StagedMessage {
            key: StagedKey { writer: 1, id },
            queue: QueueName { tenant: TenantId::DEFAULT, name: "q".to_owned() },
            partition: partition.to_owned(),
            transaction_id: None,
            payload: Some("1".to_owned()),
            bytes: 1,
            staged_at: DateTime::from_timestamp_millis(staged_ms).unwrap(),
            age: Duration::ZERO,
        }
    }

    #[test]
    fn ids_stand_in_the_order_of_their_messages() {
        let messages: Vec<_> = (0..1000).map(|n| message(n, "p", 5_000 - n / 300)).collect();
        let ids = ids_of(&messages);
        assert!(ids.is_sorted() && ids.iter().collect::<HashSet<_>>().len() == 1000);
        assert!(ids.iter().all(|id| made_ms(*id) == Some(5_000)));
    }

    #[test]
    fn a_partition_that_is_held_up_holds_up_no_other() {
        let (a, b) = (message(1, "a", 0), message(2, "b", 0));
        let held = HashSet::from([PartitionName { queue: a.queue.clone(), partition: "a".to_owned() }]);
        let lanes = by_partition(vec![a, b, message(3, "b", 0)], &held);
        let keys: Vec<i64> = lanes.into_values().flatten().map(|message| message.key.id).collect();
        assert_eq!(keys, [2, 3]);
    }
}
