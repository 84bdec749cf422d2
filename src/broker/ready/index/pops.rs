//! The long polls that wait in a consumer group.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use super::gathering::Gathering;
use super::waiter::{LeaseTerms, WaitList, Waiter};
use crate::ids::QueueId;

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

#[derive(Debug, Default)]
pub struct WaitingPops {
    pub list: WaitList,
    /// The waiting pops that a push has reserved in order to lease its messages to them, and when each was reserved.
    reserved: BTreeMap<u64, (Arc<Waiter>, Instant)>,
    /// The state shared by pops that wait for a fuller batch (`minPopWaitTime`). It is created on first use.
    pub gathering: Option<Arc<Gathering>>,
    /// The observers to notify for pops that read from several queues. Such pops filter queues by their `namespace` or
    /// `task` option. There is one observer per filter, so the list is short.
    listeners: Vec<(Weak<dyn Listener>, QueueId)>,
    /// Set when the broker stops tracking this group. A pop that starts waiting afterwards is woken immediately.
    is_closed: bool,
}

impl WaitingPops {
    /// The number of pops that wait for this queue alone.
    pub fn len(&self) -> usize {
        self.list.len() + self.reserved.len()
    }

    /// The number of waiting pops, including those that read from several queues.
    pub fn len_with_labels(&self) -> usize {
        let by_label = self.listeners.iter().filter_map(|(listener, queue)| Some(listener.upgrade()?.waiting(*queue)));
        self.len() + by_label.sum::<usize>()
    }

    /// Whether a pop is waiting that no push has reserved.
    pub fn has_free(&self) -> bool {
        self.len_with_labels() > self.reserved.len() || self.is_gathering()
    }

    /// Whether the group pops by label, and none of its pops is waiting.
    pub fn is_polled_by_label(&self) -> bool {
        self.listeners.iter().any(|(listener, _)| listener.strong_count() > 0) && self.len_with_labels() == 0
    }

    pub fn is_gathering(&self) -> bool {
        self.gathering.as_ref().is_some_and(|gathering| Arc::strong_count(gathering) > 1)
    }

    pub fn park(&mut self, waiter: &Arc<Waiter>) {
        self.list.add(waiter);
        if self.is_closed {
            self.list.wake_all();
        }
    }

    pub fn unpark(&mut self, waiter: &Waiter) {
        self.list.remove(waiter);
        self.end_reservation(waiter);
    }

    /// Reserves the longest-waiting pop for a push, if that pop has terms that are `usable`.
    pub fn reserve(&mut self, usable: impl FnOnce(&&LeaseTerms) -> bool) -> Option<(Arc<Waiter>, LeaseTerms)> {
        let first = self.list.first()?;
        let (terms, waiter) = (first.terms.as_ref().filter(usable)?.clone(), first.clone());
        self.list.remove(&waiter);
        self.reserved.insert(waiter.ticket, (waiter.clone(), Instant::now()));
        Some((waiter, terms))
    }

    /// Returns false if the pop was not reserved.
    pub fn end_reservation(&mut self, waiter: &Waiter) -> bool {
        self.reserved.remove(&waiter.ticket).is_some()
    }

    /// Wakes one pop for each of `ready` partitions. It does nothing while a pop is deliberately waiting for a fuller
    /// batch (`minPopWaitTime`).
    pub fn wake_for(&mut self, ready: usize) {
        if self.is_gathering() {
            return;
        }
        if ready > self.list.len() {
            let overdue = self.reserved.extract_if(.., |_, (_, since)| since.elapsed() > RESERVATION_MAX);
            overdue.for_each(|(_, (waiter, _))| self.list.add(&waiter));
        }
        self.list.wake(ready);
    }

    /// Adds a listener. It is notified immediately if the queue `is_ready`, or the group is no longer tracked.
    pub fn listen(&mut self, queue: QueueId, listener: Arc<dyn Listener>, is_ready: bool) {
        if self.is_closed {
            return listener.went_away(queue);
        }
        let weak = Arc::downgrade(&listener);
        self.listeners.retain(|(other, _)| other.strong_count() > 0 && !other.ptr_eq(&weak));
        self.listeners.push((weak, queue));
        if is_ready {
            listener.became_ready(queue);
        }
    }

    /// Reports new messages in a partition that is listed already.
    pub fn announce_more(&self) {
        self.gathering.iter().for_each(|gathering| gathering.arrived());
    }

    /// Reports a partition that has become ready.
    pub fn announce_ready(&mut self) {
        self.announce_more();
        self.list.wake(1);
        for (listener, queue) in &self.listeners {
            listener.upgrade().inspect(|listener| listener.became_ready(*queue));
        }
    }

    /// Wakes all current and future pops, including the reserved ones.
    pub fn close(&mut self) {
        self.is_closed = true;
        std::mem::take(&mut self.reserved).values().for_each(|(waiter, _)| self.list.add(waiter));
        self.list.wake_all();
        for (listener, queue) in std::mem::take(&mut self.listeners) {
            listener.upgrade().inspect(|listener| listener.went_away(queue));
        }
    }
}
