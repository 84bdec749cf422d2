//! Applies the timer operations of a batch of requests that share one database transaction. The operations are
//! evaluated in memory in request order, and then written together.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::time::Duration;

use chrono::{DateTime, TimeDelta, Utc};
use tokio::time::Instant;
use uuid::Uuid;

use super::alarm::Alarm;
use super::repeat::Repeat;
use super::{Kind, Operation, Replaces, Status, TimerMessage, TimerName, TimerResult, TimerRow, WrongKind, id_due_at};
use crate::broker::messages::append::Original;
use crate::ids::TenantId;
use crate::store::StoreResult;
use crate::store::messages::segments::AppendTx;
use crate::store::names::NameLock;
use crate::store::timers::TimerChange;
use crate::store::timers::requests::TimerRequest;

/// An in-memory copy of the timers that a batch of requests has locked. Each accepted request updates the copy.
#[derive(Debug)]
pub struct Timers {
    /// The database's time, and the local monotonic time at which it was read.
    now: (DateTime<Utc>, Instant),
    pending: HashMap<(TenantId, TimerName), Pending>,
    /// The timers whose rows must be written or deleted.
    changed: HashSet<(TenantId, TimerName)>,
    /// The batch's requests that have been applied, earlier or within the batch.
    applied: HashSet<TimerRequest>,
    /// Those of `applied` that must be written.
    new_requests: Vec<TimerRequest>,
}

#[derive(Debug)]
struct Pending {
    /// The message that the timer will push. A stored payload is loaded only if it must be compared with a new one.
    message: TimerMessage,
    deliver_at: DateTime<Utc>,
    /// Whether a request of this batch gave a time instead of a delay.
    is_absolute: bool,
    has_failed: bool,
}

impl Pending {
    /// Whether `message` has the same repeat schedule as this timer.
    fn repeats_like(&self, message: &TimerMessage) -> bool {
        repeat_of(&self.message).zip(repeat_of(message)).is_some_and(|(old, new)| old.has_schedule_of(&new))
    }

    /// Whether rescheduling this timer with `message` would change nothing except its message id.
    fn is_declared_by(&self, message: &TimerMessage) -> bool {
        !self.has_failed && self.message == TimerMessage { message_id: self.message.message_id, ..message.clone() }
    }
}

fn repeat_of(message: &TimerMessage) -> Option<Repeat> {
    Repeat::parse(message.repeat.as_ref()?)
}

fn request_of(tenant: TenantId, operation: &Operation) -> Option<TimerRequest> {
    match operation {
        Operation::Schedule { name, request_id: Some(id), .. } => Some(TimerRequest::new(*id, tenant, name)),
        _ => None,
    }
}

/// Returns the advisory locks that the operations need.
pub fn locks(tenant: TenantId, operations: &[Operation]) -> impl Iterator<Item = NameLock> {
    operations.iter().map(move |operation| operation.name().lock(tenant))
}

impl Timers {
    /// Reads and locks the timers that the operations name. The caller must already hold their advisory locks.
    pub async fn read(tx: &mut AppendTx, operations: &[(TenantId, &[Operation])]) -> StoreResult<Timers> {
        let (mut names, mut requests) = (Vec::new(), Vec::new());
        for (tenant, all) in operations {
            requests.extend(all.iter().filter_map(|operation| request_of(*tenant, operation)));
            names.extend(all.iter().map(|operation| match operation {
                Operation::Schedule { name, message, delay: None, .. } => (*tenant, name, message.payload.len()),
                _ => (*tenant, operation.name(), 0),
            }));
        }
        let begun = Instant::now();
        let (now, mut rows) =
            if names.is_empty() { (DateTime::UNIX_EPOCH, Vec::new()) } else { tx.lock_timers(&names).await? };
        // The query returns a timer once for each operation that names it, and only some of these rows include the
        // payload. Sort the rows with a payload last, because the map below keeps each timer's last row.
        rows.sort_by_key(|(_, row)| row.message.payload.len());
        let pending = rows.into_iter().map(|(tenant, TimerRow { name, message, deliver_at, attempts, .. })| {
            ((tenant, name), Pending { message, deliver_at, is_absolute: false, has_failed: attempts > 0 })
        });
        let (pending, applied) = (pending.collect(), tx.find_timer_requests(&requests).await?);
        Ok(Timers { now: (now, begun), pending, changed: HashSet::new(), applied, new_requests: Vec::new() })
    }

    /// Whether these operations would replace or cancel another producer's timer without permission.
    pub fn forbids(&self, tenant: TenantId, operations: &[Operation]) -> bool {
        operations.iter().any(|operation| match operation {
            Operation::Schedule { name, message, replaces: Replaces::Own, .. } => {
                let pending = self.pending.get(&(tenant, name.clone()));
                pending.is_some_and(|pending| pending.message.producer_sub != message.producer_sub)
            }
            Operation::Cancel { name, owner: owner @ Some(_), .. } => {
                let pending = self.pending.get(&(tenant, name.clone()));
                pending.is_some_and(|pending| pending.message.producer_sub != *owner)
            }
            _ => false,
        })
    }

    /// Finds an operation that is meant for one kind of timer, and would change a timer of the other kind.
    pub fn wrong_kind(&self, tenant: TenantId, operations: &[Operation]) -> Option<WrongKind> {
        operations.iter().filter(|operation| !self.is_repeated(tenant, operation)).find_map(|operation| {
            let expected = match operation {
                Operation::Schedule { message, keeps_kind, .. } => keeps_kind.then(|| Kind::of(message)),
                Operation::Cancel { kind, .. } => *kind,
            }?;
            let found = Kind::of(&self.pending.get(&(tenant, operation.name().clone()))?.message);
            (found != expected).then(|| WrongKind { name: operation.name().clone(), found })
        })
    }

    fn is_repeated(&self, tenant: TenantId, operation: &Operation) -> bool {
        request_of(tenant, operation).is_some_and(|request| self.applied.contains(&request))
    }

    /// Applies one request's timer operations in memory, and returns their results. None of them can fail.
    /// `originals` has the stored message for each delayed push that is a duplicate, by the index of its operation.
    pub fn accept(
        &mut self,
        tenant: TenantId,
        operations: &[Operation],
        originals: &BTreeMap<usize, Original>,
    ) -> Vec<TimerResult> {
        let mut answers = Vec::with_capacity(operations.len());
        for (nth, operation) in operations.iter().enumerate() {
            let at = (tenant, operation.name().clone());
            answers.push(match operation {
                Operation::Schedule { message, .. } if self.is_repeated(tenant, operation) => {
                    TimerResult { status: Status::Repeated, txn: Some(message.txn.clone()), set: None }
                }
                Operation::Schedule { message, delay, starts_at, .. } => match originals.get(&nth) {
                    None => self.schedule(at, message, *delay, *starts_at),
                    Some(original) => TimerResult {
                        status: Status::Duplicate(original.offset),
                        txn: Some(message.txn.clone()),
                        set: Some((original.id, self.now.0)),
                    },
                },
                Operation::Cancel { txn, .. } => match self.pending.remove(&at) {
                    Some(pending) => {
                        self.changed.insert(at);
                        TimerResult { status: Status::Cancelled, txn: Some(pending.message.txn), set: None }
                    }
                    None => TimerResult { status: Status::Absent, txn: txn.clone(), set: None },
                },
            });
            self.new_requests.extend(request_of(tenant, operation).filter(|request| self.applied.insert(*request)));
        }
        answers
    }

    /// Creates or replaces a timer. A repeating timer keeps its due time if its schedule is unchanged and `delay` is
    /// `None`.
    fn schedule(
        &mut self,
        name: (TenantId, TimerName),
        message: &TimerMessage,
        delay: Option<TimeDelta>,
        starts_at: Option<DateTime<Utc>>,
    ) -> TimerResult {
        let (now, before) = (self.now.0, self.pending.get(&name));
        let status = if before.is_some() { Status::Rescheduled } else { Status::Scheduled };
        let starts_at = starts_at.filter(|at| *at > now);
        let txn = |id: Uuid| if message.txn.is_empty() { id.to_string() } else { message.txn.clone() };
        let answer = |id, at| TimerResult { status, txn: Some(txn(id)), set: Some((id, at)) };
        let deliver_at = match (delay, before.filter(|before| delay.is_none() && before.repeats_like(message))) {
            (Some(delay), _) => starts_at.unwrap_or(now).checked_add_signed(delay),
            // The timer is unchanged, so keep its message id. A new id would force a broker that is firing the timer to
            // retry.
            (None, Some(kept)) if kept.is_declared_by(message) => {
                return answer(kept.message.message_id, kept.deliver_at);
            }
            (None, Some(kept)) => Some(kept.deliver_at),
            (None, None) => repeat_of(message).and_then(|repeat| repeat.next(now)),
        };
        let deliver_at = deliver_at.unwrap_or(now);
        let message_id = id_due_at(deliver_at);
        let pending = Pending {
            message: TimerMessage { message_id, txn: txn(message_id), ..message.clone() },
            deliver_at,
            is_absolute: starts_at.is_some(),
            has_failed: false,
        };
        self.pending.insert(name.clone(), pending);
        self.changed.insert(name);
        answer(message_id, deliver_at)
    }

    /// Writes the changed timers and the new request ids, and returns whether there were any.
    pub async fn write(&self, tx: &mut AppendTx) -> StoreResult<bool> {
        let pending = |name: &(TenantId, TimerName)| {
            self.pending.get(name).map(|set| (&set.message, set.deliver_at, set.is_absolute))
        };
        let changes: Vec<TimerChange<'_>> = self.changed.iter().map(|name| (name.0, &name.1, pending(name))).collect();
        tx.add_timer_requests(&self.new_requests).await?;
        if changes.is_empty() {
            return Ok(!self.new_requests.is_empty());
        }
        tx.write_timers(&changes, self.now.0).await.map(|()| true)
    }

    /// Schedules a wake-up of the timer task for the earliest changed timer. Call this after the commit.
    pub fn set_alarm(&self, alarm: &Alarm) {
        let earliest = self.changed.iter().filter_map(|name| self.pending.get(name)).map(|set| set.deliver_at).min();
        if let Some(at) = earliest {
            alarm.report_overdue(self.now.0.signed_duration_since(at).to_std().unwrap_or_default());
            alarm.ring_at(self.now.1 + at.signed_duration_since(self.now.0).to_std().unwrap_or(Duration::ZERO));
        }
    }
}
