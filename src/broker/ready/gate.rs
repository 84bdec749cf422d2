//! Holds back all partitions of a consumer group that is paused or has reached a limit, so that its pops wait without
//! polling. The gate opens when its time has passed, a lease of the group ends, or the queue's options change.

use std::time::{Duration, Instant};

use super::{ReadyGroup, ReadyIndex};
use crate::broker::catalog::queues::Queue;

impl ReadyIndex {
    pub fn close_gate(&self, group: &ReadyGroup, duration: Duration) {
        group.state().close_gate(Some(Instant::now() + duration));
    }

    /// Closes the gate of a group that `queue` shows as paused.
    pub fn close_gate_until_resumed(&self, queue: &Queue, group: &ReadyGroup) {
        // A resume first invalidates the cached queue, and then opens the gate under this lock.
        let mut state = group.state();
        if self.has_current_options(queue) {
            state.close_gate(None);
        }
    }
}

impl ReadyGroup {
    /// Whether pops are kept away from partitions whose next message this broker cannot decrypt.
    pub fn has_barred(&self) -> bool {
        self.state().has_barred()
    }

    /// Returns the number of partitions that pops can take now, and the number of waiting pops.
    pub fn supply_and_demand(&self) -> (usize, usize) {
        let state = self.state();
        (if state.has_ready() { state.ready_stats(Instant::now()).ready } else { 0 }, state.size().1)
    }
}
