//! Bounds of waiting pops, and the guard of a parked one.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::broker::concurrency::turns::in_turn;
use crate::broker::error::{BrokerError, BrokerResult};
use crate::broker::ready::hand_over::LeaseTerms;
use crate::broker::ready::label_feed::Feed;
use crate::broker::ready::waking::Waiter;
use crate::broker::ready::{ReadyGroup, ReadyIndex, WakeKey};
use crate::store::pop::claims::Claimed;

/// Counters shared by all pops of a broker. A cheap clone.
#[derive(Clone, Debug)]
pub struct Parking {
    parked: Arc<AtomicUsize>,
    parked_max: usize,
    waiting: Arc<AtomicUsize>,
    waiting_max: usize,
}

/// A parked pop: listed wherever something may happen for it. A wake-up is used up by a look that comes to its end: whoever was
/// woken and is dropped before (its client hung up, also while it waited for its turn to claim) passes the wake-up on.
#[derive(Debug)]
pub struct Parked {
    waiter: Arc<Waiter>,
    groups: Vec<Arc<ReadyGroup>>,
    keys: Vec<WakeKey>,
    feed: Option<Arc<Feed>>,
    ready: ReadyIndex,
    /// While it stands in the lists.
    listed: Option<Counted>,
    looked: bool,
}

#[derive(Debug)]
struct Counted(Arc<AtomicUsize>);

impl Drop for Counted {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::AcqRel);
    }
}

impl Parking {
    /// With room for so many parked and so many waiting pops.
    pub fn new(parked_max: usize, waiting_max: usize) -> Parking {
        Parking { parked: Arc::default(), parked_max, waiting: Arc::default(), waiting_max }
    }

    /// Parked pops now.
    pub fn parked(&self) -> usize {
        self.parked.load(Ordering::Relaxed)
    }

    /// Pops that wait for their turn to claim now.
    pub fn waiting(&self) -> usize {
        self.waiting.load(Ordering::Relaxed)
    }

    /// Waits for a turn to claim, unless too many wait already.
    pub async fn claim_permit(&self, claims: &Arc<Semaphore>) -> BrokerResult<OwnedSemaphorePermit> {
        if let Ok(permit) = claims.clone().try_acquire_owned() {
            return Ok(permit);
        }
        if self.waiting.fetch_add(1, Ordering::AcqRel) >= self.waiting_max {
            self.waiting.fetch_sub(1, Ordering::AcqRel);
            return Err(BrokerError::overloaded("too many pops in progress", 1));
        }
        let _counted = Counted(self.waiting.clone());
        let started = std::time::Instant::now();
        let permit = in_turn(claims.clone().acquire_owned()).await?.map_err(|_| BrokerError::Stopping)?;
        metrics::histogram!(crate::metrics::POP_CLAIM_WAIT_SECONDS).record(started.elapsed().as_secs_f64());
        Ok(permit)
    }

    /// Parks a pop, unless too many are parked already.
    pub fn park(
        &self,
        groups: Vec<Arc<ReadyGroup>>,
        ready: &ReadyIndex,
        keys: Vec<WakeKey>,
        feed: Option<Arc<Feed>>,
        terms: Option<LeaseTerms>,
    ) -> BrokerResult<Parked> {
        let before = self.parked.fetch_add(1, Ordering::AcqRel);
        let listed = Some(Counted(self.parked.clone()));
        if before >= self.parked_max {
            return Err(BrokerError::overloaded("too many long polls are waiting", 5));
        }
        let waiter = Waiter::accepting(terms);
        for group in &groups {
            group.park(&waiter);
        }
        for key in &keys {
            ready.keyed().park(key.clone(), &waiter);
        }
        if let Some(feed) = &feed {
            feed.park(&waiter);
        }
        Ok(Parked { waiter, groups, keys, feed, ready: ready.clone(), listed, looked: false })
    }
}

impl Parked {
    /// Whether it waits by name rather than in a group's list.
    pub fn is_keyed(&self) -> bool {
        !self.keys.is_empty()
    }

    /// Whether these are the names that it waits by.
    pub fn waits_for(&self, keys: &[WakeKey]) -> bool {
        self.keys == keys
    }

    /// Resolves once something may be there.
    pub async fn woken(&self) {
        self.waiter.woken().await;
    }

    /// Takes it off every list, for a look that begins now: nobody wakes it any more.
    pub fn leave(&mut self) {
        if self.listed.take().is_none() {
            return;
        }
        for group in &self.groups {
            group.unpark(&self.waiter);
        }
        if let Some(feed) = &self.feed {
            feed.unpark(&self.waiter);
        }
        for key in &self.keys {
            self.ready.keyed().unpark(key, &self.waiter);
        }
    }

    /// The lease that a push has handed over. None arrives after [`Parked::leave`].
    pub fn take_lease(&self) -> Option<(LeaseTerms, Claimed)> {
        self.waiter.take_lease()
    }

    /// The look came to its end: it has taken what it was woken for, or nothing was left.
    pub fn looked(&mut self) {
        self.looked = true;
    }
}

impl Drop for Parked {
    fn drop(&mut self) {
        self.leave();
        if self.looked || !self.waiter.was_woken() {
            return;
        }
        self.groups.iter().for_each(|group| group.pass_on());
        if let Some(feed) = &self.feed {
            feed.pass_on();
        }
    }
}
