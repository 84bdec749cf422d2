//! The rule for the batch size of pops with `autopilot=true`: about a second of work, judged by the group's acks.

use std::time::Duration;

/// A batch should be about this much work, and at most a third of its lease.
const TARGET: Duration = Duration::from_secs(1);
/// A shorter time is mostly network and scheduling delay, so it never shrinks the batch.
const MEASURABLE: Duration = Duration::from_millis(250);
/// A batch grows to at most this multiple of what a consumer has finished, and a failure divides it by the same factor.
const STEP: i64 = 4;

/// The size of a consumer group's next batch, before any upper limit.
#[derive(Clone, Copy, Debug)]
pub(super) struct BatchSize(i64);

impl BatchSize {
    /// On an unordered queue, a large first batch would take jobs from other workers.
    pub(super) fn initial(is_ordered: bool) -> BatchSize {
        BatchSize(if is_ordered { i64::MAX } else { 1 })
    }

    pub(super) fn get(self) -> i64 {
        self.0.max(1)
    }

    /// Records that a consumer has acknowledged `acked` messages of a batch in the time `took`.
    pub(super) fn acked(&mut self, acked: i64, took: Duration, lease: Duration) {
        // Rounding up lets a batch of one grow if its handler takes the same time for any size.
        let fitting = (acked as f64 * TARGET.min(lease / 3).div_duration_f64(took)).ceil() as i64;
        let next = fitting.min(self.0.max(acked * STEP));
        self.0 = if took < MEASURABLE { next.max(self.0) } else { next };
    }

    /// Records that a batch of this size has failed or outlived its lease.
    pub(super) fn shrink(&mut self, size: i64) {
        self.0 = self.0.min(size / STEP);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEASE: Duration = Duration::from_secs(60);

    #[test]
    fn a_fast_group_quadruples_its_batches() {
        let mut size = BatchSize::initial(false);
        let sizes = [(); 4].map(|()| {
            let batch = size.get();
            size.acked(batch, Duration::from_millis(5), LEASE);
            batch
        });
        assert_eq!(sizes, [1, 4, 16, 64]);
    }

    #[test]
    fn a_slow_group_gets_a_second_of_work() {
        let mut size = BatchSize::initial(true);
        let sizes = [(1, 100), (5, 500), (1, 9000), (1, 600)].map(|(acked, ms)| {
            size.acked(acked, Duration::from_millis(ms), LEASE);
            size.get()
        });
        assert_eq!(sizes, [i64::MAX, 10, 1, 2]);
    }

    #[test]
    fn a_failure_shrinks_the_next_batch() {
        let mut size = BatchSize::initial(true);
        let sizes = [100, 100, 2].map(|failed| {
            size.shrink(failed);
            size.get()
        });
        assert_eq!(sizes, [25, 25, 1]);
    }
}
