//! Moves messages from `queen.staged_messages` into their partitions. Applications add them with the SQL function
//! `queen.push`.
//!
//! The broker polls the table and reads the rows in call order. The rows of one partition become one ordinary push job,
//! whose commit also deletes them. The next poll starts only after that commit. So if one application transaction
//! commits before another begins, its messages are stored first. Transactions that overlap have no guaranteed order,
//! because a poll cannot see the rows of an open transaction.
//!
//! If a queue was deleted after its rows were committed, they are moved to the spool's `failed` directory instead
//! (`push/destinations.rs`).

use std::collections::{HashMap, HashSet};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use tokio::sync::oneshot;
use uuid::{Builder, Uuid};

use super::{PollState, StagedWork};
use crate::broker::catalog::queues::Queue;
use crate::broker::concurrency::long_work;
use crate::broker::concurrency::memory::{Held, Purpose};
use crate::broker::error::{BrokerError, BrokerResult};
use crate::broker::messages::packed::Packed;
use crate::broker::messages::segment::Frame;
use crate::broker::push::job::{Origin, PushJob};
use crate::broker::push::{JobError, JobOutcome, StoredItem};
use crate::broker::spool::backlog::PartitionName;
use crate::broker::spool::record::{Header, Record, Sealing};
use crate::ids::{Offset, QueueName};
use crate::metrics as names;
use crate::store::messages::partitions::PartitionKey;
use crate::store::messages::segments::AppendTxOptions;
use crate::store::spool::QueueDeletion;
use crate::store::staged::{StagedKey, StagedMessage, StagedPoll, StagingConnection};
use crate::store::timers::turns::SearchPace;

/// The number of copies of a payload to reserve memory for: the row that was read, and the copies that a push needs.
const COPIES: usize = 4;
/// How many times to retry storing a partition's messages if its queue is concurrently deleted or reconfigured.
const QUEUE_GONE_RETRIES: usize = 3;
/// The maximum number of pages of other queues' messages in one interruption of a backlog.
const OTHER_PAGES_MAX: usize = 16;

/// The reason why messages pushed with `queen.push` could not be stored in their partition.
enum Refusal {
    Unavailable(BrokerError),
    /// Only this partition is affected, for example by a missing encryption key or a lock. The database is available.
    Held(String),
}

impl From<BrokerError> for Refusal {
    fn from(error: BrokerError) -> Refusal {
        match error {
            BrokerError::NoDatabase(_) => Refusal::Unavailable(error),
            error => Refusal::Held(error.to_string()),
        }
    }
}

impl StagedWork {
    /// Moves rows from `queen.staged_messages` into their partitions. `look` is the first page of rows, and this reads
    /// the other pages of the same snapshot. Returns whether any messages were stored.
    pub(super) async fn store_messages(
        &self,
        desk: &mut StagingConnection,
        mut look: StagedPoll,
        state: &mut PollState,
        is_full_scan: bool,
    ) -> BrokerResult<bool> {
        let within = look.snapshot.clone();
        let mut any = false;
        // When the whole table is scanned, also retry the partitions that failed earlier.
        let before = if is_full_scan { std::mem::take(&mut state.blocked) } else { HashSet::new() };
        let mut pace = SearchPace::default();
        pace.searched(Duration::ZERO);
        loop {
            let (is_full, last) = (look.is_full(), look.messages.last().map(|message| message.key));
            let busy = (is_full && pace.is_due()).then(|| busiest_queues(&look));
            any |= self.store_page(desk, look, state, &before).await?;
            if !is_full {
                return Ok(any);
            }
            if let Some(busy) = busy {
                pace.searched(self.serve_others(desk, busy, state, &before).await?);
            }
            look = desk.poll_messages(state.since.as_ref(), Some(&within), last, &state.blocked_names(), &[]).await?;
        }
    }

    /// Interrupts the backlog of the `busy` queues to process new acks, and a page of messages for each other queue.
    /// Every page starts at the oldest rows of its queues, so their order is kept. Returns the time spent searching.
    async fn serve_others(
        &self,
        desk: &mut StagingConnection,
        mut busy: Vec<QueueName>,
        state: &mut PollState,
        reported: &HashSet<PartitionName>,
    ) -> BrokerResult<Duration> {
        self.announce_acks(desk, state, true, false).await?;
        let mut searching = Duration::ZERO;
        for _ in 0..OTHER_PAGES_MAX {
            let begun = Instant::now();
            let look = desk.poll_messages(state.since.as_ref(), None, None, &state.blocked_names(), &busy).await?;
            searching += begun.elapsed();
            if look.has_timers {
                self.timers_changed.notify_one();
            }
            let is_full = look.is_full();
            busy.extend(busiest_queues(&look));
            self.store_page(desk, look, state, reported).await?;
            if !is_full {
                break;
            }
        }
        Ok(searching)
    }

    /// Stores one page of messages, and returns whether any were stored. Partitions that fail are marked as blocked, and
    /// logged unless they are in `reported`.
    async fn store_page(
        &self,
        desk: &mut StagingConnection,
        mut look: StagedPoll,
        state: &mut PollState,
        reported: &HashSet<PartitionName>,
    ) -> BrokerResult<bool> {
        if look.messages.is_empty() {
            return Ok(false);
        }
        let mut any = false;
        let memory = &self.memory_for(&mut look, state).await?;
        for message in look.messages.iter_mut().filter(|message| message.payload.is_none()) {
            message.payload = desk.payload(message.key).await?;
        }
        // If a payload could not be read, another broker has stored that message and deleted its row.
        look.messages.retain(|message| message.payload.is_some());
        let batches = by_partition(std::mem::take(&mut look.messages), &state.blocked);
        let mut jobs = Vec::with_capacity(batches.len());
        for (name, messages) in batches {
            jobs.push(async move {
                let obsolete = self.store_partition(&name, messages, memory).await;
                (name, obsolete)
            });
        }
        for (name, stored) in self.quarantine_obsolete(join_all(jobs).await).await {
            match stored {
                Ok(()) => any = true,
                Err(Refusal::Unavailable(error)) => return Err(error),
                Err(Refusal::Held(error)) => {
                    if !reported.contains(&name) {
                        tracing::warn!(
                            queue = name.queue.name,
                            partition = name.partition,
                            error,
                            "messages from queen.push cannot be stored yet; will retry them in order"
                        );
                    }
                    state.blocked.insert(name);
                }
            }
        }
        Ok(any)
    }

    /// Reserves memory for a page of rows from `queen.staged_messages`. If that fails and the last row has a large
    /// payload, this drops that row from the page and tries again. The row's partition is retried later.
    async fn memory_for(&self, look: &mut StagedPoll, state: &mut PollState) -> BrokerResult<Held> {
        let error = match self.memory.take(Purpose::Request, COPIES * look.bytes()).await {
            Ok(held) => return Ok(held),
            Err(error) => error,
        };
        let Some(large) = look.messages.pop_if(|message| message.payload.is_none()) else { return Err(error) };
        let name = PartitionName { queue: large.queue, partition: large.partition };
        tracing::warn!(
            queue = name.queue.name,
            partition = name.partition,
            "a large message from queen.push is waiting for memory"
        );
        state.blocked.insert(name);
        self.memory.take(Purpose::Request, COPIES * look.bytes()).await
    }

    /// Stores one partition's rows from `queen.staged_messages`, atomically and in order. Messages that are older than
    /// a deletion of their queue are not stored, and are returned to the caller.
    async fn store_partition(
        &self,
        name: &PartitionName,
        mut messages: Vec<StagedMessage>,
        held: &Held,
    ) -> Result<Vec<StagedMessage>, Refusal> {
        let (mut attempt, mut obsolete) = (0, Vec::new());
        loop {
            let all_precede = |deletion: &QueueDeletion| messages.iter().all(|message| precedes(message, deletion));
            let destination = self.destinations.resolve(name.queue.borrow(), all_precede).await?;
            if let Some(deletion) = &destination.deletion {
                obsolete.extend(messages.extract_if(.., |message| precedes(message, deletion)));
            }
            if messages.is_empty() {
                return Ok(obsolete);
            }
            let outcome = match &destination.queue {
                Some(queue) => {
                    let stored = self.try_store(queue, &name.partition, &messages, held).await?;
                    stored.map(|items| self.count_stored(queue, &messages, &items))
                }
                None => Err(JobError::QueueGone),
            };
            match outcome {
                Ok(()) => return Ok(obsolete),
                Err(JobError::QueueGone) if attempt < QUEUE_GONE_RETRIES => {
                    self.destinations.forget(name.queue.borrow())
                }
                Err(JobError::Failed(error) | JobError::Unknown { error, .. }) if error.is_connection() => {
                    return Err(Refusal::Unavailable(BrokerError::NoDatabase(error)));
                }
                Err(error) => return Err(Refusal::Held(error.text().to_string())),
            }
            attempt += 1;
        }
    }

    /// Moves messages whose queue was deleted to the spool's `failed` directory, for all partitions together. Returns
    /// each partition's result. If the move fails, the affected partitions are retried later.
    async fn quarantine_obsolete(
        &self,
        batches: Vec<(PartitionName, Result<Vec<StagedMessage>, Refusal>)>,
    ) -> Vec<(PartitionName, Result<(), Refusal>)> {
        let obsolete: Vec<&StagedMessage> = batches.iter().flat_map(|(_, result)| result.iter().flatten()).collect();
        let error = if obsolete.is_empty() { None } else { self.quarantine(obsolete).await.err() };
        let outcome = |obsolete: Vec<StagedMessage>| match &error {
            Some(error) if !obsolete.is_empty() => Err(Refusal::Held(error.to_string())),
            _ => Ok(()),
        };
        batches.into_iter().map(|(name, result)| (name, result.and_then(outcome))).collect()
    }

    /// Moves rows of `queen.staged_messages` to a file in the spool's `failed` directory. Their deletion commits only
    /// after the file is on disk.
    async fn quarantine(&self, mut messages: Vec<&StagedMessage>) -> BrokerResult<()> {
        messages.sort_unstable_by_key(|message| message.key);
        let keys: Vec<StagedKey> = messages.iter().map(|message| message.key).collect();
        let mut tx = self.store.begin_append(AppendTxOptions::PUSH.with_long_idle_timeout()).await?;
        // Delete the rows. Another broker has processed any that are already gone, so those are not quarantined.
        let taken: HashSet<StagedKey> = tx.take_staged(&keys).await?.into_iter().collect();
        messages.retain(|message| taken.contains(&message.key));
        messages.sort_unstable_by_key(|message| message.key.id);
        if let Some(first) = messages.first() {
            let source = Uuid::from_u64_pair(0, first.key.writer);
            let records = messages.iter().map(|message| record_of(message)).collect();
            let path = self.spool.quarantine(source, records).await.map_err(BrokerError::Failed)?;
            tracing::error!(
                records = messages.len(),
                queue = first.queue.name,
                file = %path.display(),
                "quarantined messages from queen.push because their queue was deleted"
            );
        }
        Ok(tx.commit().await?)
    }

    async fn try_store(
        &self,
        queue: &Queue,
        partition: &str,
        messages: &[StagedMessage],
        held: &Held,
    ) -> Result<JobOutcome, Refusal> {
        let bytes = messages.iter().map(|message| message.bytes).sum();
        let packed = long_work::on_bytes(bytes, || self.pack_staged(queue, messages)).map_err(Refusal::Held)?;
        let (reply, outcome) = oneshot::channel();
        let job = PushJob {
            key: PartitionKey { queue: queue.id, name: partition.to_owned() },
            packed,
            origin: Origin::Staged(messages.iter().map(|message| message.key).collect()),
            tried: Vec::new(),
            reply,
            held: held.clone(),
        };
        self.fusion.submit(job).await.map_err(|error| Refusal::Held(error.to_string()))?;
        self.fusion.outcome(outcome).await.map_err(|_| Refusal::Held("the push flush stopped".into()))
    }

    fn pack_staged(&self, queue: &Queue, messages: &[StagedMessage]) -> Result<Packed, String> {
        // Use the queue's current setting, because encryption may have been enabled after the messages were pushed.
        let encrypt = queue.options.encryption_enabled;
        let mut packed = Packed::default();
        for (id, message) in ids_of(messages).into_iter().zip(messages) {
            let payload = message.payload.as_deref().unwrap_or_default().as_bytes();
            let sealed =
                self.encryption.seal_if(encrypt, queue.qualified_name(), payload).map_err(|error| error.to_string())?;
            let frame = Frame {
                id,
                transaction_id: message.transaction_id.as_deref(),
                trace_id: None,
                producer_sub: None,
                encrypted: encrypt,
                payload: sealed.as_deref().unwrap_or(payload),
                headers: message.headers.as_deref(),
            };
            packed.add(&frame, frame.transaction_hash());
        }
        Ok(packed)
    }

    fn count_stored(&self, queue: &Queue, messages: &[StagedMessage], items: &[StoredItem]) {
        // An item without an offset was already stored by another broker.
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

/// Returns the queues that take up at least half of an equal share of the page.
fn busiest_queues(page: &StagedPoll) -> Vec<QueueName> {
    let mut counts: HashMap<&QueueName, usize> = HashMap::new();
    for message in &page.messages {
        *counts.entry(&message.queue).or_default() += 1;
    }
    let queues = counts.len();
    counts.retain(|_, count| 2 * *count * queues >= page.messages.len());
    counts.into_keys().cloned().collect()
}

/// Returns whether the message was committed before `deletion`. It compares PostgreSQL transaction ids, and also times,
/// because transaction ids are meaningless after a dump is restored on another server.
fn precedes(message: &StagedMessage, deletion: &QueueDeletion) -> bool {
    message.staged_at < deletion.at
        && deletion.committed.as_ref().is_some_and(|sight| sight.includes(message.key.writer))
}

/// Converts a message from `queen.push` into a spool record, so that it can be saved in the `failed` directory.
fn record_of(message: &StagedMessage) -> Record {
    let header = Header {
        position: message.key.id,
        tenant: message.queue.tenant,
        queue: message.queue.name.clone(),
        partition: message.partition.clone(),
        transaction_id: message.transaction_id.clone(),
        id: Uuid::nil(),
        producer_sub: None,
        sealing: Sealing::Plain,
        accepted_ms: message.staged_at.timestamp_millis(),
        accepted_database_us: Some(message.staged_at.timestamp_micros()),
        tried: None,
        headers: message.headers.clone(),
        database: None,
    };
    Record { header, payload: message.payload.clone().unwrap_or_default().into_bytes() }
}

/// Groups messages by partition, keeping their order. Leaves out the partitions in `held`, which failed earlier.
fn by_partition(
    messages: Vec<StagedMessage>,
    held: &HashSet<PartitionName>,
) -> HashMap<PartitionName, Vec<StagedMessage>> {
    let mut batches: HashMap<PartitionName, Vec<StagedMessage>> = HashMap::new();
    for message in messages {
        let name = PartitionName { queue: message.queue.clone(), partition: message.partition.clone() };
        if !held.contains(&name) {
            batches.entry(name).or_default().push(message);
        }
    }
    batches
}

/// Generates a UUIDv7 for each message, in ascending order. Each id has the time at which the message was pushed.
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
    use chrono::DateTime;

    use super::*;
    use crate::ids::{TenantId, uuid_time_ms};

    fn message(id: i64, partition: &str, staged_ms: i64) -> StagedMessage {
        StagedMessage {
            key: StagedKey { writer: 1, id },
            queue: QueueName { tenant: TenantId::DEFAULT, name: "q".to_owned() },
            partition: partition.to_owned(),
            transaction_id: None,
            payload: Some("1".to_owned()),
            headers: None,
            bytes: 1,
            staged_at: DateTime::from_timestamp_millis(staged_ms).unwrap(),
            age: Duration::ZERO,
        }
    }

    #[test]
    fn ids_ascend_in_message_order() {
        let messages: Vec<_> = (0..1000).map(|n| message(n, "p", 5_000 - n / 300)).collect();
        let ids = ids_of(&messages);
        assert!(ids.is_sorted() && ids.iter().collect::<HashSet<_>>().len() == 1000);
        assert!(ids.iter().all(|id| uuid_time_ms(*id) == Some(5_000)));
    }

    #[test]
    fn a_blocked_partition_does_not_block_others() {
        let (a, b) = (message(1, "a", 0), message(2, "b", 0));
        let held = HashSet::from([PartitionName { queue: a.queue.clone(), partition: "a".to_owned() }]);
        let batches = by_partition(vec![a, b, message(3, "b", 0)], &held);
        let keys: Vec<i64> = batches.into_values().flatten().map(|message| message.key.id).collect();
        assert_eq!(keys, [2, 3]);
    }
}
