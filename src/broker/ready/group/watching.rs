//! Which broker serves each of a group's active partitions, while other brokers are running (`ready/assignment.rs`).
//!
//! A watched partition can be *deferred*: left out of the list, because another broker is expected to serve it. It then
//! waits about half a second for a check, which finds its messages if that broker has not.

use std::sync::LazyLock;
use std::time::{Duration, Instant};

use super::{Entry, GroupState, Hold};
use crate::ids::{LeaseMark, PartitionId};

/// Further partitions of the group are listed on every broker.
const WATCHED_MAX: usize = 2048;
/// A deferred partition is not checked for this long, so that the assigned broker can lease it first.
const HEAD_START: Duration = Duration::from_millis(100);
/// The checks of all deferred partitions are due at multiples of this time, so that they share a statement.
const DEFERRAL_MILLIS: u128 = 500;

#[derive(Debug, Default)]
pub(super) struct Watch {
    /// Whether something has happened since the last tick.
    is_touched: bool,
    /// Whether the other brokers expect this one to serve the partition.
    is_assigned: bool,
    /// The latest lease that this broker has granted.
    lease: Option<LeaseMark>,
    /// How often messages were announced since a lease last ended.
    arrivals: u8,
}

fn end_of_deferral() -> Instant {
    static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);
    let millis = (ORIGIN.elapsed() + HEAD_START).as_millis().next_multiple_of(DEFERRAL_MILLIS);
    *ORIGIN + Duration::from_millis(millis as u64)
}

impl GroupState {
    fn watch(&mut self, partition: PartitionId) -> Option<&mut Watch> {
        if self.watched.len() >= WATCHED_MAX && !self.watched.contains_key(&partition) {
            return None;
        }
        let watch = self.watched.entry(partition).or_default();
        watch.is_touched = true;
        Some(watch)
    }

    /// Forgets the partitions without a recent event, unless this broker has leased them or is about to.
    pub(super) fn end_idle_watches(&mut self) {
        self.watched.retain(|partition, watch| {
            std::mem::take(&mut watch.is_touched)
                || watch.lease.is_some() && self.entries.contains_key(partition)
                || watch.is_assigned && self.queue.contains(*partition)
        });
    }

    /// Returns the number of waiting pops that could take messages now.
    pub fn demand(&self) -> u16 {
        if self.is_gated { 0 } else { u16::try_from(self.waiting()).unwrap_or(u16::MAX) }
    }

    /// Whether a pop on this broker would immediately take a partition that becomes ready.
    pub fn has_free_pop(&self) -> bool {
        !self.is_gated && (self.waiting() > self.reserved.len() || self.is_gathering())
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

    /// Whether this broker has leased the partition of an ordered queue, and knows of no message behind that lease.
    pub fn is_leased_to_its_end(&self, partition: PartitionId) -> bool {
        let entry = self.entries.get(&partition);
        matches!(entry, Some(Entry::Waiting { hold: Hold { more: false, lease: Some(_), .. }, .. }))
    }

    pub fn has_granted(&self, partition: PartitionId, lease: LeaseMark) -> bool {
        self.watched.get(&partition).is_some_and(|watch| watch.lease == Some(lease))
    }

    pub fn note_arrival(&mut self, partition: PartitionId, is_assigned: bool) {
        let is_tracked = self.is_busy(partition) || self.queue.contains(partition);
        if let Some(watch) = self.watch(partition) {
            watch.arrivals = watch.arrivals.saturating_add(1);
            watch.is_assigned = is_assigned || watch.is_assigned && is_tracked;
        }
    }

    /// Records that a lease has ended, and that its messages or others may be delivered next.
    pub fn note_returned(&mut self, partition: PartitionId, is_assigned: bool) {
        if let Some(watch) = self.watch(partition) {
            (watch.arrivals, watch.is_assigned, watch.lease) = (1, is_assigned, None);
        }
    }

    /// Whether the partition is listed, and the other brokers rely on this one to serve it.
    pub fn is_assigned(&self, partition: PartitionId) -> bool {
        self.queue.contains(partition) && self.watched.get(&partition).is_some_and(|watch| watch.is_assigned)
    }

    /// Records that a pop has found the partition held, or has taken `lease`.
    pub fn note_hold(&mut self, partition: PartitionId, lease: Option<LeaseMark>) {
        if let Some(watch) = self.watch(partition) {
            watch.lease = lease.or(watch.lease);
            watch.is_assigned |= lease.is_some();
        }
    }

    /// Records that a lease was completed. Returns true if whatever remains can be left to the broker that granted it.
    pub fn note_finished(&mut self, partition: PartitionId, ended: Option<LeaseMark>) -> bool {
        // The watch of a long lease on another broker has ended meanwhile.
        if self.is_held_by_others(partition) {
            self.watch(partition);
        }
        let Some(watch) = self.watched.get_mut(&partition) else { return false };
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
            && self.watched.get_mut(&partition).is_some_and(|watch| std::mem::take(&mut watch.is_assigned))
    }

    /// Leaves a watched partition to another broker. Returns false, and changes nothing, if that is not possible.
    pub fn defer(&mut self, partition: PartitionId) -> bool {
        // A pop by label that does not wait would never visit the queue.
        let is_polled = self.listeners.iter().any(|(listener, _)| listener.strong_count() > 0) && self.waiting() == 0;
        let is_possible = !is_polled && !self.is_gathering();
        let Some(watch) = self.watched.get_mut(&partition).filter(|_| is_possible) else { return false };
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
mod tests {
    use super::*;
    use crate::store::unordered::checks::Checked;

    const P: PartitionId = PartitionId(7);

    fn deferred() -> GroupState {
        let mut group = GroupState::default();
        group.note_arrival(P, false);
        group.mark(P);
        assert!(group.defer(P) && !group.has_ready());
        group
    }

    fn end_deferral(group: &mut GroupState) {
        group.pass_deadlines(Instant::now() + Duration::from_secs(1));
    }

    #[test]
    fn a_deferred_partition_is_listed_only_if_a_check_finds_it_due() {
        for (checked, expected) in [(Checked::Finished, (0, false)), (Checked::Due, (1, true))] {
            let mut group = deferred();
            assert_eq!(group.begin_turn(9), []);
            end_deferral(&mut group);
            let check = group.begin_turn(9)[0];
            group.end_check(check, Some(checked), None);
            assert_eq!(((group.size().0, group.has_ready()), group.deferred.len()), (expected, 0), "{checked:?}");
        }
    }

    #[test]
    fn a_check_does_not_discard_messages_that_are_deferred_while_it_runs() {
        let mut group = deferred();
        end_deferral(&mut group);
        let check = group.begin_turn(9)[0];
        assert!(group.defer(P));
        group.end_check(check, Some(Checked::Finished), None);
        group.recall_deferred();
        assert_eq!(group.take(1), [P]);
    }

    #[test]
    fn a_watch_ends_after_a_quiet_tick() {
        let mut group = deferred();
        for watched in [1, 0] {
            group.end_idle_watches();
            assert_eq!((group.watched.len(), group.deferred.len()), (watched, 1));
        }
    }

    #[test]
    fn an_assigned_partition_is_not_left_to_a_broker_whose_lease_was_never_announced() {
        for is_assigned in [false, true] {
            let mut group = GroupState::default();
            group.note_arrival(P, is_assigned);
            assert_eq!(group.note_finished(P, Some(LeaseMark(3))), !is_assigned);
        }
    }

    #[test]
    fn a_partition_that_cannot_be_watched_is_not_deferred() {
        let mut group = GroupState::default();
        (0..WATCHED_MAX as i64).for_each(|id| group.note_arrival(PartitionId(100 + id), false));
        group.note_arrival(P, false);
        assert!(!group.defer(P));
    }
}
