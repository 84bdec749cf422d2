//! Offers partitions to pops again when their lease or delay ends.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use super::ReadyIndex;

/// How often the broker checks for long polls that missed a wake-up and are still waiting although there are messages.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_millis(500);

impl ReadyIndex {
    /// Runs forever as one task per broker. It offers partitions to pops again when their lease or delay ends, and
    /// periodically wakes long polls that missed a wake-up.
    pub async fn run_deadlines(self) {
        let mut ticks = tokio::time::interval(CHECK_INTERVAL);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            let next = self.inner.deadlines.lock().first().map(|(at, ..)| *at);
            if next.is_some_and(|at| at <= Instant::now()) {
                self.fire_due();
                continue;
            }
            tokio::select! {
                () = tokio::time::sleep_until(next.unwrap_or_else(|| Instant::now() + CHECK_INTERVAL).into()) => {}
                () = self.inner.earlier_deadline.notified() => {}
                _ = ticks.tick() => {
                    self.sweep_named();
                    self.wake_stalled_pops();
                }
            }
        }
    }

    /// Offers all leased and delayed partitions to pops again.
    pub fn reconsider_all(&self) {
        let queues: BTreeSet<_> = self.groups().iter().map(|group| group.queue).collect();
        queues.into_iter().for_each(|queue| self.reconsider(queue));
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
        for (_, key, partition) in due {
            if let Some(group) = self.find(key) {
                group.state().due(partition, now);
            }
        }
    }
}
