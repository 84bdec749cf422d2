//! Runs each group's scans, and lets pops wait for the first one.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use tokio::sync::{Notify, Semaphore};

use super::checker::Checker;
use super::order::sort_by_age;
use super::scan::{Reader, Reason, Scan};
use super::schedule::ScanSchedule;
use crate::broker::error::{BrokerError, BrokerResult};
use crate::broker::ready::index::state::GroupState;
use crate::broker::ready::index::{Groups, ReadyGroup};
use crate::broker::ready::peers::PeerBrokers;
use crate::broker::ready::waiters::keyed::{KeyedWaiters, WakeKey};
use crate::ids::{GroupId, PartitionId};
use crate::pinning;
use crate::store::messages::partition_pages::{Backlog, PartitionCandidate};
use crate::store::{Store, StoreError};

/// How many scans may read the whole table of partitions concurrently. Each can hold a connection for seconds.
const TABLE_READS_MAX: usize = 2;
/// After this time, a pop that waits for the scan looks for messages that were pushed meanwhile.
const SLICE: Duration = Duration::from_millis(100);

/// How long a pop waits for the first scan if no partition is ready.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ScanWait {
    /// For a pop without `wait`, which may report an empty queue only if it is empty.
    ToEnd,
    Until(Instant),
    /// For a long poll with this deadline. It always waits for the first page, which is the whole of most queues. After
    /// that it waits only briefly, because the scan wakes it from the wait list.
    LongPoll(Instant),
    /// For a pop that has messages and room for more, with this deadline. After the first page it waits only briefly too,
    /// because a long scan that finds nothing would otherwise delay every batch.
    Filling(Instant),
}

impl ScanWait {
    /// When a wait that `began` at this time ends, if ever.
    fn end(self, began: Instant, has_first_page: bool) -> Option<Instant> {
        match self {
            ScanWait::LongPoll(deadline) | ScanWait::Filling(deadline) if has_first_page => {
                Some(deadline.min(began + SLICE))
            }
            ScanWait::ToEnd | ScanWait::LongPoll(_) => None,
            ScanWait::Until(deadline) | ScanWait::Filling(deadline) => Some(deadline),
        }
    }
}

/// The progress of one group's scans.
#[derive(Debug, Default)]
struct GroupScans {
    group: Weak<ReadyGroup>,
    /// Wakes the pops that wait for the first scan.
    progress: Arc<Notify>,
    is_running: bool,
    has_first_page: bool,
    /// The first scan, if it has failed. The group's next pop resumes it.
    interrupted: Option<Box<Scan>>,
    failures: u32,
    error: Option<Box<BrokerError>>,
    schedule: ScanSchedule,
}

#[derive(Debug)]
pub struct Scanner {
    reader: Reader,
    pub(super) groups: Arc<Groups>,
    pub(super) peers: Arc<PeerBrokers>,
    pub(super) keyed: Arc<KeyedWaiters>,
    /// By the address of the group's state, which the weak reference keeps unique.
    scans: Mutex<HashMap<usize, GroupScans>>,
}

impl Scanner {
    pub fn new(
        store: Store,
        checker: Arc<Checker>,
        groups: Arc<Groups>,
        peers: Arc<PeerBrokers>,
        keyed: Arc<KeyedWaiters>,
    ) -> Scanner {
        let reader = Reader { store, checker, table_reads: Semaphore::new(TABLE_READS_MAX) };
        Scanner { reader, groups, peers, keyed, scans: Mutex::default() }
    }

    fn scans_of(&self, group: &Arc<ReadyGroup>) -> MappedMutexGuard<'_, GroupScans> {
        let new = || GroupScans { group: Arc::downgrade(group), ..GroupScans::default() };
        MutexGuard::map(self.scans.lock(), |scans| scans.entry(Arc::as_ptr(group).addr()).or_insert_with(new))
    }

    /// Returns the expected cost of the group's next scan, if its queue is wide.
    pub fn cost(&self, group: &Arc<ReadyGroup>) -> Option<u64> {
        self.scans.lock().get(&Arc::as_ptr(group).addr())?.schedule.cost
    }

    /// Starts or resumes the group's first scan, unless it is running or done.
    pub fn start(self: &Arc<Self>, group: &Arc<ReadyGroup>) {
        if group.is_scanned() {
            return;
        }
        let mut scans = self.scans_of(group);
        if !std::mem::replace(&mut scans.is_running, true) {
            let (scan, generation) = (scans.interrupted.take(), self.reader.store.generation().of_job());
            let first_scan = self.clone().run_first(group.clone(), scan.unwrap_or_default());
            tokio::spawn(pinning::scope(Some(generation), first_scan));
        }
    }

    async fn run_first(self: Arc<Self>, group: Arc<ReadyGroup>, mut scan: Box<Scan>) {
        let progress = self.scans_of(&group).progress.clone();
        // If this task holds the last reference, the group was dropped and no pop waits for it.
        while Arc::strong_count(&group) > 1 {
            if let Err(error) = self.advance(&mut scan, &group).await {
                let mut scans = self.scans_of(&group);
                (scans.interrupted, scans.error) = (Some(scan), Some(Box::new(error)));
                (scans.is_running, scans.failures) = (false, scans.failures.wrapping_add(1));
                return progress.notify_waiters();
            }
            if scan.is_done() {
                group.set_scanned();
                progress.notify_waiters();
                return self.finish(*scan, &group).await;
            }
            let had_first_page = std::mem::replace(&mut self.scans_of(&group).has_first_page, true);
            if !had_first_page || group.state().has_ready() {
                progress.notify_waiters();
            }
        }
    }

    /// Waits until a partition is ready or the first scan is done. Returns false if `wait` ends before that.
    pub async fn await_first(self: &Arc<Self>, group: &Arc<ReadyGroup>, wait: ScanWait) -> BrokerResult<bool> {
        let (failures, began) = (self.scans_of(group).failures, Instant::now());
        let progress = self.scans_of(group).progress.clone();
        loop {
            let progress = progress.notified();
            if group.is_scanned() || group.state().has_ready() {
                return Ok(true);
            }
            let until = {
                let mut scans = self.scans_of(group);
                if scans.failures != failures {
                    // Only one of the waiting pops can have the cause.
                    let shared = || StoreError::no_response("paging partitions").into();
                    return Err(scans.error.take().map_or_else(shared, |error| *error));
                }
                wait.end(began, scans.has_first_page)
            };
            self.start(group);
            let left = until.map_or(SLICE, |until| until.saturating_duration_since(Instant::now()));
            if left.is_zero() {
                return Ok(false);
            }
            let _ = tokio::time::timeout(left.min(SLICE), progress).await;
        }
    }

    /// Returns the partitions that `select` picks from the group's state. If it finds none, this waits for the first scan.
    pub async fn await_partitions(
        self: &Arc<Self>,
        group: &Arc<ReadyGroup>,
        wait: ScanWait,
        select: impl Fn(&mut GroupState) -> Vec<PartitionId>,
    ) -> BrokerResult<Vec<PartitionId>> {
        loop {
            // Read this flag before selecting partitions. Otherwise the first scan could add its last partitions and
            // finish between the two reads, and they would be missed.
            let is_scanned = group.is_scanned();
            let partitions = select(&mut group.state());
            if !partitions.is_empty() || is_scanned || !Box::pin(self.await_first(group, wait)).await? {
                return Ok(partitions);
            }
        }
    }

    /// Initializes the in-memory state of `groups` from `candidates`, which lists the first `each` partitions for every
    /// group. If a group may have more partitions, a background task scans them. Only the states in `groups` are
    /// updated, even if the broker has replaced one of them since `candidates` was read.
    pub async fn seed(
        self: &Arc<Self>,
        groups: &[Arc<ReadyGroup>],
        candidates: Vec<(GroupId, PartitionCandidate)>,
        each: i64,
    ) -> BrokerResult<()> {
        metrics::counter!(crate::metrics::PARTITIONS_SEEDED).increment(candidates.len() as u64);
        let mut backlogs: HashMap<GroupId, (i64, Vec<Backlog>)> = HashMap::new();
        for (group, candidate) in candidates {
            let (seen, pending) = backlogs.entry(group).or_default();
            *seen += 1;
            pending.extend(candidate.backlog());
        }
        let mut by_group: HashMap<GroupId, (i64, Vec<PartitionId>)> = HashMap::new();
        for (group, (seen, mut pending)) in backlogs {
            sort_by_age(&mut pending);
            by_group.insert(group, (seen, pending.iter().map(|backlog| backlog.partition).collect()));
        }
        let unscanned = || groups.iter().filter(|group| !group.is_scanned());
        let found = unscanned().filter_map(|group| Some((group, by_group.get(&group.id)?.1.as_slice())));
        self.reader.checker.check_scanned(&found.collect::<Vec<_>>(), None).await?;
        for group in unscanned() {
            if by_group.get(&group.id).is_none_or(|(seen, _)| *seen < each) {
                group.set_scanned();
            } else {
                self.start(group);
            }
        }
        Ok(())
    }

    /// Checks every partition of the group's queue for unread messages. Pops are still served meanwhile.
    pub async fn rescan(&self, group: &Arc<ReadyGroup>) -> BrokerResult<()> {
        self.scan(group, Reason::Requested).await.map(drop)
    }

    /// Runs a later scan to its end, and returns the number of partitions checked.
    pub(super) async fn scan(&self, group: &Arc<ReadyGroup>, reason: Reason) -> BrokerResult<u64> {
        let mut held = Vec::new();
        if reason != Reason::NewMark {
            // The notification of a resume may have been lost.
            group.state().open_gate();
            held = group.state().held();
        }
        let mut scan = Scan::repeated(reason, held);
        if let Some(partition) = group.partition {
            group.state().doubt(partition);
            return Ok(1);
        }
        let steps = async move {
            while !scan.is_done() {
                self.advance(&mut scan, group).await?;
            }
            let checked = scan.checked;
            self.finish(scan, group).await;
            Ok(checked)
        };
        Box::pin(pinning::scope(Some(self.reader.store.generation().of_job()), steps)).await
    }

    async fn advance(&self, scan: &mut Scan, group: &Arc<ReadyGroup>) -> BrokerResult<()> {
        let result = scan.advance(&self.reader, group).await;
        if group.is_gone() {
            // Dropping the state wakes the pops that would otherwise wait in vain.
            self.groups.forget(group.id);
            self.keyed.wake_all(&WakeKey::Member(group.id));
        }
        result
    }

    async fn finish(&self, scan: Scan, group: &Arc<ReadyGroup>) {
        self.scans_of(group).schedule.scanned(scan.reason, scan.next_cost(), scan.is_full_scan_overdue());
        scan.save_mark(&self.reader.store, group).await;
    }

    /// Runs the scans that the schedules ask for, one after the other. Call this every `SCAN_REVIEW_INTERVAL`.
    pub async fn run_due(&self) -> BrokerResult<()> {
        self.scans.lock().retain(|_, scans| scans.group.strong_count() > 0);
        let mut groups = self.groups.all();
        groups.retain(|group| group.is_scanned());
        let wide_groups = groups.iter().filter(|group| self.cost(group).is_some()).count() as u64;
        let mut result = Ok(());
        for group in groups {
            let claims = std::mem::take(&mut group.state().claims);
            let backlog = group.state().size();
            let due = self.scans_of(&group).schedule.due(Instant::now(), claims, backlog, wide_groups);
            if due == Some(Reason::Routine) && self.peers.is_scanned_elsewhere(&group) {
                self.scans_of(&group).schedule.skip_routine();
            } else if let Some(reason) = due {
                result = result.and(self.scan(&group, reason).await.map(drop));
            }
        }
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pop_with_messages_waits_only_briefly_after_the_first_page() {
        let began = Instant::now();
        let deadline = began + 20 * SLICE;
        let ends = |wait: ScanWait| [false, true].map(|has_first_page| wait.end(began, has_first_page));
        assert_eq!(ends(ScanWait::Filling(deadline)), [Some(deadline), Some(began + SLICE)]);
        assert_eq!(ends(ScanWait::LongPoll(deadline)), [None, Some(began + SLICE)]);
        assert_eq!(ends(ScanWait::ToEnd), [None, None]);
    }
}
