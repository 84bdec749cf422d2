//! One consumer group's state behind its lock, and what pops ask of it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Instant;

use parking_lot::{Mutex, MutexGuard};

use super::agenda::{Agenda, Enrolment};
use super::state::{GroupState, ReadyStats};
use crate::ids::{GroupId, PartitionId, QueueId};

/// After this many pops in a row that one partition has filled, the next is expected to need only one too.
const FILLED_BY_ONE_MIN: u8 = 8;

/// Tracks which partitions of one queue may have messages for one consumer group, and the pops that wait for them.
#[derive(Debug)]
pub struct ReadyGroup {
    pub id: GroupId,
    pub queue: QueueId,
    /// The only partition that is tracked, if this state serves the pops that name it.
    pub partition: Option<PartitionId>,
    state: Mutex<GroupState>,
    is_scanned: AtomicBool,
    is_gone: AtomicBool,
    /// The uptime at the group's latest pop.
    pub(super) used_seconds: AtomicU64,
    /// The long polls that are waiting, or have been woken and are looking for messages.
    pub(in crate::broker::ready) long_polls: AtomicUsize,
    /// The average size of a message in the latest response to a pop with `maxBytes`, or 0.
    pub message_bytes: AtomicUsize,
}

impl ReadyGroup {
    /// The state of one `partition` offers it, and needs no scan. With an `agenda`, the background tasks serve the state's
    /// deadlines and checks.
    pub(in crate::broker::ready) fn new(
        queue: QueueId,
        id: GroupId,
        partition: Option<PartitionId>,
        agenda: Option<&Arc<Agenda>>,
    ) -> Arc<ReadyGroup> {
        let mut state = GroupState::new(agenda.map(|agenda| Enrolment::new(agenda, id, partition)));
        partition.inspect(|partition| state.offer(*partition));
        Arc::new(ReadyGroup {
            id,
            queue,
            partition,
            state: Mutex::new(state),
            is_scanned: partition.is_some().into(),
            is_gone: AtomicBool::new(false),
            used_seconds: AtomicU64::new(0),
            long_polls: AtomicUsize::new(0),
            message_bytes: AtomicUsize::new(0),
        })
    }

    /// Creates a state that offers one partition to a pop that will not wait. No other pop can hide the partition from
    /// it, and it leaves nothing in the index.
    pub fn private(queue: QueueId, group: GroupId, partition: PartitionId) -> Arc<ReadyGroup> {
        ReadyGroup::new(queue, group, Some(partition), None)
    }

    pub(in crate::broker::ready) fn state(&self) -> MutexGuard<'_, GroupState> {
        // A panic cannot corrupt the state, because every method of `GroupState` leaves it consistent.
        self.state.lock()
    }

    /// Returns whether the initial search of the queue for partitions with messages has finished.
    pub fn is_scanned(&self) -> bool {
        self.is_scanned.load(Ordering::Acquire)
    }

    pub(in crate::broker::ready) fn set_scanned(&self) {
        self.is_scanned.store(true, Ordering::Release);
    }

    /// Returns whether a scan has revealed that the consumer group was deleted without this broker being notified.
    pub fn is_gone(&self) -> bool {
        self.is_gone.load(Ordering::Acquire)
    }

    pub(in crate::broker::ready) fn set_gone(&self) {
        self.is_gone.store(true, Ordering::Release);
    }

    /// Whether the first scan has ended, and no partition is waiting for a pop.
    pub fn is_drained(&self) -> bool {
        self.is_scanned() && !self.state().has_ready()
    }

    /// Whether a pop that may take several partitions will probably be filled by the first.
    pub fn is_one_partition_enough(&self) -> bool {
        self.state().filled_by_one >= FILLED_BY_ONE_MIN
    }

    /// Records whether such a pop was filled by its first lease.
    pub fn record_first_lease(&self, has_filled: bool) {
        let mut state = self.state();
        state.filled_by_one = if has_filled { state.filled_by_one.saturating_add(1) } else { 0 };
    }

    /// Returns up to `limit` of the partitions that are ready or wait. After the first scan, the group has finished all others.
    pub fn tracked(&self, limit: usize) -> Vec<PartitionId> {
        self.state().tracked(limit)
    }

    /// Returns how many partitions with messages are waiting for a pop, and how long the oldest has waited.
    pub fn ready_stats(&self, now: Instant) -> ReadyStats {
        self.state().ready_stats(now)
    }

    /// Returns the number of partitions that pops can take now, and the number of waiting pops.
    pub fn supply_and_demand(&self) -> (usize, usize) {
        let state = self.state();
        (if state.has_ready() { state.ready_stats(Instant::now()).ready } else { 0 }, state.pops.len())
    }

    /// Whether pops are kept away from partitions whose next message this broker cannot decrypt.
    pub fn has_barred(&self) -> bool {
        self.state().barred.is_in_force()
    }

    /// Wakes the next waiting pop if a partition may have messages. Call this when a woken pop is cancelled.
    pub fn pass_on(&self) {
        self.state().pass_on();
    }

    /// Records that a pop which is no SQS receive reads from this FIFO queue, so that a hidden first message holds nothing
    /// back.
    pub fn ignore_order(&self) {
        let mut state = self.state();
        if !std::mem::replace(&mut state.checks.ignores_order, true) {
            state.doubt_all();
        }
    }

    /// Lets a pop that will not wait try the partitions that were left to other brokers.
    pub fn recall_deferred(&self) {
        self.state().recall_deferred();
    }

    /// Returns how many due partitions only a routine or requested scan has found, or `None` while an event may still
    /// report one of them.
    pub fn fallbacks(&self) -> Option<u64> {
        self.state().checks.fallbacks()
    }
}
