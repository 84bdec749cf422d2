//! The entry that represents a long poll in the wait lists, and the lease that a push may hand to it.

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
    ticket: u64,
    woken: AtomicBool,
    notify: Notify,
    terms: Option<LeaseTerms>,
    /// The ranges that a push has leased on this pop's behalf, all with one lease id.
    lease: Mutex<Vec<Claimed>>,
}

impl Waiter {
    /// Creates a waiter that is queued after all earlier ones.
    pub fn new() -> Arc<Waiter> {
        Waiter::accepting(None)
    }

    /// Like [`Waiter::new`], but a push may take a lease on this pop's behalf, as described by `terms`.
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

    pub(super) fn give(&self, lease: Vec<Claimed>) {
        *self.lease.lock() = lease;
    }

    pub(super) fn take_lease(&self) -> Option<(LeaseTerms, Vec<Claimed>)> {
        let lease = std::mem::take(&mut *self.lease.lock());
        Some((self.terms.as_ref().filter(|_| !lease.is_empty())?.clone(), lease))
    }

    /// Returns the sequence number that orders the waiter in every wait list.
    pub fn ticket(&self) -> u64 {
        self.ticket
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
