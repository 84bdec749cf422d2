//! Decides what acks do to the messages of unordered leases. Nothing is locked meanwhile, so the write checks that each
//! named message is still under its lease.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use uuid::Uuid;

use super::Unordered;
use super::named::{Leased, NamedAck};
use super::segments::Segment;
use crate::broker::ack::outcome::{LetterSpace, letter_of};
use crate::broker::ack::resolve::backoff::RetryDelays;
use crate::broker::ack::retries::{Charge, NackOutcome, RetryPolicy};
use crate::broker::ack::statements::requests::MessagesOf;
use crate::broker::ack::statements::{PER_CALLER_MAX, SOURCE_BYTES};
use crate::broker::ack::status::{AckStatus, Signal};
use crate::broker::ack::{AckItem, PresentedLease, last_errors};
use crate::broker::catalog::filter::Filter;
use crate::broker::concurrency::memory::{Held, Purpose, overloaded};
use crate::broker::error::{BrokerError, BrokerResult};
use crate::ids::{GroupId, LeaseId, Offset, PartitionId, QueueId, TransactionHash};
use crate::store::cursors::acks::letters::FiledLetter;
use crate::store::unordered::changes::{Action, DeliveryChanges};
use crate::store::unordered::leases::{LeaseRead, LeasedMessage};

/// A request with more pairs of a lease and an ack reads its leases whole.
const NAMED_MAX: usize = 1024;

/// What becomes of one ack item if the plan is applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fate {
    Applied {
        group: GroupId,
        queue: QueueId,
        is_dead_letter: bool,
        ends_lease: bool,
    },
    /// The item's lease has no live message in this partition.
    NoLease,
    /// The lease has live messages from the offset `near` on, but not the one that the item names.
    NotLeased {
        group: GroupId,
        near: Offset,
        /// The item's offset, if that names its message.
        offset: Option<Offset>,
    },
}

#[derive(Debug, Default)]
pub struct Plan {
    pub changes: DeliveryChanges,
    /// One entry per ack item.
    pub fates: Vec<Fate>,
    /// The memory for the dead letters.
    held: Vec<Held>,
}

/// A partition, a group name, and a lease id. The id is `None` for items that may use any lease.
type Holder<'a> = (PartitionId, &'a str, Option<Uuid>);

/// The messages of one holder that have the same id, as ascending indexes of the messages that were read.
#[derive(Default)]
struct Copies {
    messages: Vec<usize>,
    taken: usize,
}

impl Copies {
    fn at(&self, offset: Offset, read: &[Arc<LeasedMessage>]) -> Option<usize> {
        self.messages.binary_search_by_key(&offset, |nth| read[*nth].offset()).ok().map(|found| self.messages[found])
    }

    /// Returns the lowest copy that no earlier item has taken, or else the last copy.
    fn next(&mut self, is_taken: impl Fn(&usize) -> bool) -> Option<usize> {
        while self.messages.get(self.taken).is_some_and(&is_taken) {
            self.taken += 1;
        }
        self.messages.get(self.taken).or(self.messages.last()).copied()
    }
}

impl Unordered {
    pub async fn plan(&self, leases: &[LeaseId], acks: &[NamedAck<'_>]) -> BrokerResult<Plan> {
        let mut leased = self.read_leased(messages_for(leases, acks), acks).await?;
        let offsets = self.named_offsets(acks, &leased).await?;
        if leased.may_omit(acks, &offsets) {
            leased = Box::pin(self.read_leased(whole(leases), acks)).await?;
        }
        let (Leased { messages, ids }, mut segment) = (leased, None);
        let mut firsts: HashMap<Holder<'_>, &LeasedMessage> = HashMap::new();
        let mut copies: HashMap<(Holder<'_>, TransactionHash), Copies> = HashMap::new();
        for (nth, (message, id)) in messages.iter().zip(ids).enumerate() {
            for lease in [Some(message.key.lease_id), None] {
                let holder = (message.key.partition, message.group_name.as_str(), lease);
                firsts.entry(holder).or_insert(message);
                if let Some(id) = id {
                    copies.entry((holder, id)).or_default().messages.push(nth);
                }
            }
        }

        let mut deciding: BTreeMap<usize, &AckItem> = BTreeMap::new();
        let mut ended: HashSet<(PartitionId, Uuid)> = HashSet::new();
        let mut targets = Vec::with_capacity(acks.len());
        for (NamedAck { partition, group, item }, offset) in acks.iter().zip(offsets) {
            let lease = if let PresentedLease::Id(lease) = item.lease { Some(lease.0) } else { None };
            let holder = (*partition, *group, lease);
            let found = item.transaction.and_then(|hash| copies.get_mut(&(holder, hash)));
            let target = found.and_then(|found| match offset {
                Some(offset) => found.at(offset, &messages),
                None => found.next(|nth| deciding.contains_key(nth)),
            });
            if let Some(nth) = target {
                // After a nack, the published clients skip the rest of that partition, and go on with the others.
                if releases_partition(item) {
                    ended.insert((*partition, messages[nth].key.lease_id));
                }
                let strongest = deciding.entry(nth).or_insert(item);
                if signal_of(item) > signal_of(strongest) {
                    *strongest = item;
                }
            }
            targets.push(target.ok_or_else(|| match firsts.get(&holder) {
                Some(first) => Fate::NotLeased { group: first.key.group, near: first.offset(), offset },
                None => Fate::NoLease,
            }));
        }

        let (mut plan, mut dead, mut continuing) = (Plan::default(), HashSet::new(), HashSet::new());
        for (nth, message) in messages.iter().enumerate() {
            if let Some(item) = deciding.get(&nth) {
                let (action, wants_letter) = decide(message, item);
                if item.reason.is_some() && matches!(action, Action::Postpone { .. }) {
                    let plain = last_errors::plain(message.offset(), item.reason.as_deref());
                    let error = self.ack.sealer().stored(message.queue, plain).await;
                    plan.changes.errors.insert(plan.changes.actions.len(), error);
                }
                plan.changes.actions.push((message.key, action));
                let reason = item.reason.as_deref().unwrap_or("Retries exhausted");
                if wants_letter && self.add_letter(&mut plan, message, reason, &mut segment).await? {
                    dead.insert(nth);
                }
            } else if ended.contains(&(message.key.partition, message.key.lease_id)) {
                plan.changes.actions.push((message.key, Action::Release));
            } else {
                continuing.insert((message.key.partition, message.key.lease_id));
            }
        }
        plan.changes.is_awaited = deciding.keys().any(|nth| messages[*nth].is_awaited);
        let applied = |nth: usize| {
            let LeasedMessage { key, queue, .. } = *messages[nth];
            let ends_lease = !continuing.contains(&(key.partition, key.lease_id));
            Fate::Applied { group: key.group, queue, is_dead_letter: dead.contains(&nth), ends_lease }
        };
        plan.fates = targets.into_iter().map(|target| target.map_or_else(|fate| fate, applied)).collect();
        Ok(plan)
    }

    /// Plans to give up as many of these messages as fit into one write. They have reached `maxDeliveries`.
    pub(super) async fn plan_exhausted(&self, messages: &[LeasedMessage]) -> BrokerResult<Plan> {
        let (mut plan, mut segment, mut bytes) = (Plan::default(), None, 0);
        // The next last delivery may be waiting for one of these.
        plan.changes.is_awaited = true;
        let mut filters: HashMap<GroupId, Option<Filter>> = HashMap::new();
        for message in messages.iter().take(PER_CALLER_MAX) {
            plan.changes.actions.push((message.key, Action::Finish));
            if message.dead_letters {
                let reason = crate::broker::ack::resolve::exhausted::reason(message.expiries + 1);
                let filter = match filters.entry(message.key.group) {
                    Entry::Occupied(known) => known.into_mut(),
                    Entry::Vacant(new) => {
                        new.insert(Filter::of_group(&self.store, message.queue, &message.group_name).await?)
                    }
                };
                // The filter may have changed since the last delivery, or a broker may have crashed before it applied the filter.
                if self.add_letter(&mut plan, message, &reason, &mut segment).await?
                    && let Some(filter) = filter
                {
                    plan.changes
                        .letters
                        .pop_if(|filed| !filter.admits(filed.letter.headers.as_deref(), &message.group_name));
                }
                bytes += plan.changes.letters.last().map_or(0, |filed| filed.letter.payload.len());
            } else {
                tracing::warn!(
                    partition = %message.key.partition, group = message.group_name, offset = message.key.log_offset,
                    "dropped a message that reached maxDeliveries, because its queue keeps no dead letters"
                );
            }
            if bytes > SOURCE_BYTES {
                break;
            }
        }
        Ok(plan)
    }

    /// Returns false if retention has deleted the message.
    async fn add_letter(
        &self,
        plan: &mut Plan,
        message: &LeasedMessage,
        reason: &str,
        segment: &mut Option<Segment>,
    ) -> BrokerResult<bool> {
        let Some(segment) = self.segment_of(message, segment).await? else { return Ok(false) };
        let partition = message.key.partition;
        let space = LetterSpace::Reserve(&self.store);
        let letter = letter_of(
            space,
            &self.encryption,
            &segment.source,
            partition,
            message.offset(),
            &message.group_name,
            reason,
        )
        .map_err(|error| BrokerError::Failed(error.to_string()))?;
        // Waiting for memory while holding some could deadlock with another request that does the same.
        plan.held.push(self.memory.try_take(Purpose::Ack, 2 * letter.payload.len()).ok_or_else(overloaded)?);
        plan.changes.letters.push(FiledLetter { partition, retry_count: message.failures, letter });
        Ok(true)
    }
}

/// Returns the read of the messages that decide these acks.
fn messages_for(leases: &[LeaseId], acks: &[NamedAck<'_>]) -> MessagesOf {
    if leases.len() * acks.len() > NAMED_MAX {
        return whole(leases);
    }
    let read = |&lease: &LeaseId| {
        let own = acks.iter().filter(|ack| ack.item.lease.id().is_none_or(|id| id == lease));
        let named = own.map(|ack| (ack.partition, ack.item.transaction.filter(|_| !releases_partition(ack.item))));
        LeaseRead { lease, named: named.collect() }
    };
    MessagesOf(leases.iter().map(read).collect())
}

fn whole(leases: &[LeaseId]) -> MessagesOf {
    MessagesOf(leases.iter().copied().map(LeaseRead::whole).collect())
}

fn releases_partition(item: &AckItem) -> bool {
    signal_of(item).is_some() && !item.keeps_lease
}

fn signal_of(item: &AckItem) -> Option<Signal> {
    match item.status {
        AckStatus::Completed => None,
        AckStatus::Signal(signal) => Some(signal),
    }
}

/// Returns what the item does to its message, and whether the message becomes a dead letter.
fn decide(message: &LeasedMessage, item: &AckItem) -> (Action, bool) {
    let Some(signal) = signal_of(item) else { return (Action::Finish, false) };
    let (delay_ms, factor, max_ms) = (message.retry_delay, message.retry_backoff, message.retry_delay_max);
    let delays = RetryDelays { delay_ms, factor, max_ms, is_ordered: false };
    let policy = RetryPolicy { retry_limit: message.retry_limit, may_hold: false, dead_letters: message.dead_letters };
    let charge = match policy.decide(signal, item.limit, message.failures) {
        NackOutcome::Retry(charge) => charge,
        NackOutcome::GiveUp { is_filed } => return (Action::Finish, is_filed),
    };
    let wait = delays.wait(item.delay, charge, message.failures, rand::random()).unwrap_or_default();
    match charge {
        Charge::Free if item.has_started == Some(false) => (Action::HandBack { wait }, false),
        _ => (Action::Postpone { wait, is_charged: charge.is_failure() }, false),
    }
}
