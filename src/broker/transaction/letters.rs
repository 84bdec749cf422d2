//! Stores the dead letters that result from acks in transaction requests. Several requests are committed as one batch.
//!
//! A batch applies its pushes before its acks, so an ack without a lease can dead-letter a message from the same batch.
//! Such a message can be read only after the batch has inserted its segments.

use std::collections::HashMap;

use super::bundle::{AckPart, Job, Refusal};
use super::decide::{Decider, Evaluation, PartEffect};
use crate::broker::ack::outcome::{LetterSpace, letter_of};
use crate::broker::ack::resolve::decision::dead_letter_reason;
use crate::broker::ack::statements::{LETTER_COPIES, SOURCE_BYTES};
use crate::broker::ack::status::AckStatus;
use crate::broker::concurrency::memory::{Held, Memory, Purpose};
use crate::broker::messages::append::Append;
use crate::broker::messages::encryption::Encryption;
use crate::ids::{Offset, PartitionId};
use crate::store::cursors::acks::letters::{FiledLetter, SourceRequest};
use crate::store::dead_letters::LetterSource;
use crate::store::error::corrupt;
use crate::store::{Store, StoreResult};

/// How many segments a batch reads in advance. No memory is reserved for them yet.
const SOURCES_MAX: usize = 128;

/// A dead letter that will be inserted before the transaction commits.
pub(super) struct PreparedLetter<'j> {
    part: &'j AckPart,
    offset: Offset,
    reason: &'j str,
    retry_count: i32,
    /// The segment that holds the message. `None` if the same database transaction pushes the message.
    source: Option<LetterSource>,
    memory: Held,
}

/// The segments that a batch will probably need for its dead letters, by partition and offset.
#[derive(Default)]
pub(super) struct Sources(HashMap<(PartitionId, Offset), Option<LetterSource>>);

impl Sources {
    /// Reads in one statement the segments that each request would need if it were alone in the batch.
    pub(super) async fn read(state: &mut Decider<'_>, jobs: &[&Job]) -> StoreResult<Sources> {
        let mut wanted = Vec::new();
        for job in jobs {
            let has_nack = job.acks.iter().flat_map(|part| &part.items).any(|item| item.status != AckStatus::Completed);
            if has_nack && let Evaluation::Valid(effects) = state.evaluate(job)? {
                for (part, decided) in job.acks.iter().zip(effects) {
                    let request = |offset| SourceRequest { partition: part.partition, offset, bytes_max: SOURCE_BYTES };
                    wanted.extend(decided.effect.dead_letter().map(request));
                }
            }
        }
        if wanted.len() < 2 {
            return Ok(Sources::default());
        }
        wanted.truncate(SOURCES_MAX);
        let sources = Box::pin(state.tx().letter_sources(&wanted)).await?;
        Ok(Sources(wanted.iter().map(|request| (request.partition, request.offset)).zip(sources).collect()))
    }

    async fn take(
        &mut self,
        append: &mut Append<'_>,
        part: &AckPart,
        offset: Offset,
    ) -> StoreResult<Option<LetterSource>> {
        match self.0.remove(&(part.partition, offset)) {
            Some(source) => Ok(source),
            None => read_source(append, part, offset, SOURCE_BYTES).await,
        }
    }
}

async fn read_source(
    append: &mut Append<'_>,
    part: &AckPart,
    offset: Offset,
    bytes_max: usize,
) -> StoreResult<Option<LetterSource>> {
    let request = SourceRequest { partition: part.partition, offset, bytes_max };
    Ok(append.tx().letter_sources(&[request]).await?.pop().flatten())
}

/// Prepares the dead letters of `job`, which is one of the transaction requests in `jobs`. If no memory is available,
/// the request is refused. Waiting for memory could deadlock, because the other requests hold theirs until the batch
/// ends.
pub(super) async fn prepare<'j>(
    store: &Store,
    append: &mut Append<'_>,
    sources: &mut Sources,
    memory_budget: &Memory,
    jobs: &[&Job],
    job: &'j Job,
    effects: &[PartEffect],
) -> StoreResult<Result<Vec<PreparedLetter<'j>>, Refusal>> {
    let mut letters = Vec::new();
    for (part, PartEffect { effect, items, retry_count, .. }) in job.acks.iter().zip(effects) {
        let Some(offset) = effect.dead_letter() else { continue };
        let (mut source, bytes) = match pushed_bytes(append, jobs, part, offset) {
            Some(bytes) => (None, bytes),
            None => match sources.take(append, part, offset).await? {
                Some(source @ LetterSource { payload_bytes, .. }) => (Some(source), payload_bytes),
                None => return Ok(Err(Refusal::DlqRejected)),
            },
        };
        let Some(memory) = memory_budget.try_take(Purpose::Ack, LETTER_COPIES * bytes) else {
            let text = "QTXN not enough memory to dead-letter the message; transaction rolled back";
            return Ok(Err(Refusal::Database(text.into())));
        };
        if source.as_ref().is_some_and(|source| source.frames.is_empty()) {
            source = read_source(append, part, offset, usize::MAX).await?;
            if source.is_none() {
                return Ok(Err(Refusal::DlqRejected));
            }
        }
        let reasons = items.iter().copied().zip(part.items.iter().map(|item| item.reason.as_deref()));
        let reason = dead_letter_reason(offset, reasons);
        if let Err(full) = store.admit_copy(bytes + reason.len()) {
            return Ok(Err(Refusal::Database(format!("QTXN {full}; transaction rolled back").into())));
        }
        letters.push(PreparedLetter { part, offset, reason, retry_count: *retry_count, source, memory });
    }
    Ok(Ok(letters))
}

/// If one of `jobs` pushes the message at `offset`, returns an upper bound on the size of its segment.
fn pushed_bytes(append: &Append<'_>, jobs: &[&Job], part: &AckPart, offset: Offset) -> Option<usize> {
    let mut locked = append.partitions().map(|(_, partition)| partition.locked());
    let partition = locked.find(|locked| locked.id == part.partition && offset > locked.last_offset)?;
    let pushes = jobs.iter().flat_map(|job| &job.pushes).filter(|push| push.key == partition.key);
    Some(pushes.map(|push| push.packed.body.len()).sum())
}

/// Inserts the pushed messages, and then the dead letters. The order matters, because a dead letter may copy a message
/// that was just pushed.
pub(super) async fn store(
    append: &mut Append<'_>,
    encryption: &Encryption,
    letters: Vec<PreparedLetter<'_>>,
) -> StoreResult<()> {
    append.write().await?;
    let (mut rows, mut reserved) = (Vec::new(), Vec::new());
    for PreparedLetter { part, offset, reason, retry_count, mut source, memory } in letters {
        if source.is_none() {
            source = read_source(append, part, offset, usize::MAX).await?;
        }
        let missing = || corrupt("log_segments", format!("{}/{offset} was not inserted", part.partition));
        let letter = letter_of(
            LetterSpace::Reserved,
            encryption,
            &source.ok_or_else(missing)?,
            part.partition,
            offset,
            &part.group,
            reason,
        )?;
        rows.push(FiledLetter { partition: part.partition, retry_count, letter });
        reserved.push(memory);
    }
    append.tx().file_letters(&rows).await
}
