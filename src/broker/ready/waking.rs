//! The side of the ready index that parked pops see: in which lists they stand and who wakes them.
//!
//! Every event wakes those whom it concerns. Whoever was woken and never got to look passes that on when it goes
//! (`parking.rs`). Under both lies [`ReadyIndex::wake_beside_ready`].

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use dashmap::DashMap;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::gathering::Gathering;
use super::hand_over::LeaseTerms;
use crate::broker::ready::{ReadyGroup, ReadyIndex};
use crate::ids::{PartitionId, QueueId, QueueName};
use crate::store::pop::claims::Claimed;

static TICKETS: AtomicU64 = AtomicU64::new(0);

/// One parked pop: no connection, no transaction, no lock; some hundred bytes.
/// It may stand in several lists; the first to wake it wins.
#[derive(Debug)]
pub struct Waiter {
    ticket: u64,
    woken: AtomicBool,
    notify: Notify,
    terms: Option<LeaseTerms>,
    /// The lease that a push has handed over.
    lease: Mutex<Option<Box<Claimed>>>,
}

impl Waiter {
    /// A waiter that stands behind all earlier ones.
    pub fn new() -> Arc<Waiter> {
        Waiter::accepting(None)
    }

    /// The same for a pop that accepts such a lease from a push.
    pub fn accepting(terms: Option<LeaseTerms>) -> Arc<Waiter> {
        Arc::new(Waiter {
            ticket: TICKETS.fetch_add(1, Ordering::Relaxed),
            woken: AtomicBool::new(false),
            notify: Notify::new(),
            terms,
            lease: Mutex::default(),
        })
    }

    pub(super) fn terms(&self) -> Option<&LeaseTerms> {
        self.terms.as_ref()
    }

    pub(super) fn give(&self, lease: Claimed) {
        *self.lease.lock() = Some(Box::new(lease));
    }

    pub(super) fn take_lease(&self) -> Option<(LeaseTerms, Claimed)> {
        let lease = self.lease.lock().take()?;
        Some((self.terms.clone()?, *lease))
    }

    /// Its place in every list.
    pub fn ticket(&self) -> u64 {
        self.ticket
    }

    /// Wakes it; `false` if somebody already did.
    pub fn wake(&self) -> bool {
        let first = !self.woken.swap(true, Ordering::AcqRel);
        if first {
            self.notify.notify_one();
        }
        first
    }

    /// Whether it was woken.
    pub fn was_woken(&self) -> bool {
        self.woken.load(Ordering::Acquire)
    }

    /// Resolves once it has been woken. May be asked again.
    pub async fn woken(&self) {
        if !self.was_woken() {
            self.notify.notified().await;
        }
    }
}

/// Waiters by what they wait for; a key exists only while somebody waits.
#[derive(Debug, Default)]
pub struct WaitLists {
    lists: DashMap<WakeKey, BTreeMap<u64, Arc<Waiter>>>,
}

impl WaitLists {
    /// Whether nobody waits for anything: the common case, checked before a key is built.
    pub fn is_empty(&self) -> bool {
        self.lists.is_empty()
    }

    /// Whether somebody waits for `key`.
    pub fn has(&self, key: &WakeKey) -> bool {
        self.lists.contains_key(key)
    }

    /// Adds a waiter.
    pub fn park(&self, key: WakeKey, waiter: &Arc<Waiter>) {
        self.lists.entry(key).or_default().insert(waiter.ticket(), waiter.clone());
    }

    /// Removes a waiter, woken or not.
    pub fn unpark(&self, key: &WakeKey, waiter: &Waiter) {
        if let Some(mut list) = self.lists.get_mut(key) {
            list.remove(&waiter.ticket());
        }
        self.lists.remove_if(key, |_, list| list.is_empty());
    }

    /// Wakes everybody who waits for `key`.
    pub fn wake_all(&self, key: &WakeKey) {
        if let Some((_, list)) = self.lists.remove(key) {
            list.into_values().for_each(|waiter| {
                waiter.wake();
            });
        }
    }

    /// Wakes everybody.
    pub fn wake_everybody(&self) {
        self.wake_where(|_| true);
    }

    /// Wakes everybody who waits for something that is meant.
    pub fn wake_where(&self, is_meant: impl Fn(&WakeKey) -> bool) {
        self.lists.retain(|key, list| {
            let stays = !is_meant(key);
            if !stays {
                list.values().for_each(|waiter| {
                    waiter.wake();
                });
            }
            stays
        });
    }
}

/// What a pop without a known group waits for.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum WakeKey {
    /// Anything in a queue of this name, which does not exist yet.
    Queue(QueueName),
    /// Anything in a partition of this name, which does not exist yet.
    Partition(QueueId, String),
    /// Anything that happens to this partition.
    Known(PartitionId),
    /// What happens to this queue as a whole: its deletion, new options.
    Whole(QueueId),
}

impl ReadyIndex {
    /// Wakes as many parked pops of each group as it has ready partitions: a wake-up that was lost (its pop failed, or a flaw in
    /// this index) costs a moment, not the rest of the wait. Costs as much as there are groups that are popped here.
    pub(super) fn wake_beside_ready(&self) {
        self.inner.groups.each(|group| group.state().wake_for_ready());
    }

    /// Wakes the pops that wait by name for something in this partition.
    pub fn wake_waiting(&self, queue: QueueId, partition: PartitionId) {
        let keyed = &self.inner.keyed;
        if keyed.is_empty() {
            return;
        }
        keyed.wake_all(&WakeKey::Known(partition));
        match self.inner.queues.name_or_learn(queue) {
            Some(name) => keyed.wake_all(&WakeKey::Queue(name)),
            // Made lately, or never used here: it may be any that somebody waits for.
            None => keyed.wake_where(|key| matches!(key, WakeKey::Queue(_))),
        }
        // Whoever waits by name in a queue waits for news of the whole of it, too.
        if keyed.has(&WakeKey::Whole(queue)) {
            self.spoken_of(queue, partition);
        }
    }

    /// Wakes the pops that wait by name in this queue: something happened to it as a whole.
    pub fn wake_whole(&self, queue: QueueId) {
        self.inner.keyed.wake_all(&WakeKey::Whole(queue));
    }

    /// Wakes the pops that wait for a queue of this name: it was made or configured.
    pub fn wake_named(&self, queue: QueueName<&str>) {
        if !self.inner.keyed.is_empty() {
            self.inner.keyed.wake_all(&WakeKey::Queue(queue.to_owned()));
        }
    }

    /// The lists of pops that wait by name.
    pub fn keyed(&self) -> &WaitLists {
        &self.inner.keyed
    }

    /// Parked pops of each queue that has any. Costs as much as there are groups that are popped here.
    pub fn parked_by_queue(&self) -> HashMap<QueueId, usize> {
        let mut parked = HashMap::new();
        self.inner.groups.each(|group| {
            let (_, waiting) = group.state().size();
            if waiting > 0 {
                *parked.entry(group.queue).or_default() += waiting;
            }
        });
        parked
    }
}

impl ReadyGroup {
    /// Parks a pop; it is woken at once if something is ready.
    pub fn park(&self, waiter: &Arc<Waiter>) {
        self.state().park(waiter);
    }

    /// Removes a parked pop, woken or not.
    pub fn unpark(&self, waiter: &Waiter) {
        self.state().unpark(waiter);
    }

    /// What its pops share while they wait for fuller batches.
    pub fn gathering(&self) -> Arc<Gathering> {
        self.state().gathering()
    }

    /// A pop that was woken never got to look: if something is ready, the next one is woken in its place.
    pub fn pass_on(&self) {
        let mut state = self.state();
        if state.has_ready() {
            state.wake_one();
        }
    }
}
