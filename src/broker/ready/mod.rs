//! The ready index: which partitions may have messages for which consumer group, and which pops are waiting for them.
//!
//! A queue can have a million partitions, so a pop cannot ask PostgreSQL which of them have work. It takes candidates from this
//! in-memory index and tries to lease them (a *claim*). The index is only a hint, and the claim decides. A partition that is listed in error
//! costs one empty claim, and delays those behind it. So a partition is listed only on evidence, and an uncertain one gets a read-only
//! *check* outside any pop ([`checks`]). `docs/internals/decisions/waiting-partitions.md` has the rules.
//!
//! # States of a partition
//!
//! Each consumer group that pops on this broker has a [`ReadyGroup`]. In it, a partition has one of these states ([`group`]):
//!
//! | State | Meaning | Ends when |
//! |---|---|---|
//! | not listed | The group has no backlog there. | a push commits ([`ReadyIndex::appended_except`]) |
//! | `Queued` | It may have messages. The oldest entry is served first. | a pop takes it ([`ReadyIndex::take`]) |
//! | `Taken` | A claim is in flight. | the pop reports the result ([`Taken::settle`]) or is dropped |
//! | `Waiting` | It is leased, delayed, at a limit or in doubt. | an event ([`ReadyIndex::released`]), its deadline or a check ends the wait |
//!
//! A claim can miss the messages of a concurrent push. So a push to a `Taken` partition sets a flag, which queues the
//! partition again even if the claim found it empty.
//!
//! # How the index is filled
//!
//! A group's first pop on this broker starts a [`scan`] of the queue's partitions, and pops are served while it runs. After
//! that, commits on this broker and notifications from other brokers keep the index current. The scan is repeated when a
//! notification may have been lost, and otherwise every five minutes, or less often with millions of partitions ([`rescan`]).
//! A group that is not popped for two minutes is dropped, and so is every group after a database restart or failover.
//!
//! With several brokers, only one of them lists a partition at first ([`assignment`]).
//!
//! # Long polls
//!
//! A long poll that finds no messages waits in a list, and holds no database connection ([`parking`]).
//!
//! - A pop of a whole queue waits in its group's list. Each partition that becomes ready wakes one pop.
//! - A pop that selects queues by their `namespace` or `task` option waits in a [`label_feed::Feed`].
//! - A pop of one partition waits in a `ReadyGroup` that tracks only that partition ([`named`]).
//! - A pop whose queue or partition does not exist, or whose group is paused, waits under a [`WakeKey`].
//!
//! A push can also lease its messages directly to a waiting pop of a whole queue ([`hand_over`]).
//!
//! A pop that is woken and then cancelled passes the wake-up on. As a fallback, the broker checks twice a
//! second for pops that are waiting although partitions are ready ([`waking`]).
//!
//! [`gathering`] implements `minPopWaitTime`, and [`width`] chooses how many partitions an `autopilot` pop takes.

mod agenda;
pub mod assignment;
mod checks;
mod deadlines;
pub mod demand;
mod events;
mod feeds;
mod first_scan;
mod gate;
pub mod gathering;
pub mod group;
pub mod hand_over;
pub mod label_feed;
pub mod label_order;
mod named;
mod new_names;
pub mod parking;
mod popped;
mod queue;
mod quiet;
pub mod rescan;
mod scan;
pub mod scan_schedule;
mod taken;
#[cfg(test)]
mod tests;
pub mod waiter;
pub mod waking;
pub mod width;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard, RwLock};
use tokio::sync::{Notify, Semaphore, watch};
use uuid::Uuid;

use crate::broker::catalog::queues::{Queue, QueueDirectory};
use crate::broker::error::BrokerResult;
use crate::ids::{GroupId, PartitionId, QueueId};
use crate::store::Store;
use agenda::{Agenda, Enrolment};
pub use assignment::Assignment;
pub use demand::DemandReport;
pub use first_scan::ScanWait;
use group::GroupState;
pub use group::{CHECK_DELAY_MAX, Change, Hold, Readiness, Release};
pub use hand_over::Reservation;
pub use label_feed::Feed;
pub use label_order::Sweep;
use named::NamedPartitions;
use new_names::NewNames;
pub use parking::{Parked, Parking};
use popped::PoppedGroups;
pub use rescan::ReadyRescans;
pub use taken::Taken;
pub use waiter::LeaseTerms;
use waking::WaitLists;
pub use waking::WakeKey;
use width::{GroupWidth, ReadyStats};

/// How many scans may read the whole table of partitions concurrently. Each can hold a connection for seconds.
const TABLE_READS_MAX: usize = 2;
/// The broker stops tracking a consumer group after this long without a pop. Its next pop searches the queue again.
const GROUP_IDLE: Duration = Duration::from_secs(120);

/// The in-memory index of partitions that may have messages. Clones share the same state.
#[derive(Clone, Debug)]
pub struct ReadyIndex {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    store: Store,
    queues: QueueDirectory,
    groups: PoppedGroups,
    named: RwLock<NamedPartitions>,
    recent_leases: quiet::RecentLeases,
    removals: AtomicU64,
    /// Whether other brokers serve this database, and can therefore end leases.
    has_peers: AtomicBool,
    brokers: AtomicUsize,
    broker_id: Uuid,
    demand: Mutex<demand::Demand>,
    /// The unsent offers to other brokers.
    offers: Mutex<Vec<assignment::Assignment>>,
    new_offer: Notify,
    keyed: WaitLists,
    new_names: Mutex<NewNames>,
    agenda: Arc<Agenda>,
    /// Whether the last statement of requested checks has failed. It is set after each one.
    checks_failed: watch::Sender<bool>,
    table_reads: Semaphore,
    epoch: Instant,
}

/// Tracks which partitions of one queue may have messages for one consumer group, and the pops that wait for them.
#[derive(Debug)]
pub struct ReadyGroup {
    pub id: GroupId,
    pub queue: QueueId,
    /// The only partition that is tracked, if this state serves the pops that name it.
    pub partition: Option<PartitionId>,
    state: Mutex<GroupState>,
    scans: Mutex<first_scan::Scans>,
    /// Wakes the pops that wait for the first scan.
    scan_progress: Notify,
    /// Whether the first scan is done.
    seeded: AtomicBool,
    /// Set when a query reveals that the consumer group was deleted without this broker being notified.
    gone: AtomicBool,
    used_seconds: AtomicU64,
    /// The long polls that are waiting, or have been woken and are looking for messages.
    long_polls: AtomicUsize,
    /// The controller that chooses how many partitions each pop reads. `None` until a pop sends `autopilot=true`.
    width: Mutex<Option<Box<GroupWidth>>>,
}

impl ReadyIndex {
    pub fn new(store: Store, queues: QueueDirectory) -> ReadyIndex {
        ReadyIndex {
            inner: Arc::new(Inner {
                store,
                queues,
                groups: PoppedGroups::default(),
                named: RwLock::default(),
                recent_leases: quiet::RecentLeases::default(),
                removals: AtomicU64::default(),
                has_peers: AtomicBool::default(),
                brokers: AtomicUsize::new(1),
                broker_id: Uuid::new_v4(),
                demand: Mutex::default(),
                offers: Mutex::default(),
                new_offer: Notify::new(),
                keyed: WaitLists::default(),
                new_names: Mutex::default(),
                agenda: Arc::default(),
                checks_failed: watch::Sender::new(false),
                table_reads: Semaphore::new(TABLE_READS_MAX),
                epoch: Instant::now(),
            }),
        }
    }

    /// Returns a consumer group's state. The first call also starts a search for
    /// the partitions that have messages for it.
    pub fn group(&self, queue: QueueId, id: GroupId) -> Arc<ReadyGroup> {
        let group = self.entry(queue, id);
        if !group.is_scanned() {
            self.start_scan(&group);
        }
        group
    }

    /// Returns a consumer group's state. Create the state before searching the database for its
    /// messages, so that a push that the search misses is still recorded.
    fn entry(&self, queue: QueueId, id: GroupId) -> Arc<ReadyGroup> {
        let now = self.inner.epoch.elapsed().as_secs();
        let (group, _) = self.inner.groups.get_or_create(id, || self.enrolled(ReadyGroup::new(queue, id, now)));
        group.used_seconds.store(now, Ordering::Relaxed);
        group
    }

    /// Lets the background tasks serve a new state's deadlines and checks.
    fn enrolled(&self, group: ReadyGroup) -> Arc<ReadyGroup> {
        let group = Arc::new(group);
        group.state().enrol(Enrolment::new(&self.inner.agenda, &group));
        group
    }

    /// Returns up to `count` partitions for a pop to try, and hides them from other pops. If none is known yet, this
    /// waits for the first scan.
    pub async fn take(
        &self,
        queue: &Queue,
        group: &Arc<ReadyGroup>,
        count: usize,
        wait: ScanWait,
    ) -> BrokerResult<Taken<'_>> {
        loop {
            // Read this flag before taking partitions. Otherwise the first scan could add its last partitions and
            // finish between the two reads, and they would be missed.
            let seeded = group.seeded.load(Ordering::Acquire);
            let partitions = group.state().take(count);
            if !partitions.is_empty() || seeded || !Box::pin(self.await_scan(group, wait)).await? {
                return Ok(Taken { index: self, queue: queue.clone(), group: group.clone(), partitions });
            }
        }
    }

    /// Returns up to `count` partitions that may have messages, leaving them available to other pops. If none is known
    /// yet, this waits for the first scan.
    pub async fn first_ready(
        &self,
        group: &Arc<ReadyGroup>,
        count: usize,
        wait: ScanWait,
    ) -> BrokerResult<Vec<PartitionId>> {
        loop {
            let seeded = group.seeded.load(Ordering::Acquire);
            let first = group.state().first_ready(count);
            if !first.is_empty() || seeded || !Box::pin(self.await_scan(group, wait)).await? {
                return Ok(first);
            }
        }
    }

    /// Whether `queue` still has the current options, that is, the queue was not reconfigured since it was read.
    pub fn has_current_options(&self, queue: &Queue) -> bool {
        self.inner.queues.is_current(queue)
    }

    /// Returns whether other brokers serve this database.
    pub fn has_peers(&self) -> bool {
        self.inner.has_peers.load(Ordering::Acquire)
    }

    pub fn set_peers(&self, any: bool) {
        self.inner.has_peers.store(any, Ordering::Release);
    }

    /// Forgets which partitions have messages, after a database restart or failover that may have lost recent commits.
    /// All waiting pops are woken, and search their queues again.
    pub fn start_over(&self) {
        self.inner.queues.forget_names();
        self.forget_known_partitions();
        self.groups().iter().for_each(|group| self.forget_group(group.id));
        self.inner.keyed.wake_all_keys();
    }

    /// Returns all states, including those of named partitions.
    pub fn groups(&self) -> Vec<Arc<ReadyGroup>> {
        let mut all = self.inner.groups.all();
        all.extend(self.inner.named.read().all());
        all
    }

    /// Returns the numbers of tracked partitions, consumer groups, and timers for leased or delayed partitions.
    pub fn size(&self) -> (usize, usize, usize) {
        let groups = self.inner.groups.all();
        let deadlines = self.groups().iter().map(|group| group.state().deadline_count()).sum();
        (groups.iter().map(|group| group.state().size().0).sum(), groups.len(), deadlines)
    }

    /// Stops tracking consumer groups that have had no pop for `GROUP_IDLE`. Call this periodically.
    pub fn trim_idle_groups(&self) {
        let now = self.inner.epoch.elapsed().as_secs();
        let is_idle = |group: &Arc<ReadyGroup>| {
            now.saturating_sub(group.used_seconds.load(Ordering::Relaxed)) > GROUP_IDLE.as_secs()
        };
        let idle: Vec<GroupId> =
            self.inner.groups.all().iter().filter(|group| is_idle(group)).map(|group| group.id).collect();
        for id in idle {
            // Keep a group while any running or waiting pop holds a reference to it.
            if let Some(group) = self.inner.groups.remove_unused(id) {
                group.state().close();
            }
        }
    }
}

impl ReadyGroup {
    /// Creates the state with no partitions. `now` is the number of seconds since the [`ReadyIndex`] was created.
    pub fn new(queue: QueueId, id: GroupId, now: u64) -> ReadyGroup {
        ReadyGroup {
            id,
            queue,
            partition: None,
            state: Mutex::default(),
            scans: Mutex::default(),
            scan_progress: Notify::new(),
            seeded: AtomicBool::new(false),
            gone: AtomicBool::new(false),
            used_seconds: AtomicU64::new(now),
            long_polls: AtomicUsize::new(0),
            width: Mutex::default(),
        }
    }

    /// Returns whether a query has revealed that the consumer group was deleted.
    pub fn is_gone(&self) -> bool {
        self.gone.load(Ordering::Acquire)
    }

    /// Returns up to `limit` of the partitions that are ready or wait. After the first scan, the group has finished all others.
    pub fn tracked(&self, limit: usize) -> Vec<PartitionId> {
        self.state().tracked(limit)
    }

    /// Returns how many partitions with messages are waiting for a pop, and how long the oldest has waited.
    pub fn ready_stats(&self, now: Instant) -> ReadyStats {
        self.state().ready_stats(now)
    }

    /// Locks the controller that chooses how many partitions each pop reads. `None` until a pop sends `autopilot=true`.
    pub fn width(&self) -> MutexGuard<'_, Option<Box<GroupWidth>>> {
        self.width.lock()
    }

    fn state(&self) -> MutexGuard<'_, GroupState> {
        // A panic cannot corrupt the state, because every method of `GroupState` leaves it consistent.
        self.state.lock()
    }
}
