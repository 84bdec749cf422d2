//! Stores the messages of many concurrent pushes in one transaction (a *flush*).
//!
//! So that no message is stored twice, the same transaction also:
//! - deletes the rows of `queen.staged_messages` for messages that were pushed from SQL,
//! - deletes the dead letters that are being replayed,
//! - saves how far each spool file has been stored.

use std::collections::{BTreeMap, HashMap, HashSet};

use chrono::DateTime;
use tokio::sync::oneshot;
use uuid::Uuid;

use super::job::{JobError, JobOutcome, Origin, PushJob, StoredItem};
use crate::broker::concurrency::long_work;
use crate::broker::messages::append::{
    self, Append, Finished, Part, Partition, PartitionCreation, Stored, Tails, WriteContext,
};
use crate::broker::messages::appended::AppendedPartitions;
use crate::broker::messages::hash_cache::DedupMemory;
use crate::broker::messages::packed::Packed;
use crate::broker::messages::segment::Frame;
use crate::ids::{Offset, PartitionId};
use crate::store::messages::group_replays::{GroupReplay, Lineage, PlannedReplay};
use crate::store::messages::partitions::PartitionKey;
use crate::store::messages::segments::{AppendTx, AppendTxOptions};
use crate::store::spool::{Cutoffs, SpoolMark};
use crate::store::staged::StagedKey;
use crate::store::staged::new_groups::StagedPosition;
use crate::store::{Store, StoreResult};

/// The pushes to one partition that share a transaction, in arrival order.
#[derive(Debug)]
pub struct PartitionBatch {
    pub key: PartitionKey,
    pub jobs: Vec<PushJob>,
}

/// The caches and state that a push worker keeps between transactions.
#[derive(Debug)]
pub struct WorkerMemory {
    /// The hashes of recent transaction ids, for deduplication.
    pub hashes: DedupMemory,
    /// The last known end of each partition's log. It lets a push append with a compare-and-set instead of locking the
    /// partition first. `None` if `guarded_writes` is off.
    pub tails: Option<Tails>,
    /// Whether the worker's previous write leased its messages directly to waiting pops in more than half of the
    /// partitions.
    pub were_pops_waiting: bool,
}

/// The result of a committed transaction of pushes.
#[derive(Debug)]
pub struct Flushed {
    /// The outcome of each push, indexed by partition and then by arrival order.
    pub outcomes: Vec<Vec<JobOutcome>>,
    /// The new messages, which must be announced to waiting pops and other brokers.
    pub landed: AppendedPartitions,
}

/// Groups the queued pushes by partition, sorted by partition key.
pub fn by_partition(mut jobs: Vec<PushJob>) -> Vec<PartitionBatch> {
    // The sort is stable, so the pushes to a partition stay in arrival order.
    jobs.sort_by(|a, b| a.key.cmp(&b.key));
    let mut batches: Vec<PartitionBatch> = Vec::with_capacity(jobs.len());
    for job in jobs {
        match batches.last_mut() {
            Some(batch) if batch.key == job.key => batch.jobs.push(job),
            _ => batches.push(PartitionBatch { key: job.key.clone(), jobs: vec![job] }),
        }
    }
    batches
}

/// Stores the pushes in one transaction. If the response to COMMIT is lost, each push records the offsets that it tried
/// to write. The next attempt checks those offsets, so that no message is stored twice.
pub async fn flush(
    store: &Store,
    memory: &mut WorkerMemory,
    writing: &WriteContext,
    batches: &mut [PartitionBatch],
    opening: AppendTxOptions,
) -> StoreResult<Flushed> {
    append::retry_on_creation_conflict!(|making| flush_once(store, memory, writing, batches, opening, making))
}

async fn flush_once(
    store: &Store,
    memory: &mut WorkerMemory,
    writing: &WriteContext,
    batches: &mut [PartitionBatch],
    opening: AppendTxOptions,
    making: PartitionCreation,
) -> StoreResult<Flushed> {
    let keys = batches.iter().map(|batch| batch.key.clone()).collect();
    let needs_check = batches.iter().flat_map(|batch| &batch.jobs).any(|job| job.packed.staged_order.needs_check());
    let opening = opening.checking_staged(needs_check);
    let append = Append::begin(store, writing, &mut memory.hashes, keys, &[], opening, making).await?;
    let mut append = append.with_tails(memory.tails.as_mut());
    return_postponed(&mut append, batches).await?;
    let mut staged = StagedRows::take(&mut append, batches).await?;
    let mut letters = Letters::lock(&mut append, batches).await?;
    let mut marks = SpoolMarks::read(&mut append, batches).await?;
    let parts = parts_of(batches);
    append.look_up(&parts).await?;
    let mut outcomes: Vec<Vec<JobOutcome>> = Vec::with_capacity(batches.len());
    long_work::on_bytes(parts.iter().map(|part| part.packed.body.len()).sum(), || {
        let mut parts = parts.iter();
        for (nth, batch) in batches.iter().enumerate() {
            let mut partition = append.partition_mut(nth);
            let jobs = batch.jobs.iter().zip(parts.by_ref()).map(|(job, part)| match &mut partition {
                Some(partition) => store_job(partition, part, job, &mut staged, &mut letters, &mut marks),
                None => Err(JobError::QueueGone),
            });
            outcomes.push(jobs.collect());
        }
    });
    if !staged.added.is_empty() {
        append.tx().skip_staged_for_new_groups(&staged.added).await?;
    }
    letters.write(append.tx()).await?;
    marks.write(append.tx()).await?;
    match append.finish(!marks.moved.is_empty() || !staged.taken.is_empty()).await? {
        Finished::Done(landed) => Ok(Flushed { outcomes, landed }),
        Finished::Lost(lost) => {
            note_lost_commit(batches, &outcomes);
            Err(lost.error)
        }
    }
}

fn parts_of(batches: &[PartitionBatch]) -> Vec<Part<'_>> {
    (0..).zip(batches).flat_map(|(nth, batch)| batch.jobs.iter().map(move |job| part_of(nth, job))).collect()
}

/// Removes the pushes that would overtake staged messages, or whose duplicate check would delay the others, and returns
/// them to their submitters. The spool and SQL pushes keep their order, because they submit only one job at a time for
/// each partition.
async fn return_postponed(append: &mut Append<'_>, batches: &mut [PartitionBatch]) -> StoreResult<()> {
    for PartitionBatch { key, jobs } in &mut *batches {
        if append.tx().has_staged(key) {
            let behind = jobs.extract_if(.., |job| job.packed.staged_order.needs_check());
            behind.for_each(|job| send_back(job, JobError::BehindStaged));
        }
    }
    let postponed = append.parts_to_postpone(&parts_of(batches)).await?;
    if postponed.is_empty() {
        return Ok(());
    }
    let mut reasons = (0..).map(|index| postponed.get(&index));
    for batch in batches {
        for job in std::mem::take(&mut batch.jobs) {
            if let Some(reason) = reasons.next().flatten() {
                send_back(job, |job| JobError::Postponed(job, *reason));
            } else {
                batch.jobs.push(job);
            }
        }
    }
    Ok(())
}

fn send_back(mut job: PushJob, error: impl FnOnce(Box<PushJob>) -> JobError) {
    let reply = std::mem::replace(&mut job.reply, oneshot::channel().0);
    let _ = reply.send(Err(error(Box::new(job))));
}

/// After a commit with an unknown outcome, records in each push the offsets where its messages may now be stored.
pub(super) fn note_lost_commit(batches: &mut [PartitionBatch], outcomes: &[Vec<JobOutcome>]) {
    for (job, outcome) in
        batches.iter_mut().zip(outcomes).flat_map(|(batch, of_jobs)| batch.jobs.iter_mut().zip(of_jobs))
    {
        job.tried = outcome.iter().flatten().map(|item| item.original.is_none().then_some(item.offset)).collect();
        // Keep the ids under which the messages were written, so that a retry can recognise them if they were stored.
        for (index, item) in outcome.iter().flatten().enumerate() {
            job.packed.replace_id(index, item.id);
        }
    }
}

pub(super) fn part_of(nth: usize, job: &PushJob) -> Part<'_> {
    Part { nth, packed: &job.packed, tried: &job.tried, was_spooled: job.origin.is_resubmitted() }
}

/// Appends one push's messages to the partition, except for duplicates and messages that are already stored.
fn store_job(
    partition: &mut Partition,
    part: &Part<'_>,
    job: &PushJob,
    staged: &mut StagedRows,
    letters: &mut Letters,
    marks: &mut SpoolMarks,
) -> JobOutcome {
    if !staged.admits(partition, job) {
        return Err(JobError::QueueGone);
    }
    let mut items = Vec::with_capacity(job.packed.len());
    for (index, &id) in job.packed.ids.iter().enumerate() {
        items.push(match partition.stored(part, index) {
            _ if marks.is_behind(&job.origin, index) || staged.is_gone(&job.origin, index) => {
                partition.force_announcement();
                // An earlier transaction has already stored this message.
                let tried = job.tried.get(index).copied().flatten();
                StoredItem { offset: tried.unwrap_or(Offset::NONE), id, original: None }
            }
            Some(Stored::Itself(offset)) => StoredItem { offset, id, original: None },
            // Another request has already replayed or deleted the dead letter.
            _ if !letters.can_replay(&job.origin) => return Err(JobError::LetterGone),
            Some(Stored::Duplicate(original)) => {
                StoredItem { offset: original.offset, id, original: Some(original.id) }
            }
            // Encryption was enabled on the queue after these messages were encoded as plaintext. The push is rejected
            // at its first new message, so none of its messages is in this transaction.
            None if !partition.accepts(&job.packed) => return Err(JobError::QueueGone),
            None if letters.is_refused(&job.origin, partition) => return Err(JobError::Superseded),
            None => {
                let lineage = letters.lineage(&job.origin, partition);
                let (offset, id) = if let Some(packed) = &marks.placeholder(job, index) {
                    let (offset, id) = partition.add(&Part { packed, ..*part }, 0);
                    letters.group_replays.push(GroupReplay {
                        partition: partition.id(),
                        offset,
                        group_name: Some(String::new()),
                        lineage: Lineage::default(),
                    });
                    (offset, id)
                } else {
                    partition.add(part, index)
                };
                staged.note_added(job, index, partition.id(), offset);
                letters.take(&job.origin, partition.id(), offset, lineage);
                StoredItem { offset, id, original: None }
            }
        });
    }
    marks.advance(&job.origin);
    Ok(items)
}

/// The rows that this transaction deleted from `queen.staged_messages`, where messages pushed from SQL wait.
#[derive(Default)]
struct StagedRows {
    taken: HashSet<StagedKey>,
    /// The positions of those that are not duplicates.
    added: Vec<StagedPosition>,
}

impl StagedRows {
    /// Deletes the rows of `queen.staged_messages` whose messages this transaction stores. The global lock order
    /// requires that the partitions are locked first.
    async fn take(append: &mut Append<'_>, batches: &[PartitionBatch]) -> StoreResult<StagedRows> {
        let mut staged = StagedRows::default();
        let mut keys = Vec::new();
        for (nth, job) in (0..).zip(batches).flat_map(|(nth, batch)| batch.jobs.iter().map(move |job| (nth, job))) {
            if let (Origin::Staged(rows), Some(partition)) = (&job.origin, append.partition(nth))
                && staged.admits(partition, job)
            {
                keys.extend(rows);
            }
        }
        if !keys.is_empty() {
            keys.sort_unstable();
            staged.taken = append.tx().take_staged(&keys).await?.into_iter().collect();
        }
        Ok(staged)
    }

    /// Returns whether the push may be stored. It may not if it was made from SQL, is unencrypted, and the queue now
    /// requires encryption. Its messages then stay in `queen.staged_messages`.
    fn admits(&self, partition: &Partition, job: &PushJob) -> bool {
        !matches!(job.origin, Origin::Staged(_)) || partition.accepts(&job.packed)
    }

    fn note_added(&mut self, job: &PushJob, index: usize, partition: PartitionId, offset: Offset) {
        if let Origin::Staged(rows) = &job.origin
            && let Some(row) = rows.get(index)
        {
            self.added.push(StagedPosition { queue: job.key.queue, partition, offset, writer: row.writer });
        }
    }

    /// Returns whether this message was pushed from SQL and another transaction has already stored it.
    fn is_gone(&self, origin: &Origin, index: usize) -> bool {
        let Origin::Staged(rows) = origin else { return false };
        rows.get(index).is_some_and(|row| !self.taken.contains(row))
    }
}

/// The dead letters that one push transaction replays.
#[derive(Default)]
struct Letters {
    /// The dead letters that this transaction has locked and not yet replayed.
    present: HashSet<Uuid>,
    /// The dead letters to delete, because this transaction stores their messages again.
    replaced: Vec<Uuid>,
    /// By dead letter and destination, as of the start of this transaction.
    plans: HashMap<(Uuid, PartitionId), PlannedReplay>,
    /// The replayed messages, and the placeholders that no consumer group should receive.
    group_replays: Vec<GroupReplay>,
}

impl Letters {
    /// Locks the dead letters that these pushes replay. The global lock order requires locking the partitions first.
    async fn lock(append: &mut Append<'_>, batches: &[PartitionBatch]) -> StoreResult<Letters> {
        let jobs = batches.iter().flat_map(|batch| &batch.jobs);
        let named: Vec<Uuid> = jobs.filter_map(|job| job.origin.dead_letter()).collect();
        if named.is_empty() {
            return Ok(Letters::default());
        }
        let present = append.tx().lock_dead_letters(&named).await?.into_iter().collect();
        let mut destinations = Vec::with_capacity(named.len());
        for (nth, batch) in batches.iter().enumerate() {
            let Some(partition) = append.partition(nth) else { continue };
            let letters = batch.jobs.iter().filter_map(|job| job.origin.dead_letter());
            destinations.extend(letters.map(|letter| (letter, partition.locked().clone())));
        }
        let replays: Vec<_> = destinations.iter().map(|(letter, to)| (*letter, to)).collect();
        let plans = append.tx().plan_replays(&replays).await?;
        let plans = replays.iter().map(|(letter, to)| (*letter, to.id)).zip(plans).collect();
        Ok(Letters { present, plans, ..Letters::default() })
    }

    fn plan(&self, origin: &Origin, partition: &Partition) -> Option<&PlannedReplay> {
        self.plans.get(&(origin.dead_letter()?, partition.id()))
    }

    /// Returns `None` unless the push is a replay. A message that this transaction has added supersedes it too.
    fn lineage(&self, origin: &Origin, partition: &Partition) -> Option<Lineage> {
        let planned = &self.plan(origin, partition)?.lineage;
        let replays = self.group_replays.iter().filter(|replay| replay.partition == partition.id()).count();
        let has_pushes = partition.last_offset().0 - partition.locked().last_offset.0 > replays as i64;
        Some(Lineage { is_superseded: planned.is_superseded || has_pushes, ..planned.clone() })
    }

    /// Whether the push is a replay that would make a conflating group replace a message with an older one.
    fn is_refused(&self, origin: &Origin, partition: &Partition) -> bool {
        self.plan(origin, partition).is_some_and(|plan| plan.conflates)
            && self.lineage(origin, partition).is_some_and(|lineage| lineage.is_superseded)
    }

    /// Returns false if the push replays a dead letter that no longer exists.
    fn can_replay(&self, origin: &Origin) -> bool {
        origin.dead_letter().is_none_or(|id| self.present.contains(&id))
    }

    /// If the push replays a dead letter, marks that dead letter for deletion. `offset` is where its message is stored
    /// again.
    fn take(&mut self, origin: &Origin, partition: PartitionId, offset: Offset, lineage: Option<Lineage>) {
        let taken = origin.dead_letter().filter(|id| self.present.remove(id));
        self.replaced.extend(taken);
        if let Origin::DeadLetter { only_group, .. } = origin {
            let (group_name, lineage) = (only_group.clone(), lineage.unwrap_or_default());
            self.group_replays.push(GroupReplay { partition, offset, group_name, lineage });
        }
    }

    async fn write(&self, tx: &mut AppendTx) -> StoreResult<()> {
        if !self.group_replays.is_empty() {
            tx.record_group_replays(&self.group_replays).await?;
        }
        if self.replaced.is_empty() { Ok(()) } else { tx.delete_dead_letters(&self.replaced).await }
    }
}

/// Tracks, per spool file and partition, the position of the last record that is stored in PostgreSQL.
#[derive(Default)]
struct SpoolMarks {
    stored: HashMap<SpoolMark, i64>,
    cutoffs: HashMap<SpoolMark, Cutoffs>,
    moved: BTreeMap<SpoolMark, i64>,
}

impl SpoolMarks {
    async fn read(append: &mut Append<'_>, batches: &[PartitionBatch]) -> StoreResult<SpoolMarks> {
        let (mut named, mut oldest_us) = (Vec::new(), i64::MAX);
        for (nth, job) in (0..).zip(batches).flat_map(|(nth, batch)| batch.jobs.iter().map(move |job| (nth, job))) {
            if let (Origin::Spool { mark, accepted_us, .. }, Some(partition)) = (&job.origin, append.partition(nth)) {
                named.push((mark, partition.id()));
                oldest_us = accepted_us.iter().copied().fold(oldest_us, i64::min);
            }
        }
        if named.is_empty() {
            return Ok(SpoolMarks::default());
        }
        let stored = append.tx().spool_marks(&named).await?;
        let since = DateTime::from_timestamp_micros(oldest_us).unwrap_or_default();
        Ok(SpoolMarks { stored, cutoffs: append.tx().erasures_since(&named, since).await?, moved: BTreeMap::new() })
    }

    /// Returns the placeholder to store if the message was removed while it was in the spool.
    fn placeholder(&self, job: &PushJob, index: usize) -> Option<Packed> {
        let Origin::Spool { mark, accepted_us, .. } = &job.origin else { return None };
        let (id, hash) = (*job.packed.ids.get(index)?, *job.packed.hashes.get(index)?);
        let (transaction_id, removed_at) = self.cutoffs.get(mark)?.removed.get(&hash)?;
        (*accepted_us.get(index)? < removed_at.timestamp_micros()).then(|| {
            let mut packed = Packed::default();
            packed.add(&Frame::placeholder(id, Some(transaction_id.as_str())), hash);
            packed
        })
    }

    /// Returns whether an earlier transaction has already stored this spooled record, or an erasure covers it.
    fn is_behind(&self, origin: &Origin, index: usize) -> bool {
        let Origin::Spool { mark, positions, accepted_us } = origin else { return false };
        let times = accepted_us.get(index).zip(self.cutoffs.get(mark).and_then(|cutoffs| cutoffs.erased_at));
        let stored = self.stored.get(mark);
        stored.is_some_and(|stored| positions.get(index).is_some_and(|position| position <= stored))
            || times.is_some_and(|(accepted_us, erased_at)| *accepted_us < erased_at.timestamp_micros())
    }

    /// If the messages come from a spool file, records the position of the last one as stored in PostgreSQL.
    fn advance(&mut self, origin: &Origin) {
        let Origin::Spool { mark, positions, .. } = origin else { return };
        let Some(last) = positions.iter().max().copied() else { return };
        let stored = self.stored.entry(mark.clone()).or_insert(last);
        *stored = last.max(*stored);
        self.moved.insert(mark.clone(), *stored);
    }

    async fn write(&self, tx: &mut AppendTx) -> StoreResult<()> {
        if self.moved.is_empty() { Ok(()) } else { tx.set_spool_marks(&self.moved).await }
    }
}
