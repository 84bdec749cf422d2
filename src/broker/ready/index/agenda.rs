//! Lists the consumer groups that have a deadline or need a check, so that the background tasks never visit the others.
//!
//! A group changes its entries while it holds its own lock. The tasks therefore release the agenda's locks before they
//! lock a group.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use hashlink::LinkedHashSet;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::ids::{GroupId, PartitionId};

/// The longest time that the task for deadlines sleeps.
pub const TICK: Duration = Duration::from_millis(500);

/// Names a group's state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct GroupKey {
    /// Keeps a state that is being closed from removing the entries of its successor.
    serial: u64,
    pub group: GroupId,
    pub partition: Option<PartitionId>,
}

#[derive(Debug, Default)]
pub struct Agenda {
    /// Each group's earliest deadline, or an earlier time.
    alarms: Mutex<BTreeSet<(Instant, GroupKey)>>,
    pub earlier_alarm: Notify,
    /// The groups with requested or running checks, in the order of their turns.
    unchecked: Mutex<LinkedHashSet<GroupKey>>,
    pub check_requested: Notify,
    /// Signals that a pop may be waiting for the result of a requested check.
    pub check_hurried: Notify,
}

impl Agenda {
    pub fn first_alarm(&self) -> Option<Instant> {
        self.alarms.lock().first().map(|(at, _)| *at)
    }

    /// Removes the first alarm if it is due, and returns its group.
    pub fn take_alarm(&self, now: Instant) -> Option<GroupKey> {
        let mut alarms = self.alarms.lock();
        alarms.first().filter(|(at, _)| *at <= now)?;
        alarms.pop_first().map(|(_, key)| key)
    }

    /// Returns up to `count` groups with requested or running checks, those with the next turns first.
    pub fn unchecked(&self, count: usize) -> Vec<GroupKey> {
        self.unchecked.lock().iter().take(count).copied().collect()
    }
}

/// One group's entries in the [`Agenda`]. Dropping it removes them.
#[derive(Debug)]
pub struct Enrolment {
    agenda: Arc<Agenda>,
    key: GroupKey,
    alarm: Option<Instant>,
    is_unchecked: bool,
}

impl Enrolment {
    pub fn new(agenda: &Arc<Agenda>, group: GroupId, partition: Option<PartitionId>) -> Enrolment {
        static SERIALS: AtomicU64 = AtomicU64::new(0);
        let key = GroupKey { serial: SERIALS.fetch_add(1, Ordering::Relaxed), group, partition };
        Enrolment { agenda: agenda.clone(), key, alarm: None, is_unchecked: false }
    }

    /// Makes the group's alarm ring no later than `at`.
    pub fn wake_by(&mut self, at: Instant) {
        if self.alarm.is_none_or(|alarm| at < alarm) {
            self.set_alarm(Some(at));
        }
    }

    pub fn set_alarm(&mut self, at: Option<Instant>) {
        let (key, mut alarms) = (self.key, self.agenda.alarms.lock());
        if let Some(former) = std::mem::replace(&mut self.alarm, at) {
            alarms.remove(&(former, key));
        }
        let Some(at) = at else { return };
        alarms.insert((at, key));
        // The task wakes at every tick anyway, and finds a later alarm then.
        if alarms.first() == Some(&(at, key)) && at < Instant::now() + 2 * TICK {
            self.agenda.earlier_alarm.notify_one();
        }
    }

    pub fn request_check(&mut self) {
        if !self.is_unchecked {
            self.set_unchecked(true);
            self.agenda.check_requested.notify_one();
        }
    }

    pub fn hurry_checks(&self) {
        self.agenda.check_hurried.notify_one();
    }

    /// Ends the group's turn. If it needs more checks, it waits behind the other groups.
    pub fn set_unchecked(&mut self, is_unchecked: bool) {
        self.is_unchecked = is_unchecked;
        let mut unchecked = self.agenda.unchecked.lock();
        unchecked.remove(&self.key);
        if is_unchecked {
            unchecked.insert(self.key);
        }
    }
}

impl Drop for Enrolment {
    fn drop(&mut self) {
        if self.alarm.is_some() {
            self.set_alarm(None);
        }
        if self.is_unchecked {
            self.set_unchecked(false);
        }
    }
}
