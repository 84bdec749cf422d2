//! Commits a batch of transaction requests in one database transaction. This is called a flush.
//!
//! Locks are taken in this order:
//!
//! 1. Advisory locks on the names of keys, timers and stream state.
//! 2. The partitions that are pushed to, by id.
//! 3. The timer rows.
//! 4. The acked cursors, by partition and group, and the acked messages of unordered queues.
//!
//! All requests are evaluated under these locks, so the result is the same as if they had run one after the other.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use super::bundle::{Job, PushPart, Refusal, StateResults, Verdict};
use super::decide::{Decider, Evaluation, PartEffect, part_in, signals_below};
use super::meter::meter;
use super::{delayed, letters};
use crate::broker::ack::outcome::Change;
use crate::broker::ack::resolve::decision::{self, AckStatus, AckVerdict, Effect};
use crate::broker::ack::unordered::announcements;
use crate::broker::concurrency::memory::Memory;
use crate::broker::kv::changes::{self as keys, Keys};
use crate::broker::messages::append::{self, Append, Finished, LostCommit, Part, PartitionCreation, WriteContext};
use crate::broker::messages::appended::AppendedPartitions;
use crate::broker::messages::encryption::Encryption;
use crate::broker::messages::hash_cache::DedupMemory;
use crate::broker::streams::changes::{self as shards, Shards};
use crate::broker::streams::cycle::{CycleAck, CycleResult};
use crate::broker::timers::changes::{self as timers, Timers};
use crate::config::StreamsConfig;
use crate::ids::{GroupId, PartitionId, QueueId};
use crate::store::messages::partitions::PartitionKey;
use crate::store::messages::segments::AppendTxOptions;
use crate::store::names::NameLock;
use crate::store::transaction::{CommitStatus, CursorMove, CursorName, Witness};
use crate::store::unordered::changes::Obstacle;
use crate::store::{Store, StoreResult};

/// How long to try to determine the outcome of a commit whose response was lost.
const OUTCOME_TIMEOUT: Duration = Duration::from_secs(5);

/// The result of executing a batch of transaction requests.
#[derive(Debug)]
pub struct Flushed {
    /// One outcome per request, in batch order.
    pub verdicts: Vec<Verdict>,
    /// The stored messages, for waking their consumers.
    pub landed: AppendedPartitions,
    /// What happened to the lease of each cursor that moved.
    pub changes: Vec<(PartitionId, Change)>,
    /// For each request, its ack counts per cursor. Empty if the request was rejected.
    pub acked: Vec<Vec<Acked>>,
    /// The changed timers, for waking the timer task.
    pub timers: Timers,
}

/// The ack counts of one transaction request for one cursor.
#[derive(Clone, Copy, Debug)]
pub struct Acked {
    pub group: GroupId,
    pub queue: QueueId,
    /// Acks with the status `completed`.
    pub completed: u64,
    /// Acks with a status other than `completed`.
    pub failed: u64,
    pub dead_letters: u64,
}

/// The settings and services needed to execute a batch of transaction requests.
#[derive(Clone, Copy, Debug)]
pub struct FlushContext<'a> {
    pub writing: &'a WriteContext,
    /// The budget from which memory for new dead letters is reserved.
    pub memory_budget: &'a Memory,
    /// The maximum total size of the values that one request's multi-key reads return.
    pub read_bytes_max: usize,
    /// Limits on the state of stream queries.
    pub streams: StreamsConfig,
    /// Encrypts error messages and the state of stream queries.
    pub encryption: &'a Encryption,
}

/// Executes a batch of requests in one database transaction. An error means that nothing was committed.
pub async fn flush(
    store: &Store,
    memory: &mut DedupMemory,
    jobs: &[&Job],
    tools: FlushContext<'_>,
    opening: AppendTxOptions,
) -> StoreResult<Flushed> {
    append::retry_on_creation_conflict!(|making| flush_once(store, memory, jobs, tools, opening, making))
}

#[expect(clippy::too_many_lines, reason = "the order of the locks must be visible in one place")]
async fn flush_once(
    store: &Store,
    memory: &mut DedupMemory,
    jobs: &[&Job],
    tools: FlushContext<'_>,
    opening: AppendTxOptions,
    making: PartitionCreation,
) -> StoreResult<Flushed> {
    let mut pushed: BTreeSet<&PartitionKey> = jobs.iter().flat_map(|job| &job.pushes).map(|part| &part.key).collect();
    pushed.extend(jobs.iter().flat_map(|job| &job.delayed).map(|ids| &ids.key));
    let partitions = pushed.into_iter().cloned().collect();
    let FlushContext { writing, memory_budget: room, read_bytes_max, streams, encryption } = tools;
    let names: BTreeSet<NameLock> = jobs.iter().flat_map(|job| names_of(job)).collect();
    let names = Vec::from_iter(names);
    let needs_check = jobs.iter().flat_map(|job| &job.pushes).any(|part| part.packed.staged_order.needs_check());
    let opening = opening.checking_staged(needs_check);
    let mut append = Append::begin(store, writing, memory, partitions, &names, opening, making).await?;
    let mut postponed = look_up_or_postpone(&mut append, jobs).await?;
    let mut state = Decider::new(append);
    let tx = state.tx();
    let is_locked_out = |job: &Job| tx.has_skipped_names_of(job.tenant) && names_of(job).next().is_some();
    let is_busy: Vec<bool> =
        jobs.iter().enumerate().map(|(nth, job)| postponed.contains_key(&nth) || is_locked_out(job)).collect();
    let ready = || jobs.iter().zip(&is_busy).filter(|(_, is_busy)| !**is_busy).map(|(job, _)| *job);
    let on_keys: Vec<_> = ready().map(|job| (job.tenant, job.state_ops.kv.as_slice())).collect();
    let on_timers: Vec<_> = ready().map(|job| (job.tenant, job.timers.as_slice())).collect();
    let cycles: Vec<_> = ready().filter_map(|job| Some((job.tenant, job.cycle.as_deref()?))).collect();
    let mut keys = Keys::read(state.tx(), &on_keys, read_bytes_max).await?;
    let mut timers = Timers::read(state.tx(), &on_timers).await?;
    let mut shards = Shards::read(state.tx(), &cycles, streams, encryption).await?;
    // Skip a stream query's request if its input partition belongs to another tenant, so that the request cannot lock
    // that tenant's cursors.
    let is_own = |job: &&Job| job.cycle.as_ref().is_none_or(|cycle| shards.has_partition(job.tenant, cycle));
    let own: Vec<&Job> = ready().filter(is_own).collect();
    read_cursors(&own, &mut state).await?;
    let mut sources = letters::Sources::read(&mut state, &own).await?;
    let on_deliveries: Vec<_> = own.iter().map(|job| &job.deliveries.plan.changes).collect();
    let mut deliveries = state.tx().lock_deliveries(&on_deliveries).await?;
    let (mut delivery_changes, mut delivery_letters) = (Vec::new(), 0);

    let mut verdicts = Vec::with_capacity(jobs.len());
    let (mut letters, mut acked) = (Vec::new(), Vec::new());
    // The index of the first accepted request. Its result and all later results are valid only if this transaction
    // commits.
    let mut first_accepted = jobs.len();
    for (nth, (job, is_busy)) in jobs.iter().zip(&is_busy).enumerate() {
        let mut counts = Vec::new();
        if *is_busy {
            verdicts.push(postponed.remove(&nth).unwrap_or(Verdict::Busy));
            acked.push(counts);
            continue;
        }
        // Keys are checked first, so that a failed precondition is reported before any other error.
        let decided = keys.evaluate(job.tenant, &job.state_ops.kv).map_err(Refusal::Precondition).and_then(|decided| {
            let cycle = job.cycle.as_deref().map(|cycle| shards.evaluate(job.tenant, cycle, !job.pushes.is_empty()));
            Ok((decided, cycle.transpose().map_err(Refusal::Cycle)?))
        });
        let (decided, cycle) = match decided {
            Ok(decided) => decided,
            Err(refusal) => {
                verdicts.push(Verdict::Refused(refusal));
                acked.push(counts);
                continue;
            }
        };
        let planned = &job.deliveries.plan.changes;
        let obstacle = deliveries.obstacle(planned);
        verdicts.push(match state.evaluate(job)? {
            _ if timers.forbids(job.tenant, &job.timers) => Verdict::Refused(Refusal::ForeignTimer),
            Evaluation::Rejected(verdict) => verdict,
            _ if let Some(wrong) = timers.wrong_kind(job.tenant, &job.timers) => {
                Verdict::Refused(Refusal::TimerKind(wrong))
            }
            _ if obstacle == Some(Obstacle::Locked) => Verdict::Busy,
            _ if obstacle == Some(Obstacle::Ended) => Verdict::Refused(Refusal::InvalidLease),
            Evaluation::Valid(effects) => {
                match letters::prepare(store, state.append(), &mut sources, room, jobs, job, &effects).await? {
                    Err(refusal) => Verdict::Refused(refusal),
                    Ok(prepared) => {
                        letters.extend(prepared);
                        let placed = state.accept(job, &effects);
                        first_accepted = first_accepted.min(nth);
                        deliveries.accept(planned);
                        delivery_changes.extend(announcements(planned));
                        delivery_letters += planned.letters.len();
                        let single =
                            job.deliveries.counted.iter().map(|&(group, queue, is_completed, is_dead)| Acked {
                                group,
                                queue,
                                completed: is_completed.into(),
                                failed: (!is_completed).into(),
                                dead_letters: is_dead.into(),
                            });
                        counts = effects.iter().map(ack_counts).chain(single).collect();
                        meter().signals_below.increment(signals_below(&effects) as u64);
                        let state_results = StateResults {
                            growth: decided.growth,
                            kv: keys.accept(job.tenant, decided),
                            timers: timers.accept(
                                job.tenant,
                                &job.timers,
                                &delayed::originals(state.append(), &job.delayed),
                            ),
                            cycle: cycle.map_or_else(CycleResult::default, |cycle| CycleResult {
                                added_bytes: cycle.added_bytes,
                                queue: shards.accept(cycle, job.acks.first().map(|part| &*part.group)),
                                completed: effects.iter().map(|effect| effect.by_position).sum(),
                            }),
                        };
                        Verdict::Committed(effects.iter().map(dead_lettered).collect(), state_results, placed)
                    }
                }
            }
        });
        acked.push(counts);
    }
    let (moves, mut changes) = state.moves();
    changes.append(&mut delivery_changes);
    if !moves.is_empty() {
        state.tx().move_cursors(&moves).await?;
        state.write_errors(encryption).await?;
    }
    let has_other_writes = keys.write(state.tx()).await? | timers.write(state.tx()).await? | !moves.is_empty();
    let has_other_writes = has_other_writes | shards.write(state.tx(), store.ids()).await?;
    let has_other_writes = has_other_writes | state.tx().write_deliveries(deliveries).await?;
    let dead_letters = (letters.len() + delivery_letters) as u64;
    if !letters.is_empty() {
        letters::store(state.append(), encryption, letters).await?;
    }
    let landed = match state.into_append().finish(has_other_writes).await? {
        Finished::Done(landed) => landed,
        Finished::Lost(lost) => {
            let (landed, is_committed) = resolve_lost_commit(store, lost, moves.first(), keys.witness()).await?;
            if !is_committed {
                verdicts.iter_mut().skip(first_accepted).for_each(Verdict::mark_in_doubt);
                // The commit may have succeeded, so wake waiting pops anyway, and drop the acked leases from the
                // cache.
                let changes = changes.into_iter().map(|(partition, change)| (partition, change.in_doubt())).collect();
                return Ok(Flushed { verdicts, landed, changes, acked, timers });
            }
            landed
        }
    };
    metrics::counter!(crate::metrics::DEAD_LETTERS).increment(dead_letters);
    Ok(Flushed { verdicts, landed, changes, acked, timers })
}

/// Runs the duplicate check, except for the requests for which it would take long, and those that would overtake staged
/// messages. Returns the verdict of each such request, by its index.
async fn look_up_or_postpone(append: &mut Append<'_>, jobs: &[&Job]) -> StoreResult<BTreeMap<usize, Verdict>> {
    let mut postponed = BTreeMap::new();
    let (mut parts, mut owners): (Vec<Part<'_>>, Vec<(usize, usize)>) = Default::default();
    for (nth, job) in jobs.iter().enumerate() {
        let is_behind = |push: &&PushPart| push.packed.staged_order.needs_check() && append.tx().has_staged(&push.key);
        let behind: Vec<PartitionKey> = job.pushes.iter().filter(is_behind).map(|push| push.key.clone()).collect();
        if !behind.is_empty() {
            postponed.insert(nth, Verdict::BehindStaged(behind));
            continue;
        }
        let pushed = job.pushes.iter().map(|push| part_in(append, push));
        for (index, part) in pushed.chain(job.delayed.iter().map(|ids| ids.part_in(append))).enumerate() {
            if let Some(part) = part {
                parts.push(part);
                owners.push((nth, index));
            }
        }
    }
    for (part, reason) in append.parts_to_postpone(&parts).await? {
        let (nth, index) = owners[part];
        if let Verdict::Postponed(reasons) = postponed.entry(nth).or_insert(Verdict::Postponed(Vec::new())) {
            reasons.push((index, reason));
        }
    }
    let mut owners = owners.into_iter();
    parts.retain(|_| owners.next().is_some_and(|(nth, _)| !postponed.contains_key(&nth)));
    append.look_up(&parts).await?;
    Ok(postponed)
}

/// Returns the advisory locks for the keys, timers and stream state that a request changes.
fn names_of(job: &Job) -> impl Iterator<Item = NameLock> {
    let shard = job.cycle.as_deref().and_then(|cycle| shards::lock(job.tenant, cycle));
    keys::locks(job.tenant, &job.state_ops.kv).chain(timers::locks(job.tenant, &job.timers)).chain(shard)
}

async fn read_cursors(jobs: &[&Job], state: &mut Decider<'_>) -> StoreResult<()> {
    let parts = jobs.iter().flat_map(|job| &job.acks);
    let acked: BTreeSet<(PartitionId, &Arc<str>)> = parts.map(|part| (part.partition, &part.group)).collect();
    if acked.is_empty() {
        return Ok(());
    }
    let names: Vec<CursorName<'_>> =
        acked.iter().map(|(partition, group)| CursorName { partition: *partition, group }).collect();
    let needs_no_ids = |job: &&Job| {
        let ack = job.cycle.as_ref().and_then(|cycle| cycle.ack);
        job.acks.is_empty() || matches!(ack, Some(CycleAck::Batch | CycleAck::Nack))
    };
    let reads = if jobs.iter().all(needs_no_ids) {
        state.tx().lock_positions(&names).await?
    } else {
        state.tx().lock_cursors(&names).await?
    };
    for ((partition, group), read) in acked.into_iter().zip(reads) {
        state.add_cursor(partition, group, read);
    }
    Ok(())
}

fn ack_counts(part @ PartEffect { group, queue, items, by_position, .. }: &PartEffect) -> Acked {
    let completed = items.iter().filter(|item| item.status == AckStatus::Completed).count();
    let failed = (items.len() - completed) as u64;
    let dead_letters = if failed == 0 { 0 } else { dead_lettered(part).into_iter().map(u64::from).sum() };
    Acked { group: *group, queue: *queue, completed: completed as u64 + by_position, failed, dead_letters }
}

fn dead_lettered(PartEffect { effect, items, .. }: &PartEffect) -> Vec<bool> {
    let is_dead_lettered = |item| matches!(decision::verdict(effect, item), AckVerdict::Done { dlq: true });
    debug_assert!(!matches!(effect, Effect::Unfileable { .. }));
    items.iter().copied().map(is_dead_lettered).collect()
}

/// Determines the outcome of a commit whose response was lost. Returns the appended messages, and whether the commit is
/// known to have succeeded. An error means that it was rolled back.
async fn resolve_lost_commit(
    store: &Store,
    lost: LostCommit,
    moved: Option<&CursorMove>,
    key: Option<Witness<'_>>,
) -> StoreResult<(AppendedPartitions, bool)> {
    meter().lost_commit_responses.increment(1);
    let LostCommit { error, xid, segment, appended: landed } = lost;
    let segment = segment.map(|(partition, base)| Witness::Segment(partition, base));
    let witness = segment.or(moved.map(|m| Witness::Cursor(m.partition, m.group, m.write.committed))).or(key);
    let fate = match (xid, witness) {
        (Some(xid), Some(witness)) => store.await_commit_status(xid, witness, OUTCOME_TIMEOUT).await,
        _ => None,
    };
    tracing::warn!(%error, ?fate, "no response to the COMMIT of a transaction flush");
    match fate {
        Some(CommitStatus::Aborted) => Err(error),
        fate => Ok((landed, fate == Some(CommitStatus::Committed))),
    }
}
