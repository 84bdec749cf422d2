//! The ready index: which partitions may have messages for which consumer group, and which pops are waiting for them.
//!
//! A queue can have a million partitions, so a pop cannot ask PostgreSQL which of them have work. It takes candidates from this
//! in-memory index and tries to claim them. The index is only a hint, and the claim decides. A partition that is listed in error
//! costs one empty claim. A partition that is missing delays its messages, so in doubt a partition is listed.
//!
//! # States of a partition
//!
//! Each group that is popped on this broker has a [`ReadyGroup`]. In it, a partition has one of these states ([`group`]):
//!
//! | State | Meaning | Ends when |
//! |---|---|---|
//! | not listed | The group has no backlog there. | a push commits ([`ReadyIndex::mark`]) |
//! | `Queued` | It may have messages. The oldest entry is served first. | a pop takes it ([`ReadyIndex::take`]) |
//! | `Taken` | A claim is in flight. | the pop reports the result ([`Taken::settle`]) or is dropped |
//! | `Waiting` | It is leased or delayed. | the lease ends ([`ReadyIndex::released`]) or a deadline passes |
//!
//! A push to a `Taken` or `Waiting` partition sets a flag. The partition is then queued again even if the claim, which ran before
//! the push committed, found it empty.
//!
//! # How the index is filled
//!
//! A group's first pop on this broker starts a paged scan of the queue's partitions, and pops are served while it runs. After
//! that, commits on this broker and notifications from other brokers keep the index current. The scan is repeated when a
//! notification may have been lost, and otherwise every five minutes, or less often with millions of partitions ([`walk`]).
//! A group that is not popped for two minutes is dropped, and so is every group after a database restart or failover.
//!
//! # Long polls
//!
//! A pop that finds nothing is *parked* ([`parking`]): it waits in a list and holds no database connection.
//!
//! - A wildcard pop waits in its group's list. Each partition that becomes ready wakes one pop.
//! - A pop by label waits in a [`label_feed::Feed`], which listens to the group on every matching queue.
//! - A pop of one partition, or of a missing queue, waits under a [`WakeKey`]. It claims directly and takes no candidates.
//!
//! A push can also lease its messages to a wildcard pop directly ([`hand_over`]).
//!
//! A pop that is woken and then cancelled passes the wake-up on. As a fallback, pops that wait while partitions are ready are
//! woken twice a second ([`waking`]).
//!
//! [`gathering`] implements `minPopWaitTime`, and [`width`] chooses how many partitions an `autopilot` pop takes.

mod births;
mod deadlines;
mod feeds;
pub mod gathering;
pub mod group;
pub mod hand_over;
pub mod label_feed;
pub mod parking;
mod popped;
mod queue;
mod taken;
#[cfg(test)]
mod tests;
pub mod waking;
pub mod walk;
pub mod width;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use crate::broker::catalog::queues::{Queue, QueueDirectory};
use crate::broker::concurrency::turns::in_turn;
use crate::broker::error::BrokerResult;
use crate::broker::messages::landed::Appended;
use crate::ids::{GroupId, PartitionId, QueueId};
use crate::store::Store;
use crate::store::messages::partition_pages::Unscanned;
use births::Births;
use group::{Deadline, GroupState, Release};
use popped::PoppedGroups;
pub use taken::Taken;
use waking::WaitLists;
pub use waking::WakeKey;
use width::{GroupWidth, Sight};

/// Partitions per page of the walk that seeds a group.
const SEED_PAGE: i64 = 1000;
/// A group that nobody popped here for this long is forgotten; its next pop seeds it again.
const GROUP_IDLE: Duration = Duration::from_secs(120);
/// While other brokers may end leases, a held partition is looked at again after this long: their word may be lost.
const HOLD_MAX: Duration = Duration::from_secs(1);
/// Held partitions that are looked at in that time; where there are more, each waits longer for its turn.
const HELD_LOOKS_MAX: u32 = 1000;

/// The index. A cheap clone.
#[derive(Clone, Debug)]
pub struct ReadyIndex {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    store: Store,
    queues: QueueDirectory,
    groups: PoppedGroups,
    /// Whether other brokers work on this database: they may end leases.
    has_peers: AtomicBool,
    keyed: WaitLists,
    births: Mutex<Births>,
    deadlines: Mutex<BTreeSet<(Instant, GroupId, PartitionId)>>,
    earlier_deadline: Notify,
    epoch: Instant,
}

/// One group that is popped here.
#[derive(Debug)]
pub struct ReadyGroup {
    /// Key.
    pub id: GroupId,
    /// Its queue.
    pub queue: QueueId,
    state: Mutex<GroupState>,
    /// The partitions that the first scan has not read yet.
    unscanned: tokio::sync::Mutex<Unscanned>,
    seeded: AtomicBool,
    /// The walk found no such group: it has been deleted, and nobody here was told.
    gone: AtomicBool,
    used_seconds: AtomicU64,
    /// Its autopilot, once a pop left its width open.
    width: Mutex<Option<Box<GroupWidth>>>,
}

impl ReadyIndex {
    /// An empty index.
    pub fn new(store: Store, queues: QueueDirectory) -> ReadyIndex {
        ReadyIndex {
            inner: Arc::new(Inner {
                store,
                queues,
                groups: PoppedGroups::default(),
                has_peers: AtomicBool::default(),
                keyed: WaitLists::default(),
                births: Mutex::default(),
                deadlines: Mutex::default(),
                earlier_deadline: Notify::new(),
                epoch: Instant::now(),
            }),
        }
    }

    /// The group's entry, made at its first pop here.
    pub fn group(&self, queue: QueueId, id: GroupId) -> Arc<ReadyGroup> {
        let (group, is_new) = self.entry(queue, id);
        if is_new {
            self.walk(&group);
        }
        group
    }

    /// The group's entry, and whether it was made just now. It is listed before it is seeded: a push that the walk misses marks it.
    fn entry(&self, queue: QueueId, id: GroupId) -> (Arc<ReadyGroup>, bool) {
        let now = self.inner.epoch.elapsed().as_secs();
        let (group, is_new) = self.inner.groups.get_or_make(id, || ReadyGroup::new(queue, id, now));
        group.used_seconds.store(now, Ordering::Relaxed);
        (group, is_new)
    }

    /// Walks through the group's queue in the background.
    fn walk(&self, group: &Arc<ReadyGroup>) {
        let (index, seeding) = (self.clone(), group.clone());
        tokio::spawn(async move {
            while let Ok(false) = index.seed_page(&seeding).await {
                tokio::task::yield_now().await;
            }
        });
    }

    /// Takes up to `count` candidates for a claim by the options of `queue`. While there are none, it continues the group's first
    /// scan, but not past `scan_until`.
    pub async fn take(
        &self,
        queue: &Queue,
        group: &Arc<ReadyGroup>,
        count: usize,
        scan_until: Option<Instant>,
    ) -> BrokerResult<Taken<'_>> {
        loop {
            // Asked before looking: the walk may find its last partitions and end between the two.
            let seeded = group.seeded.load(Ordering::Acquire);
            let partitions = group.state().take(count);
            if !partitions.is_empty() || seeded || scan_until.is_some_and(|until| Instant::now() >= until) {
                return Ok(Taken { index: self, queue: queue.clone(), group: group.clone(), partitions });
            }
            let page = Box::pin(self.seed_page(group));
            match scan_until {
                Some(until) => Box::pin(tokio::time::timeout_at(until.into(), page)).await.unwrap_or(Ok(false))?,
                None => page.await?,
            };
        }
    }

    /// The first `count` ready partitions, which stay ready; walks on through the queue's partitions while there are none.
    pub async fn first_ready(&self, group: &Arc<ReadyGroup>, count: usize) -> BrokerResult<Vec<PartitionId>> {
        loop {
            let seeded = group.seeded.load(Ordering::Acquire);
            let first = group.state().first_ready(count);
            if !first.is_empty() || seeded {
                return Ok(first);
            }
            self.seed_page(group).await?;
        }
    }

    /// One page of the seeding walk; `true` when it is complete.
    async fn seed_page(&self, group: &Arc<ReadyGroup>) -> BrokerResult<bool> {
        let mut unscanned = in_turn(group.unscanned.lock()).await?;
        if group.seeded.load(Ordering::Acquire) {
            return Ok(true);
        }
        let page = self.inner.store.page_partitions(group.queue, group.id, &unscanned, SEED_PAGE).await?;
        metrics::counter!(crate::metrics::PARTITIONS_SEEDED).increment(page.walked);
        let done = page.walked < SEED_PAGE.unsigned_abs();
        if page.walked == 0 && *unscanned == Unscanned::default() {
            self.check_gone(group).await?;
        }
        self.mark_all(group, &page.pending);
        *unscanned = page.rest;
        if done {
            group.seeded.store(true, Ordering::Release);
        }
        Ok(done)
    }

    /// Walks through the group's queue once more: notifications may have been lost. Pops go on meanwhile, with what is known.
    /// Returns the number of partitions read.
    pub async fn walk_again(&self, group: &Arc<ReadyGroup>) -> BrokerResult<u64> {
        let (mut unscanned, mut scanned) = (Unscanned::default(), 0);
        loop {
            let page = self.inner.store.page_partitions(group.queue, group.id, &unscanned, SEED_PAGE).await?;
            metrics::counter!(crate::metrics::PARTITIONS_SEEDED).increment(page.walked);
            if page.walked == 0 && scanned == 0 {
                return self.check_gone(group).await.map(|()| 0);
            }
            self.mark_all(group, &page.pending);
            scanned += page.walked;
            if page.walked < SEED_PAGE.unsigned_abs() {
                return Ok(scanned);
            }
            unscanned = page.rest;
            tokio::task::yield_now().await;
        }
    }

    async fn check_gone(&self, group: &ReadyGroup) -> BrokerResult<()> {
        if !self.inner.store.group_exists(group.id).await? {
            group.gone.store(true, Ordering::Release);
            // Whoever is parked in its list waits for nothing.
            self.forget_group(group.id);
        }
        Ok(())
    }

    fn mark_all(&self, group: &ReadyGroup, pending: &[PartitionId]) {
        for partition in pending {
            self.apply(group, *partition, group.state().mark(*partition));
        }
    }

    /// Whether these are still the options of the queue.
    pub fn goes_by(&self, queue: &Queue) -> bool {
        self.inner.queues.is_current(queue)
    }

    /// Whether other brokers work on this database.
    pub fn has_peers(&self) -> bool {
        self.inner.has_peers.load(Ordering::Acquire)
    }

    /// Notes whether other brokers work on this database. From when there are any, leases that only this one could have ended
    /// may be ended by others: everything held is looked at again.
    pub fn set_peers(&self, any: bool) {
        if self.inner.has_peers.swap(any, Ordering::AcqRel) != any && any {
            let queues: BTreeSet<QueueId> = self.groups().iter().map(|group| group.queue).collect();
            queues.into_iter().for_each(|queue| self.reconsider(queue));
        }
    }

    /// The database is another one, or has lost its last commits: nothing that is known of ready partitions and leases holds.
    /// Parked pops look again, and walk.
    pub fn start_over(&self) {
        self.inner.queues.forget_names();
        self.forget_births();
        self.groups().iter().for_each(|group| self.forget_group(group.id));
        self.inner.keyed.wake_everybody();
    }

    /// Messages were committed to these partitions.
    pub fn appended(&self, appended: &[Appended]) {
        self.appended_except(appended, &[]);
    }

    /// The same, except for the groups that know of the messages from a hand-over. That list is sorted.
    pub fn appended_except(&self, appended: &[Appended], handed_over: &[(PartitionId, GroupId)]) {
        for append in appended {
            self.mark_except(append.queue, append.partition, handed_over);
            self.wake_waiting(append.queue, append.partition);
        }
    }

    /// A partition may have something for every group of its queue.
    pub fn mark(&self, queue: QueueId, partition: PartitionId) {
        self.mark_except(queue, partition, &[]);
    }

    fn mark_except(&self, queue: QueueId, partition: PartitionId, handed_over: &[(PartitionId, GroupId)]) {
        for group in self.inner.groups.of_queue(queue) {
            if handed_over.binary_search(&(partition, group.id)).is_err() {
                let deadline = group.state().mark(partition);
                self.apply(&group, partition, deadline);
            }
        }
    }

    /// A lease of one group ended.
    pub fn released(&self, group: GroupId, partition: PartitionId, release: Release) {
        let group = self.inner.groups.get(group);
        if let Some(group) = &group {
            let changes = group.state().released(partition, release);
            for change in changes {
                self.apply(group, partition, change);
            }
        }
        if !self.inner.keyed.is_empty() {
            match group {
                Some(group) => self.wake_waiting(group.queue, partition),
                None => self.inner.keyed.wake_all(&WakeKey::Known(partition)),
            }
        }
    }

    /// The queue's options changed: look at everything held again.
    pub fn reconsider(&self, queue: QueueId) {
        for group in self.inner.groups.of_queue(queue) {
            let dropped = group.state().reconsider();
            let mut deadlines = self.inner.deadlines.lock();
            for (partition, until) in dropped {
                deadlines.remove(&(until, group.id, partition));
            }
        }
        self.wake_whole(queue);
    }

    /// The queue is gone: forget its groups, and let their parked pops look for its successor.
    pub fn forget_queue(&self, queue: QueueId) {
        self.inner.groups.of_queue(queue).iter().for_each(|group| self.forget_group(group.id));
        self.wake_whole(queue);
    }

    /// Forgets one group and wakes its parked pops.
    pub fn forget_group(&self, id: GroupId) {
        let Some(group) = self.inner.groups.remove(id) else { return };
        self.close(&group);
    }

    fn close(&self, group: &ReadyGroup) {
        let mut state = group.state();
        let held: Vec<_> = state.deadlines().collect();
        state.close();
        drop(state);
        let mut deadlines = self.inner.deadlines.lock();
        for (partition, until) in held {
            deadlines.remove(&(until, group.id, partition));
        }
    }

    /// Every group that is popped here.
    pub fn groups(&self) -> Vec<Arc<ReadyGroup>> {
        self.inner.groups.all()
    }

    /// Tracked partitions, groups and deadlines.
    pub fn size(&self) -> (usize, usize, usize) {
        let groups = self.groups();
        (groups.iter().map(|group| group.state().size().0).sum(), groups.len(), self.inner.deadlines.lock().len())
    }

    /// Forgets groups that nobody has popped here for a while. One pass; the caller repeats it.
    pub fn trim_idle_groups(&self) {
        let now = self.inner.epoch.elapsed().as_secs();
        let is_idle = |group: &Arc<ReadyGroup>| {
            now.saturating_sub(group.used_seconds.load(Ordering::Relaxed)) > GROUP_IDLE.as_secs()
        };
        let idle: Vec<GroupId> = self.groups().iter().filter(|group| is_idle(group)).map(|group| group.id).collect();
        for id in idle {
            // A pop that holds the group, parked or not, keeps it.
            if let Some(group) = self.inner.groups.remove_unused(id) {
                self.close(&group);
            }
        }
    }

    fn apply(&self, group: &ReadyGroup, partition: PartitionId, change: Option<Deadline>) {
        match change {
            None => {}
            Some(Deadline::Clear(at)) => {
                self.inner.deadlines.lock().remove(&(at, group.id, partition));
            }
            Some(Deadline::Set(at)) => {
                let mut deadlines = self.inner.deadlines.lock();
                deadlines.insert((at, group.id, partition));
                // The task finds a later deadline by itself, so a lease does not have to wake it.
                if deadlines.first().is_some_and(|(_, g, p)| (*g, *p) == (group.id, partition))
                    && at < Instant::now() + 2 * deadlines::LOOK_EVERY
                {
                    self.inner.earlier_deadline.notify_one();
                }
            }
        }
    }

    /// For how long a held partition is left alone while other brokers may end its lease.
    fn hold_max(&self) -> Duration {
        let held = u32::try_from(self.inner.deadlines.lock().len()).unwrap_or(u32::MAX);
        HOLD_MAX.max(HOLD_MAX.saturating_mul(held) / HELD_LOOKS_MAX)
    }
}

impl ReadyGroup {
    /// A group that is popped from `now` on, in seconds of the index.
    pub fn new(queue: QueueId, id: GroupId, now: u64) -> ReadyGroup {
        ReadyGroup {
            id,
            queue,
            state: Mutex::default(),
            unscanned: tokio::sync::Mutex::default(),
            seeded: AtomicBool::new(false),
            gone: AtomicBool::new(false),
            used_seconds: AtomicU64::new(now),
            width: Mutex::default(),
        }
    }

    /// Whether the group turned out to have been deleted.
    pub fn is_gone(&self) -> bool {
        self.gone.load(Ordering::Acquire)
    }

    /// How many are ready, and since when the first of them has been.
    pub fn sight(&self, now: Instant) -> Sight {
        self.state().sight(now)
    }

    /// How wide its pops are, if that is left to the broker.
    pub fn width(&self) -> MutexGuard<'_, Option<Box<GroupWidth>>> {
        self.width.lock()
    }

    fn state(&self) -> MutexGuard<'_, GroupState> {
        // Every method leaves the state whole; a panic between two of them cannot tear it.
        self.state.lock()
    }
}
