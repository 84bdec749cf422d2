//! The entry that represents a long poll in the wait lists, and the lease that a push may hand to it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::broker::catalog::queues::Queue;
use crate::ids::GroupId;
use crate::store::cursors::claims::general::Claimed;

static TICKETS: AtomicU64 = AtomicU64::new(0);

/// The kind of lease that a waiting pop wants. A push uses these terms to lease its new messages to that pop in the
/// statement that stores them.
#[derive(Clone, Debug)]
pub struct LeaseTerms {
    /// The queue and its options, as the pop read them. The queue must have no option that delays delivery.
    pub queue: Queue,
    pub group: GroupId,
    /// The maximum number of messages to lease.
    pub messages_max: i64,
    /// The maximum number of partitions to lease.
    pub partitions_max: i64,
    pub seconds: i64,
    /// Whether the broker chose the size of the batch.
    pub is_paced: bool,
    /// Whether the pop has `details=true`.
    pub is_detailed: bool,
}

/// The wait-list entry of one long poll. It uses a few hundred bytes, and holds no connection or lock. It can be in
/// several wait lists, but is woken only once.
#[derive(Debug)]
pub struct Waiter {
    /// Orders the waiter in every wait list.
    pub ticket: u64,
    woken: AtomicBool,
    notify: Notify,
    /// Set if a push may take a lease on this pop's behalf.
    pub terms: Option<LeaseTerms>,
    /// The ranges that a push has leased on this pop's behalf, all with one lease id.
    lease: Mutex<Vec<Claimed>>,
}

impl Waiter {
    /// Creates a waiter that is queued after all earlier ones.
    pub fn new(terms: Option<LeaseTerms>) -> Arc<Waiter> {
        Arc::new(Waiter {
            ticket: TICKETS.fetch_add(1, Ordering::Relaxed),
            woken: AtomicBool::new(false),
            notify: Notify::new(),
            terms,
            lease: Mutex::default(),
        })
    }

    pub fn give(&self, lease: Vec<Claimed>) {
        *self.lease.lock() = lease;
    }

    pub fn take_lease(&self) -> Option<(LeaseTerms, Vec<Claimed>)> {
        let lease = std::mem::take(&mut *self.lease.lock());
        Some((self.terms.as_ref().filter(|_| !lease.is_empty())?.clone(), lease))
    }

    /// Wakes the pop. Returns false if it was already woken.
    pub fn wake(&self) -> bool {
        let first = !self.woken.swap(true, Ordering::AcqRel);
        if first {
            self.notify.notify_one();
        }
        first
    }

    pub fn was_woken(&self) -> bool {
        self.woken.load(Ordering::Acquire)
    }

    /// Waits until the pop is woken. Once it has been, further calls return immediately.
    pub async fn woken(&self) {
        if !self.was_woken() {
            self.notify.notified().await;
        }
    }
}

/// Waiting pops, in the order of their arrival.
#[derive(Debug, Default)]
pub struct WaitList(BTreeMap<u64, Arc<Waiter>>);

impl WaitList {
    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn first(&self) -> Option<&Arc<Waiter>> {
        self.0.values().next()
    }

    pub fn add(&mut self, waiter: &Arc<Waiter>) {
        self.0.insert(waiter.ticket, waiter.clone());
    }

    /// Removes a pop, whether or not it was woken.
    pub fn remove(&mut self, waiter: &Waiter) {
        self.0.remove(&waiter.ticket);
    }

    /// Wakes and removes the pops that have waited longest. One that another list has woken does not count.
    pub fn wake(&mut self, count: usize) {
        std::iter::from_fn(|| self.0.pop_first()).filter(|(_, waiter)| waiter.wake()).take(count).for_each(drop);
    }

    pub fn wake_all(&mut self) {
        self.wake(usize::MAX);
    }
}
