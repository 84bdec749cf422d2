//! Long polls, which wait without a database connection. [`Parking`] limits their number, and puts each into its lists:
//!
//! - A pop of a whole queue waits in its group's list. Each partition that becomes ready wakes one pop, and a push can
//!   also lease its messages directly to one ([`reservation`]).
//! - A pop of one partition waits in a [`ReadyGroup`] that tracks only that partition.
//! - A pop that selects queues by their `namespace` or `task` option waits in a [`Feed`].
//! - A pop whose queue or partition does not exist, or whose group is paused, waits under a [`WakeKey`].
//!
//! If a woken pop is cancelled, the next waiting pop is woken instead. If its attempt fails, another is woken at the group's
//! next tick, twice a second.

pub mod feed;
pub mod keyed;
pub mod label_order;
pub mod reservation;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use super::index::ReadyGroup;
use super::index::waiter::{LeaseTerms, Waiter};
use super::peers::PeerBrokers;
use crate::broker::error::{BrokerError, BrokerResult};
use crate::store::cursors::claims::general::Claimed;
use feed::Feed;
use keyed::{KeyedWaiters, WakeKey};

/// Counts and limits long polls, and counts running `autoAck` pops. Clones share the same counters.
#[derive(Clone, Debug)]
pub struct Parking {
    keyed: Arc<KeyedWaiters>,
    peers: Arc<PeerBrokers>,
    parked: Arc<AtomicUsize>,
    parked_max: usize,
    auto_acking: Arc<AtomicUsize>,
}

/// A guard that keeps a long poll in its wait lists.
///
/// A pop can be woken and then dropped before it has checked for messages, for example because its client disconnects.
/// The guard then wakes the next waiting pop instead.
#[derive(Debug)]
pub struct Parked {
    waiter: Arc<Waiter>,
    groups: Vec<Arc<ReadyGroup>>,
    keys: Vec<WakeKey>,
    feed: Option<Arc<Feed>>,
    keyed: Arc<KeyedWaiters>,
    peers: Arc<PeerBrokers>,
    /// Counts the pop as a long poll while it is in the wait lists.
    listed: Option<Counted>,
    is_wake_up_consumed: bool,
}

#[derive(Debug)]
struct Counted(Arc<AtomicUsize>);

impl Drop for Counted {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::AcqRel);
    }
}

impl Parking {
    /// Allows up to `parked_max` long polls.
    pub(super) fn new(keyed: Arc<KeyedWaiters>, peers: Arc<PeerBrokers>, parked_max: usize) -> Parking {
        Parking { keyed, peers, parked: Arc::default(), parked_max, auto_acking: Arc::default() }
    }

    /// Returns the current number of waiting long polls.
    pub fn parked(&self) -> usize {
        self.parked.load(Ordering::Relaxed)
    }

    /// Returns the current number of `autoAck` pops that are leasing, reading or acknowledging messages.
    pub fn auto_acking(&self) -> usize {
        self.auto_acking.load(Ordering::Relaxed)
    }

    /// Counts a pop in [`Parking::auto_acking`] until the result is dropped.
    pub fn count_auto_ack(&self) -> impl Send + Sync + use<> {
        self.auto_acking.fetch_add(1, Ordering::AcqRel);
        Counted(self.auto_acking.clone())
    }

    /// Makes a long poll wait for messages in `groups` or `feed`, or for the events in `keys`. Fails with an overload
    /// error if there are too many long polls.
    pub fn park(
        &self,
        groups: Vec<Arc<ReadyGroup>>,
        keys: Vec<WakeKey>,
        feed: Option<Arc<Feed>>,
        terms: Option<LeaseTerms>,
    ) -> BrokerResult<Parked> {
        let before = self.parked.fetch_add(1, Ordering::AcqRel);
        let listed = Some(Counted(self.parked.clone()));
        if before >= self.parked_max {
            return Err(BrokerError::overloaded("too many long polls are waiting", 5));
        }
        let waiter = Waiter::new(terms);
        let (keyed, peers) = (self.keyed.clone(), self.peers.clone());
        for group in &groups {
            group.long_polls.fetch_add(1, Ordering::Relaxed);
            group.state().park(&waiter);
            peers.demand_changed(group);
        }
        for key in &keys {
            keyed.park(key.clone(), &waiter);
        }
        if let Some(feed) = &feed {
            feed.park(&waiter);
        }
        Ok(Parked { waiter, groups, keys, feed, keyed, peers, listed, is_wake_up_consumed: false })
    }
}

impl Parked {
    /// Returns whether the pop waits for a specific event ([`WakeKey`]), such as the creation of its queue.
    pub fn is_keyed(&self) -> bool {
        !self.keys.is_empty()
    }

    /// Returns whether the pop waits for exactly these events.
    pub fn waits_for(&self, keys: &[WakeKey]) -> bool {
        self.keys == keys
    }

    /// Waits until the pop is woken because messages may be available.
    pub async fn woken(&self) {
        self.waiter.woken().await;
    }

    /// Removes the pop from all wait lists, before it polls again.
    pub fn leave(&mut self) {
        if self.listed.take().is_none() {
            return;
        }
        for group in &self.groups {
            group.state().pops.unpark(&self.waiter);
            self.peers.demand_changed(group);
        }
        if let Some(feed) = &self.feed {
            feed.unpark(&self.waiter);
        }
        for key in &self.keys {
            self.keyed.unpark(key, &self.waiter);
        }
    }

    /// Returns the lease, if any, that a push acquired on behalf of this waiting pop. No push can hand over a lease
    /// after [`Parked::leave`].
    pub fn take_lease(&self) -> Option<(LeaseTerms, Vec<Claimed>)> {
        self.waiter.take_lease()
    }

    /// Records that the woken pop has checked for messages, so that dropping it need not wake another pop in its place.
    pub fn consume_wake_up(&mut self) {
        self.is_wake_up_consumed = true;
    }
}

impl Drop for Parked {
    fn drop(&mut self) {
        self.leave();
        for group in &self.groups {
            group.long_polls.fetch_sub(1, Ordering::Relaxed);
        }
        if self.is_wake_up_consumed || !self.waiter.was_woken() {
            return;
        }
        self.groups.iter().for_each(|group| group.pass_on());
        if let Some(feed) = &self.feed {
            feed.pass_on();
        }
    }
}
