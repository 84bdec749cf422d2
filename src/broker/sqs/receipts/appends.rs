//! Stores messages under a condition that is checked in the same transaction.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use futures_util::{StreamExt, stream};
use indexmap::IndexMap;
use tokio::sync::oneshot;
use uuid::Uuid;

use super::{QUEUES_MAX, Receipts, Sent, unanswered, worker_of};
use crate::broker::ack::unordered::{Unordered, announcements};
use crate::broker::catalog::queues::Queue;
use crate::broker::concurrency::batcher::Batch;
use crate::broker::concurrency::memory::Held;
use crate::broker::error::{BrokerError, BrokerResult};
use crate::broker::messages::append::{self, Append, Finished, Part, PartitionCreation, WriteContext};
use crate::broker::messages::hash_cache::DedupMemory;
use crate::broker::messages::packed::Packed;
use crate::broker::messages::segment::Frame;
use crate::broker::notify::announcer::Announcer;
use crate::broker::push::{Producer, PushItem};
use crate::ids::{QUEUE_MODE_GROUP, TransactionHash, message_ids};
use crate::store::messages::group_replays::{GroupReplay, Lineage};
use crate::store::messages::partitions::PartitionKey;
use crate::store::messages::segments::AppendTxOptions;
use crate::store::unordered::changes::DeliveryChanges;
use crate::store::unordered::send_keys;
use crate::store::{StoreError, StoreResult};

#[derive(Debug)]
pub(super) enum Condition {
    /// No message was recently sent to the queue with a key of this hash.
    /// With `checks_staged`, no message from `queen.push` may be waiting for the partition either.
    NewKey { hash: Uuid, checks_staged: bool },
    /// This delivery is still under its lease, and is finished in the same transaction. With a lineage, the message is a
    /// replay for the default group.
    Replaces(DeliveryChanges, Option<Lineage>),
}

/// One encoded message.
#[derive(Debug)]
pub(super) struct Entry {
    partition: PartitionKey,
    packed: Packed,
    condition: Condition,
}

impl Entry {
    fn key(&self) -> Option<Uuid> {
        if let Condition::NewKey { hash, .. } = self.condition { Some(hash) } else { None }
    }

    fn checks_staged(&self) -> bool {
        matches!(self.condition, Condition::NewKey { checks_staged: true, .. })
    }

    fn replaced(&self) -> Option<&DeliveryChanges> {
        if let Condition::Replaces(changes, _) = &self.condition { Some(changes) } else { None }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Stored(Sent),
    Duplicate(Sent),
    LeaseEnded,
    /// Messages from `queen.push` may have to go first. All entries of a send get this outcome, or none.
    BehindStaged,
    /// The queue was deleted, or has enabled encryption.
    QueueChanged,
}

#[derive(Debug)]
pub struct AppendJob {
    queue: Queue,
    entries: Vec<Entry>,
    reply: oneshot::Sender<Result<Vec<Outcome>, Arc<StoreError>>>,
    _held: Held,
}

impl Receipts {
    /// Stores the items whose keys are new. Returns each item's message and whether it is a duplicate, or `None` if the
    /// cached queue is outdated.
    pub(in crate::broker::sqs) async fn send_with_keys(
        &self,
        queue: &Queue,
        items: &[PushItem<'_>],
        keys: &[&str],
        producer: Producer<'_>,
    ) -> BrokerResult<Option<Vec<(Sent, bool)>>> {
        let entries = self.keyed_entries(queue, items, keys, producer.sub, true)?;
        let mut outcomes = self.append(queue, entries, producer.held).await?;
        if outcomes.contains(&Outcome::BehindStaged) {
            let partitions = items.iter().map(|item| PartitionKey { queue: queue.id, name: item.partition.to_owned() });
            self.staged_waits.before_write(partitions.collect()).await?;
            let entries = self.keyed_entries(queue, items, keys, producer.sub, false)?;
            outcomes = self.append(queue, entries, producer.held).await?;
        }
        let sent = |outcome| match outcome {
            Outcome::Stored(sent) => Some((sent, false)),
            Outcome::Duplicate(sent) => Some((sent, true)),
            Outcome::LeaseEnded | Outcome::BehindStaged | Outcome::QueueChanged => None,
        };
        Ok(outcomes.into_iter().map(sent).collect())
    }

    fn keyed_entries(
        &self,
        queue: &Queue,
        items: &[PushItem<'_>],
        keys: &[&str],
        producer_sub: Option<&str>,
        checks_staged: bool,
    ) -> BrokerResult<Vec<Entry>> {
        let mut entries = Vec::with_capacity(items.len());
        for ((item, key), id) in items.iter().zip(keys).zip(message_ids(items.len())) {
            let frame = Frame { id, producer_sub, payload: item.payload, headers: item.headers, ..Frame::default() };
            let condition = Condition::NewKey { hash: Uuid::from_u128(TransactionHash::of(key).0), checks_staged };
            entries.push(self.entry(queue, item.partition, frame, condition)?);
        }
        Ok(entries)
    }

    /// Encodes a message with a plain payload, which is encrypted if the frame or the queue asks for that. Its id may be
    /// replaced, unless it has a separate transaction id.
    pub(super) fn entry(
        &self,
        queue: &Queue,
        partition: &str,
        frame: Frame<'_>,
        condition: Condition,
    ) -> BrokerResult<Entry> {
        let encrypted = frame.encrypted || queue.options.encryption_enabled;
        let sealed = self.encryption.seal_if(encrypted, queue.qualified_name(), frame.payload);
        let sealed = sealed.map_err(|text| BrokerError::Failed(text.to_owned()))?;
        let frame = Frame { encrypted, payload: sealed.as_deref().unwrap_or(frame.payload), ..frame };
        let mut packed = Packed { has_provisional_ids: frame.transaction_id.is_none(), ..Packed::default() };
        packed.add(&frame, frame.transaction_hash());
        Ok(Entry { partition: PartitionKey { queue: queue.id, name: partition.to_owned() }, packed, condition })
    }

    pub(super) async fn append(&self, queue: &Queue, entries: Vec<Entry>, held: &Held) -> BrokerResult<Vec<Outcome>> {
        let (reply, result) = oneshot::channel();
        worker_of(&self.appenders, queue.id).submit(AppendJob {
            queue: queue.clone(),
            entries,
            reply,
            _held: held.clone(),
        })?;
        Ok(result.await.map_err(unanswered)??)
    }
}

#[derive(Clone, Debug)]
pub struct Appender {
    pub(super) unordered: Unordered,
    pub(super) announcer: Announcer,
    pub(super) writing: WriteContext,
}

impl Batch for Appender {
    type Job = AppendJob;
    type State = ();
    const SPAN: &'static str = "flush of pushes";
    const OVERLOADED: &'static str = "too many pushes in progress";

    fn state(&self) {}

    fn weight(job: &AppendJob) -> usize {
        job.entries.iter().map(|entry| entry.packed.body.len()).sum()
    }

    async fn run(&self, (): &mut (), jobs: Vec<AppendJob>) -> Vec<AppendJob> {
        let mut by_queue: IndexMap<_, Vec<AppendJob>> = IndexMap::new();
        for job in jobs {
            by_queue.entry(job.queue.id).or_default().push(job);
        }
        let flushes: Vec<_> = by_queue.into_values().map(|jobs| self.flush(jobs)).collect();
        stream::iter(flushes).buffer_unordered(QUEUES_MAX).count().await;
        Vec::new()
    }
}

impl Appender {
    async fn flush(&self, jobs: Vec<AppendJob>) {
        let Some(queue) = jobs.first().map(|job| &job.queue) else { return };
        let entries: Vec<&Entry> = jobs.iter().flat_map(|job| &job.entries).collect();
        let written = append::retry_on_creation_conflict!(|creation| self.write(queue, &entries, creation));
        for (partition, change) in entries.iter().filter_map(|entry| entry.replaced()).flat_map(announcements) {
            self.unordered.ack.settled(partition, change);
        }
        let mut written = written.map(Vec::into_iter).map_err(Arc::new);
        for job in jobs {
            let own = written.as_mut().map(|outcomes| outcomes.take(job.entries.len()).collect());
            let _ = job.reply.send(own.map_err(|error| error.clone()));
        }
    }

    async fn write(&self, queue: &Queue, entries: &[&Entry], creation: PartitionCreation) -> StoreResult<Vec<Outcome>> {
        let partitions: BTreeSet<PartitionKey> = entries.iter().map(|entry| entry.partition.clone()).collect();
        let hashes: Vec<Uuid> = entries.iter().filter_map(|entry| entry.key()).collect();
        let replaced: Vec<&DeliveryChanges> = entries.iter().filter_map(|entry| entry.replaced()).collect();
        // The transaction ids are generated, so they are not checked for duplicates and need no lasting cache.
        let mut memory = DedupMemory::new(&self.writing.dedup);
        let (store, options) = (
            &self.unordered.store,
            AppendTxOptions::TRANSACTION.checking_staged(entries.iter().any(|entry| entry.checks_staged())),
        );
        let (partitions, locks) = (Vec::from_iter(partitions), [send_keys::lock_of(queue.qualified_name())]);
        let mut append =
            Append::begin(store, &self.writing, &mut memory, partitions, &locks, options, creation).await?;
        let has_staged = entries.iter().any(|entry| entry.checks_staged() && append.tx().has_staged(&entry.partition));
        let mut known =
            if hashes.is_empty() { HashMap::new() } else { append.tx().find_earlier_sends(queue, &hashes).await? };
        let mut deliveries = append.tx().lock_deliveries(&replaced).await?;
        let (mut outcomes, mut new_keys, mut replays) = (Vec::with_capacity(entries.len()), Vec::new(), Vec::new());
        for entry in entries {
            let nth = append.index_of(&entry.partition).unwrap_or(usize::MAX);
            let partition = append.partition_mut(nth).filter(|partition| partition.accepts(&entry.packed));
            outcomes.push(match (partition, entry.key().and_then(|hash| known.get(&hash))) {
                _ if has_staged && entry.checks_staged() => Outcome::BehindStaged,
                (None, _) => Outcome::QueueChanged,
                (_, Some(first)) => Outcome::Duplicate(*first),
                _ if entry.replaced().is_some_and(|changes| deliveries.obstacle(changes).is_some()) => {
                    Outcome::LeaseEnded
                }
                (Some(partition), None) => {
                    let (offset, id) =
                        partition.add(&Part { nth, packed: &entry.packed, tried: &[], was_spooled: false }, 0);
                    let sent = Sent { id, offset };
                    match &entry.condition {
                        Condition::Replaces(changes, lineage) => {
                            deliveries.accept(changes);
                            let (partition, group_name) = (partition.id(), Some(QUEUE_MODE_GROUP.to_owned()));
                            replays.extend(lineage.clone().map(|lineage| GroupReplay {
                                partition,
                                offset,
                                group_name,
                                lineage,
                            }));
                        }
                        Condition::NewKey { hash, .. } => {
                            known.insert(*hash, sent);
                            new_keys.push((*hash, partition.id(), sent));
                        }
                    }
                    Outcome::Stored(sent)
                }
            });
        }
        if !new_keys.is_empty() {
            append.tx().add_send_keys(queue.id, &new_keys).await?;
        }
        if !replays.is_empty() {
            append.tx().record_group_replays(&replays).await?;
        }
        let has_finished = append.tx().write_deliveries(deliveries).await?;
        match append.finish(has_finished || !new_keys.is_empty()).await? {
            Finished::Done(appended) => self.announcer.announce_appended(appended),
            Finished::Lost(lost) => {
                self.announcer.announce_appended(lost.appended);
                return Err(lost.error);
            }
        }
        Ok(outcomes)
    }
}
