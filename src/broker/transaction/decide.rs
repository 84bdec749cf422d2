//! Accepts or rejects each transaction request of a batch, in memory and in arrival order, against the locked rows.
//! Later requests see the changes of accepted ones. A rejected request changes nothing.
//!
//! An ack's `leaseId` must be the current lease. Without one, the current lease must be among `requiredLeases`, if the
//! client lists any. Dead-lettering a message that retention has deleted rejects the whole request, because the
//! response format cannot report a partial success.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use super::bundle::{AckPart, Job, PushPart, Refusal, StoredAt, Verdict};
use crate::broker::ack::AckItem;
use crate::broker::ack::last_errors::seal_all;
use crate::broker::ack::outcome::{Change, change_of, last_error_of, policy_of, position_of, resolved, write_of};
use crate::broker::ack::resolve::decision::{self, AckStatus, Effect, Location, ResolvedItem};
use crate::broker::ack::resolve::offsets::StoredIds;
use crate::broker::ack::resolve::resolver::{Resolver, Window};
use crate::broker::ack::resolve::search;
use crate::broker::messages::append::{Append, Part};
use crate::broker::messages::encryption::Encryption;
use crate::broker::streams::cycle::{CycleAck, CycleRefusal};
use crate::ids::{GroupId, Offset, PartitionId, QueueId, TransactionHash};
use crate::store::StoreResult;
use crate::store::cursors::acks::last_errors::{ErrorWrite, LastError};
use crate::store::cursors::acks::settlements::{CursorRow, CursorWrite, HashRow, NotBefore, SpanRead};
use crate::store::messages::segments::AppendTx;
use crate::store::transaction::{CursorMove, CursorRead, LastDelivery};

/// The in-memory state of the partitions and cursors that a batch of transaction requests has locked.
#[derive(Debug)]
pub struct Decider<'a> {
    /// The locked partitions, including the messages of the requests accepted so far.
    append: Append<'a>,
    cursors: HashMap<PartitionId, HashMap<Arc<str>, Cursor>>,
    /// The transaction id hashes of the messages that this batch has pushed so far, in offset order. They let an ack in
    /// the same batch find its message, so they are kept only for partitions that the batch acks.
    runs: HashMap<PartitionId, Vec<HashRow>>,
    /// The unencrypted last errors that the accepted requests leave on cursors.
    errors: BTreeMap<(PartitionId, GroupId), LastError>,
}

#[derive(Debug)]
enum Cursor {
    NoPartition,
    NoConsumer,
    Busy,
    Found(Box<Found>),
}

#[derive(Debug)]
struct Found {
    /// The cursor row, including the changes of the requests accepted so far.
    row: CursorRow,
    span: SpanRead,
    delivery: LastDelivery,
    write: Option<CursorWrite>,
    change: Option<Change>,
}

/// The effect that one request's acks have on one cursor.
#[derive(Debug)]
pub struct PartEffect {
    pub group: GroupId,
    pub queue: QueueId,
    pub effect: Effect,
    /// The ack items with their resolved positions.
    pub items: Vec<ResolvedItem>,
    /// The retry count to record if the ack creates a dead letter.
    pub retry_count: i32,
    /// The number of messages that a stream worker acked by position. Such an ack has no `items`.
    pub by_position: u64,
}

/// The result of checking one transaction request against the locked rows.
#[derive(Debug)]
pub enum Evaluation {
    /// The request cannot be committed in this batch.
    Rejected(Verdict),
    /// The request passed its checks, but can still fail if its dead letters cannot be stored. Holds the effect of its
    /// acks on each cursor.
    Valid(Vec<PartEffect>),
}

impl<'a> Decider<'a> {
    /// Creates a decider. `append` must already have locked the partitions and checked all pushed messages for
    /// duplicates.
    pub fn new(append: Append<'a>) -> Decider<'a> {
        Decider { append, cursors: HashMap::new(), runs: HashMap::new(), errors: BTreeMap::new() }
    }

    pub fn tx(&mut self) -> &mut AppendTx {
        self.append.tx()
    }

    pub fn append(&mut self) -> &mut Append<'a> {
        &mut self.append
    }

    /// Returns the pending write, with the messages of the accepted requests, for the caller to commit.
    pub fn into_append(self) -> Append<'a> {
        self.append
    }

    pub fn add_cursor(&mut self, partition: PartitionId, group: &Arc<str>, read: CursorRead) {
        let cursor = match read {
            CursorRead::NoPartition => Cursor::NoPartition,
            CursorRead::NoConsumer => Cursor::NoConsumer,
            CursorRead::Busy => Cursor::Busy,
            CursorRead::Found(span, delivery) => Cursor::Found(Box::new(Found {
                row: span.row.clone(),
                span: *span,
                delivery,
                write: None,
                change: None,
            })),
        };
        self.cursors.entry(partition).or_default().insert(group.clone(), cursor);
    }

    /// Checks a transaction request's pushes and acks, without applying them.
    pub fn evaluate(&mut self, job: &Job) -> StoreResult<Evaluation> {
        // Pushes come before acks, so a duplicate is reported before a rejected ack.
        for part in &job.pushes {
            let Some(sought) = part_in(&self.append, part) else { return Ok(Evaluation::Rejected(Verdict::QueueGone)) };
            let Some(partition) = self.append.partition_mut(sought.nth) else { continue };
            if !partition.accepts(&part.packed) {
                return Ok(Evaluation::Rejected(Verdict::QueueGone));
            }
            // A duplicate message normally rejects the request. If a stream worker sent it, only the duplicate is
            // skipped. Otherwise the worker would receive its input again, and its output would be rejected forever.
            if job.cycle.is_none() && (0..part.packed.len()).any(|index| partition.stored(&sought, index).is_some()) {
                let (queue, partition) = (part.queue.clone(), part.key.name.as_str().into());
                return Ok(Evaluation::Rejected(Verdict::Refused(Refusal::Duplicate { queue, partition })));
            }
        }
        if let Some(refusal) = &job.early_refusal {
            return Ok(Evaluation::Rejected(Verdict::Refused(refusal.clone())));
        }
        let mut effects = Vec::with_capacity(job.acks.len());
        let mut search = Vec::new();
        for (nth, part) in job.acks.iter().enumerate() {
            match self.evaluate_acks(job, part)? {
                Ok(Some(effect)) => effects.push(effect),
                Ok(None) => search.push(nth),
                Err(verdict) => return Ok(Evaluation::Rejected(verdict)),
            }
        }
        Ok(if search.is_empty() { Evaluation::Valid(effects) } else { Evaluation::Rejected(Verdict::Search(search)) })
    }

    /// Evaluates the acks on one cursor. Returns `None` if the acked messages were not all found near the cursor, so
    /// that the whole partition must be searched.
    fn evaluate_acks(&self, job: &Job, part: &AckPart) -> StoreResult<Result<Option<PartEffect>, Verdict>> {
        let refused = |refusal| Ok(Err(Verdict::Refused(refusal)));
        let found = match self.cursors.get(&part.partition).and_then(|groups| groups.get(&part.group)) {
            Some(Cursor::Found(found)) => found,
            Some(Cursor::Busy) => return Ok(Err(Verdict::Busy)),
            Some(Cursor::NoConsumer) => return refused(Refusal::ConsumerNotFound),
            Some(Cursor::NoPartition) | None => return refused(Refusal::UnknownPartition),
        };
        if !part.lease_check.admits(&found.row) {
            return refused(Refusal::InvalidLease);
        }
        if let Some(ack) = job.cycle.as_ref().and_then(|cycle| cycle.ack) {
            return self.evaluate_cycle_ack(job, part, found, ack);
        }
        let Some(items) = self.resolve(job, part, found)? else { return Ok(Ok(None)) };
        if items.iter().any(|item| item.location == Location::Unresolvable) {
            return refused(Refusal::UnknownTransaction);
        }
        let effect = decision::decide(position_of(&found.row), policy_of(&found.row), items.iter().copied());
        let CursorRow { group, queue, .. } = found.row;
        let retry_count = effect.letter_retry_count(position_of(&found.row));
        Ok(Ok(Some(PartEffect { group, queue, effect, items, retry_count, by_position: 0 })))
    }

    /// Evaluates a stream worker's ack, which moves the cursor by position rather than by transaction id. The caller
    /// must have verified the worker's lease.
    fn evaluate_cycle_ack(
        &self,
        job: &Job,
        part: &AckPart,
        found: &Found,
        ack: CycleAck,
    ) -> StoreResult<Result<Option<PartEffect>, Verdict>> {
        let (effect, by_position) = ack.effect(&found.row, &found.delivery);
        // An ack of only part of a delivery leaves the lease in place, so a retry of that ack would pass the lease
        // check. The offset of the acked message reveals the retry instead.
        if matches!(ack, CycleAck::Prefix(1..)) {
            let Some(items) = self.resolve(job, part, found)? else { return Ok(Ok(None)) };
            // The message of a retried ack is not always found below the cursor. The hash of its transaction id may
            // have been purged, or a later message may have the same id. Every ack after the first under a lease must
            // therefore name exactly the message to which it moves the cursor.
            let follows_another = found.delivery.first.is_none_or(|first| first <= found.row.committed);
            let must_match = follows_another && part.items.iter().any(|item| item.transaction.is_some());
            let to = effect.cursor(found.row.committed);
            let expected = Location::Span { first: to, last: to };
            if items
                .iter()
                .any(|item| item.location == Location::BelowCursor || (must_match && item.location != expected))
            {
                return Ok(Err(Verdict::Refused(Refusal::Cycle(CycleRefusal::AckRepeated))));
            }
        }
        let CursorRow { group, queue, .. } = found.row;
        Ok(Ok(Some(PartEffect { group, queue, effect, items: Vec::new(), retry_count: 0, by_position })))
    }

    fn resolve(&self, job: &Job, part: &AckPart, found: &Found) -> StoreResult<Option<Vec<ResolvedItem>>> {
        let row = &found.row;
        if let Some(searched) = part.searched.as_ref().filter(|searched| searched.is_valid_for(row)) {
            let mut resolver = searched.resolver.clone();
            if !row.leased() {
                self.scan_run(&mut resolver, job, part.partition, row)?;
            }
            return Ok(Some(resolved(part.items.iter(), &searched.slots, &resolver)));
        }
        let (from, read_to) = (found.span.from.0.max(row.committed.0 + 1), found.span.read_to.0);
        let (mut resolver, slots) = match &part.searched {
            Some(searched) => searched.stored.resolver(&part.items, row, Offset(from)),
            None => match StoredIds::of_cursor(&part.items, &found.span) {
                stored if stored.is_complete() => stored.resolver(&part.items, row, Offset(from)),
                _ => return Ok(None),
            },
        };
        if !resolver.has_ids() {
            return Ok(Some(resolved(part.items.iter(), &slots, &resolver)));
        }
        // The transaction id hashes at `from` have been purged. Return `None`, so that the caller searches the messages
        // themselves, which is slower.
        if from < row.txns_start.0 {
            return Ok(None);
        }
        let (window, end) = match row.batch_end.map(|end| end.0).filter(|end| *end >= from) {
            Some(end) => (Window::Leased, end),
            None if row.leased() => (Window::Leased, from - 1),
            None => (Window::Open { delivered_to: row.delivered_to }, read_to),
        };
        if end > read_to {
            return Ok(None);
        }
        let page = &found.span.hashes;
        search::scan(&mut resolver, part.partition, page, (from, end), window)?;
        if !resolver.complete() && (row.leased() || read_to >= row.last_offset.0) {
            if !row.leased() {
                self.scan_run(&mut resolver, job, part.partition, row)?;
            }
            // Also search the offsets that earlier requests in this batch have just acked.
            let passed = (found.span.from.0, row.committed.0);
            search::scan(&mut resolver, part.partition, page, passed, Window::Below)?;
        }
        // Return `None` if an acked id may also occur below the cursor. The caller then searches the whole partition.
        Ok((!resolver.needs_below()).then(|| resolved(part.items.iter(), &slots, &resolver)))
    }

    /// Searches for the acked transaction ids among the messages that are not committed yet. These are the pushes of
    /// this request and of earlier requests in the batch.
    fn scan_run(&self, resolver: &mut Resolver, job: &Job, id: PartitionId, cursor: &CursorRow) -> StoreResult<()> {
        let Some((_, partition)) = self.append.partitions().find(|(_, partition)| partition.id() == id) else {
            return Ok(());
        };
        let mut next = partition.last_offset().next();
        let own = job.pushes.iter().filter(|part| part.key == partition.locked().key).map(|part| {
            let row = hash_row(next, &part.packed.hashes);
            next = Offset(next.0 + part.packed.len() as i64);
            row
        });
        let own: Vec<HashRow> = own.collect();
        let (committed, open) = (cursor.committed.0, Window::Open { delivered_to: cursor.delivered_to });
        for (range, window) in [((committed + 1, i64::MAX), open), ((0, committed), Window::Below)] {
            for row in self.runs.get(&id).into_iter().flatten().chain(&own) {
                search::scan(resolver, id, std::slice::from_ref(row), range, window)?;
            }
        }
        Ok(())
    }

    /// Applies a valid request in memory. Returns the id and offset of each message, in the order of `job.pushes`.
    pub fn accept(&mut self, job: &Job, effects: &[PartEffect]) -> Vec<StoredAt> {
        let mut placed = Vec::new();
        for part in &job.pushes {
            let Some(sought) = part_in(&self.append, part) else { continue };
            let Some(partition) = self.append.partition_mut(sought.nth) else { continue };
            let (base, first) = (partition.last_offset().next(), placed.len());
            for index in 0..part.packed.len() {
                let is_new = job.cycle.is_none() || partition.stored(&sought, index).is_none();
                placed.push(is_new.then(|| partition.add(&sought, index)).map(|(offset, id)| (id, offset)));
            }
            if self.cursors.contains_key(&partition.id()) {
                let stored = part.packed.hashes.iter().zip(&placed[first..]).filter(|(_, placed)| placed.is_some());
                let hashes: Vec<TransactionHash> = stored.map(|(hash, _)| *hash).collect();
                self.runs.entry(partition.id()).or_default().push(hash_row(base, &hashes));
            }
        }
        for (part, effect) in job.acks.iter().zip(effects) {
            let cursor = self.cursors.get_mut(&part.partition).and_then(|groups| groups.get_mut(&part.group));
            if let Some(Cursor::Found(found)) = cursor {
                if let Some(error) = last_error_of(&effect.effect, &effect.items, &part.items) {
                    self.errors.insert((part.partition, effect.group), error);
                } else if effect.effect.cursor(found.row.committed) > found.row.committed {
                    self.errors.remove(&(part.partition, effect.group));
                }
                found.take(&effect.effect, &part.items);
            }
        }
        placed
    }

    /// Stores the last errors, if there are any. Call this after moving the cursors, which clears their errors.
    pub async fn write_errors(&mut self, encryption: &Encryption) -> StoreResult<()> {
        if self.errors.is_empty() {
            return Ok(());
        }
        let write = |((partition, group), error)| ErrorWrite { partition, group, error, replaces: None };
        let mut writes: Vec<ErrorWrite> = std::mem::take(&mut self.errors).into_iter().map(write).collect();
        let queues = Box::pin(self.tx().queues_encrypting_errors(&writes)).await?;
        seal_all(encryption, &queues, &mut writes);
        Box::pin(self.tx().write_errors(&writes)).await
    }

    /// Returns the cursor updates to write, and the lease changes to announce after the commit.
    pub fn moves(&self) -> (Vec<CursorMove>, Vec<(PartitionId, Change)>) {
        let found = self.cursors.iter().flat_map(|(partition, groups)| {
            groups.values().filter_map(|cursor| match cursor {
                Cursor::Found(found) => Some((*partition, found.row.group, found.write?, found.change?)),
                _ => None,
            })
        });
        let both = |(partition, group, write, change)| (CursorMove { partition, group, write }, (partition, change));
        found.map(both).unzip()
    }
}

impl Found {
    fn take(&mut self, effect: &Effect, items: &[AckItem]) {
        if *effect == Effect::Nothing {
            return;
        }
        let (mut write, change) = (write_of(effect, &self.row, items), change_of(&self.row, effect));
        if let Some(before) = self.write {
            write.release |= before.release;
            if write.not_before == NotBefore::Keep {
                write.not_before = before.not_before;
            }
        }
        self.write = Some(write);
        self.change = Some(match self.change {
            None => change,
            Some(before) => Change {
                holder: before.holder.or(change.holder),
                release: change.release.or(before.release),
                group: change.group,
            },
        });
        self.row.committed = write.committed;
        self.row.delivered_to = self.row.delivered_to.max(write.committed);
        self.row.retry_count = write.retry_count;
        if effect.releases() {
            self.row.lease = None;
            self.row.batch_end = None;
        }
    }
}

/// Counts the `failed`, `retry` and `dlq` acks of messages that the cursor has already passed. They are allowed, but
/// have no effect.
pub fn signals_below(effects: &[PartEffect]) -> usize {
    let below =
        |item: &&ResolvedItem| item.location == Location::BelowCursor && matches!(item.status, AckStatus::Signal(_));
    effects.iter().map(|effect| effect.items.iter().filter(below).count()).sum()
}

fn hash_row(base: Offset, hashes: &[TransactionHash]) -> HashRow {
    HashRow { base, packed: hashes.iter().flat_map(|hash| hash.to_bytes()).collect() }
}

/// Pairs the messages to push with their locked partition. Returns `None` if their queue was deleted.
pub(super) fn part_in<'p>(append: &Append<'_>, part: &'p PushPart) -> Option<Part<'p>> {
    let nth = append.index_of(&part.key)?;
    append.partition(nth)?;
    Some(Part { nth, packed: &part.packed, tried: &[], was_spooled: false })
}
