//! Holds back all partitions of a consumer group that is paused or has reached a limit, so that its pops wait without
//! polling. The gate opens when its time has passed, a lease of the group ends, or the queue's options change.

use std::time::{Duration, Instant};

use super::group::{Deadline, GATE};
use super::{ReadyGroup, ReadyIndex};

impl ReadyIndex {
    pub fn close_gate(&self, group: &ReadyGroup, duration: Duration) {
        if group.state().close_gate() {
            self.apply(group, GATE, Some(Deadline::Set(Instant::now() + duration)));
        }
    }
}

impl ReadyGroup {
    /// Returns the number of partitions that pops can take now, and the number of waiting pops.
    pub fn supply_and_demand(&self) -> (usize, usize) {
        let state = self.state();
        (if state.has_ready() { state.ready_stats(Instant::now()).ready } else { 0 }, state.size().1)
    }
}
