//! Lists, deletes and replays dead letters.

pub mod bulk;
pub mod causes;
mod replay;

use std::borrow::Cow;
use std::sync::Arc;

use thiserror::Error;
use uuid::Uuid;

use crate::broker::activity::counters::Activity;
use crate::broker::catalog::queues::QueueDirectory;
use crate::broker::concurrency::memory::{Held, Memory, Purpose};
use crate::broker::error::{BrokerError, BrokerResult};
use crate::broker::limits::Limits;
use crate::broker::messages::encryption::Encryption;
use crate::broker::messages::headers::original_transaction_id;
use crate::broker::pop::Skipping;
use crate::broker::push::shards::PushFusion;
use crate::broker::spool::Spool;
use crate::broker::staged::letters::StagedLetters;
use crate::ids::{IdSpace, Offset, PartitionId, QueueId, QueueName, TenantId, escaped_len};
use crate::store::Store;
use crate::store::database::row_meter;
use crate::store::dead_letters::{DeadLetter, LetterFilter, LetterPage, reasons};

pub const LIST_ROWS_MAX: i64 = 10_000;
/// A listing stops after this many bytes of payloads, reasons and names. It always returns at least one row.
const LIST_BYTES_MAX: usize = 64 << 20;
/// The number of rows that a purge deletes per transaction.
const PURGE_ROWS: i64 = 1_000;
/// Listing a payload needs memory for three copies: stored, decrypted, and in the response.
const LISTED_COPIES: usize = 3;
/// The memory reserved per dead letter, in addition to its payload.
const LETTER_BYTES: usize = 2048;
/// A search by the producer's id reads at most this many of a partition's dead replays.
const REPLAYS_SEARCHED_MAX: i64 = 50_000;
/// The transaction id of a replay is this prefix and the id of its dead letter.
const REPLAY_PREFIX: &str = "dlq:";

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ListRequest {
    pub tenant: TenantId,
    pub queue: Option<String>,
    pub group: Option<String>,
    pub partition: Option<String>,
    /// The page size, clamped to the range from 0 to [`LIST_ROWS_MAX`].
    pub limit: i64,
    pub offset: i64,
}

#[derive(Clone, Debug)]
pub struct ListedLetter {
    /// The dead letter. An encrypted payload is decrypted if the key is available, and otherwise left as stored.
    pub row: DeadLetter,
    /// Whether the payload was decrypted for this response.
    pub was_encrypted: bool,
}

impl ListedLetter {
    /// The producer's id, if the message was a replay.
    pub fn original_id(&self) -> Option<Cow<'_, str>> {
        self.row.headers.as_deref().and_then(original_transaction_id)
    }

    /// Returns the bytes that this dead letter's payload, headers, reason and names take up in a JSON response.
    pub fn response_bytes(&self) -> usize {
        let DeadLetter { reason, transaction_id, queue_name, partition_name, group_name, payload, headers, .. } =
            &self.row;
        let texts = [reason, transaction_id, queue_name, partition_name, group_name];
        let original = self.original_id().map_or(0, |id| escaped_len(&*id));
        payload.len()
            + headers.as_ref().map_or(0, String::len)
            + original
            + texts.into_iter().map(escaped_len).sum::<usize>()
    }
}

#[derive(Debug)]
pub struct LetterListing {
    /// The dead letters are sorted newest first.
    pub letters: Vec<ListedLetter>,
    /// Whether the page ended at the byte limit, before it had all requested rows.
    pub is_truncated: bool,
    /// The memory reservation for the dead letters and the response.
    pub held: Held,
}

/// The result of deleting the dead letters of one message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Deletion {
    Done,
    Absent,
    /// None was found, but the partition has too many dead replays to search all of them.
    SearchCut,
}

/// Selects the dead letter to replay.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LetterSelector {
    /// The id of the dead letter, as unvalidated client input.
    Id(String),
    /// The newest dead letter of the message with this partition id and transaction id, both unvalidated client input.
    /// If it has none, the newest dead letter of its replays.
    Message(String, String),
}

/// The destination of a replay. The queue and the partition each default to those of the original message.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Destination {
    pub queue: Option<String>,
    pub partition: Option<String>,
    /// Whether only the consumer group that failed to process the message receives it. By default, that is the case
    /// in the message's own queue, whose other groups have already received the original.
    pub only_failed_group: Option<bool>,
}

impl Destination {
    fn is_for_failed_group(&self, own_queue: &str) -> bool {
        self.only_failed_group.unwrap_or_else(|| self.queue.as_deref().is_none_or(|queue| queue == own_queue))
    }
}

/// The result of a successful replay, including its destination queue and partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Replayed {
    pub letter: Uuid,
    pub group_name: String,
    pub original_transaction_id: String,
    pub queue: String,
    pub partition: String,
    /// The transaction id of the replayed message, `dlq:<dead letter id>`.
    pub transaction_id: String,
    pub only_failed_group: bool,
    pub result: ReplayResult,
}

/// Unless the result is `Moved`, nothing was written and the dead letter remains.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplayResult {
    Moved {
        message_id: Uuid,
        offset: Offset,
    },
    /// The destination already has the replay, at this offset.
    Duplicate(Offset),
    /// The dead letter's group uses conflation, and the destination has a later message.
    Superseded,
}

impl ReplayResult {
    pub fn name(self) -> &'static str {
        match self {
            ReplayResult::Moved { .. } => "moved",
            ReplayResult::Duplicate(_) => "duplicate",
            ReplayResult::Superseded => "superseded",
        }
    }
}

#[derive(Debug, Error)]
pub enum ReplayError {
    /// The dead letter does not exist, or another request has already replayed it.
    #[error("Message not found")]
    Gone,
    #[error(
        "the search for this id gave up after {REPLAYS_SEARCHED_MAX} dead letters of replays; \
         list the partition's dead letters, and use the id or the transactionId of the one that you need"
    )]
    SearchCut,
    #[error("timer dead letters cannot be replayed")]
    Timer,
    /// The replay is for one consumer group only, and every existing group would skip the message.
    #[error(
        "queue {queue:?} has no consumer group {group:?}, so no consumer would receive the message; \
         start a consumer of that group first, or replay for all groups (--all-groups, or onlyFailedGroup: false)"
    )]
    NoGroup { queue: String, group: String },
    #[error("dlq lookup failed: {0}")]
    Lookup(String),
    /// The write failed permanently, and nothing was stored.
    #[error("dlq move failed: {0}")]
    Refused(String),
    /// Only a broker with the queue's encryption key can move the dead letter. Nothing was stored.
    #[error("dlq move failed: {}", BrokerError::MissingKey)]
    MissingKey,
    /// The write failed with a transient error, and nothing was stored.
    #[error("dlq move failed: {0}")]
    Transient(String),
    /// The connection broke during the commit, and the outcome could not be determined.
    #[error("dlq move failed: {0}")]
    Unknown(String),
    /// The database is unavailable, or the broker is overloaded or still starting. Nothing was stored.
    #[error("{0}")]
    Broker(#[from] BrokerError),
}

#[derive(Clone, Debug)]
pub struct DeadLetters {
    store: Store,
    queues: QueueDirectory,
    fusion: PushFusion,
    encryption: Encryption,
    spool: Spool,
    activity: Arc<Activity>,
    memory: Memory,
    limits: Limits,
    skipping: Skipping,
}

impl DeadLetters {
    #[allow(clippy::too_many_arguments)]
    pub fn new(
        store: Store,
        queues: QueueDirectory,
        fusion: PushFusion,
        encryption: Encryption,
        spool: Spool,
        activity: Arc<Activity>,
        memory: Memory,
        limits: Limits,
        skipping: Skipping,
    ) -> DeadLetters {
        DeadLetters { store, queues, fusion, encryption, spool, activity, memory, limits, skipping }
    }

    /// The dead letters that applications have committed with `queen.ack`, and that no broker has stored yet.
    fn staged(&self) -> StagedLetters<'_> {
        StagedLetters {
            store: &self.store,
            encryption: &self.encryption,
            memory: &self.memory,
            activity: &self.activity,
        }
    }

    /// Returns one page of dead letters, newest first. The page ends early if it reaches the byte limit.
    pub async fn list(&self, request: &ListRequest) -> BrokerResult<LetterListing> {
        self.staged().store_before_read(request.tenant, request.queue.as_deref()).await;
        let partitions =
            self.partitions_named(request.tenant, request.queue.as_deref(), request.partition.as_deref()).await?;
        let mut filter = LetterFilter { tenant: request.tenant, queue: None, group: request.group.clone(), partitions };
        if let Some(name) = &request.queue {
            let Some(queue) = self.find_queue(QueueName { tenant: request.tenant, name }).await? else {
                let held = self.memory.take(Purpose::Request, LETTER_BYTES).await?;
                return Ok(LetterListing { letters: Vec::new(), is_truncated: false, held });
            };
            filter.queue = Some(queue);
        }
        let bytes_max = self.memory.response_bytes_max(LIST_BYTES_MAX);
        let page = LetterPage {
            limit: request.limit.clamp(0, LIST_ROWS_MAX),
            offset: request.offset.max(0),
            bytes_max: bytes_max as i64,
        };
        let (rows, bytes) = self.store.measure_dead_letters(&filter, &page).await?;
        let held = self.memory.take(Purpose::Request, LISTED_COPIES * bytes + LETTER_BYTES * rows.max(1)).await?;
        let stored = row_meter::unmetered(self.store.list_dead_letters(&filter, &page)).await?;
        // Check the size again while building the page, because JSON escaping can make a text six times longer.
        let (mut letters, mut shown) = (Vec::with_capacity(stored.len()), 0);
        for letter in stored.into_iter().map(|row| self.listed(row)) {
            if shown > bytes_max {
                break;
            }
            shown += letter.response_bytes();
            letters.push(letter);
        }
        let held = self.memory.cover(held, Purpose::Request, bytes + shown + LETTER_BYTES * letters.len()).await?;
        // Either the stored size or the response size can hit the limit, because decryption shortens a payload.
        let is_truncated = letters.len() < rows && shown.max(bytes) > bytes_max;
        Ok(LetterListing { letters, is_truncated, held })
    }

    /// Looks up a queue's id in the database. The cache would be stale if another broker has re-created the queue.
    async fn find_queue(&self, name: QueueName<&str>) -> BrokerResult<Option<QueueId>> {
        Ok(self.store.find_queues(&[name.to_owned()]).await?.first().map(|queue| queue.id))
    }

    /// Resolves a filter by partition name, so that a query need not read the dead letters of other partitions.
    async fn partitions_named(
        &self,
        tenant: TenantId,
        queue: Option<&str>,
        name: Option<&str>,
    ) -> BrokerResult<Option<Vec<i64>>> {
        let Some(name) = name else { return Ok(None) };
        Ok(Some(self.store.partitions_with_letters(tenant, queue, name).await?))
    }

    fn listed(&self, mut row: DeadLetter) -> ListedLetter {
        reasons::open(&self.encryption, row.tenant, &mut row.reason);
        let queue = QueueName { tenant: row.tenant, name: row.queue_name.as_str() };
        let opened = self.encryption.open_if(row.is_encrypted, queue, &row.payload);
        let was_encrypted = opened.is_some();
        ListedLetter { row: DeadLetter { payload: opened.unwrap_or(row.payload), ..row }, was_encrypted }
    }

    /// Deletes every dead letter of a message and of its replays. `partition` and `transaction` are unvalidated client
    /// input.
    pub async fn delete(&self, tenant: TenantId, partition: &str, transaction: &str) -> BrokerResult<Deletion> {
        let Some(partition) = partition_of(self.store.ids(), partition) else { return Ok(Deletion::Absent) };
        if transaction.contains('\0') {
            return Ok(Deletion::Absent);
        }
        self.staged().store_all(tenant, None).await?;
        let queue = self.store.delete_dead_letters_of(tenant, partition, transaction).await?;
        queue.into_iter().for_each(|queue| self.activity.edited(queue));
        if queue.is_some() && transaction.starts_with(REPLAY_PREFIX) {
            return Ok(Deletion::Done);
        }
        let (replays, is_cut) =
            self.store.letters_of_replays(tenant, partition, transaction, REPLAYS_SEARCHED_MAX).await?;
        if !replays.is_empty() {
            self.delete_each(tenant, &replays).await?;
        }
        Ok(match queue.is_some() || !replays.is_empty() {
            true => Deletion::Done,
            false if is_cut => Deletion::SearchCut,
            false => Deletion::Absent,
        })
    }

    /// Deletes the existing dead letters of a queue in batches, optionally only those of one group or partition.
    /// Returns the number deleted.
    pub async fn purge(
        &self,
        queue: QueueName<&str>,
        group: Option<&str>,
        partition: Option<&str>,
    ) -> BrokerResult<i64> {
        self.staged().store_all(queue.tenant, Some(queue.name)).await?;
        let Some(queue) = self.find_queue(queue).await? else { return Ok(0) };
        let partition = match partition {
            Some(name) => match self.store.find_partition(queue, name).await? {
                None => return Ok(0),
                found => found,
            },
            None => None,
        };
        let (mut deleted, mut until) = (0, None);
        loop {
            let step = self.store.purge_dead_letters(queue, (group, partition), until, PURGE_ROWS).await;
            // Mark the queue's statistics as outdated, even on an error. Marking them before the delete would let a
            // concurrent refresh save the old counts as current.
            self.activity.edited(queue);
            let (gone, may_be_more, at) = step?;
            deleted += gone;
            until = Some(at);
            if !may_be_more {
                return Ok(deleted);
            }
        }
    }
}

fn partition_of(ids: IdSpace, text: &str) -> Option<PartitionId> {
    ids.partition_of(Uuid::try_parse(text).ok()?)
}
