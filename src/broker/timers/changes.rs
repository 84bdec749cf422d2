//! The timers of one transaction flush: decided in memory in the order of the bundles, written once.

use std::collections::HashMap;
use std::time::Duration;

use chrono::{DateTime, Utc};
use tokio::time::Instant;

use super::alarm::Alarm;
use super::repeat::Repeat;
use super::{Answer, Operation, Status, TimerMessage, TimerName, id_due_at};
use crate::ids::TenantId;
use crate::store::StoreResult;
use crate::store::kv::lock_of;
use crate::store::messages::segments::AppendTx;
use crate::store::timers::TimerChange;

/// Timers under their locks, accepted bundles included.
#[derive(Debug)]
pub struct Timers {
    /// The database's clock, and ours at that time.
    now: (DateTime<Utc>, Instant),
    /// Transaction ids of what is pending.
    pending: HashMap<(TenantId, TimerName), String>,
    changed: HashMap<(TenantId, TimerName), Option<Set>>,
}

/// A timer that was set, and when it is due.
type Set = (TimerMessage, DateTime<Utc>);

/// The locks that operations need.
pub fn locks(tenant: TenantId, operations: &[Operation]) -> impl Iterator<Item = i64> {
    operations.iter().map(move |operation| {
        let TimerName { queue, key } = operation.name();
        lock_of("timer", tenant, [queue, key])
    })
}

impl Timers {
    /// Reads what the operations need. Their names are locked.
    pub async fn read(tx: &mut AppendTx, operations: &[(TenantId, &[Operation])]) -> StoreResult<Timers> {
        let each = operations.iter().flat_map(|(tenant, all)| all.iter().map(|operation| (*tenant, operation.name())));
        let names: Vec<(TenantId, &TimerName)> = each.collect();
        let begun = Instant::now();
        let (now, pending) =
            if names.is_empty() { (DateTime::UNIX_EPOCH, HashMap::new()) } else { tx.lock_timers(&names).await? };
        Ok(Timers { now: (now, begun), pending, changed: HashMap::new() })
    }

    /// Carries out the operations of an accepted bundle. None of them can fail.
    pub fn accept(&mut self, tenant: TenantId, operations: &[Operation]) -> Vec<Answer> {
        let mut answers = Vec::with_capacity(operations.len());
        for operation in operations {
            let at = (tenant, operation.name().clone());
            answers.push(match operation {
                Operation::Schedule { message, delay, .. } => {
                    let repeat = || Repeat::parse(message.repeat.as_ref()?)?.next(self.now.0);
                    let deliver_at = delay.map_or_else(repeat, |delay| self.now.0.checked_add_signed(delay));
                    let deliver_at = deliver_at.unwrap_or(self.now.0);
                    let message_id = id_due_at(deliver_at);
                    self.changed.insert(at.clone(), Some((TimerMessage { message_id, ..message.clone() }, deliver_at)));
                    let before = self.pending.insert(at, message.txn.clone());
                    let status = if before.is_some() { Status::Rescheduled } else { Status::Scheduled };
                    Answer { status, txn: Some(message.txn.clone()), set: Some((message_id, deliver_at)) }
                }
                Operation::Cancel { txn, .. } => match self.pending.remove(&at) {
                    Some(txn) => {
                        self.changed.insert(at, None);
                        Answer { status: Status::Cancelled, txn: Some(txn), set: None }
                    }
                    None => Answer { status: Status::Absent, txn: txn.clone(), set: None },
                },
            });
        }
        answers
    }

    /// Writes what has changed. Answers whether anything has.
    pub async fn write(&self, tx: &mut AppendTx) -> StoreResult<bool> {
        let changes: Vec<TimerChange<'_>> = self
            .changed
            .iter()
            .map(|((tenant, name), set)| (*tenant, name, set.as_ref().map(|(message, at)| (message, *at))))
            .collect();
        if changes.is_empty() {
            return Ok(false);
        }
        tx.write_timers(&changes, self.now.0).await.map(|()| true)
    }

    /// After the commit: whoever stores due messages must not sleep past these.
    pub fn set_alarm(&self, alarm: &Alarm) {
        let earliest = self.changed.values().flatten().map(|(_, at)| *at).min();
        if let Some(at) = earliest {
            alarm.ring_at(self.now.1 + at.signed_duration_since(self.now.0).to_std().unwrap_or(Duration::ZERO));
        }
    }
}
