//! Transactions. The pushes, acks, key operations and timer operations of one request form a bundle, which commits
//! atomically. Standalone key and timer writes, and the commits of stream workers, also run as bundles.
//!
//! 1. [`TransactionPath`] looks up the queues, and groups the pushes by partition and the acks by cursor.
//! 2. A worker ([`lane`]) runs all waiting bundles in one database transaction ([`flush`]). It locks the rows, accepts
//!    or rejects each bundle in memory ([`decide`]), writes the accepted ones and commits.
//! 3. The worker wakes consumers, notifies other brokers and updates this broker's lease registry.
//!
//! A rejected bundle has no effect on the others in its batch. A bundle is postponed if another session has locked one
//! of its cursors, or if finding its acked messages needs a longer search. It then waits or searches without holding
//! locks, and joins a later batch.
//!
//! Bundles are never spooled, and never overtake spooled or staged messages of the same partition.

pub(super) mod ack_results;
pub mod bundle;
pub mod decide;
pub mod delayed;
mod deliveries;
pub mod flush;
pub mod lane;
mod letters;
pub mod meter;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::oneshot;
use uuid::Uuid;

use crate::broker::ack::resolve::offsets::StoredIds;
use crate::broker::ack::resolve::search::Search;
use crate::broker::ack::unordered::Unordered;
use crate::broker::ack::{AckItem, AckTarget, PresentedLease};
use crate::broker::catalog::owners::Owners;
use crate::broker::catalog::queues::QueueDirectory;
use crate::broker::catalog::staged_wait::StagedWaits;
use crate::broker::error::{BrokerError, BrokerResult};
use crate::broker::messages::encryption::Encryption;
use crate::broker::messages::hash_search::HashSearches;
use crate::broker::messages::packed::StagedOrder;
use crate::broker::push::{Producer, distinct_queues, group_items, pack_group};
use crate::broker::spool::Spool;
use crate::broker::{kv, timers};
use crate::ids::{NAME_BYTES_MAX, PartitionId, TenantId};
use crate::pinning;
use crate::store::cursors::acks::settlements::{CursorRow, SpanRequest};
use crate::store::messages::partitions::PartitionKey;
use crate::store::{Store, StoreError};
use bundle::{AckPart, AckSearchResult, Job, LeaseCheck, PushPart, StoredAt, SubmittedJob, Verdict};
pub use bundle::{Bundle, BundleAck, BundlePushed, Committed, Refusal, StateOperations, StateResults};
use delayed::DelayedIds;
use lane::Lanes;
use meter::meter;

/// How many times a transaction request is retried if one of its queues is deleted or reconfigured concurrently.
const QUEUE_GONE_RETRIES: usize = 3;
/// The maximum number of searches for one request's acked messages. A search is repeated whenever the cursor moves.
const SEARCHES_MAX: usize = 32;
/// The longest backoff before retrying a transaction request whose cursor another session has locked.
const BUSY_PAUSE_MAX: Duration = Duration::from_millis(250);

/// Prepares transaction requests and submits them to the workers that commit them in batches.
#[derive(Clone, Debug)]
pub struct TransactionPath {
    pub store: Store,
    pub queues: QueueDirectory,
    /// Verifies that the acked partitions belong to the caller's tenant.
    pub owners: Owners,
    pub encryption: Encryption,
    /// Searches a whole partition for acked messages that were not found near the cursor.
    pub search: Search,
    /// Searches for the pushed transaction ids that the deduplication cache does not cover.
    pub hash_searches: HashSearches,
    pub staged_waits: StagedWaits,
    pub unordered: Unordered,
    /// A transaction waits for its partitions' spooled messages to be stored, so that it does not overtake them.
    pub spool: Spool,
    /// The workers that commit transaction requests in batches.
    pub lanes: Lanes,
}

impl TransactionPath {
    pub fn lanes(&self) -> &Lanes {
        &self.lanes
    }

    /// Executes a transaction request atomically. The request must have at least one operation.
    ///
    /// # Errors
    /// After `Overloaded`, `NoDatabase` or `Stopping`, nothing was committed. After `OutcomeUnknown`, the request may
    /// have committed.
    pub async fn transact(
        &self,
        bundle: &Bundle<'_>,
        producer: Producer<'_>,
    ) -> BrokerResult<Result<Committed, Refusal>> {
        meter().pushes.increment(bundle.pushes.len() as u64);
        meter().acks.increment(bundle.acks.len() as u64);
        let done = self.run(bundle, producer).await;
        meter().record_outcome(match &done {
            Ok(Ok(_)) => "committed",
            Ok(Err(refusal)) => refusal.reason(),
            Err(BrokerError::Overloaded { .. }) => "overloaded",
            Err(BrokerError::OutcomeUnknown) => "unknown",
            Err(_) => "no_database",
        });
        done
    }

    /// Executes key and timer operations without pushes or acks.
    ///
    /// # Errors
    /// The errors are those of [`TransactionPath::transact`].
    pub async fn change_state(
        &self,
        state_ops: &Arc<StateOperations>,
        producer: Producer<'_>,
    ) -> BrokerResult<Result<StateResults, Refusal>> {
        let bundle = Bundle { pushes: Vec::new(), acks: &[], hints: &[], state_ops, cycle: None };
        Ok(self.run(&bundle, producer).await?.map(|committed| committed.state_results))
    }

    /// Returns a writer that executes single key writes on behalf of `producer`.
    pub fn writer<'a>(&'a self, producer: Producer<'a>) -> KeyWriter<'a> {
        KeyWriter { transactions: self, producer }
    }

    /// Executes the operations atomically, without counting them in the metrics of transaction requests.
    pub(super) async fn run(
        &self,
        bundle: &Bundle<'_>,
        producer: Producer<'_>,
    ) -> BrokerResult<Result<Committed, Refusal>> {
        loop {
            // Even a bundle without ids needs a pin, or it would not retry after sharing a batch with outdated ones.
            pinning::pin(self.store.generation().current());
            match self.run_in_one_generation(bundle, producer).await {
                // Nothing was committed, and the bundle holds only what the client has sent.
                Err(BrokerError::NoDatabase(_)) if self.store.generation().is_job_outdated() => pinning::unpin(),
                outcome => return outcome,
            }
        }
    }

    async fn run_in_one_generation<'a>(
        &self,
        bundle: &Bundle<'a>,
        producer: Producer<'_>,
    ) -> BrokerResult<Result<Committed, Refusal>> {
        let partition = |item: &crate::broker::push::PushItem<'a>| (producer.queue(item.queue), item.partition);
        let pushed: Vec<_> = bundle.pushes.iter().map(partition).collect();
        self.spool.wait_until_drained(&pushed).await?;
        // A stream worker's commit skips this ownership check, and is checked in the database transaction instead. The
        // reason is that `acks_foreign_partition` turns a database outage into `NotOwned`, which stream clients do not
        // retry.
        if bundle.cycle.is_none() && self.acks_foreign_partition(bundle, producer.tenant).await {
            return Ok(Err(Refusal::NotOwned));
        }
        let minted: Vec<Uuid> = bundle.pushes.iter().map(|_| Uuid::now_v7()).collect();
        for _ in 0..=QUEUE_GONE_RETRIES {
            let mut job = match self.prepare(bundle, &minted, producer).await? {
                Ok(job) => job,
                Err(refusal) => return Ok(Err(refusal)),
            };
            for _ in 0..SEARCHES_MAX {
                let (back, verdict) = self.submit(job).await?;
                job = back;
                match verdict {
                    Verdict::Committed(parts, state_results, placed) => {
                        return Ok(Ok(committed(bundle, minted, placed, &job, parts, state_results)));
                    }
                    Verdict::Refused(refusal) => return Ok(Err(refusal)),
                    Verdict::NoDatabase => return Err(StoreError::no_response("transaction").into()),
                    Verdict::Fenced(fence) => return Err(BrokerError::Fenced(fence)),
                    Verdict::Unknown => return Err(BrokerError::OutcomeUnknown),
                    Verdict::Busy | Verdict::Postponed(_) | Verdict::BehindStaged(_) => {
                        let text = "QTXN timed out waiting for a cursor, key or timer that another transaction has locked; transaction rolled back";
                        return Ok(Err(Refusal::Database(text.into())));
                    }
                    Verdict::QueueGone => break,
                    Verdict::Search(parts) => {
                        meter().searches.increment(1);
                        for nth in parts {
                            if let Some(part) = job.acks.get_mut(nth)
                                && let Err(error) = self.search_acked_ids(part).await
                            {
                                return failed(error);
                            }
                        }
                    }
                }
            }
            for part in &job.pushes {
                self.queues.forget(producer.queue(&part.queue));
            }
        }
        Ok(Err(Refusal::Database(
            "QTXN too many concurrent changes to the same queues or cursors; transaction rolled back".into(),
        )))
    }

    /// Whether the request acks a partition that does not belong to the tenant.
    async fn acks_foreign_partition(&self, bundle: &Bundle<'_>, tenant: TenantId) -> bool {
        let named = bundle.acks.iter().filter_map(|ack| match ack.item.target {
            AckTarget::Partition(wire) => Some(wire),
            AckTarget::NotUuid(_) => None,
        });
        let is_malformed = |ack: &BundleAck| matches!(ack.item.target, AckTarget::NotUuid(_));
        self.owners.is_multi_tenant()
            && (!self.owners.refused(tenant, named).await.is_empty()
                || tenant != TenantId::DEFAULT && bundle.acks.iter().any(is_malformed))
    }

    /// Looks up the queues, packs the messages and groups the acks. A request that can never commit is refused here.
    async fn prepare(
        &self,
        bundle: &Bundle<'_>,
        minted: &[Uuid],
        producer: Producer<'_>,
    ) -> BrokerResult<Result<Job, Refusal>> {
        let named = named_leases(bundle);
        let (deliveries, refusal) = deliveries::plan(&self.unordered, bundle, &named).await?;
        let (acks, doomed) = self.ack_parts(bundle, &named, &deliveries);
        let doomed = doomed.or(refusal);
        let (groups, _) = group_items(&bundle.pushes);
        if groups.is_empty()
            && bundle.state_ops.kv.is_empty()
            && let Some(refusal) = doomed
        {
            return Ok(Err(refusal));
        }
        let queues = match self.queues.find_or_create(producer.tenant, &distinct_queues(&groups)).await {
            Ok(queues) => queues,
            Err(BrokerError::Failed(text)) => return Ok(Err(Refusal::Database(text.into()))),
            Err(error) => return Err(error),
        };
        let mut pushes = Vec::with_capacity(groups.len());
        for group in &groups {
            let Some(queue) = queues.get(group.queue) else {
                return Ok(Err(Refusal::Database("QTXN a queue is being deleted; transaction rolled back".into())));
            };
            match pack_group(&bundle.pushes, minted, group, queue, &self.encryption, producer.sub) {
                Err(text) => return Ok(Err(Refusal::Database(text))),
                Ok(packed) => pushes.push(PushPart {
                    key: PartitionKey { queue: queue.id, name: group.partition.to_owned() },
                    queue: queue.name.as_str().into(),
                    packed,
                }),
            }
        }
        let (tenant, state_ops) = (producer.tenant, bundle.state_ops.clone());
        let timers = timers::prepare(&self.queues, &self.encryption, &producer, &state_ops.timers).await?;
        let delayed = DelayedIds::of(&self.queues, tenant, &timers).await?;
        let (cycle, held) = (bundle.cycle.cloned(), producer.held.clone());
        Ok(Ok(Job { pushes, acks, deliveries, early_refusal: doomed, tenant, state_ops, timers, delayed, cycle, held }))
    }

    /// Groups the acks by cursor. Also returns the refusal for the first ack that can never succeed.
    fn ack_parts(
        &self,
        bundle: &Bundle<'_>,
        named: &Arc<[PresentedLease]>,
        deliveries: &bundle::DeliveryAcks,
    ) -> (Vec<AckPart>, Option<Refusal>) {
        let mut doomed = None;
        let mut parts: BTreeMap<(PartitionId, &Arc<str>), AckPart> = BTreeMap::new();
        for (nth, BundleAck { group, item }) in bundle.acks.iter().enumerate() {
            if deliveries.dead_lettered.contains_key(&nth) {
                continue;
            }
            let partition = match &item.target {
                AckTarget::NotUuid(_) => None,
                AckTarget::Partition(wire) => self.store.ids().partition_of(*wire),
            };
            let Some(partition) = partition else {
                doomed.get_or_insert(Refusal::UnknownPartition);
                continue;
            };
            if group.len() > NAME_BYTES_MAX || group.contains('\0') {
                doomed.get_or_insert(Refusal::ConsumerNotFound);
                continue;
            }
            let part = parts.entry((partition, group)).or_insert_with(|| AckPart {
                partition,
                group: group.clone(),
                lease_check: LeaseCheck::None,
                items: Vec::new(),
                request_indexes: Vec::new(),
                searched: None,
            });
            part.items.push(item.clone());
            part.request_indexes.push(nth);
        }
        let fenced = |mut part: AckPart| {
            part.lease_check = fence_of(named, &part.items);
            part
        };
        (parts.into_values().map(fenced).collect(), doomed)
    }

    /// Submits a request to the workers and waits for its outcome. If another session has locked a row that it needs,
    /// this retries until the statement timeout.
    async fn submit(&self, mut job: Job) -> BrokerResult<(Job, Verdict)> {
        let begun = Instant::now();
        loop {
            let (reply, response) = oneshot::channel();
            self.lanes.submit(SubmittedJob { job, reply })?;
            // A closed channel means that the worker stopped while executing the request, possibly during the commit.
            job = match response.await.map_err(|_| BrokerError::OutcomeUnknown)? {
                (job, Verdict::Busy) if begun.elapsed() < self.store.statement_max() => job,
                (mut returned, Verdict::Postponed(parts)) => {
                    for (nth, reason) in parts {
                        if let Some(packed) = returned.checked_mut(nth) {
                            Box::pin(self.hash_searches.prepare(packed, reason)).await;
                        }
                    }
                    job = returned;
                    continue;
                }
                (mut returned, Verdict::BehindStaged(partitions)) => {
                    Box::pin(self.staged_waits.before_write(partitions)).await?;
                    returned.pushes.iter_mut().for_each(|part| part.packed.staged_order = StagedOrder::Awaited);
                    job = returned;
                    continue;
                }
                result => return Ok(result),
            };
            // Random jitter keeps two requests that compete for the same cursors from colliding again.
            tokio::time::sleep(begun.elapsed().min(BUSY_PAUSE_MAX).mul_f64(rand::random())).await;
        }
    }

    /// Searches the whole partition for the acked transaction ids, without a lock. The result stays valid until the
    /// cursor moves, because the stored hashes of transaction ids never change.
    async fn search_acked_ids(&self, part: &mut AckPart) -> Result<(), StoreError> {
        part.searched = None;
        let cursor =
            SpanRequest { partition: part.partition, group: part.group.clone(), lease: PresentedLease::Absent };
        let Some(read) = self.unordered.ack.statements().spans.call(cursor).await? else {
            return Ok(());
        };
        let mut stored = StoredIds::of_cursor(&part.items, &read);
        self.search.look_up(&mut stored, part.partition).await?;
        let (mut resolver, slots) = stored.resolver(&part.items, &read.row, read.from);
        self.search.search_everywhere(&mut resolver, part.partition, &read).await?;
        let CursorRow { committed, batch_end, delivered_to, .. } = read.row;
        let leased = read.row.leased();
        part.searched = Some(AckSearchResult { committed, batch_end, delivered_to, leased, resolver, slots, stored });
        Ok(())
    }
}

/// Writes to the key-value store for distributed locks. Each write is a separate request, which may share a commit with
/// other requests.
#[derive(Clone, Copy, Debug)]
pub struct KeyWriter<'a> {
    transactions: &'a TransactionPath,
    producer: Producer<'a>,
}

impl kv::locks::Writer for KeyWriter<'_> {
    async fn write(&self, write: kv::Write) -> BrokerResult<kv::Written> {
        let state_ops = Arc::new(StateOperations { kv: vec![kv::Operation::Write(write)], timers: Vec::new() });
        match self.transactions.change_state(&state_ops, self.producer).await? {
            Ok(done) => match done.kv.into_iter().next() {
                Some(kv::KeyResult::Written(written)) => Ok(written),
                _ => Err(BrokerError::Failed("the key write returned no result".into())),
            },
            Err(refusal) => Err(BrokerError::Failed(refusal.to_string())),
        }
    }
}

fn failed(error: StoreError) -> BrokerResult<Result<Committed, Refusal>> {
    if error.is_connection() {
        return Err(error.into());
    }
    Ok(Err(Refusal::Database(error.message().into())))
}

/// Returns the distinct leases that the request names, in `requiredLeases` or on its acks.
fn named_leases(bundle: &Bundle<'_>) -> Arc<[PresentedLease]> {
    let own = bundle.acks.iter().map(|ack| ack.item.lease).filter(|lease| *lease != PresentedLease::Absent);
    distinct(bundle.hints.iter().copied().chain(own)).into()
}

fn fence_of(named: &Arc<[PresentedLease]>, items: &[AckItem]) -> LeaseCheck {
    if named.is_empty() {
        return LeaseCheck::None;
    }
    let own = distinct(items.iter().map(|item| item.lease).filter(|lease| *lease != PresentedLease::Absent));
    if own.is_empty() { LeaseCheck::Any(named.clone()) } else { LeaseCheck::All(own) }
}

fn distinct(claims: impl Iterator<Item = PresentedLease>) -> Vec<PresentedLease> {
    let mut seen = std::collections::HashSet::new();
    claims.filter(|claim| seen.insert(*claim)).collect()
}

fn committed(
    bundle: &Bundle<'_>,
    mut minted: Vec<Uuid>,
    placed: Vec<StoredAt>,
    job: &Job,
    parts: Vec<Vec<bool>>,
    state_results: StateResults,
) -> Committed {
    let (groups, followers) = group_items(&bundle.pushes);
    let mut offsets = vec![None; minted.len()];
    for (nth, placed) in groups.iter().flat_map(|group| &group.items).zip(placed) {
        // Report the stored message id. The generated id is replaced if it would be out of order in its partition.
        if let Some((id, offset)) = placed {
            (minted[*nth], offsets[*nth]) = (id, Some(offset));
        }
    }
    let leaders: HashMap<usize, usize> = followers.into_iter().collect();
    let pushed = |(nth, own): (usize, &Uuid)| {
        let leader = leaders.get(&nth).and_then(|leader| minted.get(*leader));
        let message_id = *leader.unwrap_or(own);
        BundlePushed { message_id, minted_id: *own, duplicate: leader.is_some(), offset: offsets[nth] }
    };
    let mut dead_lettered: Vec<bool> =
        (0..bundle.acks.len()).map(|nth| job.deliveries.dead_lettered.get(&nth) == Some(&true)).collect();
    for (part, flags) in job.acks.iter().zip(parts) {
        for (place, flag) in part.request_indexes.iter().zip(flags) {
            if let Some(slot) = dead_lettered.get_mut(*place) {
                *slot = flag;
            }
        }
    }
    Committed { pushes: minted.iter().enumerate().map(pushed).collect(), dead_lettered, state_results }
}
