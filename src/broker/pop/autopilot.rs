//! Pop autopilot: the sizes that a pop leaves to the broker. The decision is in
//! `ready/width.rs`; what it decides from is in the ready index, and each group's controller lives and goes with its entry
//! there.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use metrics::{Counter, Histogram, counter, histogram};

use super::request::{PopRequest, Sizes};
use crate::broker::ready::ReadyGroup;
use crate::broker::ready::width::{Change, GroupWidth, Pace};
use crate::config::{AutopilotConfig, PopAutopilot};
use crate::metrics as names;

/// What an answer tells about the sizes that were chosen: those that the pop used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Chosen {
    /// Partitions at most.
    pub partitions: i64,
    /// Messages at most.
    pub batch: i64,
    /// Milliseconds that a loop of pops that do not wait may pause: nothing more is ready.
    pub wait_ms: Option<u64>,
}

/// Chooses. A cheap clone.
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
    /// With no group known yet.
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

    /// Groups with a width of their own.
    pub fn lanes(&self) -> usize {
        self.lanes.load(Ordering::Relaxed)
    }

    /// The sizes of a wildcard pop on a group that does not conflate. What the request names stays as it is.
    pub fn sizes(&self, request: &PopRequest, group: &ReadyGroup) -> Sizes {
        let asked = request.sizes;
        if self.config.mode == PopAutopilot::Off || !request.delegated.any() {
            return asked;
        }
        let batch = if request.delegated.batch { i64::from(self.config.batch) } else { asked.batch };
        let partitions =
            if request.delegated.partitions { Some(self.width(group, batch).min(batch)) } else { asked.partitions };
        if self.config.mode == PopAutopilot::Shadow { asked } else { Sizes { batch, partitions } }
    }

    /// What the answer says about it; nothing if nothing was chosen.
    pub fn chosen(&self, request: &PopRequest, sizes: Sizes, group: &ReadyGroup) -> Option<Chosen> {
        if self.config.mode != PopAutopilot::On || !request.delegated.any() {
            return None;
        }
        let pause = || u64::try_from(self.pace.target_age.as_millis()).unwrap_or(u64::MAX).max(1);
        let wait_ms = (!request.wait && group.sight(Instant::now()).ready == 0).then(pause);
        Some(Chosen { partitions: sizes.width(false), batch: sizes.batch, wait_ms })
    }

    fn width(&self, group: &ReadyGroup, batch: i64) -> i64 {
        let now = Instant::now();
        let sight = group.sight(now);
        let mut width = group.width();
        if width.is_none() {
            if self.lanes.fetch_add(1, Ordering::AcqRel) >= self.config.lanes_max {
                self.lanes.fetch_sub(1, Ordering::AcqRel);
                return 1;
            }
            *width = Some(Box::new(GroupWidth::counted(self.lanes.clone(), now)));
        }
        let Some(GroupWidth { sweep, .. }) = width.as_deref_mut() else { return 1 };
        match sweep.observe(sight, batch, &self.pace, now) {
            Some(Change::Wider) => self.wider.increment(1),
            Some(Change::Narrower) => self.narrower.increment(1),
            None => {}
        }
        if sight.ready > 0 {
            self.widths.record(sweep.get() as f64);
        }
        sweep.get()
    }
}
