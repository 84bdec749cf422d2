//! One push flush: many jobs stored in one transaction, and what rides along with them.

use std::collections::{BTreeMap, HashMap, HashSet};

use uuid::Uuid;

use super::shards::{Origin, PushJob};
use crate::broker::concurrency::long_work;
use crate::broker::messages::append::{self, Append, Finished, Making, Part, Partition, Stored, Tails, Writing};
use crate::broker::messages::hash_cache::DedupMemory;
use crate::broker::messages::landed::Landed;
use crate::broker::push::{JobError, JobOutcome, StoredItem};
use crate::ids::{Offset, PartitionId};
use crate::store::messages::group_replays::GroupReplay;
use crate::store::messages::partitions::PartitionKey;
use crate::store::messages::segments::{AppendTx, Opening};
use crate::store::spool::SpoolMark;
use crate::store::staged::StagedKey;
use crate::store::{Store, StoreResult};

/// The jobs of one partition in one flush, in arrival order.
#[derive(Debug)]
pub struct PartitionBatch {
    /// The partition.
    pub key: PartitionKey,
    /// The jobs.
    pub jobs: Vec<PushJob>,
}

/// What a push worker keeps from one flush to the next.
#[derive(Debug)]
pub struct WorkerMemory {
    /// The keys of recent messages.
    pub hashes: DedupMemory,
    /// The ends of its partitions, unless guarded writes are off.
    pub tails: Option<Tails>,
    /// Whether the last flush handed most of its partitions over to waiting pops.
    pub were_pops_waiting: bool,
}

/// A flush that went well.
#[derive(Debug)]
pub struct Flushed {
    /// Per partition, per job.
    pub outcomes: Vec<Vec<JobOutcome>>,
    /// What to announce.
    pub landed: Landed,
}

/// Sorts jobs into partitions, by key.
pub fn by_partition(mut jobs: Vec<PushJob>) -> Vec<PartitionBatch> {
    // The sort is stable, so the jobs of a partition stay in arrival order.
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

/// Stores the batches in one transaction. When the answer to its commit is lost, the jobs remember where it may have stored
/// them, and the next try finds them there.
pub async fn flush(
    store: &Store,
    memory: &mut WorkerMemory,
    writing: &Writing,
    batches: &mut [PartitionBatch],
    opening: Opening,
) -> StoreResult<Flushed> {
    append::until_made!(|making| flush_once(store, memory, writing, batches, opening, making))
}

async fn flush_once(
    store: &Store,
    memory: &mut WorkerMemory,
    writing: &Writing,
    batches: &mut [PartitionBatch],
    opening: Opening,
    making: Making,
) -> StoreResult<Flushed> {
    let keys = batches.iter().map(|batch| batch.key.clone()).collect();
    let append = Append::begin(store, writing, &mut memory.hashes, keys, &[], opening, making).await?;
    let mut append = append.with_tails(memory.tails.as_mut());
    let staged = StagedRows::take(&mut append, batches).await?;
    let mut letters = Letters::lock(append.tx(), batches).await?;
    let mut marks = SpoolMarks::read(&mut append, batches).await?;
    let parts: Vec<Part<'_>> =
        (0..).zip(&*batches).flat_map(|(nth, batch)| batch.jobs.iter().map(move |job| part_of(nth, job))).collect();
    append.look_up(&parts).await?;
    let mut outcomes: Vec<Vec<JobOutcome>> = Vec::with_capacity(batches.len());
    long_work::on_bytes(parts.iter().map(|part| part.packed.body.len()).sum(), || {
        let mut parts = parts.iter();
        for (nth, batch) in batches.iter().enumerate() {
            let mut partition = append.partition_mut(nth);
            let jobs = batch.jobs.iter().zip(parts.by_ref()).map(|(job, part)| match &mut partition {
                Some(partition) => store_job(partition, part, job, &staged, &mut letters, &mut marks),
                None => Err(JobError::QueueGone),
            });
            outcomes.push(jobs.collect());
        }
    });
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

/// Records in the jobs where a commit with an unknown outcome may have stored their messages.
pub(super) fn note_lost_commit(batches: &mut [PartitionBatch], outcomes: &[Vec<JobOutcome>]) {
    for (job, outcome) in
        batches.iter_mut().zip(outcomes).flat_map(|(batch, of_jobs)| batch.jobs.iter_mut().zip(of_jobs))
    {
        job.tried = outcome.iter().flatten().map(|item| item.original.is_none().then_some(item.offset)).collect();
        // The next attempt recognises the stored messages by their ids.
        for (index, item) in outcome.iter().flatten().enumerate() {
            job.packed.replace_id(index, item.id);
        }
    }
}

pub(super) fn part_of(nth: usize, job: &PushJob) -> Part<'_> {
    Part { nth, packed: &job.packed, tried: &job.tried, was_spooled: job.origin.is_kept() }
}

/// Adds what is not stored yet to the partition.
fn store_job(
    partition: &mut Partition,
    part: &Part<'_>,
    job: &PushJob,
    staged: &StagedRows,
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
                partition.tell_again();
                // By an earlier try of this flush, or by another flush.
                let tried = job.tried.get(index).copied().flatten();
                StoredItem { offset: tried.unwrap_or(Offset::NONE), id, original: None }
            }
            Some(Stored::Itself(offset)) => StoredItem { offset, id, original: None },
            // Somebody else has moved it.
            _ if !letters.stay(&job.origin) => return Err(JobError::LetterGone),
            Some(Stored::Duplicate(original)) => {
                StoredItem { offset: original.offset, id, original: Some(original.id) }
            }
            // What a lost commit has stored stays as it is. A job is sealed as a whole, so nothing of it was added.
            None if !partition.takes(&job.packed) => return Err(JobError::QueueGone),
            None => {
                let (offset, id) = partition.add(part, index);
                letters.take(&job.origin, partition.id(), offset);
                StoredItem { offset, id, original: None }
            }
        });
    }
    marks.advance(&job.origin);
    Ok(items)
}

/// Rows that applications have staged and whose messages this flush stores.
#[derive(Default)]
struct StagedRows {
    taken: HashSet<StagedKey>,
}

impl StagedRows {
    /// Takes them, after the partitions: the global lock order. They come back if the flush fails.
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

    /// Whether the messages of a job can be stored as they are packed. If not, their rows stay.
    fn admits(&self, partition: &Partition, job: &PushJob) -> bool {
        !matches!(job.origin, Origin::Staged(_)) || partition.takes(&job.packed)
    }

    /// Whether a message was stored by another flush.
    fn is_gone(&self, origin: &Origin, index: usize) -> bool {
        let Origin::Staged(rows) = origin else { return false };
        rows.get(index).is_some_and(|row| !self.taken.contains(row))
    }
}

/// The dead letters that jobs of a flush replace.
#[derive(Default)]
struct Letters {
    /// Locked, and not replaced by a job before.
    present: HashSet<Uuid>,
    /// Their messages are stored by this flush.
    replaced: Vec<Uuid>,
    /// Those of their messages that are for one consumer group only.
    group_replays: Vec<GroupReplay>,
}

impl Letters {
    /// Locks them, after the partitions: the global lock order.
    async fn lock(tx: &mut AppendTx, batches: &[PartitionBatch]) -> StoreResult<Letters> {
        let jobs = batches.iter().flat_map(|batch| &batch.jobs);
        let named: Vec<Uuid> = jobs.filter_map(|job| job.origin.dead_letter()).collect();
        if named.is_empty() {
            return Ok(Letters::default());
        }
        let present = tx.lock_dead_letters(&named).await?.into_iter().collect();
        Ok(Letters { present, ..Letters::default() })
    }

    /// Whether the one that is to be replaced is there still, or there is none.
    fn stay(&self, origin: &Origin) -> bool {
        origin.dead_letter().is_none_or(|id| self.present.contains(&id))
    }

    /// The message that replaces it is stored.
    fn take(&mut self, origin: &Origin, partition: PartitionId, offset: Offset) {
        let taken = origin.dead_letter().filter(|id| self.present.remove(id));
        self.replaced.extend(taken);
        if let Origin::DeadLetter { only_group: Some(group), .. } = origin {
            self.group_replays.push(GroupReplay { partition, offset, group_name: group.clone() });
        }
    }

    async fn write(&self, tx: &mut AppendTx) -> StoreResult<()> {
        if !self.group_replays.is_empty() {
            tx.record_group_replays(&self.group_replays).await?;
        }
        if self.replaced.is_empty() { Ok(()) } else { tx.delete_dead_letters(&self.replaced).await }
    }
}

/// How far files of the disk spool are stored, by file and partition.
#[derive(Default)]
struct SpoolMarks {
    stored: HashMap<SpoolMark, i64>,
    moved: BTreeMap<SpoolMark, i64>,
}

impl SpoolMarks {
    async fn read(append: &mut Append<'_>, batches: &[PartitionBatch]) -> StoreResult<SpoolMarks> {
        let mut named = Vec::new();
        for (nth, job) in (0..).zip(batches).flat_map(|(nth, batch)| batch.jobs.iter().map(move |job| (nth, job))) {
            if let (Origin::Spool { mark, .. }, Some(partition)) = (&job.origin, append.partition(nth)) {
                named.push((mark, partition.id()));
            }
        }
        let stored = if named.is_empty() { HashMap::new() } else { append.tx().spool_marks(&named).await? };
        Ok(SpoolMarks { stored, moved: BTreeMap::new() })
    }

    /// Whether a record was stored by an earlier flush.
    fn is_behind(&self, origin: &Origin, index: usize) -> bool {
        let Origin::Spool { mark, positions } = origin else { return false };
        let stored = self.stored.get(mark);
        stored.is_some_and(|stored| positions.get(index).is_some_and(|position| position <= stored))
    }

    /// All records of a job are dealt with.
    fn advance(&mut self, origin: &Origin) {
        let Origin::Spool { mark, positions } = origin else { return };
        let Some(last) = positions.iter().max().copied() else { return };
        let stored = self.stored.entry(mark.clone()).or_insert(last);
        *stored = last.max(*stored);
        self.moved.insert(mark.clone(), *stored);
    }

    async fn write(&self, tx: &mut AppendTx) -> StoreResult<()> {
        if self.moved.is_empty() { Ok(()) } else { tx.set_spool_marks(&self.moved).await }
    }
}
