//! The checks that one group has requested (`scans/checker.rs` runs them), and the findings that no event has explained.

use std::time::{Duration, Instant};

use foldhash::HashMap;

use super::queue::ReadyQueue;
use crate::ids::PartitionId;
use crate::metrics as names;

/// An event may report a due partition this long after a scan has found it.
pub const REPORT_GRACE: Duration = Duration::from_secs(1);
/// After a change of options, a pop without `wait` waits for the checks of at most this many partitions.
const OUTDATED_AWAITED_MAX: usize = 10_000;

/// Identifies one check of a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ticket(u32);

/// A check that has begun.
pub type Check = (PartitionId, Ticket);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Progress {
    Idle,
    Requested,
    Running(Ticket),
}

#[derive(Debug, Default)]
pub struct CheckQueue {
    /// The partitions that an event or a deadline has put in doubt. Some may have been listed since.
    pub requested: ReadyQueue,
    /// The partitions whose deadlines were computed with other options or another clock. There can be millions, so they
    /// wait behind `requested`.
    pub outdated: Vec<PartitionId>,
    /// How many entries of those two lists the running statement has taken, and how many earlier ones took.
    running: usize,
    ended: usize,
    last_ticket: u32,
    /// Whether the group has pops that ignore the order of an SQS FIFO queue.
    pub ignores_order: bool,
    /// The due partitions that only a scan has found so far, each with the time and the kind of that scan.
    pub unreported: HashMap<PartitionId, (Instant, &'static str)>,
    fallbacks: u64,
}

impl CheckQueue {
    pub fn new_ticket(&mut self) -> Ticket {
        self.last_ticket = self.last_ticket.wrapping_add(1);
        Ticket(self.last_ticket)
    }

    /// Takes the next partition for the running statement, with the progress that it must still have.
    pub fn take_next(&mut self) -> Option<(PartitionId, Progress)> {
        let requested = self.requested.pop().map(|partition| (partition, Progress::Requested));
        requested.or_else(|| Some((self.outdated.pop()?, Progress::Idle))).inspect(|_| self.running += 1)
    }

    /// The number of checks that did not fit into the running statement.
    pub fn left(&self) -> usize {
        self.requested.len() + self.outdated.len()
    }

    pub fn is_idle(&self) -> bool {
        self.left() + self.running == 0
    }

    pub fn end_turn(&mut self) {
        self.ended += std::mem::take(&mut self.running);
        if self.outdated.is_empty() {
            self.outdated = Vec::new();
        }
    }

    /// Returns the `count` for [`Self::have_ended`] that covers the checks that a pop must wait for.
    pub fn awaited(&self) -> usize {
        self.ended + self.running + self.requested.len() + self.outdated.len().min(OUTDATED_AWAITED_MAX)
    }

    pub fn have_ended(&self, count: usize) -> bool {
        self.ended >= count || self.is_idle()
    }

    pub fn note_event(&mut self, partition: PartitionId) {
        if !self.unreported.is_empty() {
            self.unreported.remove(&partition);
        }
    }

    pub fn count_fallbacks(&mut self, now: Instant) {
        for (_, (_, source)) in self.unreported.extract_if(|_, (found_at, _)| *found_at + REPORT_GRACE <= now) {
            metrics::counter!(names::READY_FALLBACKS, "source" => source).increment(1);
            self.fallbacks += 1;
        }
    }

    /// Returns how many due partitions only a scan has found, or `None` while an event may still report one of them.
    pub fn fallbacks(&self) -> Option<u64> {
        self.unreported.is_empty().then_some(self.fallbacks)
    }
}
