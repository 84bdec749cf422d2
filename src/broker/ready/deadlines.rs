//! Makes held partitions ready again when their lease or delay ends.

use std::time::{Duration, Instant};

use super::ReadyIndex;

/// Interval between two checks for long polls that wait although a partition is ready.
pub(super) const LOOK_EVERY: Duration = Duration::from_millis(500);

impl ReadyIndex {
    /// Wakes whatever has come due, and now and then who waits beside something ready, for ever. One task per broker.
    pub async fn run_deadlines(self) {
        let mut look = tokio::time::interval(LOOK_EVERY);
        look.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            let next = self.inner.deadlines.lock().first().map(|(at, ..)| *at);
            if next.is_some_and(|at| at <= Instant::now()) {
                self.fire_due();
                continue;
            }
            tokio::select! {
                () = tokio::time::sleep_until(next.unwrap_or_else(|| Instant::now() + LOOK_EVERY).into()) => {}
                () = self.inner.earlier_deadline.notified() => {}
                _ = look.tick() => self.wake_beside_ready(),
            }
        }
    }

    fn fire_due(&self) {
        const PER_ROUND: usize = 1024;
        let now = Instant::now();
        let mut due = Vec::new();
        {
            let mut deadlines = self.inner.deadlines.lock();
            while due.len() < PER_ROUND && deadlines.first().is_some_and(|(at, ..)| *at <= now) {
                due.extend(deadlines.pop_first());
            }
        }
        for (_, group, partition) in due {
            if let Some(group) = self.inner.groups.get(group) {
                group.state().due(partition, now);
                self.wake_waiting(group.queue, partition);
            }
        }
    }
}
