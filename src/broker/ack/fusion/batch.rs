//! Pure: what joins one flush of cursor advances and what closes it.

#[cfg(test)]
mod tests;

use foldhash::HashMap;

use crate::config::FusionConfig;
use crate::ids::{GroupId, LeaseId, PartitionId};
use crate::store::ack::advances::PositionalAdvance;

/// Bounds of one flush.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Caps {
    /// Cursor rows.
    pub rows_max: usize,
    /// Parameter bytes.
    pub bytes_max: usize,
}

impl Caps {
    /// The most rows that meet both bounds.
    pub(super) fn rows(self) -> usize {
        self.rows_max.min(self.bytes_max / FusionConfig::ACK_ROW_BYTES)
    }
}

/// One cursor row of a flush, and who waits for it.
#[derive(Debug)]
pub struct Fused<W> {
    /// The advance.
    pub advance: PositionalAdvance,
    /// Who asked for it.
    pub waiter: W,
    /// Who asked for the same lease after that. The row can end that lease only once, so these are answered by full
    /// resolution, as if they had come one after the other (I6).
    pub followers: Vec<W>,
}

/// The rows of one flush.
#[derive(Debug)]
pub struct AdvanceBatch<W> {
    caps: Caps,
    rows: Vec<Fused<W>>,
    at: HashMap<(PartitionId, GroupId, LeaseId), usize>,
    waiters: usize,
}

impl<W> AdvanceBatch<W> {
    /// An empty batch.
    pub fn new(caps: Caps) -> AdvanceBatch<W> {
        AdvanceBatch { caps, rows: Vec::new(), at: HashMap::default(), waiters: 0 }
    }

    /// Whether one more advance fits, whatever it is. Waiters count too: folding must not make a batch unbounded.
    pub fn has_room(&self) -> bool {
        self.rows.is_empty() || self.waiters < self.caps.rows()
    }

    /// Adds an advance, folding it into an equal one.
    pub fn add(&mut self, advance: PositionalAdvance, waiter: W) {
        self.waiters += 1;
        let key = (advance.partition, advance.group, advance.worker);
        match self.at.get(&key).and_then(|at| self.rows.get_mut(*at)) {
            Some(row) => row.followers.push(waiter),
            None => {
                self.at.insert(key, self.rows.len());
                self.rows.push(Fused { advance, waiter, followers: Vec::new() });
            }
        }
    }

    /// Whether there is nothing to flush.
    pub fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    /// The rows, in lock order.
    pub fn into_rows(self) -> Vec<Fused<W>> {
        let mut rows = self.rows;
        rows.sort_by_key(|row| (row.advance.partition, row.advance.group));
        rows
    }
}
