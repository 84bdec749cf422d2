//! Chooses the batch size and the number of partitions for pops with `autopilot=true`.
//!
//! The algorithm for the number of partitions is in `ready/width.rs`. Its inputs and state are kept in each consumer
//! group's [`ReadyGroup`], and are dropped with it.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use metrics::{Counter, Histogram, counter, histogram};

use super::request::{PopRequest, Sizes};
use crate::broker::ready::ReadyGroup;
use crate::broker::ready::width::{Change, GroupWidth, Pace};
use crate::config::{AutopilotConfig, PopAutopilot};
use crate::metrics as names;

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
    pace: Pace,
    lanes: Arc<AtomicUsize>,
    wider: Counter,
    narrower: Counter,
    widths: Histogram,
}

impl Autopilot {
    pub fn new(config: AutopilotConfig) -> Autopilot {
        let pace = Pace {
            target_age: Duration::from_secs_f64(config.target_age_ms / 1e3),
            dwell: Duration::from_millis(config.dwell_ms),
            dwell_pops: config.dwell_pops,
        };
        let change = |direction| counter!(names::AUTOPILOT_CHANGES, "direction" => direction);
        Autopilot {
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

    /// Returns how many messages and partitions the pop may take. The broker chooses each limit that the request leaves
    /// open. Do not call this for a pop of a single partition, or for a group with conflation.
    pub fn sizes(&self, request: &PopRequest, group: &ReadyGroup) -> Sizes {
        let asked = request.sizes;
        if self.config.mode == PopAutopilot::Off || !request.delegated.any() {
            return asked;
        }
        let batch =
            if request.delegated.batch { self.batch(request, group, self.config.batch.into()) } else { asked.batch };
        let partitions = if request.delegated.partitions {
            // Leave a share of the partitions to each consumer that is waiting.
            let (ready, waiting) = group.supply_and_demand();
            let share = if waiting > 0 { ready.div_ceil(waiting + 1).max(1) as i64 } else { batch };
            Some(self.width(group, batch).min(batch).min(share))
        } else {
            asked.partitions
        };
        if self.config.mode == PopAutopilot::Shadow { asked } else { Sizes { batch, partitions } }
    }

    /// Returns the limits of a pop from an unordered queue, or `None` if the broker does not choose them.
    pub fn unordered_sizes(&self, request: &PopRequest, group: &ReadyGroup) -> Option<Sizes> {
        (self.config.mode == PopAutopilot::On && request.delegated.unordered_batch).then(|| {
            let batch = self.batch(request, group, 1);
            Sizes { batch, partitions: request.sizes.partitions.or(Some(batch)) }
        })
    }

    /// Whether the broker chooses the batch of this pop on an ordered queue.
    pub fn chooses_batch(&self, request: &PopRequest) -> bool {
        request.delegated.batch && self.config.mode == PopAutopilot::On
    }

    fn batch(&self, request: &PopRequest, group: &ReadyGroup, initial: i64) -> i64 {
        let max = i64::from(self.config.batch);
        // An `autoAck` consumer has no lease to outlive, and no acks to learn from.
        if request.auto_ack { max } else { group.pace().batch(initial, max, Instant::now()) }
    }

    /// Returns the limits to report in the response, or `None` if the broker chose none for this pop.
    pub fn chosen(&self, request: &PopRequest, sizes: Sizes, group: &ReadyGroup) -> Option<Chosen> {
        if self.config.mode != PopAutopilot::On || !request.delegated.any() {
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
