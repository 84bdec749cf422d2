//! Supports pops that select queues by their `namespace` or `task` option instead of by name. For one consumer group, a
//! [`Feed`] tracks the matching queues, which of them may have messages, and the waiting pops.
//!
//! Pops visit the queues that may have messages in round-robin order.
//!
//! **Lock order.** A [`ReadyGroup`] calls a [`Feed`] while it holds its own lock. A `Feed` must therefore never call a
//! `ReadyGroup` or the `ReadyIndex` while it holds the `Feed`'s lock.
//!
//! A partition is marked as ready and its queue is added to the feed under one lock, so a concurrent pop either finds
//! the queue or is woken.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

use super::ReadyGroup;
use super::group::Listener;
use super::waiter::Waiter;
use crate::broker::catalog::groups::Policy;
use crate::ids::QueueId;
use crate::store::catalog::labels::{LabelChange, Labels};

/// The queues with a given `namespace` or `task` option, and which of them may have messages for one consumer group.
#[derive(Debug)]
pub struct Feed {
    pub labels: Labels,
    /// The name of the consumer group.
    pub group: String,
    state: Mutex<State>,
    /// Held while a pop writes the group's subscription to the database, or registers the group on more queues.
    pub registration_lock: tokio::sync::Mutex<()>,
    /// The time of the last pop, in seconds since the broker's `Discovery` was created.
    pub used_seconds: AtomicU64,
}

#[derive(Debug, Default)]
struct State {
    registered: HashMap<QueueId, RegisteredQueue>,
    /// The matching queues on which the consumer group must still be registered.
    pending: BTreeSet<QueueId>,
    /// The registered queues that may have messages, keyed by their position in the round-robin order.
    ready: BTreeMap<i64, QueueId>,
    last_position: i64,
    conflating: usize,
    waiters: BTreeMap<u64, Arc<Waiter>>,
}

#[derive(Debug)]
struct RegisteredQueue {
    group: Arc<ReadyGroup>,
    conflating: bool,
    position: Option<i64>,
}

impl Feed {
    pub fn new(labels: Labels, group: String, queues: impl IntoIterator<Item = QueueId>) -> Feed {
        let state = State { pending: queues.into_iter().collect(), ..State::default() };
        Feed {
            labels,
            group,
            state: Mutex::new(state),
            registration_lock: tokio::sync::Mutex::default(),
            used_seconds: AtomicU64::default(),
        }
    }

    /// Handles a new queue, or a change of a queue's `namespace` or `task` option. The queue is added if it matches
    /// this feed's filter, and removed otherwise.
    pub fn labelled(&self, change: &LabelChange) {
        let (queue, mut state) = (change.queue, self.state.lock());
        if !self.labels.matches(change) {
            state.remove(queue);
        } else if !state.registered.contains_key(&queue) && state.pending.insert(queue) {
            state.wake_one();
        }
    }

    /// Returns up to `count` matching queues on which the consumer group must still be registered.
    pub fn pending(&self, count: usize) -> Vec<QueueId> {
        self.state.lock().pending.iter().take(count).copied().collect()
    }

    pub fn has_pending(&self) -> bool {
        !self.state.lock().pending.is_empty()
    }

    /// Records that the consumer group is registered on a queue, and starts listening for the queue's messages. Does
    /// nothing if the queue's `namespace` or `task` option no longer matches this feed's filter.
    pub fn add_registered(self: &Arc<Feed>, queue: QueueId, group: Arc<ReadyGroup>, conflating: bool) {
        {
            let mut state = self.state.lock();
            if !state.pending.remove(&queue) {
                return;
            }
            state.conflating += usize::from(conflating);
            state.registered.insert(queue, RegisteredQueue { group: group.clone(), conflating, position: None });
        }
        let listener: Arc<dyn Listener> = self.clone();
        group.listen(Arc::downgrade(&listener));
    }

    /// Removes a queue that no longer exists.
    pub fn remove(&self, queue: QueueId) {
        self.state.lock().remove(queue);
    }

    /// Returns the number of queues that may have messages.
    pub fn ready(&self) -> usize {
        self.state.lock().ready.len()
    }

    /// Returns the consumer group's state on the next queue that may have messages, and whether the group uses
    /// conflation there. The queue moves to the end of the round-robin order.
    pub fn next_ready(&self) -> Option<(Arc<ReadyGroup>, bool)> {
        let state = &mut *self.state.lock();
        let (_, queue) = state.ready.pop_first()?;
        let registered = state.registered.get_mut(&queue)?;
        state.last_position += 1;
        registered.position = Some(state.last_position);
        state.ready.insert(state.last_position, queue);
        Some((registered.group.clone(), registered.conflating))
    }

    /// Moves a queue that may have messages to the start of the round-robin order.
    pub fn put_first(&self, queue: QueueId) {
        let state = &mut *self.state.lock();
        let first = state.ready.keys().next().map_or(0, |position| position - 1);
        if let Some(position) = state.registered.get_mut(&queue).and_then(|registered| registered.position.as_mut()) {
            state.ready.remove(&std::mem::replace(position, first));
            state.ready.insert(first, queue);
        }
    }

    /// Records that a queue has no messages to deliver. The caller must hold the [`ReadyGroup`]'s lock, so that a
    /// concurrent push is not missed.
    pub fn unlist(&self, queue: QueueId) {
        let state = &mut *self.state.lock();
        if let Some(position) = state.registered.get_mut(&queue).and_then(|registered| registered.position.take()) {
            state.ready.remove(&position);
        }
    }

    /// Returns the conflation setting (deliver only the newest message) to report in a response. `declared` is the
    /// request's setting, and `subscribed` is the setting that newly created queues would get.
    pub fn policy(&self, declared: Option<bool>, subscribed: bool) -> Policy {
        let state = self.state.lock();
        let mut policy = Policy::default();
        if state.conflating > 0 {
            policy.add(declared, true);
        }
        if state.registered.len() > state.conflating {
            policy.add(declared, false);
        }
        if state.registered.is_empty() {
            policy.add(declared, subscribed);
        }
        policy
    }

    /// Adds a pop to the wait list. Wakes a pop immediately if a queue may have messages, or has not been checked yet.
    pub fn park(&self, waiter: &Arc<Waiter>) {
        let mut state = self.state.lock();
        state.waiters.insert(waiter.ticket(), waiter.clone());
        if !state.is_idle() {
            state.wake_one();
        }
    }

    /// Removes a pop from the wait list, whether or not it was woken.
    pub fn unpark(&self, waiter: &Waiter) {
        self.state.lock().waiters.remove(&waiter.ticket());
    }

    /// Wakes the next waiting pop if a queue may have messages, or has not been checked yet. This replaces a wake-up
    /// that was lost or that a cancelled pop did not use.
    pub fn pass_on(&self) {
        let mut state = self.state.lock();
        if !state.is_idle() {
            state.wake_one();
        }
    }

    /// Wakes the pop that has waited longest, if one waits.
    pub fn wake_one(&self) {
        self.state.lock().wake_one();
    }

    /// Records the time of the latest pop, so that this feed is not evicted as idle.
    pub fn used(&self, second: u64) {
        self.used_seconds.store(second, Ordering::Relaxed);
    }
}

impl Listener for Feed {
    fn waiting(&self, queue: QueueId) -> usize {
        let state = self.state.lock();
        if state.registered.contains_key(&queue) { state.waiters.len() } else { 0 }
    }

    fn became_ready(&self, queue: QueueId) {
        let state = &mut *self.state.lock();
        let Some(registered) = state.registered.get_mut(&queue) else { return };
        if registered.position.is_none() {
            state.last_position += 1;
            registered.position = Some(state.last_position);
            state.ready.insert(state.last_position, queue);
        }
        state.wake_one();
    }

    fn went_away(&self, queue: QueueId) {
        let mut state = self.state.lock();
        if state.remove(queue) {
            state.pending.insert(queue);
            state.wake_one();
        }
    }
}

impl State {
    /// Removes a queue, and returns whether it was present.
    fn remove(&mut self, queue: QueueId) -> bool {
        let Some(registered) = self.registered.remove(&queue) else { return self.pending.remove(&queue) };
        self.conflating -= usize::from(registered.conflating);
        if let Some(position) = registered.position {
            self.ready.remove(&position);
        }
        true
    }

    fn is_idle(&self) -> bool {
        self.ready.is_empty() && self.pending.is_empty()
    }

    fn wake_one(&mut self) {
        while let Some((_, waiter)) = self.waiters.pop_first() {
            if waiter.wake() {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::broker::ready::ReadyGroup;
    use crate::ids::{GroupId, PartitionId, TenantId};

    fn feed(queues: i32) -> Arc<Feed> {
        let labels = Labels { tenant: TenantId::DEFAULT, namespace: Some("ns".into()), task: None };
        Arc::new(Feed::new(labels, "g".into(), (0..queues).map(QueueId)))
    }

    fn registered(feed: &Arc<Feed>, queue: i32) -> Arc<ReadyGroup> {
        let group = Arc::new(ReadyGroup::new(QueueId(queue), GroupId(queue), 0));
        group.seeded.store(true, Ordering::Release);
        feed.add_registered(QueueId(queue), group.clone(), false);
        group
    }

    fn labelled(feed: &Feed, queue: i32, namespace: &str, task: &str) {
        let (queue, tenant) = (QueueId(queue), TenantId::DEFAULT);
        feed.labelled(&LabelChange { queue, tenant, namespace: namespace.into(), task: task.into() });
    }

    /// Imitates a pop by taking one partition from the next queue that has messages.
    fn visit(feed: &Feed) -> Option<i32> {
        let (group, _) = feed.next_ready()?;
        let taken = group.state().take(1);
        group.settle_listing(feed);
        (!taken.is_empty()).then_some(group.queue.0)
    }

    #[test]
    fn only_ready_queues_are_visited_in_round_robin_order() {
        let feed = feed(1_000);
        let groups: Vec<_> = (0..1_000).map(|queue| registered(&feed, queue)).collect();
        assert_eq!((feed.ready(), visit(&feed)), (0, None));
        for partition in 0..3 {
            groups[7].state().mark(PartitionId(partition));
        }
        groups[900].state().mark(PartitionId(9));
        assert_eq!(feed.ready(), 2);
        let visits: Vec<_> = std::iter::from_fn(|| visit(&feed)).collect();
        assert_eq!(visits, [7, 900, 7, 7]);
        assert_eq!(feed.ready(), 0);
    }

    #[test]
    fn partitions_that_are_ready_at_registration_are_offered() {
        let feed = feed(1);
        let group = Arc::new(ReadyGroup::new(QueueId(0), GroupId(0), 0));
        group.state().mark(PartitionId(1));
        feed.add_registered(QueueId(0), group, false);
        assert_eq!(visit(&feed), Some(0));
    }

    #[test]
    fn a_queue_stays_listed_until_its_first_scan_ends() {
        let feed = feed(1);
        let group = Arc::new(ReadyGroup::new(QueueId(0), GroupId(0), 0));
        feed.add_registered(QueueId(0), group.clone(), false);
        assert_eq!((visit(&feed), feed.ready()), (None, 1));
        group.seeded.store(true, Ordering::Release);
        assert_eq!((visit(&feed), feed.ready()), (None, 0));
    }

    #[test]
    fn labels_come_and_go() {
        let feed = feed(1);
        let group = registered(&feed, 0);
        assert!(!feed.has_pending());
        labelled(&feed, 0, "ns", "any");
        labelled(&feed, 5, "other", "");
        assert!(!feed.has_pending(), "met already, and not meant");
        labelled(&feed, 0, "other", "");
        group.state().mark(PartitionId(1));
        assert_eq!(feed.ready(), 0, "it does not carry the label any more");
        labelled(&feed, 0, "ns", "");
        assert_eq!(feed.pending(9), [QueueId(0)]);
        feed.add_registered(QueueId(0), group, false);
        assert_eq!(visit(&feed), Some(0));
    }

    #[test]
    fn a_dropped_group_is_registered_again() {
        let feed = feed(2);
        let group = registered(&feed, 0);
        group.state().mark(PartitionId(1));
        group.state().close();
        assert_eq!((feed.ready(), feed.pending(9)), (0, vec![QueueId(0), QueueId(1)]));
        feed.add_registered(QueueId(0), group, false);
        assert_eq!(feed.pending(9), [QueueId(0), QueueId(1)], "one that is closed is not kept");
    }

    #[test]
    fn a_parked_pop_is_woken_by_what_concerns_it_and_one_at_a_time() {
        let feed = feed(1);
        let group = registered(&feed, 0);
        let (first, second) = (Waiter::new(), Waiter::new());
        feed.park(&first);
        feed.park(&second);
        assert!(!first.was_woken());
        group.state().mark(PartitionId(1));
        assert!(first.was_woken() && !second.was_woken());
        feed.unpark(&first);
        feed.pass_on();
        assert!(second.was_woken(), "the wake-up that the first did not use is passed on");
        assert_eq!(visit(&feed), Some(0));
        let third = Waiter::new();
        feed.park(&third);
        assert!(!third.was_woken());
        labelled(&feed, 9, "ns", "");
        assert!(third.was_woken(), "a queue to meet");
    }
}
