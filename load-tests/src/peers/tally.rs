//! Counts and checks the messages of a peer. Unlike the ledger it accepts any order, because most peers guarantee none.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Mutex, PoisonError};

use anyhow::{Context, Result, ensure};
use tokio::time::Instant;

use crate::figures::Latency;
use crate::payload::PayloadPool;

/// What was sent and what came back.
pub struct Tally {
    pub(super) pool: PayloadPool,
    pub(super) begun: Instant,
    pub(super) pushed: AtomicU64,
    pub(super) acked: AtomicU64,
    /// From the time at which a push was due until its delivery.
    pub(super) delivery: Latency,
    lanes: Mutex<Vec<Seen>>,
}

/// The delivered messages of one lane. Its size depends on how far deliveries are reordered, not on the length of the run.
#[derive(Clone, Default)]
struct Seen {
    all_below: u32,
    above: BTreeSet<u32>,
}

impl Seen {
    /// Returns false if the message was delivered before.
    fn insert(&mut self, seq: u32) -> bool {
        if seq != self.all_below {
            return seq > self.all_below && self.above.insert(seq);
        }
        self.all_below += 1;
        while self.above.remove(&self.all_below) {
            self.all_below += 1;
        }
        true
    }
}

impl Tally {
    pub(super) fn new(pool: PayloadPool, lanes: u32) -> Tally {
        Tally {
            pool,
            begun: Instant::now(),
            pushed: AtomicU64::new(0),
            acked: AtomicU64::new(0),
            delivery: Latency::default(),
            lanes: Mutex::new(vec![Seen::default(); lanes as usize]),
        }
    }

    /// Records deliveries. These runs inject no faults, so a damaged or repeated message is an error.
    pub(super) fn delivered<'a>(&self, payloads: impl Iterator<Item = &'a [u8]>) -> Result<()> {
        let now_us = self.begun.elapsed().as_micros() as u64;
        let mut lanes = self.lanes.lock().unwrap_or_else(PoisonError::into_inner);
        let mut ages = Vec::new();
        for payload in payloads {
            let stamp = self.pool.read(payload).context("a damaged payload")?;
            let lane = lanes.get_mut(stamp.lane as usize).context("an unknown lane")?;
            ensure!(lane.insert(stamp.seq), "delivered twice: {stamp:?}");
            ages.push(now_us.saturating_sub(stamp.due_us));
        }
        self.delivery.record_all(ages.into_iter());
        Ok(())
    }

    pub(super) fn backlog(&self) -> u64 {
        self.pushed.load(Relaxed).saturating_sub(self.acked.load(Relaxed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeats_are_found_in_any_order_and_closed_gaps_take_no_memory() {
        let mut seen = Seen::default();
        assert_eq!([2, 0, 2, 0, 3].map(|seq| seen.insert(seq)), [true, true, false, false, true]);
        assert_eq!([1, 1, 3].map(|seq| seen.insert(seq)), [true, false, false]);
        assert_eq!((seen.all_below, seen.above.len()), (4, 0));
    }
}
