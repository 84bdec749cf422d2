//! The partitions of one consumer group that may have something to deliver. Pure and in memory: a hint that decides
//! which claims are worth sending; PostgreSQL decides what they get.
//!
//! ```text
//! (absent) --mark--> Queued --take--> Taken --empty--> (absent)
//!                      ^                |  \--hold---> Waiting (leased, or held back until an instant)
//!                      |                |                 |
//!                      +---- requeue ---+<-- due, released +
//! ```
//! A mark that meets `Taken` or `Waiting` is remembered, so an "empty" verdict that a push overtook is never believed.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use foldhash::HashMap;

use super::gathering::Gathering;
use super::queue::ReadyQueue;
use super::waking::Waiter;
use super::width::Sight;
use crate::ids::{LeaseMark, PartitionId, QueueId};

/// A push that takes longer than this cannot keep its reserved pop from other ready partitions.
const RESERVATION_MAX: Duration = Duration::from_millis(100);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Entry {
    /// `released`: what the claim may find leased is not any more.
    Taken { marked: bool, released: bool },
    Waiting {
        until: Instant,
        marked: bool,
        eager: bool,
        /// Of this broker.
        lease: Option<LeaseMark>,
    },
}

/// What a claim learned about a partition that it took.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Readiness {
    /// Nothing to deliver.
    Empty,
    /// Still worth a claim.
    Again,
    /// Not before this instant. `more`: there is something then in any case. `eager`: new messages may end the wait.
    Hold {
        /// When to look again.
        until: Instant,
        /// Whether messages are known to wait.
        more: bool,
        /// Whether an append makes another look worthwhile at once.
        eager: bool,
        /// The lease that the claim got.
        lease: Option<LeaseMark>,
    },
}

/// How a lease ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Release {
    /// Everything that this lease held was finished: only what came since is left. Which one it was may not be known.
    Finished(Option<LeaseMark>),
    /// The span, or a part of it, is to be delivered again.
    Redeliver,
    /// The same, but not before this instant (`retryDelay`).
    RedeliverAt(Instant),
}

/// Who hears of a group, under its lock (`label_feed.rs`).
pub trait Listener: Send + Sync + std::fmt::Debug {
    /// A partition of this queue became ready.
    fn became_ready(&self, queue: QueueId);
    /// The group is forgotten.
    fn went_away(&self, queue: QueueId);
}

/// Entries, ready queue and parked pops of one group.
#[derive(Debug, Default)]
pub struct GroupState {
    /// The partitions that are `Taken` or `Waiting`.
    entries: HashMap<PartitionId, Entry>,
    /// The partitions that are `Queued`. None of them is in `entries`.
    queue: ReadyQueue,
    waiters: BTreeMap<u64, Arc<Waiter>>,
    /// Parked pops that a push has taken out of `waiters` for a hand-over, and when.
    reserved: BTreeMap<u64, (Arc<Waiter>, Instant)>,
    /// Once a pop has waited for a fuller batch.
    gathering: Option<Arc<Gathering>>,
    /// Few: the labels of one queue.
    listeners: Vec<(Weak<dyn Listener>, QueueId)>,
    /// The group is forgotten: whoever comes late must not park here.
    closed: bool,
}

/// A change of the deadlines that the index keeps for the group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Deadline {
    /// Wake the group for this partition at this instant.
    Set(Instant),
    /// No longer needed.
    Clear(Instant),
}

impl GroupState {
    /// Notes that a partition may have something. Wakes one parked pop if that is news.
    pub fn mark(&mut self, partition: PartitionId) -> Option<Deadline> {
        match self.entries.get_mut(&partition) {
            None if self.queue.contains(partition) => {
                self.gathering.iter().for_each(|gathering| gathering.arrived());
                None
            }
            None => {
                self.enqueue(partition);
                None
            }
            Some(Entry::Taken { marked, .. } | Entry::Waiting { marked, eager: false, .. }) => {
                *marked = true;
                None
            }
            Some(Entry::Waiting { until, eager: true, .. }) => {
                let until = *until;
                self.enqueue(partition);
                Some(Deadline::Clear(until))
            }
        }
    }

    /// Takes up to `count` ready partitions for a claim, longest waiting first.
    pub fn take(&mut self, count: usize) -> Vec<PartitionId> {
        let mut taken = Vec::new();
        while taken.len() < count {
            let Some(partition) = self.queue.pop() else { break };
            self.entries.insert(partition, Entry::Taken { marked: false, released: false });
            taken.push(partition);
        }
        taken
    }

    /// Puts a taken partition where the claim's verdict says.
    pub fn settle(&mut self, partition: PartitionId, verdict: Readiness) -> Option<Deadline> {
        let Some(Entry::Taken { marked, released }) = self.entries.get(&partition).copied() else { return None };
        match verdict {
            // The lease that the claim took or met may be the one that has ended since.
            Readiness::Hold { .. } if released => {
                self.enqueue(partition);
                None
            }
            Readiness::Empty if !marked => {
                self.entries.remove(&partition);
                None
            }
            Readiness::Hold { eager: true, .. } if marked => {
                self.enqueue(partition);
                None
            }
            Readiness::Empty | Readiness::Again => {
                self.enqueue(partition);
                None
            }
            Readiness::Hold { until, more, eager, lease } => {
                self.entries.insert(partition, Entry::Waiting { until, marked: marked || more, eager, lease });
                Some(Deadline::Set(until))
            }
        }
    }

    /// A lease of this group ended (by any road that this broker hears of).
    pub fn released(&mut self, partition: PartitionId, release: Release) -> [Option<Deadline>; 2] {
        let clear = match self.entries.get(&partition) {
            Some(Entry::Waiting { until, .. }) => Some(Deadline::Clear(*until)),
            _ => None,
        };
        match (self.entries.get_mut(&partition), release) {
            (None, _) if self.queue.contains(partition) => [None, None],
            (Some(Entry::Taken { marked, released }), _) => {
                (*marked, *released) = (true, true);
                [None, None]
            }
            (Some(Entry::Waiting { marked: false, lease: Some(held), .. }), Release::Finished(Some(ended))) => {
                if *held != ended {
                    // An earlier one: the word of another broker came when the partition had been leased again.
                    return [None, None];
                }
                self.entries.remove(&partition);
                [clear, None]
            }
            (None, Release::Finished(_)) => [None, None],
            (_, Release::RedeliverAt(until)) => {
                self.entries.insert(partition, Entry::Waiting { until, marked: true, eager: false, lease: None });
                [clear, Some(Deadline::Set(until))]
            }
            (_, Release::Finished(_) | Release::Redeliver) => {
                self.enqueue(partition);
                [clear, None]
            }
        }
    }

    /// A deadline passed: whatever was held may be deliverable now.
    pub fn due(&mut self, partition: PartitionId, now: Instant) {
        if matches!(self.entries.get(&partition), Some(Entry::Waiting { until, .. }) if *until <= now) {
            self.enqueue(partition);
        }
    }

    /// Looks at everything held again at once (options changed). Answers the deadlines that fall away.
    pub fn reconsider(&mut self) -> Vec<(PartitionId, Instant)> {
        let held: Vec<(PartitionId, Instant)> = self
            .entries
            .iter()
            .filter_map(|(p, e)| if let Entry::Waiting { until, .. } = e { Some((*p, *until)) } else { None })
            .collect();
        held.iter().for_each(|(partition, _)| self.enqueue(*partition));
        held
    }

    /// The deadlines of everything held.
    pub fn deadlines(&self) -> impl Iterator<Item = (PartitionId, Instant)> + '_ {
        self.entries
            .iter()
            .filter_map(|(p, e)| if let Entry::Waiting { until, .. } = e { Some((*p, *until)) } else { None })
    }

    /// Parks a pop; it is woken once, in turn.
    pub fn park(&mut self, waiter: &Arc<Waiter>) {
        self.waiters.insert(waiter.ticket(), waiter.clone());
        if self.closed {
            self.wake_all();
        }
        // Something became ready between the pop's last look and now.
        if self.has_ready() {
            self.wake_one();
        }
    }

    /// Removes a parked pop, woken or not.
    pub fn unpark(&mut self, waiter: &Waiter) {
        self.waiters.remove(&waiter.ticket());
        self.end_reservation(waiter);
    }

    /// Reserves the pop that has waited longest, if `usable` accepts it. Nothing may be ready, and the partition may not be listed.
    pub(super) fn reserve<T>(
        &mut self,
        partition: PartitionId,
        usable: impl FnOnce(&Waiter) -> Option<T>,
    ) -> Option<(Arc<Waiter>, T)> {
        if self.has_ready() || self.entries.contains_key(&partition) {
            return None;
        }
        let first = self.waiters.first_entry()?;
        let accepted = usable(first.get())?;
        let waiter = first.remove();
        self.reserved.insert(waiter.ticket(), (waiter.clone(), Instant::now()));
        Some((waiter, accepted))
    }

    /// Returns whether the pop was still reserved.
    pub(super) fn end_reservation(&mut self, waiter: &Waiter) -> bool {
        self.reserved.remove(&waiter.ticket()).is_some()
    }

    /// Makes a partition `Taken`, unless it is listed already. Returns whether it did.
    pub(super) fn take_unlisted(&mut self, partition: PartitionId) -> bool {
        let is_unlisted = !self.entries.contains_key(&partition) && !self.queue.contains(partition);
        if is_unlisted {
            self.entries.insert(partition, Entry::Taken { marked: false, released: false });
        }
        is_unlisted
    }

    /// Wakes the pop that has waited longest.
    pub fn wake_one(&mut self) {
        while let Some((_, waiter)) = self.waiters.pop_first() {
            if waiter.wake() {
                return;
            }
        }
    }

    /// The first `count` ready partitions, longest waiting first.
    pub fn first_ready(&self, count: usize) -> Vec<PartitionId> {
        self.queue.iter().take(count).collect()
    }

    /// What pops share while they wait for fuller batches.
    pub fn gathering(&mut self) -> Arc<Gathering> {
        self.gathering.get_or_insert_default().clone()
    }

    /// Wakes as many parked pops as there are ready partitions, unless a pop leaves them there to gather more.
    pub fn wake_for_ready(&mut self) {
        if self.gathering.as_ref().is_some_and(|gathering| Arc::strong_count(gathering) > 1) {
            return;
        }
        if self.queue.len() > self.waiters.len() {
            let overdue = self.reserved.extract_if(.., |_, (_, since)| since.elapsed() > RESERVATION_MAX);
            self.waiters.extend(overdue.map(|(ticket, (waiter, _))| (ticket, waiter)));
        }
        for _ in 0..self.queue.len().min(self.waiters.len()) {
            self.wake_one();
        }
    }

    /// The group is going away: every parked pop, and whoever parks later, is woken at once to look for its successor.
    pub fn close(&mut self) {
        self.closed = true;
        self.wake_all();
        for (listener, queue) in std::mem::take(&mut self.listeners) {
            if let Some(listener) = listener.upgrade() {
                listener.went_away(queue);
            }
        }
    }

    /// Adds a listener, and tells it at once if something is ready, or if it came too late.
    pub fn listen(&mut self, queue: QueueId, listener: Weak<dyn Listener>) {
        let Some(heard) = listener.upgrade() else { return };
        if self.closed {
            return heard.went_away(queue);
        }
        self.listeners.retain(|(other, _)| other.strong_count() > 0 && !other.ptr_eq(&listener));
        self.listeners.push((listener, queue));
        if self.has_ready() {
            heard.became_ready(queue);
        }
    }

    /// Wakes every parked pop.
    pub fn wake_all(&mut self) {
        let reserved = std::mem::take(&mut self.reserved).into_values().map(|(waiter, _)| waiter);
        for waiter in std::mem::take(&mut self.waiters).into_values().chain(reserved) {
            waiter.wake();
        }
    }

    /// Whether a claim would find a candidate.
    pub fn has_ready(&self) -> bool {
        !self.queue.is_empty()
    }

    /// How many are ready, and since when the first of them has been.
    pub fn sight(&self, now: Instant) -> Sight {
        Sight { ready: self.queue.len(), oldest: self.queue.longest_wait(now) }
    }

    /// Tracked partitions and parked pops.
    pub fn size(&self) -> (usize, usize) {
        (self.entries.len() + self.queue.len(), self.waiters.len() + self.reserved.len())
    }

    fn enqueue(&mut self, partition: PartitionId) {
        self.entries.remove(&partition);
        if self.queue.push(partition) {
            self.gathering.iter().for_each(|gathering| gathering.arrived());
            self.wake_one();
            for (listener, queue) in &self.listeners {
                if let Some(listener) = listener.upgrade() {
                    listener.became_ready(*queue);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests;
