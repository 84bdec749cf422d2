//! Chooses the sizes of pops with `autopilot=true`.
//!
//! - The batch size follows the group's acks (`ack/pacing`).
//! - The number of partitions follows the group's backlog (`width.rs`).

mod width;

use std::sync::Arc;
use std::time::Instant;

use crate::broker::ack::pacing::BatchTracker;
use crate::broker::catalog::queues::Queue;
use crate::broker::ready::{ReadyGroup, ReadyIndex};
use crate::config::{AutopilotConfig, PopAutopilot};
use width::Widths;

/// The slots of a limit on concurrency are divided among at least this many pops.
const SLOT_SHARES: i32 = 100;

/// Which limits of a pop the client lets the broker choose (`autopilot=true`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Delegated {
    pub batch: bool,
    pub partitions: bool,
    /// Whether the response reports the choice. Queen MQ does so only for a named group's pop of a whole queue.
    pub is_reported: bool,
}

/// The limits with which a pop goes on.
#[derive(Clone, Copy, Debug)]
pub struct Choice {
    pub batch: i64,
    /// `None` leaves the request's limit in force.
    pub partitions: Option<i64>,
}

/// The limits that the broker chose for a pop with `autopilot=true`. They are reported in the response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Chosen {
    /// The maximum number of partitions that the pop may lease.
    pub partitions: i64,
    /// The maximum number of messages that the pop may deliver.
    pub batch: i64,
    /// The suggested delay before the next pop, in milliseconds. It is set only when no other partition has messages,
    /// and never for a long poll.
    pub wait_ms: Option<u64>,
}

/// Chooses the batch size and number of partitions for pops with `autopilot=true`. Clones share the same state.
#[derive(Clone, Debug)]
pub struct Autopilot {
    config: AutopilotConfig,
    batches: BatchTracker,
    widths: Arc<Widths>,
    ready: ReadyIndex,
}

impl Autopilot {
    pub fn new(config: AutopilotConfig, batches: BatchTracker, ready: ReadyIndex) -> Autopilot {
        Autopilot { widths: Arc::new(Widths::new(config.clone())), config, batches, ready }
    }

    /// Returns the number of consumer groups whose partitions per pop are currently tuned by the autopilot.
    pub fn lanes(&self) -> usize {
        self.widths.len()
    }

    /// Chooses the `open` limits of a pop that asks for `batch` messages of this queue. Do not call this for a group with
    /// conflation.
    pub fn choose(&self, open: Delegated, batch: i64, auto_ack: bool, queue: &Queue, group: &ReadyGroup) -> Choice {
        let asked = Choice { batch, partitions: None };
        let (mut sizes, is_ordered) = (asked, queue.options.ordered);
        if self.config.mode == PopAutopilot::Off {
            return asked;
        }
        if open.batch {
            sizes.batch = self.config.batch.into();
            // An `autoAck` consumer has no lease to outlive, and no acks to learn from.
            if !auto_ack {
                let slots = if is_ordered { i64::MAX } else { slots_per_pop(queue) };
                sizes.batch = sizes.batch.min(self.batches.batch(group.id, is_ordered)).min(slots);
            }
        }
        // On an unordered queue a pop keeps to one partition, because older clients abandon a whole batch at a failure.
        if open.partitions && is_ordered {
            // Leave a share of the partitions to each consumer that is waiting.
            let (ready, consumers) = (group.supply_and_demand().0, self.ready.consumers(group, 1));
            let share = if consumers > 1 { ready.div_ceil(consumers).max(1) as i64 } else { sizes.batch };
            let now = Instant::now();
            let width = self.widths.observe(group.id, group.ready_stats(now), sizes.batch, now);
            sizes.partitions = Some(width.min(sizes.batch).min(share).min(slots_per_pop(queue)));
        }
        if self.config.mode == PopAutopilot::Shadow { asked } else { sizes }
    }

    pub fn chooses_batch(&self, open: Delegated) -> bool {
        open.batch && self.config.mode == PopAutopilot::On
    }

    /// Returns the limits to report in the response, or `None` if the broker chose none for this pop.
    pub fn chosen(
        &self,
        open: Delegated,
        waits: bool,
        (batch, partitions): (i64, i64),
        group: &ReadyGroup,
    ) -> Option<Chosen> {
        if self.config.mode != PopAutopilot::On || !open.is_reported {
            return None;
        }
        let pause = || u64::try_from(self.config.target_age().as_millis()).unwrap_or(u64::MAX).max(1);
        let wait_ms = (!waits && group.ready_stats(Instant::now()).ready == 0).then(pause);
        Some(Chosen { partitions, batch, wait_ms })
    }
}

/// A worker runs its batch in turn, so each further slot that it holds may keep another worker idle.
fn slots_per_pop(queue: &Queue) -> i64 {
    let limits = [queue.options.max_concurrency, queue.options.max_concurrency_per_partition];
    let lowest = limits.into_iter().filter(|limit| *limit > 0).min();
    lowest.map_or(i64::MAX, |limit| (limit / SLOT_SHARES).max(1).into())
}
