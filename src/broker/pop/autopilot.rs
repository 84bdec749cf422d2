//! Chooses the batch size and the number of partitions for pops with `autopilot=true`.
//!
//! The rule for the batch size is in `autopilot/batch_size.rs`, and is the same on every route. The rule for the number of partitions
//! is in `ready/width.rs`.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use metrics::{Counter, Histogram, counter, histogram};

use super::request::{PopRequest, Sizes};
use crate::broker::autopilot::batches::Pacing;
use crate::broker::catalog::queues::Queue;
use crate::broker::ready::width::{Change, GroupWidth, Pace};
use crate::broker::ready::{ReadyGroup, ReadyIndex};
use crate::config::{AutopilotConfig, PopAutopilot};
use crate::metrics as names;

/// The slots of a limit on concurrency are divided among at least this many pops.
const SLOT_SHARES: i32 = 100;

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
    pacing: Pacing,
    ready: ReadyIndex,
    pace: Pace,
    lanes: Arc<AtomicUsize>,
    wider: Counter,
    narrower: Counter,
    widths: Histogram,
}

impl Autopilot {
    pub fn new(config: AutopilotConfig, pacing: Pacing, ready: ReadyIndex) -> Autopilot {
        let pace = Pace {
            target_age: Duration::from_secs_f64(config.target_age_ms / 1e3),
            dwell: Duration::from_millis(config.dwell_ms),
            dwell_pops: config.dwell_pops,
        };
        let change = |direction| counter!(names::AUTOPILOT_CHANGES, "direction" => direction);
        Autopilot {
            pacing,
            ready,
            pace,
            config,
            lanes: Arc::default(),
            wider: change("wider"),
            narrower: change("narrower"),
            widths: histogram!(names::AUTOPILOT_WIDTH),
        }
    }

    /// Returns the number of consumer groups whose partitions per pop are currently tuned by the autopilot.
    pub fn lanes(&self) -> usize {
        self.lanes.load(Ordering::Relaxed)
    }

    /// Returns how many messages and partitions the pop may take from this queue. The broker chooses each limit that the
    /// request leaves open. Do not call this for a group with conflation.
    pub fn sizes(&self, request: &PopRequest, queue: &Queue, group: &ReadyGroup) -> Sizes {
        let (mut sizes, is_ordered) = (request.sizes, queue.options.ordered);
        if self.config.mode == PopAutopilot::Off {
            return sizes;
        }
        if request.delegated.batch {
            sizes.batch = self.config.batch.into();
            // An `autoAck` consumer has no lease to outlive, and no acks to learn from.
            if !request.auto_ack {
                let slots = if is_ordered { i64::MAX } else { slots_per_pop(queue) };
                sizes.batch = sizes.batch.min(self.pacing.batch(group.id, is_ordered)).min(slots);
            }
        }
        // On an unordered queue a pop keeps to one partition, because older clients abandon a whole batch at a failure.
        if request.delegated.partitions && is_ordered {
            // Leave a share of the partitions to each consumer that is waiting.
            let (ready, consumers) = (group.supply_and_demand().0, self.ready.consumers(group, 1));
            let share = if consumers > 1 { ready.div_ceil(consumers).max(1) as i64 } else { sizes.batch };
            sizes.partitions =
                Some(self.width(group, sizes.batch).min(sizes.batch).min(share).min(slots_per_pop(queue)));
        }
        if self.config.mode == PopAutopilot::Shadow { request.sizes } else { sizes }
    }

    pub fn chooses_batch(&self, request: &PopRequest) -> bool {
        request.delegated.batch && self.config.mode == PopAutopilot::On
    }

    /// Returns the limits to report in the response, or `None` if the broker chose none for this pop.
    pub fn chosen(&self, request: &PopRequest, sizes: Sizes, group: &ReadyGroup) -> Option<Chosen> {
        if self.config.mode != PopAutopilot::On || !request.delegated.is_reported {
            return None;
        }
        let pause = || u64::try_from(self.pace.target_age.as_millis()).unwrap_or(u64::MAX).max(1);
        let wait_ms = (!request.wait && group.ready_stats(Instant::now()).ready == 0).then(pause);
        Some(Chosen { partitions: sizes.width(false), batch: sizes.batch, wait_ms })
    }

    fn width(&self, group: &ReadyGroup, batch: i64) -> i64 {
        let now = Instant::now();
        let ready_stats = group.ready_stats(now);
        let mut width = group.width();
        if width.is_none() {
            if self.lanes.fetch_add(1, Ordering::AcqRel) >= self.config.lanes_max {
                self.lanes.fetch_sub(1, Ordering::AcqRel);
                return 1;
            }
            *width = Some(Box::new(GroupWidth::counted(self.lanes.clone(), now)));
        }
        let Some(GroupWidth { sweep, .. }) = width.as_deref_mut() else { return 1 };
        match sweep.observe(ready_stats, batch, &self.pace, now) {
            Some(Change::Wider) => self.wider.increment(1),
            Some(Change::Narrower) => self.narrower.increment(1),
            None => {}
        }
        if ready_stats.ready > 0 {
            self.widths.record(sweep.get() as f64);
        }
        sweep.get()
    }
}

/// A worker runs its batch in turn, so each further slot that it holds may keep another worker idle.
fn slots_per_pop(queue: &Queue) -> i64 {
    let limits = [queue.options.max_concurrency, queue.options.max_concurrency_per_partition];
    let lowest = limits.into_iter().filter(|limit| *limit > 0).min();
    lowest.map_or(i64::MAX, |limit| (limit / SLOT_SHARES).max(1).into())
}
