//! Applies the waiting acks of one cursor with one read and one write.
//!
//! The request that holds the cursor's lock runs a *round* for all that wait. It decides their acks in arrival order, each
//! on the row that the earlier ones would leave, so the responses are those of separate commits. An ack that ends the
//! lease also ends the round.

use std::sync::Arc;
use std::time::{Duration, Instant};

use dashmap::DashMap;
use tokio::sync::oneshot;

use super::decision::{Effect, dead_letter_reason, decide};
use super::offsets::StoredIds;
use super::outcome::{Change, change_of, last_error_of, policy_of, position_of, resolved, write_of};
use super::resolver::{Resolver, Window};
use super::search::scan;
use super::{Settler, Written, error_of, settlement_of};
use crate::broker::ack::item::{AckError, AckItem, PresentedLease};
use crate::ids::{GroupId, PartitionId};
use crate::pinning;
use crate::store::cursors::acks::settlements::{CursorRow, Guard, SpanRead, SpanRequest};
use crate::store::{StoreError, StoreResult};

/// How many times a round is attempted before its first ack fails. Each failed attempt means that another writer changed
/// the cursor first.
const ATTEMPTS_MAX: u32 = 64;
/// A round takes no further ack after this time, so that long searches do not add up before its commit.
const DECIDING_MAX: Duration = Duration::from_millis(100);

/// The items of one request for one partition and lease.
pub(super) struct Ack {
    pub lease: PresentedLease,
    pub items: Vec<AckItem>,
    /// Whether an earlier attempt may already have committed this ack.
    pub in_doubt: bool,
}

/// The state of an ack from which each item's result is computed. Some transaction ids may not have been found yet,
/// because their messages lie before the cursor.
pub(super) struct Decided {
    pub row: CursorRow,
    pub resolver: Resolver,
    pub slots: Vec<Option<usize>>,
    pub effect: Effect,
    pub written: Written,
}

/// The error for all items of an ack, with the group's id if the cursor was found.
pub(super) struct Refused(pub Option<GroupId>, pub AckError);

type Outcome = Result<Decided, Refused>;

pub(super) struct Waiter {
    ack: Arc<Ack>,
    /// Receives the outcome, and the database generation that it comes from.
    reply: oneshot::Sender<(Outcome, Option<u64>)>,
}

/// A partition, a group's name, and the database generation to which the acks are pinned.
type Key = (PartitionId, Arc<str>, Option<u64>);
pub(super) type WaitingAcks = DashMap<Key, Vec<Waiter>>;

impl Refused {
    fn failed(group: Option<GroupId>, error: &StoreError) -> Refused {
        Refused(group, error_of(error))
    }
}

impl Ack {
    /// Returns why the cursor does not admit this ack, if so.
    fn refusal(&self, row: &CursorRow) -> Option<AckError> {
        match self.lease {
            lease if row.admits(lease) => None,
            PresentedLease::Absent => Some(AckError::LeaseRequired),
            _ => Some(AckError::InvalidLease),
        }
    }
}

impl Settler {
    /// Queues the ack, and returns once this request or another has applied it.
    pub(super) async fn apply(
        &self,
        partition: PartitionId,
        group: &Arc<str>,
        ack: Ack,
        announce: &impl Fn(Change),
    ) -> Outcome {
        let (key, ack) = ((partition, group.clone(), pinning::pinned()), Arc::new(ack));
        let (reply, mut result) = oneshot::channel();
        self.waiting.entry(key.clone()).or_default().push(Waiter { ack: ack.clone(), reply });
        loop {
            let lock = tokio::select! {
                biased;
                result = &mut result => {
                    let (outcome, generation) = result.map_err(|_| Refused(None, AckError::FlushFailed))?;
                    pinning::inherit(generation);
                    return outcome;
                }
                lock = self.lock_cursor(partition, group) => lock,
            };
            if lock.is_some() {
                self.round(&key, announce).await;
            } else if self.withdraw(&key, &ack) {
                return Err(Refused(None, AckError::Pool));
            }
        }
    }

    /// Takes an ack out of the queue. Returns `false` if a round is working on it.
    fn withdraw(&self, key: &Key, ack: &Arc<Ack>) -> bool {
        let mut is_found = false;
        self.waiting.remove_if_mut(key, |_, waiters| {
            is_found = waiters.extract_if(.., |waiter| Arc::ptr_eq(&waiter.ack, ack)).next().is_some();
            waiters.is_empty()
        });
        is_found
    }

    /// Replies to at least the first waiting ack, and puts the undecided ones back.
    async fn round(&self, key: &Key, announce: &impl Fn(Change)) {
        let Some((_, mut waiters)) = self.waiting.remove(key) else { return };
        let Some(lease) = waiters.first().map(|waiter| waiter.ack.lease) else { return };
        let lease = if waiters.iter().all(|waiter| waiter.ack.lease == lease) { lease } else { PresentedLease::Absent };
        let cursor = SpanRequest { partition: key.0, group: key.1.clone(), lease };
        let outcomes = self.outcomes(&cursor, &waiters, announce).await;
        for (waiter, outcome) in waiters.drain(..outcomes.len()).zip(outcomes) {
            let _ = waiter.reply.send((outcome, pinning::pinned()));
        }
        if !waiters.is_empty() {
            self.waiting.entry(key.clone()).or_default().splice(..0, waiters);
        }
    }

    async fn outcomes(&self, cursor: &SpanRequest, waiters: &[Waiter], announce: &impl Fn(Change)) -> Vec<Outcome> {
        for _ in 0..ATTEMPTS_MAX {
            let read = match self.read(cursor).await {
                Ok(Some(read)) => read,
                Ok(None) => return waiters.iter().map(|_| Err(Refused(None, AckError::ConsumerNotFound))).collect(),
                Err(error) => return waiters.iter().map(|_| Err(Refused::failed(None, &error))).collect(),
            };
            if let Some(outcomes) = self.attempt(cursor, read, waiters, announce).await {
                return outcomes;
            }
        }
        let error = AckError::Transient("too many concurrent acks on one partition; send the ack again".into());
        vec![Err(Refused(None, error))]
    }

    /// Decides the first acks, and tries once to write the result. Returns `None` if another writer was faster.
    async fn attempt(
        &self,
        cursor: &SpanRequest,
        read: SpanRead,
        waiters: &[Waiter],
        announce: &impl Fn(Change),
    ) -> Option<Vec<Outcome>> {
        let guard = read.row.guard(cursor.partition);
        let mut outcomes = self.decide_in_order(cursor.partition, read, waiters, announce).await;
        let (Some(first), Some(last)) = (outcomes.iter().position(has_effect), outcomes.iter().rposition(has_effect))
        else {
            return Some(outcomes);
        };
        // The earlier effects only advance the cursor, so the last one includes them.
        let Ok(decided) = &mut outcomes[last] else { return Some(outcomes) };
        match self.write_decided(guard, &cursor.group, &waiters[last].ack, decided).await {
            Ok(Written::Raced) => return None,
            Ok(Written::Committed) => announce(change_of(&decided.row, &decided.effect)),
            Ok(Written::InDoubt) => {
                announce(change_of(&decided.row, &decided.effect).in_doubt());
                if let Ok(decided) = &mut outcomes[first] {
                    decided.written = Written::InDoubt;
                }
                // These were decided on a row that may not exist, so even a `noop` could be wrong.
                for outcome in outcomes.iter_mut().skip(first + 1).filter(|outcome| outcome.is_ok()) {
                    *outcome = Err(Refused(Some(guard.group), AckError::FlushFailed));
                }
            }
            Err(error) => {
                // The undecided acks would each wait for the same lock or connection in turn.
                let failed = if error.is_timeout() || error.is_connection() { waiters.len() } else { outcomes.len() };
                outcomes.truncate(first);
                outcomes.extend((first..failed).map(|_| Err(Refused::failed(Some(guard.group), &error))));
            }
        }
        Some(outcomes)
    }

    /// Decides as many acks as one write can apply, and at least one.
    async fn decide_in_order(
        &self,
        partition: PartitionId,
        mut read: SpanRead,
        waiters: &[Waiter],
        announce: &impl Fn(Change),
    ) -> Vec<Outcome> {
        let (begun, group, mut outcomes) = (Instant::now(), read.row.group, Vec::new());
        for Waiter { ack, .. } in waiters {
            if let Some(error) = ack.refusal(&read.row) {
                if ack.in_doubt {
                    // An earlier attempt of this ack may have ended the lease without waking the waiting pops.
                    announce(Change { group, holder: None, release: None }.in_doubt());
                }
                outcomes.push(Err(Refused(Some(group), error)));
                continue;
            }
            let outcome = self.decide_one(partition, &read, ack).await.map_err(|error| Refused::failed(None, &error));
            let effect = outcome.as_ref().map_or(Effect::Nothing, |decided| decided.effect);
            // A dead letter that cannot be stored must not fail the acks before it.
            if effect.dead_letter().is_some() && outcomes.iter().any(has_effect) {
                break;
            }
            outcomes.push(outcome);
            if let Effect::Advance { to } = effect {
                read.row.retry_count = effect.retry_count(position_of(&read.row));
                read.row.delivered_to = read.row.delivered_to.max(to);
                (read.row.committed, read.from) = (to, to.next());
            }
            if effect.releases() || read.from > read.read_to || begun.elapsed() > DECIDING_MAX {
                break;
            }
        }
        outcomes
    }

    async fn decide_one(&self, partition: PartitionId, read: &SpanRead, ack: &Ack) -> StoreResult<Decided> {
        let row = read.row.clone();
        let mut stored = StoredIds::of_cursor(&ack.items, read);
        self.search.look_up(&mut stored, partition).await?;
        let (mut resolver, slots) = stored.resolver(&ack.items, &row, read.from);
        self.search.search_span(&mut resolver, partition, read).await?;
        if !resolver.complete() {
            // A message that another ack has just passed is usually on this page, which saves a search after the write.
            scan(&mut resolver, partition, &read.hashes, (row.txns_start.0, row.committed.0), Window::Below)?;
        }
        let items = resolved(ack.items.iter(), &slots, &resolver);
        let effect = decide(position_of(&row), policy_of(&row), items.iter().copied());
        Ok(Decided { row, resolver, slots, effect, written: Written::Committed })
    }

    /// Writes the effect with its dead letter. The effect changes if retention has deleted that message.
    async fn write_decided(
        &self,
        guard: Guard,
        group_name: &str,
        ack: &Ack,
        decided: &mut Decided,
    ) -> StoreResult<Written> {
        let (mut letter, mut _held) = (None, None);
        if let Some(at) = decided.effect.dead_letter() {
            let items = resolved(ack.items.iter(), &decided.slots, &decided.resolver);
            let reason =
                dead_letter_reason(at, items.iter().copied().zip(ack.items.iter().map(|item| item.reason.as_deref())));
            (letter, _held) = self.letter(guard.partition, at, group_name, reason).await?.unzip();
            if letter.is_none() {
                decided.effect = decided.effect.without_message();
            }
        }
        let mut error = None;
        if matches!(decided.effect, Effect::Redeliver { .. }) {
            let items = resolved(ack.items.iter(), &decided.slots, &decided.resolver);
            if let Some(plain) = last_error_of(&decided.effect, &items, &ack.items) {
                error = Some(self.sealer.stored(decided.row.queue, plain).await);
            }
        }
        self.write(&settlement_of(guard, write_of(&decided.effect, &decided.row, &ack.items), letter, error)).await
    }
}

fn has_effect(outcome: &Outcome) -> bool {
    outcome.as_ref().is_ok_and(|decided| decided.effect != Effect::Nothing)
}
