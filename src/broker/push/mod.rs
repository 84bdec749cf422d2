//! The push path: stores a producer's messages, and responds after COMMIT. `http/push.rs` decodes the request. Read this
//! module in the order in which a push runs:
//!
//! 1. [`PushPath::push`] gives each message an id, removes duplicates within the request, and encodes the messages of
//!    each partition as one job (`job.rs`).
//! 2. `shards.rs` queues the job for the worker that owns its partition. The worker stores all waiting jobs in one
//!    *flush*, and `Shard::try_flush` chooses between the next two steps.
//! 3. `fast_flush.rs` stores nearly all jobs without a lock. `messages/append/without_lock.rs` checks them against the
//!    caches, and `hand_over.rs` adds leases for waiting pops. `store/messages/append_statements.rs` then runs one
//!    statement, usually `store/messages/sql/append_guarded.sql`.
//! 4. `flush.rs` stores the rest in a transaction that locks its partitions (`messages/append/mod.rs`, and
//!    `store/messages/segments.rs`). `side_flush.rs` runs such slow writes beside the others.
//! 5. `Shard::committed` wakes the waiting consumers, and responds to the producers.
//!
//! | A new rule depends on | It belongs in |
//! |---|---|
//! | The request or a message's content | [`pack_group`] |
//! | A queue option that must be current at the commit | `queen.expected_queues`, and `lock_partitions.sql` |
//! | The partition's earlier messages | `messages/append/lookup.rs` |
//! | Another table that changes with the messages | `flush.rs`, and `is_plain` in `fast_flush.rs` must refuse the job |
//!
//! If PostgreSQL is unavailable or push maintenance mode is on, messages go to the disk spool ([`spill`]), and are
//! stored later ([`drain`]). To preserve order, later pushes to the same partition also go to the spool until then.
//! A producer can refuse the spool for ordered queues ([`Spooling`]), and must then retry.

pub mod destinations;
mod direct;
pub mod drain;
mod fast_flush;
pub mod flush;
mod hand_over;
pub mod job;
pub mod meter;
pub mod shards;
mod side_flush;
pub mod spill;

use std::iter::repeat;
use std::sync::Arc;

use foldhash::{HashMap, HashMapExt};
use smallvec::SmallVec;
use tokio::sync::oneshot;
use uuid::Uuid;

use crate::broker::activity::counters::Activity;
use crate::broker::catalog::queues::{Queue, QueueDirectory};
use crate::broker::concurrency::long_work;
use crate::broker::concurrency::memory::Held;
use crate::broker::error::{BrokerError, BrokerResult};
use crate::broker::messages::encryption::Encryption;
use crate::broker::messages::packed::{Packed, StagedOrder};
use crate::broker::messages::segment::Frame;
use crate::broker::spool::Spool;
use crate::ids::{Offset, QueueName, TenantId, message_ids};
use crate::pinning;
use crate::store::messages::partitions::PartitionKey;
pub use job::{JobError, JobOutcome, StoredItem};
use job::{Origin, PushJob};
use meter::{count_by_queue, meter};
use shards::{PushFusion, PushShard};
pub use spill::Spooling;
use spill::{Spill, failed, follow, or_failed};

/// One message of a push request, borrowed from the request body.
#[derive(Clone, Copy, Debug)]
pub struct PushItem<'a> {
    /// The name of the queue, which is created if it does not exist.
    pub queue: &'a str,
    /// The name of the partition, which is created if it does not exist.
    pub partition: &'a str,
    /// The deduplication key. If it is `None`, the message id is used.
    pub transaction_id: Option<&'a str>,
    /// A trace id to store with the message. Only pushes inside a transaction request have one.
    pub trace_id: Option<Uuid>,
    /// The payload as JSON text, which is stored verbatim.
    pub payload: &'a [u8],
    /// The message's [`Headers`](crate::broker::messages::headers::Headers) as JSON text, already validated.
    pub headers: Option<&'a str>,
}

impl PushItem<'_> {
    /// Returns the size of the payload and headers, in bytes.
    pub fn bytes(&self) -> usize {
        self.payload.len() + self.headers.map_or(0, str::len)
    }
}

/// The identity and memory reservation of a push request.
#[derive(Clone, Copy, Debug)]
pub struct Producer<'a> {
    pub tenant: TenantId,
    /// The subject (`sub`) of the producer's token.
    pub sub: Option<&'a str>,
    /// The request's memory reservation. It is held until all the request's messages are written.
    pub held: &'a Held,
}

impl Producer<'_> {
    /// Qualifies a queue name with the producer's tenant.
    pub fn queue<'n>(&self, name: &'n str) -> QueueName<&'n str> {
        QueueName { tenant: self.tenant, name }
    }
}

/// The outcome of one pushed message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PushStatus {
    /// The message is committed in PostgreSQL (invariant I8).
    Queued { offset: Offset },
    /// Nothing was written, because the same transaction id was stored within the deduplication window or occurs
    /// earlier in this request.
    Duplicate {
        /// The offset of the original message.
        offset: Offset,
    },
    /// The message is in this broker's disk spool, and will be stored in PostgreSQL exactly once.
    Buffered,
    /// The push failed, and the producer must retry it.
    Failed { error: Arc<str> },
}

/// The result of one item of a push request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PushResult {
    /// The id of the stored message. For a duplicate, it is the original's id, or nil if that can no longer be read.
    pub message_id: Uuid,
    /// The id that the broker generated for this item. It is also the transaction id if the producer sent none.
    pub minted_id: Uuid,
    pub status: PushStatus,
    /// Whether the item has failed only because the producer did not allow the spool.
    pub is_not_spooled: bool,
}

impl PushResult {
    /// The result of an item whose generated id is also the id of its message.
    pub fn new(id: Uuid, status: PushStatus) -> PushResult {
        PushResult { message_id: id, minted_id: id, status, is_not_spooled: false }
    }
}

/// How many times a push is retried if its queue is deleted or reconfigured, or the database fails over, meanwhile.
const QUEUE_GONE_RETRIES: usize = 3;
/// The typical size of an encoded message without its payload, assuming a UUID as the transaction id.
const FRAME_BYTES_USUAL: usize = 60;

/// The components that serve pushes on one broker.
#[derive(Clone, Debug)]
pub struct PushPath {
    queues: QueueDirectory,
    fusion: PushFusion,
    encryption: Encryption,
    spool: Spool,
    activity: Arc<Activity>,
}

/// The items of one push request that go to the same partition.
#[derive(Debug)]
pub struct PartitionItems<'a> {
    pub queue: &'a str,
    pub partition: &'a str,
    /// The indexes of the items in the request, excluding those that repeat an earlier item's transaction id.
    pub items: SmallVec<usize, 12>,
}

impl PartitionItems<'_> {
    /// Returns the total size of the items' payloads and headers, in bytes.
    fn bytes(&self, items: &[PushItem<'_>]) -> usize {
        self.items.iter().map(|index| items[*index].bytes()).sum()
    }
}

impl PushPath {
    pub fn new(
        queues: QueueDirectory,
        fusion: PushFusion,
        encryption: Encryption,
        spool: Spool,
        activity: Arc<Activity>,
    ) -> PushPath {
        PushPath { queues, fusion, encryption, spool, activity }
    }

    /// Returns the push workers, which the caller must run as background tasks.
    pub fn shards(&self) -> &[PushShard] {
        self.fusion.shards()
    }

    /// Stores the items, and returns one result per item, in order.
    pub async fn push(
        &self,
        items: &[PushItem<'_>],
        producer: Producer<'_>,
        spooling: Spooling,
    ) -> BrokerResult<Vec<PushResult>> {
        let _admitted = self.spool.fences().admit_push(producer.tenant)?;
        meter().count_request(items);
        let results = self.store(items, producer, spooling).await;
        meter().count_results(results.as_deref().ok(), items.len());
        if let Ok(results) = &results {
            count_by_queue(&self.activity, &self.queues, producer.tenant, items, results);
        }
        results
    }

    async fn store(
        &self,
        items: &[PushItem<'_>],
        producer: Producer<'_>,
        spooling: Spooling,
    ) -> BrokerResult<Vec<PushResult>> {
        let spill = Spill { spool: &self.spool, queues: Some(&self.queues), spooling, producer };
        if self.spool.is_buffering_all() {
            return Ok(Box::pin(self.spool_all(items, spill)).await);
        }
        let mut minted = message_ids(items.len());
        let (mut groups, followers) = group_items(items);
        let mut results: Vec<Option<PushResult>> = vec![None; items.len()];
        // If this broker has spooled earlier messages of a partition, new ones must follow them through the spool.
        let holds = |group: &PartitionItems<'_>| self.spool.holds(producer.queue(group.queue), group.partition);
        let mut behind: Vec<_> = groups.extract_if(.., |group| holds(group)).collect();
        if !behind.is_empty() {
            groups.extend(Box::pin(self.await_drain(&mut behind, producer)).await);
        }
        // The items to spool, as (index, offset). The offset is where the item may already be stored, if the response
        // to a COMMIT was lost.
        let mut to_spool: Vec<(usize, Option<Offset>)> =
            behind.iter().flat_map(|group| group.items.iter().map(|index| (*index, None))).collect();
        let mut fence = None;
        for attempt in 0..=QUEUE_GONE_RETRIES {
            pinning::unpin();
            let may_retry = attempt < QUEUE_GONE_RETRIES;
            let queues = match self.queues_of(&groups, producer).await {
                Ok(queues) => queues,
                Err(BrokerError::NoDatabase(error)) if error.is_outdated() && may_retry => continue,
                Err(BrokerError::NoDatabase(error)) => {
                    tracing::debug!(%error, "could not look up or create queues; spooling their pushes");
                    if error.is_connection() {
                        self.spool.set_database_unavailable(true);
                    }
                    to_spool.extend(groups.iter().flat_map(|group| group.items.iter().map(|index| (*index, None))));
                    break;
                }
                Err(error) if attempt == 0 => return Err(error),
                // An earlier attempt may have stored part of the request, so report this error per item.
                Err(error) => {
                    if let BrokerError::Fenced(found) = error {
                        fence = Some(found);
                    }
                    let refused = || JobError::Refused(error.to_string().into());
                    groups.iter().for_each(|group| record(&mut results, group, &minted, Err(refused())));
                    break;
                }
            };
            let outcomes = self.run_groups(items, &minted, &groups, &queues, producer).await;
            let mut again = Vec::new();
            for (group, outcome) in groups.into_iter().zip(outcomes) {
                match outcome {
                    Err(JobError::Failed(error)) if error.is_outdated() && may_retry => again.push(group),
                    Err(JobError::QueueGone) if may_retry => {
                        self.queues.forget(producer.queue(group.queue));
                        again.push(group);
                    }
                    Err(JobError::Failed(error)) if error.may_succeed_later() => {
                        if error.is_connection() {
                            self.spool.set_database_unavailable(true);
                        }
                        to_spool.extend(group.items.iter().map(|index| (*index, None)));
                    }
                    Err(JobError::Unknown { tried, ids, .. }) => {
                        self.spool.set_database_unavailable(true);
                        group.items.iter().zip(ids).for_each(|(index, id)| minted[*index] = id);
                        to_spool.extend(group.items.iter().copied().zip(tried));
                    }
                    Err(JobError::BehindStaged(job)) => {
                        group.items.iter().zip(job.packed.ids).for_each(|(index, id)| minted[*index] = id);
                        to_spool.extend(group.items.iter().copied().zip(job.tried.into_iter().chain(repeat(None))));
                    }
                    outcome => {
                        if let Err(JobError::Failed(error)) = &outcome {
                            fence = fence.or(error.fence());
                        }
                        record(&mut results, &group, &minted, outcome);
                    }
                }
            }
            if again.is_empty() {
                break;
            }
            groups = again;
        }
        // A tenant move may have blocked the writes. If any item was stored or will be spooled, report that per item.
        // Otherwise fail the whole request.
        let is_failed = |result: &PushResult| matches!(result.status, PushStatus::Failed { .. });
        if let Some(fence) = fence.filter(|_| to_spool.is_empty() && results.iter().flatten().all(is_failed)) {
            return Err(BrokerError::Fenced(fence));
        }
        if !to_spool.is_empty() {
            Box::pin(spill.some(items, &minted, to_spool, &mut results)).await;
        }
        follow(&mut results, &followers);
        Ok(or_failed(results, minted))
    }

    /// Spools a request during push maintenance or an outage.
    async fn spool_all(&self, items: &[PushItem<'_>], spill: Spill<'_>) -> Vec<PushResult> {
        if spill.spooling == Spooling::Unordered && !self.spool.is_database_unavailable() {
            let names = distinct_queues(&group_items(items).0).into_iter().map(|name| spill.producer.queue(name));
            // The lookup caches the queues, and so tells which of them are unordered.
            if let Err(error) = self.queues.all_exist(names.collect()).await {
                tracing::debug!(%error, "could not look up queues during push maintenance");
            }
        }
        spill.all(items).await
    }

    /// Waits for the spool if it is nearly drained, and takes those partitions out of `behind` that it no longer holds.
    async fn await_drain<'a>(
        &self,
        behind: &mut Vec<PartitionItems<'a>>,
        producer: Producer<'_>,
    ) -> Vec<PartitionItems<'a>> {
        let partitions: Vec<_> = behind.iter().map(|group| (producer.queue(group.queue), group.partition)).collect();
        self.spool.wait_if_nearly_drained(&partitions).await;
        behind.extract_if(.., |group| !self.spool.holds(producer.queue(group.queue), group.partition)).collect()
    }

    /// Returns the queue for each entry of `groups`, creating missing queues. `None` means that it was just deleted.
    async fn queues_of(
        &self,
        groups: &[PartitionItems<'_>],
        producer: Producer<'_>,
    ) -> BrokerResult<SmallVec<Option<Queue>, 1>> {
        if let [only] = groups
            && let Some(queue) = self.queues.cached_named(producer.queue(only.queue))
        {
            return Ok(SmallVec::from([Some(queue)]));
        }
        let found = Box::pin(self.queues.find_or_create(producer.tenant, &distinct_queues(groups))).await?;
        Ok(groups.iter().map(|group| found.get(group.queue).cloned()).collect())
    }

    /// Encodes each partition's messages, submits them to that partition's push worker, and returns all outcomes.
    async fn run_groups(
        &self,
        items: &[PushItem<'_>],
        minted: &[Uuid],
        groups: &[PartitionItems<'_>],
        queues: &[Option<Queue>],
        producer: Producer<'_>,
    ) -> SmallVec<JobOutcome, 1> {
        let mut waiting: SmallVec<_, 1> = SmallVec::with_capacity(groups.len());
        for (group, queue) in groups.iter().zip(queues) {
            let job = match queue {
                None => Err(JobError::QueueGone),
                Some(queue) => long_work::on_bytes(group.bytes(items), || {
                    pack_group(items, minted, group, queue, &self.encryption, producer.sub)
                })
                .map(|packed| (PartitionKey { queue: queue.id, name: group.partition.to_owned() }, packed))
                .map_err(JobError::Refused),
            };
            waiting.push(match job {
                Err(error) => Err(error),
                Ok((key, mut packed)) => {
                    packed.has_generated_keys = group.items.iter().all(|index| items[*index].transaction_id.is_none());
                    let (reply, outcome) = oneshot::channel();
                    let held = producer.held.clone();
                    let job = PushJob { key, packed, origin: Origin::Push, tried: Vec::new(), reply, held };
                    let taken = self.fusion.submit(job).await;
                    taken.map(|()| outcome).map_err(|error| JobError::Refused(error.to_string().into()))
                }
            });
        }
        let mut outcomes = SmallVec::with_capacity(waiting.len());
        for outcome in waiting {
            outcomes.push(match outcome {
                Err(error) => Err(error),
                Ok(outcome) => self.fusion.receive(outcome).await.unwrap_or_else(|_| Err(JobError::stopped())),
            });
        }
        if outcomes.iter().any(|outcome| matches!(outcome, Err(JobError::BehindStaged(_)))) {
            Box::pin(self.fusion.follow_staged(&mut outcomes)).await;
        }
        outcomes
    }
}

/// Encodes one partition's messages, and encrypts their payloads if the queue requires it. The error text is meant for
/// the client.
pub fn pack_group(
    items: &[PushItem<'_>],
    minted: &[Uuid],
    group: &PartitionItems<'_>,
    queue: &Queue,
    encryption: &Encryption,
    producer_sub: Option<&str>,
) -> Result<Packed, Arc<str>> {
    let encrypt = queue.options.encryption_enabled;
    let body = Vec::with_capacity(group.bytes(items) + group.items.len() * FRAME_BYTES_USUAL);
    let mut packed = Packed { body, has_provisional_ids: true, ..Packed::with_capacity(group.items.len()) };
    packed.staged_order = StagedOrder::of(queue.options.ordered, group.items.iter().map(|index| items[*index].headers));
    let mut trace = Uuid::encode_buffer();
    for index in &group.items {
        let item = &items[*index];
        let sealed = encryption.seal_if(encrypt, queue.qualified_name(), item.payload)?;
        let frame = Frame {
            id: minted[*index],
            transaction_id: item.transaction_id,
            trace_id: item.trace_id.map(|id| &*id.as_hyphenated().encode_lower(&mut trace)),
            producer_sub,
            encrypted: encrypt,
            payload: sealed.as_deref().unwrap_or(item.payload),
            headers: item.headers,
        };
        packed.add(&frame, frame.transaction_hash());
    }
    Ok(packed)
}

/// Groups the items by queue and partition, in request order. The second list has the duplicates: items that repeat an
/// earlier item's transaction id in the same partition. Each entry is `(duplicate's index, earlier item's index)`.
pub(super) fn group_items<'a>(items: &[PushItem<'a>]) -> (Vec<PartitionItems<'a>>, Vec<(usize, usize)>) {
    if let [only] = items {
        return (
            vec![PartitionItems { queue: only.queue, partition: only.partition, items: SmallVec::from([0]) }],
            Vec::new(),
        );
    }
    let mut groups: Vec<PartitionItems<'a>> = Vec::new();
    let mut at = 0;
    // foldhash is safe against collision attacks here, because it is randomly seeded and these maps last for one
    // request.
    let mut by_key: HashMap<(&str, &str), usize> = HashMap::new();
    let mut leaders: HashMap<(usize, &str), usize> = HashMap::with_capacity(items.len());
    let mut followers = Vec::new();
    for (index, item) in items.iter().enumerate() {
        // Most items go to the partition of the item before them.
        if groups.get(at).is_none_or(|group| (group.queue, group.partition) != (item.queue, item.partition)) {
            at = *by_key.entry((item.queue, item.partition)).or_insert_with(|| {
                groups.push(PartitionItems { queue: item.queue, partition: item.partition, items: SmallVec::new() });
                groups.len() - 1
            });
        }
        match item.transaction_id.map(|transaction| *leaders.entry((at, transaction)).or_insert(index)) {
            Some(leader) if leader != index => followers.push((index, leader)),
            _ => groups[at].items.push(index),
        }
    }
    (groups, followers)
}

/// Returns the distinct names of the queues that a push writes to, sorted.
pub fn distinct_queues<'a>(groups: &[PartitionItems<'a>]) -> Vec<&'a str> {
    let mut names: Vec<&str> = groups.iter().map(|g| g.queue).collect();
    names.sort_unstable();
    names.dedup();
    names
}

fn record(results: &mut [Option<PushResult>], group: &PartitionItems<'_>, minted: &[Uuid], outcome: JobOutcome) {
    match outcome {
        Ok(stored) => {
            for (index, item) in group.items.iter().zip(stored) {
                let own = item.id;
                let (message_id, status) = match item.original {
                    None => (own, PushStatus::Queued { offset: item.offset }),
                    Some(original) => (original, PushStatus::Duplicate { offset: item.offset }),
                };
                results[*index] = Some(PushResult { message_id, ..PushResult::new(own, status) });
            }
        }
        Err(error) => {
            let error = error.text();
            for index in &group.items {
                results[*index] = Some(failed(minted[*index], error.clone()));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn item<'a>(queue: &'a str, partition: &'a str, transaction_id: Option<&'a str>) -> PushItem<'a> {
        PushItem { queue, partition, transaction_id, trace_id: None, payload: b"1", headers: None }
    }

    #[test]
    fn repeated_keys_follow_the_first_item_of_their_partition() {
        let items = [
            item("q", "a", Some("k")),
            item("q", "b", Some("k")),
            item("q", "a", Some("k")),
            item("q", "a", None),
            item("q", "a", None),
            item("q", "b", Some("k")),
        ];
        let (groups, followers) = group_items(&items);
        assert_eq!(groups.iter().map(|g| g.items.to_vec()).collect::<Vec<_>>(), [vec![0, 3, 4], vec![1]]);
        assert_eq!(followers, [(2, 0), (5, 1)]);
    }
}
