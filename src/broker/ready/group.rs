//! Tracks which partitions may have messages for one consumer group. It does no I/O, and only decides which partitions
//! a pop should try to lease. PostgreSQL decides which messages the pop gets.
//!
//! ```text
//! (absent) --mark--> Queued --take--> Taken --empty--> (absent)
//!                      ^                |  \--hold---> Waiting --check: finished--> (absent)
//!                      |                |                 |
//!                      +---- requeue ---+<-- evidence ----+
//! ```
//!
//! A push *marks* its partition as having new messages. If the partition is `Taken` or `Waiting`, marking may only set a
//! flag. The flag keeps the partition tracked even if a concurrent pop reports that it is empty.

mod barred;
mod checks;
mod pops;
mod suspects;
mod watching;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use foldhash::{HashMap, HashSet};

use super::agenda::Enrolment;
use super::gathering::Gathering;
use super::queue::ReadyQueue;
use super::waiter::Waiter;
use super::width::ReadyStats;
use crate::ids::{LeaseMark, PartitionId, QueueId};
pub(super) use checks::Check;
pub use pops::Listener;

/// A check that no pop is known to wait for may be this late. A shorter wait therefore ends with a claim instead.
pub const CHECK_DELAY_MAX: Duration = Duration::from_millis(250);
/// Stands in for a partition in the deadline at which the group's gate opens (`gate.rs`).
const GATE: PartitionId = PartitionId(-1);
/// The most deadlines that are handled under one lock, for which pops and acks wait.
const DEADLINES_PER_LOCK: usize = 1024;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Entry {
    /// A pop is trying to lease the partition. The fields are the events that its result may not reflect.
    Taken { marked: bool, released: bool, change: Option<Change> },
    /// `is_deferred` says that the partition was left to another broker (`watching.rs`).
    Waiting { hold: Hold, check: checks::Progress, is_deferred: bool },
}

impl Entry {
    const TAKEN: Entry = Entry::Taken { marked: false, released: false, change: None };
}

/// Why and how long pops should not try a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hold {
    /// When the wait ends without any event. `None` leaves the end to a check, or to the poll of blocked partitions.
    pub until: Option<Instant>,
    /// Whether a message is known to be deliverable when the wait ends. Otherwise its end leads to a check.
    pub more: bool,
    /// Whether a new message ends the wait. It does on an unordered queue, and with the option `windowBuffer`.
    pub eager: bool,
    /// Whether an ack on an unordered queue may end the wait.
    pub awaits_ack: bool,
    /// The lease that blocks the partition, if this broker granted it.
    pub lease: Option<LeaseMark>,
}

impl Hold {
    /// Nothing is known about the partition, so every event may matter.
    const UNKNOWN: Hold = Hold { until: None, more: false, eager: true, awaits_ack: true, lease: None };

    /// A backlog that new messages cannot overtake waits until this time.
    pub fn backlog(until: Instant) -> Hold {
        Hold { until: Some(until), more: true, eager: false, awaits_ack: false, lease: None }
    }

    /// This broker has leased the partition of an ordered queue. `more` says whether messages follow the leased ones.
    pub fn leased(until: Instant, more: bool, lease: LeaseMark) -> Hold {
        Hold { more, lease: Some(lease), ..Hold::backlog(until) }
    }
}

/// The state of a partition after a pop has tried to lease it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Readiness {
    /// The partition has no messages to deliver.
    Empty,
    /// The partition may still have messages, and should be offered to the next pop.
    Again,
    Hold(Hold),
    /// Like `Hold`, but a message also waits for the end of a suspect's lease in another partition (`suspects.rs`).
    Blocked(Hold),
}

/// How a lease, or a part of it, has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Release {
    /// All messages of a lease on an ordered queue were completed, so only later messages remain. The value identifies
    /// the lease, if known.
    Finished(Option<LeaseMark>),
    /// Some or all of the leased messages must be redelivered now.
    Redeliver,
    /// Only the database can tell whether anything has become deliverable.
    Changed(Change),
}

/// An event that may end a partition's wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Change {
    /// Whether the event has only finished messages of an unordered queue, and so matters only to those that wait for them.
    pub is_ack: bool,
    /// Whether other messages usually wait for such an event, for example because it frees a slot.
    pub is_awaited: bool,
}

impl Release {
    /// A message was postponed for longer than [`CHECK_DELAY_MAX`], and holds back nothing more than before.
    pub const POSTPONED: Release = Release::Changed(Change { is_ack: false, is_awaited: false });
    /// A lease has ended in a way that lets a known backlog continue, and leaves the rest in doubt.
    pub const ENDED: Release = Release::Changed(Change { is_ack: false, is_awaited: true });

    /// Messages were returned, and must be redelivered after `wait`. Only a read of the database may set a deadline,
    /// because this event can be older than one that has ended the wait.
    pub fn after(wait: Duration) -> Release {
        if wait > CHECK_DELAY_MAX { Release::POSTPONED } else { Release::Redeliver }
    }

    /// Messages of an unordered queue were finished.
    pub const fn acked(is_awaited: bool) -> Release {
        Release::Changed(Change { is_ack: true, is_awaited })
    }
}

/// The tracked partitions and waiting pops of one consumer group.
#[derive(Debug, Default)]
pub struct GroupState {
    /// The partitions that are not available to pops, because they wait or are being tried by a pop.
    entries: HashMap<PartitionId, Entry>,
    /// The partitions that may have messages and are free to lease. None of them is in `entries`.
    queue: ReadyQueue,
    /// The times of the holds in `entries`.
    deadlines: BTreeSet<(Instant, PartitionId)>,
    /// `None` if no background task serves this state, because it is closed or belongs to a single pop.
    enrolment: Option<Enrolment>,
    checks: checks::Checks,
    blocked: suspects::Blocked,
    barred: Option<Box<barred::Barred>>,
    watched: HashMap<PartitionId, watching::Watch>,
    /// The partitions in `entries` that were left to another broker.
    deferred: HashSet<PartitionId>,
    waiters: BTreeMap<u64, Arc<Waiter>>,
    /// The waiting pops that a push has reserved in order to lease its messages to them, and when each was reserved.
    reserved: BTreeMap<u64, (Arc<Waiter>, Instant)>,
    /// The state shared by pops that wait for a fuller batch (`minPopWaitTime`). It is created on first use.
    gathering: Option<Arc<Gathering>>,
    /// The observers to notify for pops that read from several queues. Such pops filter queues by their `namespace` or
    /// `task` option. There is one observer per filter, so the list is short.
    listeners: Vec<(Weak<dyn Listener>, QueueId)>,
    /// Set when the broker stops tracking this group. A pop that starts waiting afterwards is woken immediately.
    closed: bool,
    /// Whether all partitions are held back, because the group is paused or at a limit.
    is_gated: bool,
    /// How many of the latest pops in a row were filled by their first partition, although they could take several.
    pub(super) filled_by_one: u8,
    /// The claims since the last call of [`Self::take_claim_count`].
    claims: u64,
}

impl GroupState {
    pub(super) fn enrol(&mut self, enrolment: Enrolment) {
        self.enrolment = Some(enrolment);
    }

    /// Records that a partition may have new messages. If it is free to lease, one waiting pop is woken.
    pub fn mark(&mut self, partition: PartitionId) {
        self.checks.note_event(partition);
        match self.entries.get_mut(&partition) {
            None if self.queue.contains(partition) => self.note_more_messages(),
            Some(Entry::Taken { marked, .. }) => *marked = true,
            Some(Entry::Waiting { hold: Hold { more, eager: false, .. }, check, .. }) => {
                *more = true;
                if check.is_running() {
                    self.doubt(partition);
                }
            }
            None | Some(Entry::Waiting { .. }) => self.enqueue(partition),
        }
    }

    /// Lets the calling pop try a partition even if it seems empty or held back, and wakes no waiting pop. An attempt
    /// that is already running may have an older snapshot, so the partition is offered again after it.
    pub(super) fn offer(&mut self, partition: PartitionId) {
        self.is_gated = false;
        if let Some(Entry::Taken { marked, released, .. }) = self.entries.get_mut(&partition) {
            (*marked, *released) = (true, true);
        } else {
            self.remove(partition);
            self.queue.push(partition);
        }
    }

    /// Returns up to `count` partitions for a pop to try, longest waiting first, and hides them from other pops.
    pub fn take(&mut self, count: usize) -> Vec<PartitionId> {
        let mut taken = Vec::new();
        while taken.len() < count && !self.is_gated {
            let Some(partition) = self.queue.pop() else { break };
            if self.hold_if_barred(partition) {
                continue;
            }
            self.entries.insert(partition, Entry::TAKEN);
            taken.push(partition);
        }
        taken
    }

    /// Marks a partition as being leased, so that no other pop tries it. Returns false and does nothing if the partition
    /// is listed or held.
    pub(super) fn take_unlisted(&mut self, partition: PartitionId) -> bool {
        let is_unlisted = !self.is_held(partition) && !self.queue.contains(partition);
        if is_unlisted {
            self.remove(partition);
            self.entries.insert(partition, Entry::TAKEN);
        }
        is_unlisted
    }

    /// Records the result of a pop's attempt to lease a partition that it got from [`Self::take`].
    pub fn settle(&mut self, partition: PartitionId, verdict: Readiness) {
        let Some(Entry::Taken { marked, released, change }) = self.entries.get(&partition).copied() else { return };
        self.claims += 1;
        self.note_tried(partition, verdict);
        match verdict {
            Readiness::Empty if !marked => drop(self.entries.remove(&partition)),
            // The pop's result may be out of date if a lease ended during the attempt, or if a message arrived that can
            // end the wait.
            Readiness::Hold(hold) | Readiness::Blocked(hold) if !(released || (hold.eager && marked)) => {
                self.hold(partition, Hold { more: marked || hold.more, ..hold }, false);
            }
            _ => return self.enqueue(partition),
        }
        if let Some(change) = change {
            self.changed(partition, change);
        }
    }

    /// Updates a partition's state after an ack or a similar event, on this broker or another.
    pub fn released(&mut self, partition: PartitionId, release: Release) {
        self.checks.note_event(partition);
        if release != Release::acked(false) {
            self.note_lease_ended();
            // On an unordered queue, the released messages may fill a waiting pop's batch.
            if self.queue.contains(partition) {
                return self.note_more_messages();
            }
        }
        match (self.entries.get_mut(&partition), release) {
            (_, Release::Changed(change)) => self.changed(partition, change),
            (Some(Entry::Taken { marked, released, .. }), _) => (*marked, *released) = (true, true),
            (None, Release::Finished(_)) => {}
            (Some(Entry::Waiting { hold: Hold { more: false, lease, .. }, .. }), Release::Finished(ended)) => {
                match lease.zip(ended) {
                    Some((held, ended)) if held == ended => self.remove(partition),
                    // This is a late notification about an earlier lease, and the partition has been leased again since.
                    Some(_) => {}
                    None => self.doubt_urgently(partition),
                }
            }
            (_, Release::Finished(_) | Release::Redeliver) => self.enqueue(partition),
        }
    }

    fn changed(&mut self, partition: PartitionId, change: Change) {
        let may_matter = match self.entries.get_mut(&partition) {
            Some(Entry::Taken { change: noted, .. }) => {
                let Change { is_ack, is_awaited } = noted.unwrap_or(change);
                *noted = Some(Change { is_ack: is_ack && change.is_ack, is_awaited: is_awaited || change.is_awaited });
                return;
            }
            Some(Entry::Waiting { hold, check, .. }) => {
                let may_matter = !change.is_ack || hold.awaits_ack;
                if may_matter && change.is_awaited && hold.more && !hold.eager {
                    return self.enqueue(partition);
                }
                may_matter || check.is_running()
            }
            None => !change.is_ack,
        };
        match (may_matter, change.is_awaited) {
            (true, true) => self.doubt_urgently(partition),
            (true, false) => self.doubt(partition),
            (false, _) => {}
        }
    }

    /// Wakes the pops that wait for the end of any lease of the group.
    pub(super) fn note_lease_ended(&mut self) {
        // A blocked suspect goes first, or the released partition could take every turn.
        self.unblock_one();
        self.open_gate();
    }

    /// Ends the waits whose time has come by `now`, and sets the group's next alarm.
    pub(super) fn pass_deadlines(&mut self, now: Instant) {
        for _ in 0..DEADLINES_PER_LOCK {
            let Some((_, partition)) = self.deadlines.first().copied().filter(|(at, _)| *at <= now) else { break };
            self.deadlines.pop_first();
            match self.entries.get_mut(&partition) {
                Some(Entry::Waiting { hold: Hold { more: true, .. }, .. }) => self.enqueue(partition),
                Some(Entry::Waiting { hold, .. }) => {
                    hold.until = None;
                    self.doubt(partition);
                }
                _ if partition == GATE => self.open_gate(),
                _ => {}
            }
        }
        let next = self.deadlines.first().map(|(at, _)| *at);
        self.enrolment.iter_mut().for_each(|enrolment| enrolment.set_alarm(next));
    }

    /// Does the group's periodic work, none of which grows with the number of waiting partitions.
    pub(super) fn tick(&mut self, now: Instant) {
        self.poll_blocked(now);
        self.wake_for_ready();
        self.end_idle_watches();
        self.checks.count_fallbacks(now);
    }

    /// Returns up to `count` partitions that may have messages, longest waiting first.
    pub fn first_ready(&self, count: usize) -> Vec<PartitionId> {
        self.queue.iter().take(if self.is_gated { 0 } else { count }).collect()
    }

    /// Called when the broker stops tracking this consumer group. All current and future waiting pops are woken, so
    /// that they look up the group again.
    pub fn close(&mut self) {
        (self.closed, self.enrolment) = (true, None);
        self.wake_all();
        for (listener, queue) in std::mem::take(&mut self.listeners) {
            if let Some(listener) = listener.upgrade() {
                listener.went_away(queue);
            }
        }
    }

    pub(super) fn take_claim_count(&mut self) -> u64 {
        std::mem::take(&mut self.claims)
    }

    pub fn has_ready(&self) -> bool {
        !self.queue.is_empty() && !self.is_gated
    }

    /// Returns how many partitions with messages are waiting for a pop, and how long the oldest has waited.
    pub fn ready_stats(&self, now: Instant) -> ReadyStats {
        ReadyStats { ready: self.queue.len(), oldest: self.queue.longest_wait(now) }
    }

    /// Returns the number of tracked partitions and the number of waiting pops.
    pub fn size(&self) -> (usize, usize) {
        (self.entries.len() + self.queue.len(), self.waiters.len() + self.reserved.len())
    }

    pub(super) fn tracked(&self, limit: usize) -> Vec<PartitionId> {
        self.queue.iter().chain(self.entries.keys().copied()).take(limit).collect()
    }

    pub(super) fn deadline_count(&self) -> usize {
        self.deadlines.len()
    }

    /// Holds back all partitions until `until`, or without a time limit. A closed gate keeps its time.
    pub(super) fn close_gate(&mut self, until: Option<Instant>) {
        if !std::mem::replace(&mut self.is_gated, true) {
            until.into_iter().for_each(|until| self.add_deadline(until, GATE));
        }
    }

    pub(super) fn open_gate(&mut self) {
        if std::mem::take(&mut self.is_gated) && self.has_ready() {
            self.announce_ready();
        }
    }

    /// Whether a pop or a check has found the partition unavailable, or a pop is trying it.
    fn is_held(&self, partition: PartitionId) -> bool {
        !matches!(self.entries.get(&partition), None | Some(Entry::Waiting { is_deferred: true, .. }))
    }

    fn note_more_messages(&self) {
        self.gathering.iter().for_each(|gathering| gathering.arrived());
    }

    /// Makes a partition wait. It must not be listed.
    fn hold(&mut self, partition: PartitionId, hold: Hold, is_deferred: bool) {
        let entry = Entry::Waiting { hold, check: checks::Progress::Idle, is_deferred };
        let former = self.entries.insert(partition, entry);
        self.clean_up_after(partition, former);
        hold.until.into_iter().for_each(|until| self.add_deadline(until, partition));
        if is_deferred {
            self.deferred.insert(partition);
        }
    }

    fn add_deadline(&mut self, at: Instant, partition: PartitionId) {
        self.deadlines.insert((at, partition));
        self.enrolment.iter_mut().for_each(|enrolment| enrolment.wake_by(at));
    }

    fn remove(&mut self, partition: PartitionId) {
        let former = self.entries.remove(&partition);
        self.clean_up_after(partition, former);
    }

    fn clean_up_after(&mut self, partition: PartitionId, former: Option<Entry>) {
        let Some(Entry::Waiting { hold, is_deferred, .. }) = former else { return };
        if let Some(until) = hold.until {
            self.deadlines.remove(&(until, partition));
        }
        if is_deferred {
            self.deferred.remove(&partition);
        }
    }

    fn enqueue(&mut self, partition: PartitionId) {
        self.remove(partition);
        if self.queue.push(partition) && !self.is_gated {
            self.announce_ready();
        }
    }
}

#[cfg(test)]
mod tests;
