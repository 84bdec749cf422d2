//! The long polls that wait in a consumer group.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use super::GroupState;
use crate::broker::ready::gathering::Gathering;
use crate::broker::ready::waiter::Waiter;
use crate::ids::{PartitionId, QueueId};

/// A push can reserve a waiting pop, in order to lease the pushed messages directly to it. After this time the
/// reservation lapses, and messages in other partitions may wake the pop.
const RESERVATION_MAX: Duration = Duration::from_millis(100);

/// An observer that is notified when a queue may have messages for one consumer group. Its methods are called while
/// that group's lock is held.
pub trait Listener: Send + Sync + std::fmt::Debug {
    /// Called when a partition of this queue may have messages to deliver.
    fn became_ready(&self, queue: QueueId);
    /// Called when the broker stops tracking the consumer group on this queue.
    fn went_away(&self, queue: QueueId);
    /// The number of pops that wait for this queue through the observer.
    fn waiting(&self, queue: QueueId) -> usize;
}

impl GroupState {
    /// Adds a pop to the wait list. Pops are woken in arrival order, and each only once.
    pub fn park(&mut self, waiter: &Arc<Waiter>) {
        self.waiters.insert(waiter.ticket(), waiter.clone());
        if self.closed {
            self.wake_all();
        }
        // Messages may have arrived since the pop last checked.
        if self.has_ready() {
            self.wake_one();
        }
    }

    /// Removes a pop from the wait list, whether or not it was woken.
    pub fn unpark(&mut self, waiter: &Waiter) {
        self.waiters.remove(&waiter.ticket());
        self.end_reservation(waiter);
    }

    /// Whether a push may lease `partition` to a waiting pop. It may not overtake partitions that already have messages
    /// to pop, or take one that is leased, delayed or being tried by another pop.
    pub(in crate::broker::ready) fn may_hand_over(&self, partition: PartitionId) -> bool {
        !self.has_ready() && !self.is_held(partition)
    }

    /// Reserves the longest-waiting pop, so that a push can lease `partition` directly to it. Returns `None` if the push
    /// may not, or if `usable` rejects that pop.
    pub(in crate::broker::ready) fn reserve<T>(
        &mut self,
        partition: PartitionId,
        usable: impl FnOnce(&Waiter) -> Option<T>,
    ) -> Option<(Arc<Waiter>, T)> {
        if !self.may_hand_over(partition) {
            return None;
        }
        let first = self.waiters.first_entry()?;
        let accepted = usable(first.get())?;
        let waiter = first.remove();
        self.reserved.insert(waiter.ticket(), (waiter.clone(), Instant::now()));
        Some((waiter, accepted))
    }

    /// Cancels the reservation that [`Self::reserve`] placed on a waiting pop. Returns false if the pop was not
    /// reserved.
    pub(in crate::broker::ready) fn end_reservation(&mut self, waiter: &Waiter) -> bool {
        self.reserved.remove(&waiter.ticket()).is_some()
    }

    /// Wakes the pop that has waited longest.
    pub fn wake_one(&mut self) {
        while let Some((_, waiter)) = self.waiters.pop_first() {
            if waiter.wake() {
                return;
            }
        }
    }

    /// Returns the state that the group's pops share while they wait for `minPopWaitTime`.
    pub fn gathering(&mut self) -> Arc<Gathering> {
        self.gathering.get_or_insert_default().clone()
    }

    /// Wakes one waiting pop per partition that may have messages. It does nothing while a pop is deliberately waiting
    /// for a fuller batch (`minPopWaitTime`).
    pub fn wake_for_ready(&mut self) {
        if self.is_gated || self.is_gathering() {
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

    /// Adds a listener. It is notified immediately if a partition may have messages, or the group is no longer tracked.
    pub fn listen(&mut self, queue: QueueId, listener: Weak<dyn Listener>) {
        let Some(strong) = listener.upgrade() else { return };
        if self.closed {
            return strong.went_away(queue);
        }
        self.listeners.retain(|(other, _)| other.strong_count() > 0 && !other.ptr_eq(&listener));
        self.listeners.push((listener, queue));
        if self.has_ready() {
            strong.became_ready(queue);
        }
    }

    /// Wakes every waiting pop, including the pops that a push has reserved with [`Self::reserve`].
    pub fn wake_all(&mut self) {
        let reserved = std::mem::take(&mut self.reserved).into_values().map(|(waiter, _)| waiter);
        for waiter in std::mem::take(&mut self.waiters).into_values().chain(reserved) {
            waiter.wake();
        }
    }

    /// Returns the number of waiting pops, including those that read from several queues.
    pub(in crate::broker::ready) fn waiting(&self) -> usize {
        let by_label = self.listeners.iter().filter_map(|(listener, queue)| Some(listener.upgrade()?.waiting(*queue)));
        self.size().1 + by_label.sum::<usize>()
    }

    pub(super) fn is_gathering(&self) -> bool {
        self.gathering.as_ref().is_some_and(|gathering| Arc::strong_count(gathering) > 1)
    }

    pub(super) fn announce_ready(&mut self) {
        self.gathering.iter().for_each(|gathering| gathering.arrived());
        self.wake_one();
        for (listener, queue) in &self.listeners {
            if let Some(listener) = listener.upgrade() {
                listener.became_ready(*queue);
            }
        }
    }
}
