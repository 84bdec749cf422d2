//! The ready index: which partitions may have messages for which consumer group, and which pops are waiting for them.
//!
//! A queue can have a million partitions, so a pop cannot ask PostgreSQL which of them have work. It takes candidates from this
//! in-memory index and tries to lease them (a *claim*). The index is only a hint, and the claim decides. A partition that is listed in error
//! costs one empty claim, and delays those behind it. So a partition is listed only on evidence, and an uncertain one gets a read-only
//! *check* outside any pop. `docs/internals/decisions/waiting.md` has the rules.
//!
//! # States of a partition
//!
//! Each consumer group that pops on this broker has a [`ReadyGroup`]. In it, a partition has one of these states (`index/state.rs`):
//!
//! | State | Meaning | Ends when |
//! |---|---|---|
//! | not listed | The group has no backlog there. | a push commits ([`ReadyIndex::appended`]) |
//! | `Queued` | It may have messages. The oldest entry is served first. | a pop takes it ([`ReadyIndex::take`]) |
//! | `Taken` | A claim is in flight. | the pop reports the result ([`Taken::settle`]) or is dropped |
//! | `Waiting` | It is leased, delayed, at a limit or in doubt. | an event ([`ReadyIndex::released`]), its deadline or a check ends the wait |
//!
//! A claim can miss the messages of a concurrent push. So a push to a `Taken` partition sets a flag, which queues the
//! partition again even if the claim found it empty.
//!
//! # Parts
//!
//! [`ReadyIndex`] holds the parts, and applies each event to those that it concerns. A part imports only those above it here.
//!
//! | Part | Types | Rules that belong there |
//! |---|---|---|
//! | [`index`] | `Groups`, [`ReadyGroup`] | What an event, a claim or a deadline does to a partition, and which pop is woken |
//! | [`peers`] | `PeerBrokers` | Which of several brokers tries a partition |
//! | [`waiters`] | [`Parking`], `KeyedWaiters`, [`Feed`] | Where a long poll waits, and which queue a pop by label tries |
//! | [`scans`] | `Scanner`, `Rescans`, `Checker` | When the database is read for what no event has reported |
//!
//! A group's first pop on this broker starts a scan of its queue. After that, commits on this broker and notifications from
//! other brokers keep the index current. A group that is not popped for two minutes is dropped, and so is every group after a
//! database restart or failover.

mod index;
mod peers;
mod scans;
mod taken;
#[cfg(test)]
mod tests;
mod waiters;

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use crate::broker::catalog::queues::{Queue, QueueDirectory};
use crate::broker::error::BrokerResult;
use crate::broker::messages::appended::Appended;
use crate::ids::{GroupId, PartitionId, QueueId};
use crate::store::Store;
use index::Groups;
pub use index::ReadyGroup;
pub use index::gathering::Wanted;
pub use index::holds::{CHECK_DELAY_MAX, Change, Hold, Readiness, Release};
use index::named::ALL_PARTITIONS;
pub use index::state::ReadyStats;
pub use index::waiter::LeaseTerms;
use peers::PeerBrokers;
pub use peers::{Assignment, DemandReport};
use scans::checker::Checker;
use scans::rescans::Rescans;
pub use scans::scanner::ScanWait;
use scans::scanner::Scanner;
pub use scans::schedule::SCAN_REVIEW_INTERVAL;
pub use taken::Taken;
pub use waiters::feed::Feed;
use waiters::keyed::KeyedWaiters;
pub use waiters::keyed::WakeKey;
pub use waiters::label_order::Sweep;
pub use waiters::reservation::Reservation;
pub use waiters::{Parked, Parking};

/// The in-memory index of partitions that may have messages. Clones share the same state.
#[derive(Clone, Debug)]
pub struct ReadyIndex {
    store: Arc<Store>,
    queues: Arc<QueueDirectory>,
    pub groups: Arc<Groups>,
    pub peers: Arc<PeerBrokers>,
    pub keyed: Arc<KeyedWaiters>,
    pub checker: Arc<Checker>,
    pub scanner: Arc<Scanner>,
    pub rescans: Arc<Rescans>,
}

impl ReadyIndex {
    pub fn new(store: Store, queues: QueueDirectory) -> ReadyIndex {
        let groups = Arc::<Groups>::default();
        let peers = Arc::new(PeerBrokers::new(&groups));
        let keyed = Arc::new(KeyedWaiters::new(store.clone(), queues.clone()));
        let checker = Arc::new(Checker::new(store.clone(), groups.clone(), peers.clone()));
        let scanner =
            Arc::new(Scanner::new(store.clone(), checker.clone(), groups.clone(), peers.clone(), keyed.clone()));
        let rescans = Arc::new(Rescans::new(scanner.clone()));
        ReadyIndex { store: store.into(), queues: queues.into(), groups, peers, keyed, checker, scanner, rescans }
    }

    /// Creates the [`Parking`] for up to `parked_max` long polls.
    pub fn parking(&self, parked_max: usize) -> Parking {
        Parking::new(self.keyed.clone(), self.peers.clone(), parked_max)
    }

    /// Runs the [`Rescans`] until it is dropped. A restart or failover of the database may have lost recent commits, so the
    /// broker then forgets which partitions have messages. All waiting pops are woken, and search their queues again.
    pub async fn run_rescans(&self) {
        let generation = self.store.generation();
        let mut known = generation.current();
        loop {
            // A running scan is abandoned. Its results are obsolete, and it may be waiting for the old server.
            known = tokio::select! {
                biased;
                now = generation.changed_from(known) => now,
                () = self.rescans.run() => return,
            };
            tracing::info!("PostgreSQL restarted or failed over; discarding the cached lease and partition state");
            self.queues.forget_names();
            self.keyed.forget_known_partitions();
            self.groups.all_with_named().iter().for_each(|group| self.groups.forget(group.id));
            self.keyed.wake_where(|_| true);
        }
    }

    pub fn has_peers(&self) -> bool {
        self.peers.has_any()
    }

    pub fn broker_id(&self) -> Uuid {
        self.peers.id
    }

    /// Returns the numbers of tracked partitions, consumer groups, and timers for leased or delayed partitions.
    pub fn size(&self) -> (usize, usize, usize) {
        let groups = self.groups.all();
        let deadlines = self.groups.all_with_named().iter().map(|group| group.state().deadline_count()).sum();
        (groups.iter().map(|group| group.state().size()).sum(), groups.len(), deadlines)
    }

    /// Returns the numbers of waiting pops of all kinds. A group can be listed several times.
    pub fn waiting_by_group(&self) -> Vec<(GroupId, usize)> {
        let groups = self.groups.all_with_named();
        let in_groups = groups.iter().map(|group| (group.id, group.state().pops.len_with_labels()));
        in_groups.chain(self.keyed.members()).filter(|(_, pops)| *pops > 0).collect()
    }

    /// Returns the number of waiting pops for each queue that has any. The cost is linear in the number of groups.
    pub fn parked_by_queue(&self) -> HashMap<QueueId, usize> {
        let mut parked = HashMap::new();
        for group in self.groups.all() {
            let waiting = group.state().pops.len();
            if waiting > 0 {
                *parked.entry(group.queue).or_default() += waiting;
            }
        }
        parked
    }
}

/// What pops ask.
impl ReadyIndex {
    /// Returns a consumer group's state. The first call also starts a scan for the partitions that have messages for it.
    pub fn group(&self, queue: QueueId, id: GroupId) -> Arc<ReadyGroup> {
        let group = self.groups.get_or_create(queue, id);
        self.scanner.start(&group);
        group
    }

    /// Returns the state for the pops of a group that name this partition.
    pub fn partition(&self, queue: QueueId, id: GroupId, partition: PartitionId, must_check: bool) -> Arc<ReadyGroup> {
        self.groups.named.get_or_create(&self.groups.agenda, queue, id, partition, must_check)
    }

    /// Counts the deletions of queues, groups and partitions. A deletion closes only the states that exist, so a pop
    /// must look up its names again if this number changes before it has called [`ReadyIndex::partition`].
    pub fn removals(&self) -> u64 {
        self.groups.named.removals.load(Ordering::SeqCst)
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
        let partitions = self.scanner.await_partitions(group, wait, |state| state.take(count)).await?;
        Ok(self.taken(queue, group, partitions))
    }

    /// Like [`ReadyIndex::take`], but never waits for the first scan.
    pub fn take_listed(&self, queue: &Queue, group: &Arc<ReadyGroup>, count: usize) -> Taken<'_> {
        self.taken(queue, group, group.state().take(count))
    }

    fn taken(&self, queue: &Queue, group: &Arc<ReadyGroup>, partitions: Vec<PartitionId>) -> Taken<'_> {
        Taken { peers: &self.peers, queues: &self.queues, queue: queue.clone(), group: group.clone(), partitions }
    }

    /// Waits for a full batch, as `minPopWaitTime` asks. Returns the time spent waiting, if any.
    pub async fn gather(
        &self,
        group: &Arc<ReadyGroup>,
        wanted: Wanted,
        stop: &CancellationToken,
    ) -> BrokerResult<Option<Duration>> {
        let (gathering, wait) =
            (group.state().pops.gathering.get_or_insert_default().clone(), ScanWait::Until(wanted.until));
        let first_ready = |count| self.scanner.await_partitions(group, wait, move |state| state.first_ready(count));
        gathering.gather(&self.store, group.id, first_ready, wanted, stop).await
    }

    /// Returns the number of consumers, on all brokers, among which a backlog should be divided. `asking` pops are
    /// about to lease messages.
    pub fn consumers(&self, group: &ReadyGroup, asking: usize) -> usize {
        // A long poll that has been woken is no longer in the wait list, and may not be asking yet.
        let local = group.long_polls.load(Ordering::Relaxed).max(asking + group.state().pops.len_with_labels());
        local + self.peers.waiting(group)
    }

    /// Whether `queue` still has the current options, that is, the queue was not reconfigured since it was read.
    pub fn has_current_options(&self, queue: &Queue) -> bool {
        self.queues.is_current(queue)
    }

    /// Holds back all partitions of a group that has reached a limit, so that its pops wait without polling. The gate opens
    /// when its time has passed, a lease of the group ends, or the queue's options change.
    pub fn close_gate(&self, group: &ReadyGroup, duration: Duration) {
        group.state().close_gate(Some(Instant::now() + duration));
    }

    /// Closes the gate of a group that `queue` shows as paused.
    pub fn close_gate_until_resumed(&self, queue: &Queue, group: &ReadyGroup) {
        // A resume first invalidates the cached queue, and then opens the gate under this lock.
        let mut state = group.state();
        if self.has_current_options(queue) {
            state.close_gate(None);
        }
    }
}

/// Events. Each wakes the pops that wait for it.
impl ReadyIndex {
    /// Reserves a waiting pop, to which the calling push will lease the messages that it stores in this partition.
    /// Consumer groups that already have other messages to deliver are skipped.
    pub fn reserve(&self, queue: QueueId, partition: PartitionId) -> Option<Reservation<'_>> {
        self.groups.find_in_queue(queue, |group| Reservation::new(&self.peers, &self.queues, group, partition))
    }

    /// Records that this broker or another has committed new messages. For each (partition, group) in `handed_over`, the push
    /// has already leased them to a waiting pop. Both lists must be sorted by partition and group.
    pub fn appended(&self, append: Appended, handed_over: &[(PartitionId, GroupId)], assignments: &[Assignment]) {
        let Appended { queue, partition, .. } = append;
        for group in self.groups.of_queue(queue, partition..=partition) {
            if group.partition.is_some() {
                // A pop that names the partition must also learn of a handed-over lease, which may expire.
                group.state().mark(partition);
            } else if handed_over.binary_search(&(partition, group.id)).is_err() {
                let found = assignments.binary_search_by_key(&(partition.0, group.id.0), |one| (one.1, one.0));
                self.peers.arrive(&group, partition, found.ok().and_then(|nth| assignments[nth].2));
            }
        }
        self.keyed.wake_appended(queue, partition);
    }

    /// Records that a partition may have messages for one consumer group.
    pub fn mark_for(&self, group: GroupId, partition: PartitionId) {
        for state in self.groups.of_cursor(group, partition) {
            state.state().mark(partition);
        }
    }

    /// Keeps this broker's pops away from a partition whose next message it cannot decrypt.
    pub fn bar(&self, group: GroupId, partition: PartitionId) {
        for state in self.groups.of_cursor(group, partition) {
            state.state().barred.add(partition);
        }
    }

    /// Records that a group's lease on a partition has ended.
    pub fn released(&self, group: GroupId, partition: PartitionId, release: Release) {
        for group in self.groups.of_cursor(group, partition) {
            group.state().released(partition, release);
        }
    }

    /// Records that retention has deleted unfinished messages, for which follow-ups or a FIFO group may have been waiting.
    /// The wait of a held job ends with it too.
    pub fn expired(&self, queue: QueueId, partitions: &[PartitionId]) {
        for &partition in partitions {
            for group in self.groups.of_queue(queue, partition..=partition) {
                let mut state = group.state();
                let release = if state.is_held(partition) { Release::POSTPONED } else { Release::acked(false) };
                state.released(partition, release);
            }
        }
    }

    /// Wakes the pops that a pause or a limit of their group has held back. Unless the new options keep the waits of the
    /// queue's partitions, those are checked again.
    pub fn options_changed(&self, queue: QueueId, keeps_waits: bool) {
        for group in self.groups.of_queue(queue, ALL_PARTITIONS) {
            let mut state = group.state();
            state.open_gate();
            if !keeps_waits {
                state.doubt_all();
            }
        }
        self.keyed.wake_all(&WakeKey::Options(queue));
    }

    /// Checks all waiting partitions again, for example because the database's clock has jumped.
    pub fn recheck_deadlines(&self) {
        self.groups.all_with_named().iter().for_each(|group| group.state().doubt_all());
    }

    /// Stops tracking the consumer groups of a deleted queue. Their pops look up its name again.
    pub fn forget_queue(&self, queue: QueueId) {
        self.groups.named.forget(&self.groups.named.note_removal_in(&[queue]));
        self.keyed.wake_all(&WakeKey::Options(queue));
        self.groups.of_queue(queue, ALL_PARTITIONS).iter().for_each(|group| self.forget_group(group.id));
        self.keyed.wake_all(&WakeKey::Whole(queue));
    }

    pub fn forget_group(&self, id: GroupId) {
        self.groups.forget(id);
        self.keyed.wake_all(&WakeKey::Member(id));
    }

    /// Wakes the pops whose partitions are among those that were removed from these queues. A partition that is created
    /// again has a new id.
    pub fn partitions_removed(&self, queues: &[QueueId]) {
        if queues.is_empty() {
            return;
        }
        let mut states = self.groups.named.note_removal_in(queues);
        if states.is_empty() {
            return;
        }
        let index = self.clone();
        tokio::spawn(async move {
            let awaited: Vec<PartitionId> = states.iter().filter_map(|state| state.partition).collect();
            // If the query fails, every pop is woken and checks for itself.
            let found = index.store.partition_names(&awaited).await.unwrap_or_default();
            let existing: HashSet<PartitionId> = found.into_iter().map(|(id, ..)| id).collect();
            states.retain(|state| state.partition.is_some_and(|partition| !existing.contains(&partition)));
            index.groups.named.forget(&states);
        });
    }
}
