//! Collects the cursor updates of many acks into a batch that one SQL statement commits. This module does no I/O.

#[cfg(test)]
pub(super) mod tests;

use foldhash::HashMap;

use crate::config::FusionConfig;
use crate::ids::{GroupId, LeaseId, Offset, PartitionId};
use crate::store::cursors::acks::advances::PositionalAdvance;

/// The size limits of one SQL statement that commits a batch of acks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Caps {
    /// The maximum number of cursor rows.
    pub rows_max: usize,
    /// The maximum size of the statement's parameters, in bytes.
    pub bytes_max: usize,
}

impl Caps {
    /// Returns the largest number of rows that stays within both limits.
    pub(super) fn rows(self) -> usize {
        self.rows_max.min(self.bytes_max / FusionConfig::ACK_ROW_BYTES)
    }
}

/// One cursor update in a batch, with the ack requests that wait for its result.
#[derive(Debug)]
pub struct Fused<W> {
    pub advance: PositionalAdvance,
    pub waiter: W,
    /// The later requests in this batch that ack the same lease. A lease can end only once, so these requests are
    /// processed separately after the batch commits (invariant I6 in `docs/internals/architecture.md`).
    pub followers: Vec<W>,
}

/// The cursor updates that one SQL statement commits together.
#[derive(Debug)]
pub struct AdvanceBatch<W> {
    caps: Caps,
    rows: Vec<Fused<W>>,
    at: HashMap<(PartitionId, GroupId, LeaseId, Option<Offset>), usize>,
    waiters: usize,
}

impl<W> AdvanceBatch<W> {
    pub fn new(caps: Caps) -> AdvanceBatch<W> {
        AdvanceBatch { caps, rows: Vec::new(), at: HashMap::default(), waiters: 0 }
    }

    /// Returns whether the batch has room for another ack. It counts requests instead of rows, because repeated acks of
    /// one lease share a row and could otherwise grow the batch without limit.
    pub fn has_capacity(&self) -> bool {
        self.rows.is_empty() || self.waiters < self.caps.rows()
    }

    /// Adds a cursor update. If the batch already has an update for the same lease, `waiter` joins its `followers`.
    pub fn add(&mut self, advance: PositionalAdvance, waiter: W) {
        self.waiters += 1;
        // The parts of a lease on an unordered queue are finished independently.
        let part = advance.lease_id.is_unordered().then_some(advance.committed);
        let key = (advance.partition, advance.group, advance.lease_id, part);
        match self.at.get(&key).and_then(|at| self.rows.get_mut(*at)) {
            Some(row) => row.followers.push(waiter),
            None => {
                self.at.insert(key, self.rows.len());
                self.rows.push(Fused { advance, waiter, followers: Vec::new() });
            }
        }
    }

    pub fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    /// Returns the rows sorted by partition and consumer group, which is the order in which cursors must be locked.
    pub fn into_rows(self) -> Vec<Fused<W>> {
        let mut rows = self.rows;
        rows.sort_by_key(|row| (row.advance.partition, row.advance.group));
        rows
    }
}
