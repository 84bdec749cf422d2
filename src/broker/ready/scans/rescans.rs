//! Scans the queues in use for messages that this broker has missed because a notification was lost.
//!
//! A scan runs whenever a notification from another broker may have been lost, and otherwise every five minutes. It
//! reads each partition at most once per active consumer group. If a scan needs more than three million such reads, the
//! interval grows to 100 seconds per million reads. Only one scan runs at a time. Scans that are requested meanwhile
//! are merged into one. The routine scans of queues with many partitions have their own schedule (`schedule.rs`).
//!
//! The interval is much shorter while this broker cannot receive notifications.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::{StreamExt, stream};
use metrics::counter;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::scan::Reason;
use super::scanner::Scanner;
use super::schedule::ROUTINE_INTERVAL;
use crate::broker::error::BrokerResult;
use crate::ids::QueueId;
use crate::metrics as names;
use crate::supervisor::count_pass;

/// The shortest interval between scans for new messages while notifications from other brokers may be missing.
const FAST_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// While notifications may be missing, the pause after a scan for new messages is this many times the scan's duration.
const FAST_INTERVAL_FACTOR: u32 = 20;
/// The pause after a routine scan for missed messages grows by this many microseconds for each partition that the scan
/// read. That is about 20 times as long as reading a partition takes.
const MICROS_PER_PARTITION: u64 = 100;
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// The number of consumer groups whose partitions are scanned for missed messages concurrently.
const CONCURRENT_GROUPS: usize = 2;

/// Returns the pause after a scan of all queues. It depends on the partitions read rather than on the time taken, so that a
/// stalled database cannot postpone the next scan. It is short while new messages may go unannounced.
fn interval_after(partitions: u64, took: Duration, is_disconnected: bool) -> Duration {
    let periodic = ROUTINE_INTERVAL.max(Duration::from_micros(partitions.saturating_mul(MICROS_PER_PARTITION)));
    if is_disconnected { periodic.min(FAST_INTERVAL_MIN.max(took * FAST_INTERVAL_FACTOR)) } else { periodic }
}

/// The queues that the next scan for missed messages must cover.
#[derive(Debug, Default)]
struct Wanted {
    everything: bool,
    queues: BTreeSet<QueueId>,
    is_disconnected: bool,
}

#[derive(Debug)]
pub struct Rescans {
    scanner: Arc<Scanner>,
    wanted: Mutex<Wanted>,
    requested: Notify,
    /// When all queues must next be scanned. Scanning individual queues does not postpone it.
    everything_due: Mutex<Instant>,
}

impl Rescans {
    pub fn new(scanner: Arc<Scanner>) -> Rescans {
        let everything_due = Mutex::new(Instant::now() + ROUTINE_INTERVAL);
        Rescans { scanner, wanted: Mutex::default(), requested: Notify::new(), everything_due }
    }

    /// Requests a scan for missed messages in all queues that this broker is tracking.
    pub fn everything(&self) {
        self.wanted.lock().everything = true;
        self.requested.notify_one();
    }

    /// Requests a scan for missed messages in one queue.
    pub fn queue(&self, queue: QueueId) {
        self.wanted.lock().queues.insert(queue);
        self.requested.notify_one();
    }

    /// Records whether this broker is cut off from other brokers' notifications. When it becomes cut off, all queues
    /// are scanned for missed messages.
    pub fn set_disconnected(&self, is_disconnected: bool) {
        let has_changed =
            std::mem::replace(&mut self.wanted.lock().is_disconnected, is_disconnected) != is_disconnected;
        if has_changed && is_disconnected {
            self.everything();
        }
    }

    /// Scans for missed messages, on request and periodically, until it is dropped.
    pub async fn run(&self) {
        loop {
            let due = *self.everything_due.lock();
            let _ = tokio::time::timeout_at(due.into(), self.requested.notified()).await;
            let wanted = {
                let mut wanted = self.wanted.lock();
                let is_disconnected = wanted.is_disconnected;
                std::mem::replace(&mut *wanted, Wanted { is_disconnected, ..Wanted::default() })
            };
            let started = Instant::now();
            let everything = wanted.everything || started >= due;
            let result = self.scan(everything, &wanted).await;
            count_pass("ready_reconcile", result.is_ok());
            let interval = match result {
                Ok(_) if !everything => continue,
                Ok(partitions) => interval_after(partitions, started.elapsed(), self.wanted.lock().is_disconnected),
                Err(error) => {
                    tracing::debug!(%error, "the scan for ready partitions failed; will retry");
                    let mut again = self.wanted.lock();
                    again.everything |= everything;
                    again.queues.extend(wanted.queues);
                    RETRY_DELAY
                }
            };
            *self.everything_due.lock() = Instant::now() + interval;
        }
    }

    /// Returns the number of partitions checked.
    async fn scan(&self, everything: bool, wanted: &Wanted) -> BrokerResult<u64> {
        let (scanner, queues) = (&self.scanner, &wanted.queues);
        counter!(names::READY_WALKS).increment(1);
        // The scan below does not wake pops that wait for a missing partition or queue, so wake them here.
        if everything {
            scanner.keyed.wake_where(|_| true);
        }
        queues.iter().for_each(|queue| scanner.keyed.wake_whole(*queue));
        let is_routine = !wanted.everything && !wanted.is_disconnected;
        let is_exempt =
            |group: &Arc<_>| is_routine && (scanner.peers.is_scanned_elsewhere(group) || scanner.cost(group).is_some());
        let mut groups = scanner.groups.all_with_named();
        groups.retain(|group| queues.contains(&group.queue) || everything && !is_exempt(group));
        // Small queues must not wait for wide ones.
        groups.sort_by_cached_key(|group| scanner.cost(group));
        let mut scans = stream::iter(groups).map(|group| async move {
            let is_routine = is_routine && !queues.contains(&group.queue);
            scanner.scan(&group, if is_routine { Reason::Routine } else { Reason::Missed }).await
        });
        let mut scans = scans.by_ref().buffer_unordered(CONCURRENT_GROUPS);
        let mut partitions = 0;
        while let Some(result) = scans.next().await {
            partitions += result?;
        }
        Ok(partitions)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_very_large_scans_are_repeated_less_often() {
        let seconds =
            [0, 1_000_000, 10_000_000].map(|partitions| interval_after(partitions, Duration::ZERO, false).as_secs());
        assert_eq!(seconds, [300, 300, 1000]);
    }

    #[test]
    fn a_stalled_scan_never_postpones_the_next_one_beyond_the_periodic_interval() {
        for (is_disconnected, expected) in [(false, [300, 300, 300]), (true, [1, 40, 300])] {
            assert_eq!(
                [0, 2, 25].map(|took| interval_after(1000, Duration::from_secs(took), is_disconnected).as_secs()),
                expected
            );
        }
    }
}
