//! Supports pops that select queues by their `namespace` or `task` option instead of by name. For one consumer group, a
//! [`Feed`] tracks the matching queues, which of them may have messages, and the waiting pops.
//!
//! Pops visit the queues that may have messages by priority, and otherwise in round-robin order (`label_order.rs`).
//!
//! **Lock order.** A [`ReadyGroup`] calls a [`Feed`] while it holds its own lock. A `Feed` must therefore never call a
//! `ReadyGroup` while it holds the `Feed`'s lock.
//!
//! A partition is marked as ready and its queue is added to the feed under one lock, so a concurrent pop either finds
//! the queue or is woken.

use std::cmp::Reverse;
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

use super::label_order::{LabelOrder, Position, Rank, Sweep};
use crate::broker::catalog::filter::GroupFilter;
use crate::broker::catalog::groups::Policy;
use crate::broker::ready::index::ReadyGroup;
use crate::broker::ready::index::pops::Listener;
use crate::broker::ready::index::waiter::{WaitList, Waiter};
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
    pending: BTreeSet<(Rank, QueueId)>,
    /// The priorities of the matching queues, except those that are 0.
    priorities: HashMap<QueueId, i32>,
    /// The registered queues that may have messages.
    ready: LabelOrder,
    conflating: usize,
    waiters: WaitList,
}

#[derive(Debug)]
struct RegisteredQueue {
    group: Arc<ReadyGroup>,
    conflating: bool,
    filter: Option<Arc<GroupFilter>>,
}

/// A queue that a pop tries.
#[derive(Debug)]
pub struct Visit {
    pub group: Arc<ReadyGroup>,
    /// Whether the consumer group uses conflation on this queue.
    pub conflating: bool,
    pub filter: Option<Arc<GroupFilter>>,
    position: Position,
}

impl Feed {
    /// `queues` has each matching queue with its priority.
    pub fn new(labels: Labels, group: String, queues: &[(QueueId, i32)]) -> Feed {
        let state = State {
            pending: queues.iter().map(|(queue, priority)| (Reverse(*priority), *queue)).collect(),
            priorities: queues.iter().copied().filter(|(_, priority)| *priority != 0).collect(),
            ..State::default()
        };
        Feed {
            labels,
            group,
            state: Mutex::new(state),
            registration_lock: tokio::sync::Mutex::default(),
            used_seconds: AtomicU64::default(),
        }
    }

    /// Handles a new queue, or a change of a queue's `namespace`, `task` or `priority` option. The queue is added if it
    /// matches this feed's filter, and removed otherwise.
    pub fn labelled(&self, change: &LabelChange) {
        let (queue, mut state) = (change.queue, self.state.lock());
        if !self.labels.matches(change) {
            return state.forget(queue);
        }
        let was_pending = state.remove_pending(queue);
        match change.priority {
            0 => state.priorities.remove(&queue),
            priority => state.priorities.insert(queue, priority),
        };
        let rank = state.rank(queue);
        if state.registered.contains_key(&queue) {
            return state.ready.set_rank(queue, rank);
        }
        state.pending.insert((rank, queue));
        if !was_pending {
            state.waiters.wake(1);
        }
    }

    /// Returns up to `count` matching queues on which the consumer group must still be registered, highest priority first.
    pub fn pending(&self, count: usize) -> Vec<QueueId> {
        self.state.lock().pending.iter().take(count).map(|(_, queue)| *queue).collect()
    }

    pub fn has_pending(&self) -> bool {
        !self.state.lock().pending.is_empty()
    }

    /// Records that the consumer group is registered on a queue, and starts listening for the queue's messages. Does
    /// nothing if the queue's `namespace` or `task` option no longer matches this feed's filter.
    pub fn add_registered(
        self: &Arc<Feed>,
        queue: QueueId,
        group: Arc<ReadyGroup>,
        conflating: bool,
        filter: Option<Arc<GroupFilter>>,
    ) {
        {
            let mut state = self.state.lock();
            if !state.remove_pending(queue) {
                return;
            }
            state.conflating += usize::from(conflating);
            state.registered.insert(queue, RegisteredQueue { group: group.clone(), conflating, filter });
        }
        // A queue stays listed until its first scan has ended.
        let mut state = group.state();
        let is_ready = state.has_ready() || !group.is_scanned();
        state.pops.listen(queue, self.clone(), is_ready);
    }

    /// Removes a queue that no longer exists.
    pub fn remove(&self, queue: QueueId) {
        self.state.lock().forget(queue);
    }

    /// Returns the number of queues that may have messages.
    pub fn ready(&self) -> usize {
        self.state.lock().ready.len()
    }

    pub fn has_priorities(&self) -> bool {
        !self.state.lock().priorities.is_empty()
    }

    /// Returns the next queue that the pop should try. The queue moves to the end of the round-robin order.
    pub fn visit_next(&self, sweep: &mut Sweep) -> Option<Visit> {
        let mut state = self.state.lock();
        let (queue, position) = state.ready.visit_next(sweep)?;
        let registered = state.registered.get(&queue)?;
        Some(Visit {
            group: registered.group.clone(),
            conflating: registered.conflating,
            filter: registered.filter.clone(),
            position,
        })
    }

    /// Records that the pop has got messages from the queue that it visited last.
    pub fn note_served(&self, sweep: &mut Sweep) {
        self.state.lock().ready.note_served(sweep);
    }

    /// Lets a visited queue keep its turn.
    pub fn put_back(&self, visit: &Visit) {
        self.state.lock().ready.put_back(visit.group.queue, visit.position);
    }

    /// Stops offering a visited queue to pops if the group has no messages left in it.
    pub fn settle(&self, group: &ReadyGroup) {
        // Read `is_scanned` before locking the state. Otherwise the initial scan could add more partitions and finish
        // between the two reads, and the queue would be removed although it has messages.
        let is_scanned = group.is_scanned();
        // The group stays locked, so that a concurrent push is not missed.
        let state = group.state();
        if is_scanned && !state.has_ready() {
            self.state.lock().ready.unlist(group.queue);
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
        self.state.lock().waiters.add(waiter);
        self.pass_on();
    }

    /// Removes a pop from the wait list, whether or not it was woken.
    pub fn unpark(&self, waiter: &Waiter) {
        self.state.lock().waiters.remove(waiter);
    }

    /// Wakes the next waiting pop if a queue may have messages, or has not been checked yet. This replaces a wake-up
    /// that was lost or that a cancelled pop did not use.
    pub fn pass_on(&self) {
        let mut state = self.state.lock();
        if state.ready.len() > 0 || !state.pending.is_empty() {
            state.waiters.wake(1);
        }
    }

    /// Whether the pops of this feed read through this state.
    pub fn includes(&self, group: &Arc<ReadyGroup>) -> bool {
        self.state.lock().registered.get(&group.queue).is_some_and(|registered| Arc::ptr_eq(&registered.group, group))
    }

    /// Wakes the pop that has waited longest, if one waits.
    pub fn wake_one(&self) {
        self.state.lock().waiters.wake(1);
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
        let mut state = self.state.lock();
        if state.registered.contains_key(&queue) {
            let rank = state.rank(queue);
            state.ready.list(queue, rank);
            state.waiters.wake(1);
        }
    }

    fn went_away(&self, queue: QueueId) {
        let mut state = self.state.lock();
        if state.remove(queue) {
            let rank = state.rank(queue);
            state.pending.insert((rank, queue));
            state.waiters.wake(1);
        }
    }
}

impl State {
    fn rank(&self, queue: QueueId) -> Rank {
        Reverse(self.priorities.get(&queue).copied().unwrap_or(0))
    }

    fn remove_pending(&mut self, queue: QueueId) -> bool {
        self.pending.remove(&(self.rank(queue), queue))
    }

    /// Removes a queue but keeps its priority, and returns whether it was present.
    fn remove(&mut self, queue: QueueId) -> bool {
        let Some(registered) = self.registered.remove(&queue) else { return self.remove_pending(queue) };
        self.conflating -= usize::from(registered.conflating);
        self.ready.unlist(queue);
        true
    }

    fn forget(&mut self, queue: QueueId) {
        self.remove(queue);
        self.priorities.remove(&queue);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::{GroupId, PartitionId, TenantId};

    fn feed(queues: i32) -> Arc<Feed> {
        let labels = Labels { tenant: TenantId::DEFAULT, namespace: Some("ns".into()), task: None };
        Arc::new(Feed::new(labels, "g".into(), &(0..queues).map(|queue| (QueueId(queue), 0)).collect::<Vec<_>>()))
    }

    fn registered(feed: &Arc<Feed>, queue: i32) -> Arc<ReadyGroup> {
        let group = ReadyGroup::new(QueueId(queue), GroupId(queue), None, None);
        group.set_scanned();
        feed.add_registered(QueueId(queue), group.clone(), false, None);
        group
    }

    fn labelled(feed: &Feed, queue: i32, namespace: &str, task: &str) {
        let (queue, tenant) = (QueueId(queue), TenantId::DEFAULT);
        feed.labelled(&LabelChange { queue, tenant, namespace: namespace.into(), task: task.into(), priority: 0 });
    }

    /// Imitates a pop by taking one partition from the next queue that has messages.
    fn visit(feed: &Feed) -> Option<i32> {
        let group = feed.visit_next(&mut Sweep::default())?.group;
        let taken = group.state().take(1);
        feed.settle(&group);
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
        let group = ReadyGroup::new(QueueId(0), GroupId(0), None, None);
        group.state().mark(PartitionId(1));
        feed.add_registered(QueueId(0), group, false, None);
        assert_eq!(visit(&feed), Some(0));
    }

    #[test]
    fn a_queue_stays_listed_until_its_first_scan_ends() {
        let feed = feed(1);
        let group = ReadyGroup::new(QueueId(0), GroupId(0), None, None);
        feed.add_registered(QueueId(0), group.clone(), false, None);
        assert_eq!((visit(&feed), feed.ready()), (None, 1));
        group.set_scanned();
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
        feed.add_registered(QueueId(0), group, false, None);
        assert_eq!(visit(&feed), Some(0));
    }

    #[test]
    fn urgent_queues_are_registered_first_and_keep_their_priority() {
        let feed = feed(3);
        let (namespace, task) = ("ns".into(), String::new());
        feed.labelled(&LabelChange { queue: QueueId(2), tenant: TenantId::DEFAULT, namespace, task, priority: 5 });
        assert_eq!(feed.pending(9), [2, 0, 1].map(QueueId));
        registered(&feed, 2).state().close();
        assert_eq!(feed.pending(9), [2, 0, 1].map(QueueId));
        feed.remove(QueueId(2));
        assert_eq!((feed.pending(9), feed.has_priorities()), (vec![QueueId(0), QueueId(1)], false));
    }

    #[test]
    fn a_dropped_group_is_registered_again() {
        let feed = feed(2);
        let group = registered(&feed, 0);
        group.state().mark(PartitionId(1));
        group.state().close();
        assert_eq!((feed.ready(), feed.pending(9)), (0, vec![QueueId(0), QueueId(1)]));
        feed.add_registered(QueueId(0), group, false, None);
        assert_eq!(feed.pending(9), [QueueId(0), QueueId(1)], "one that is closed is not kept");
    }

    #[test]
    fn a_parked_pop_is_woken_by_what_concerns_it_and_one_at_a_time() {
        let feed = feed(1);
        let group = registered(&feed, 0);
        let (first, second) = (Waiter::new(None), Waiter::new(None));
        feed.park(&first);
        feed.park(&second);
        assert!(!first.was_woken());
        group.state().mark(PartitionId(1));
        assert!(first.was_woken() && !second.was_woken());
        feed.unpark(&first);
        feed.pass_on();
        assert!(second.was_woken(), "the wake-up that the first did not use is passed on");
        assert_eq!(visit(&feed), Some(0));
        let third = Waiter::new(None);
        feed.park(&third);
        assert!(!third.was_woken());
        labelled(&feed, 9, "ns", "");
        assert!(third.was_woken(), "a queue to meet");
    }
}
