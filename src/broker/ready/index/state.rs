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

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use foldhash::{HashMap, HashSet};

use super::agenda::Enrolment;
use super::barred::Barred;
use super::check_queue::{Check, CheckQueue, Progress, REPORT_GRACE};
use super::claims::Claims;
use super::holds::{Change, Hold, Readiness, Release};
use super::pops::WaitingPops;
use super::queue::ReadyQueue;
use super::waiter::Waiter;
use super::watches::{Watches, end_of_deferral};
use crate::ids::{LeaseMark, PartitionId};
use crate::store::unordered::checks::Checked;

/// Stands in for a partition in the deadline at which the group's gate opens.
const GATE: PartitionId = PartitionId(-1);
/// The most deadlines that are handled under one lock, for which pops and acks wait.
const DEADLINES_PER_LOCK: usize = 1024;
/// How often blocked partitions are polled: a little under a second, so that every second tick does it.
const POLL_INTERVAL: Duration = Duration::from_millis(900);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Entry {
    /// A pop is trying to lease the partition. The fields are the events that its result may not reflect.
    Taken { marked: bool, released: bool, change: Option<Change> },
    /// `is_deferred` says that the partition was left to another broker (`watches.rs`).
    Waiting { hold: Hold, check: Progress, is_deferred: bool },
}

impl Entry {
    const TAKEN: Entry = Entry::Taken { marked: false, released: false, change: None };
}

#[derive(Debug, Default)]
struct Blocked {
    /// Some of these partitions may have been listed since.
    partitions: ReadyQueue,
    /// The last one that was listed, until a pop has tried it.
    listed: Option<PartitionId>,
    polled_at: Option<Instant>,
}

/// A snapshot of the partitions that may have messages for a consumer group, taken before a pop leases any.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadyStats {
    /// The number of partitions that are waiting for a pop.
    pub ready: usize,
    /// The longest time for which any of these partitions has had messages without being popped.
    pub oldest: Duration,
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
    pub checks: CheckQueue,
    blocked: Blocked,
    pub barred: Barred,
    pub watches: Watches,
    /// The partitions in `entries` that were left to another broker.
    deferred: HashSet<PartitionId>,
    pub pops: WaitingPops,
    /// Whether all partitions are held back, because the group is paused or at a limit.
    is_gated: bool,
    /// How many of the latest pops in a row were filled by their first partition, although they could take several.
    pub filled_by_one: u8,
    /// The claims since the schedule of the group's scans last took them.
    pub claims: Claims,
}

impl GroupState {
    pub fn new(enrolment: Option<Enrolment>) -> GroupState {
        GroupState { enrolment, ..GroupState::default() }
    }

    /// Records that a partition may have new messages. If it is free to lease, one waiting pop is woken.
    pub fn mark(&mut self, partition: PartitionId) {
        self.checks.note_event(partition);
        match self.entries.get_mut(&partition) {
            None if self.queue.contains(partition) => self.pops.announce_more(),
            Some(Entry::Taken { marked, .. }) => *marked = true,
            Some(Entry::Waiting { hold: Hold { more, eager: false, .. }, check, .. }) => {
                *more = true;
                if matches!(check, Progress::Running(_)) {
                    self.doubt(partition);
                }
            }
            None | Some(Entry::Waiting { .. }) => self.enqueue(partition),
        }
    }

    /// Lets the calling pop try a partition even if it seems empty or held back, and wakes no waiting pop. An attempt
    /// that is already running may have an older snapshot, so the partition is offered again after it.
    pub fn offer(&mut self, partition: PartitionId) {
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
            if let Some((until, is_whole_group)) = self.barred.of(partition) {
                if is_whole_group {
                    self.close_gate(Some(until));
                }
                self.hold(partition, Hold::backlog(until), false);
                continue;
            }
            self.entries.insert(partition, Entry::TAKEN);
            taken.push(partition);
        }
        taken
    }

    /// Marks a partition as being leased, so that no other pop tries it. Returns false and does nothing if the partition
    /// is listed or held.
    pub fn take_unlisted(&mut self, partition: PartitionId) -> bool {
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
        self.claims.note(partition);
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
                return self.pops.announce_more();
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
                may_matter || matches!(check, Progress::Running(_))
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
    pub fn note_lease_ended(&mut self) {
        // A blocked suspect goes first, or the released partition could take every turn.
        self.unblock_one();
        self.open_gate();
    }

    /// Ends the waits whose time has come by `now`, and sets the group's next alarm.
    pub fn pass_deadlines(&mut self, now: Instant) {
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
    pub fn tick(&mut self, now: Instant) {
        self.poll_blocked(now);
        if !self.is_gated {
            self.pops.wake_for(self.queue.len());
        }
        self.watches.end_idle(|partition, watch| {
            watch.lease.is_some() && self.entries.contains_key(&partition)
                || watch.is_assigned && self.queue.contains(partition)
        });
        self.checks.count_fallbacks(now);
    }

    /// Returns up to `count` partitions that may have messages, longest waiting first.
    pub fn first_ready(&self, count: usize) -> Vec<PartitionId> {
        self.queue.iter().take(if self.is_gated { 0 } else { count }).collect()
    }

    /// Returns a partition that a pop has taken to the front of the queue, so that the next pop tries it first.
    pub fn put_first(&mut self, partition: PartitionId) {
        if matches!(self.entries.get(&partition), Some(Entry::Taken { .. })) {
            self.enqueue(partition);
            self.queue.move_last_to_front();
        }
    }

    /// Moves a partition that has just been offered again to the front of the queue.
    pub fn restore_turn(&mut self, partition: PartitionId) {
        self.queue.move_recent_to_front(partition);
    }

    /// Moves those of the partitions that are listed to the front of the queue, in the given order.
    pub fn serve_first(&mut self, partitions: impl Iterator<Item = PartitionId>) {
        self.queue.move_to_front(partitions);
    }

    /// Adds a pop to the wait list. Pops are woken in arrival order, and each only once.
    pub fn park(&mut self, waiter: &Arc<Waiter>) {
        self.pops.park(waiter);
        // Messages may have arrived since the pop last checked.
        self.pass_on();
    }

    /// Wakes the next waiting pop if a partition may have messages.
    pub fn pass_on(&mut self) {
        self.pops.list.wake(usize::from(self.has_ready()));
    }

    /// Whether a push may lease `partition` to a waiting pop. It may not overtake partitions that already have messages
    /// to pop, or take one that is leased, delayed or being tried by another pop.
    pub fn may_hand_over(&self, partition: PartitionId) -> bool {
        !self.has_ready() && !self.is_held(partition)
    }

    /// Whether this broker has leased the partition of an ordered queue, and knows of no message behind that lease.
    pub fn is_leased_to_its_end(&self, partition: PartitionId) -> bool {
        let entry = self.entries.get(&partition);
        matches!(entry, Some(Entry::Waiting { hold: Hold { more: false, lease: Some(_), .. }, .. }))
    }

    /// Called when the broker stops tracking this consumer group. All current and future waiting pops are woken, so
    /// that they look up the group again.
    pub fn close(&mut self) {
        self.enrolment = None;
        self.pops.close();
    }

    pub fn has_ready(&self) -> bool {
        !self.queue.is_empty() && !self.is_gated
    }

    /// Returns how many partitions with messages are waiting for a pop, and how long the oldest has waited.
    pub fn ready_stats(&self, now: Instant) -> ReadyStats {
        ReadyStats { ready: self.queue.len(), oldest: self.queue.longest_wait(now) }
    }

    /// Returns the number of partitions that are ready or wait.
    pub fn size(&self) -> usize {
        self.entries.len() + self.queue.len()
    }

    pub fn tracked(&self, limit: usize) -> Vec<PartitionId> {
        self.queue.iter().chain(self.entries.keys().copied()).take(limit).collect()
    }

    /// Returns the partitions that wait, or that a pop is trying.
    pub fn held(&self) -> Vec<PartitionId> {
        self.entries.keys().copied().collect()
    }

    pub fn deadline_count(&self) -> usize {
        self.deadlines.len()
    }

    /// Holds back all partitions until `until`, or without a time limit. A closed gate keeps its time.
    pub fn close_gate(&mut self, until: Option<Instant>) {
        if !std::mem::replace(&mut self.is_gated, true) {
            until.into_iter().for_each(|until| self.add_deadline(until, GATE));
        }
    }

    pub fn open_gate(&mut self) {
        if std::mem::take(&mut self.is_gated) && self.has_ready() {
            self.pops.announce_ready();
        }
    }

    /// Whether a pop or a check has found the partition unavailable, or a pop is trying it.
    pub fn is_held(&self, partition: PartitionId) -> bool {
        !matches!(self.entries.get(&partition), None | Some(Entry::Waiting { is_deferred: true, .. }))
    }

    /// Makes a partition wait. It must not be listed.
    fn hold(&mut self, partition: PartitionId, hold: Hold, is_deferred: bool) {
        let entry = Entry::Waiting { hold, check: Progress::Idle, is_deferred };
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
            self.pops.announce_ready();
        }
    }
}

/// Checks. A check does not hide its partition, so a push is never delayed by one. An event during a check requests
/// another, and the running one can then only make the partition ready.
impl GroupState {
    /// Requests a check of a partition, unless pops are going to try it anyway.
    pub fn doubt(&mut self, partition: PartitionId) {
        let Some(check) = self.progress_of(partition) else { return };
        *check = Progress::Requested;
        self.checks.requested.push(partition);
        self.enrolment.iter_mut().for_each(|enrolment| enrolment.request_check());
    }

    fn doubt_urgently(&mut self, partition: PartitionId) {
        self.doubt(partition);
        self.enrolment.iter().for_each(|enrolment| enrolment.hurry_checks());
    }

    /// Requests a check of every waiting partition, after a change that may have moved any deadline.
    pub fn doubt_all(&mut self) {
        self.checks.outdated.clear();
        let mut in_flight = Vec::new();
        for (partition, entry) in &self.entries {
            match entry {
                Entry::Waiting { check: Progress::Idle, .. } => self.checks.outdated.push(*partition),
                _ => in_flight.push(*partition),
            }
        }
        // Neighbouring partitions share pages.
        self.checks.outdated.sort_unstable();
        in_flight.into_iter().for_each(|partition| self.doubt(partition));
        if let Some(enrolment) = self.enrolment.as_mut().filter(|_| !self.checks.is_idle()) {
            enrolment.request_check();
            enrolment.hurry_checks();
        }
    }

    /// Returns the progress of a waiting partition's check, and makes an unknown partition wait for one. A partition that
    /// a pop is trying is checked after that attempt.
    fn progress_of(&mut self, partition: PartitionId) -> Option<&mut Progress> {
        if self.queue.contains(partition) {
            return None;
        }
        let unknown = Entry::Waiting { hold: Hold::UNKNOWN, check: Progress::Idle, is_deferred: false };
        match self.entries.entry(partition).or_insert(unknown) {
            Entry::Waiting { check, .. } => Some(check),
            Entry::Taken { change, .. } => {
                *change = Some(Change { is_ack: false, is_awaited: change.is_some_and(|change| change.is_awaited) });
                None
            }
        }
    }

    /// Begins the group's turn in a statement, and returns up to `count` partitions for it.
    pub fn begin_turn(&mut self, count: usize) -> Vec<Check> {
        let (ticket, mut partitions) = (self.checks.new_ticket(), Vec::new());
        for _ in 0..count {
            let Some((partition, expected)) = self.checks.take_next() else { break };
            if let Some(Entry::Waiting { check, .. }) = self.entries.get_mut(&partition)
                && *check == expected
            {
                *check = Progress::Running(ticket);
                partitions.push((partition, ticket));
            }
        }
        partitions
    }

    pub fn end_turn(&mut self) {
        self.checks.end_turn();
        self.enrolment.iter_mut().for_each(|enrolment| enrolment.set_unchecked(!self.checks.is_idle()));
    }

    /// Begins the checks of the partitions that a scan has found. Those that will be tried or checked anyway are left out.
    pub fn begin_scan_checks(&mut self, found: &[PartitionId]) -> Vec<Check> {
        let (ticket, mut partitions) = (self.checks.new_ticket(), Vec::new());
        for &partition in found {
            if self.deferred.contains(&partition) || self.is_only_blocked(partition) {
                continue;
            }
            match self.progress_of(partition) {
                Some(check @ Progress::Idle) => {
                    *check = Progress::Running(ticket);
                    partitions.push((partition, ticket));
                }
                Some(Progress::Running(_)) => self.doubt(partition),
                Some(Progress::Requested) | None => {}
            }
        }
        partitions
    }

    /// Applies the result of a check that has just ended. `None` requests it again. `fallback` names the scan if no event
    /// has asked for it.
    pub fn end_check(&mut self, (partition, ticket): Check, result: Option<Checked>, fallback: Option<&'static str>) {
        let Some(Entry::Waiting { hold, check, .. }) = self.entries.get(&partition).copied() else { return };
        let (is_current, now) = (check == Progress::Running(ticket), Instant::now());
        match result {
            // If the partition is no longer in doubt, a later read has seen it.
            Some(Checked::Due) if check != Progress::Idle => {
                let is_early = hold.until.is_none_or(|until| until > now + REPORT_GRACE);
                if let Some(source) =
                    fallback.filter(|_| is_current && is_early && !self.blocked.partitions.contains(partition))
                {
                    self.checks.unreported.insert(partition, (now, source));
                }
                self.enqueue(partition);
            }
            _ if !is_current => {}
            Some(Checked::Waits(wait)) => {
                let (until, more, eager) = (Some(now + wait.duration), wait.ends_with_message, wait.admits_new);
                self.hold(partition, Hold { until, more, eager, awaits_ack: wait.awaits_ack, lease: None }, false);
            }
            Some(Checked::Finished | Checked::CursorBehind) => self.remove(partition),
            Some(Checked::Due) | None => self.doubt(partition),
        }
    }

    /// Whether the first `count` checks of the group have ended, or never will.
    pub fn checks_ended(&self, count: usize) -> bool {
        self.checks.have_ended(count) || self.enrolment.is_none()
    }
}

/// Suspects, which are delivered alone. A suspect can be *blocked* by the lease on another one. Blocked partitions are
/// tried one at a time, so their number costs nothing: when a lease of the group ends, and when the previous one has turned
/// out to be free. They are also polled, because nothing reports an expiry or the end of a lease on another queue.
impl GroupState {
    fn note_tried(&mut self, partition: PartitionId, verdict: Readiness) {
        let was_blocked = self.blocked.listed.take_if(|listed| *listed == partition).is_some();
        if matches!(verdict, Readiness::Blocked(_)) {
            self.blocked.partitions.push(partition);
        } else if was_blocked {
            self.unblock_one();
        }
    }

    /// Offers the partition that has been blocked longest to pops again.
    fn unblock_one(&mut self) {
        while let Some(partition) = self.blocked.partitions.pop() {
            if let Some(Entry::Waiting { hold: Hold { lease: None, .. }, .. }) = self.entries.get(&partition) {
                self.blocked.listed = Some(partition);
                return self.enqueue(partition);
            }
        }
    }

    fn poll_blocked(&mut self, now: Instant) {
        let is_untried = self.blocked.listed.is_some_and(|listed| self.queue.contains(listed));
        if !is_untried && self.blocked.polled_at.is_none_or(|at| at + POLL_INTERVAL <= now) {
            self.blocked.polled_at = Some(now);
            self.unblock_one();
        }
    }

    /// Whether nothing but the end of another suspect's lease can make the partition deliverable.
    fn is_only_blocked(&self, partition: PartitionId) -> bool {
        self.blocked.partitions.contains(partition)
            && matches!(self.entries.get(&partition), Some(Entry::Waiting { hold: Hold { until: None, .. }, .. }))
    }
}

/// Sharing the group's partitions with other brokers (`watches.rs`).
impl GroupState {
    /// Returns the number of waiting pops that could take messages now.
    pub fn demand(&self) -> u16 {
        if self.is_gated { 0 } else { u16::try_from(self.pops.len_with_labels()).unwrap_or(u16::MAX) }
    }

    /// Whether a pop on this broker would immediately take a partition that becomes ready.
    pub fn has_free_pop(&self) -> bool {
        !self.is_gated && self.pops.has_free()
    }

    /// Whether the partition is leased, delayed or being tried, so that new messages would wake no pop.
    pub fn is_busy(&self, partition: PartitionId) -> bool {
        let entry = self.entries.get(&partition);
        matches!(entry, Some(Entry::Taken { .. } | Entry::Waiting { hold: Hold { eager: false, .. }, .. }))
    }

    /// Whether the partition waits for a delay, or for a lease that this broker has not granted.
    pub fn is_held_by_others(&self, partition: PartitionId) -> bool {
        let entry = self.entries.get(&partition);
        matches!(entry, Some(Entry::Waiting { hold: Hold { eager: false, lease: None, .. }, .. }))
    }

    pub fn note_arrival(&mut self, partition: PartitionId, is_assigned: bool) {
        let is_tracked = self.is_busy(partition) || self.queue.contains(partition);
        if let Some(watch) = self.watches.touch(partition) {
            watch.arrivals = watch.arrivals.saturating_add(1);
            watch.is_assigned = is_assigned || watch.is_assigned && is_tracked;
        }
    }

    /// Whether the partition is listed, and the other brokers rely on this one to serve it.
    pub fn is_assigned(&mut self, partition: PartitionId) -> bool {
        self.queue.contains(partition) && self.watches.get(partition).is_some_and(|watch| watch.is_assigned)
    }

    /// Records that a lease was completed. Returns true if whatever remains can be left to the broker that granted it.
    pub fn note_finished(&mut self, partition: PartitionId, ended: Option<LeaseMark>) -> bool {
        // The watch of a long lease on another broker has ended meanwhile.
        if self.is_held_by_others(partition) {
            self.watches.touch(partition);
        }
        let Some(watch) = self.watches.get(partition) else { return false };
        // The first arrival led to the lease. That broker may hear of a further one only after the ack. The first can also
        // be announced late, so an assigned partition is kept whatever the count says.
        let has_further = watch.arrivals > 1 || watch.is_assigned;
        (watch.arrivals, watch.is_touched) = (0, true);
        let is_foreign = watch.lease.is_none();
        if !is_foreign && watch.lease == ended {
            (watch.lease, watch.is_assigned) = (None, true);
            // The lease of a pop that named the partition has no entry here.
            if !self.is_held(partition) {
                self.enqueue(partition);
            }
        }
        is_foreign && !has_further && ended.is_some()
    }

    /// Returns true, once, if the other brokers rely on this one for a partition that is waiting for a pop.
    pub fn give_up_assignment(&mut self, partition: PartitionId) -> bool {
        self.queue.contains(partition)
            && self.watches.get(partition).is_some_and(|watch| std::mem::take(&mut watch.is_assigned))
    }

    /// Leaves a watched partition to another broker. Returns false, and changes nothing, if that is not possible.
    pub fn defer(&mut self, partition: PartitionId) -> bool {
        // A pop by label that does not wait would never visit the queue.
        let is_possible = !self.pops.is_polled_by_label() && !self.pops.is_gathering();
        let Some(watch) = self.watches.get(partition).filter(|_| is_possible) else { return false };
        let until = match self.entries.get(&partition) {
            Some(Entry::Taken { .. }) => return false,
            None if self.queue.contains(partition) && !self.queue.remove_near_front(partition) => return false,
            // Further events must not postpone the check.
            Some(Entry::Waiting { hold, is_deferred: true, .. }) => hold.until,
            Some(Entry::Waiting { .. }) | None => Some(end_of_deferral()),
        };
        (watch.is_touched, watch.is_assigned, watch.lease) = (true, false, None);
        self.checks.note_event(partition);
        if until.is_some() {
            self.hold(partition, Hold { until, ..Hold::UNKNOWN }, true);
        } else {
            self.doubt(partition);
        }
        true
    }

    /// Lists the deferred partitions for the calling pop, and wakes no other.
    pub fn recall_deferred(&mut self) {
        for partition in std::mem::take(&mut self.deferred) {
            self.remove(partition);
            self.queue.push(partition);
        }
    }
}

#[cfg(test)]
mod tests;
