//! Chooses the batch size for a consumer group's pops with `autopilot=true`, from how fast the group acknowledges.

use std::time::{Duration, Instant};

use parking_lot::MutexGuard;

use super::ReadyGroup;

/// A batch should be about this much work, and at most a third of its lease.
const TARGET: Duration = Duration::from_secs(1);
/// A shorter time is mostly network and scheduling delay, so it never shrinks the batch.
const MEASURABLE: Duration = Duration::from_millis(250);
/// A batch grows to at most this multiple of what a consumer has finished, and an expiry divides it by the same factor.
const STEP: i64 = 4;

#[derive(Debug, Default)]
pub struct Pace {
    /// `None` until the group's first pop.
    batch: Option<i64>,
    /// The expiry and the size of the first batch that was delivered after the group's last ack.
    unacked: Option<(Instant, i64)>,
}

impl ReadyGroup {
    pub fn pace(&self) -> MutexGuard<'_, Pace> {
        self.pace.lock()
    }
}

impl Pace {
    /// Returns the size of the next batch. A group that has acknowledged nothing yet gets `initial`.
    pub fn batch(&mut self, initial: i64, max: i64, now: Instant) -> i64 {
        if let Some((_, size)) = self.unacked.take_if(|(expires, _)| *expires <= now) {
            self.overdue(size);
        }
        *self.batch.insert(self.batch.unwrap_or(initial).min(max).max(1))
    }

    pub fn delivered(&mut self, size: i64, expires: Instant) {
        self.unacked.get_or_insert((expires, size));
    }

    /// Records that a consumer has acknowledged `acked` messages of a batch in the time `took`.
    pub fn acked(&mut self, acked: i64, took: Duration, lease: Duration) {
        self.unacked = None;
        // Rounding up lets a batch of one grow if its handler takes the same time for any size.
        let fitting = (acked as f64 * TARGET.min(lease / 3).div_duration_f64(took)).ceil() as i64;
        self.batch = self.batch.map(|batch| {
            let next = fitting.min(batch.max(acked * STEP));
            if took < MEASURABLE { next.max(batch) } else { next }
        });
    }

    /// Records that a lease was completed, perhaps on another broker or by an ack without a lease id.
    pub(super) fn finished(&mut self) {
        self.unacked = None;
    }

    /// Records that the lease on a batch of this size has expired.
    pub fn overdue(&mut self, size: i64) {
        self.batch = self.batch.map(|batch| batch.min(size / STEP));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEASE: Duration = Duration::from_secs(60);

    #[test]
    fn a_fast_group_reaches_full_batches_in_four_steps() {
        let (mut pace, now) = (Pace::default(), Instant::now());
        let sizes = [(); 5].map(|()| {
            let batch = pace.batch(1, 100, now);
            pace.acked(batch, Duration::from_millis(5), LEASE);
            batch
        });
        assert_eq!(sizes, [1, 4, 16, 64, 100]);
    }

    #[test]
    fn a_slow_group_gets_a_second_of_work() {
        let (mut pace, now) = (Pace::default(), Instant::now());
        assert_eq!(pace.batch(100, 100, now), 100);
        pace.acked(1, Duration::from_millis(100), LEASE);
        assert_eq!(pace.batch(100, 100, now), 100);
        pace.acked(5, Duration::from_millis(500), LEASE);
        assert_eq!(pace.batch(100, 100, now), 10);
        pace.acked(1, Duration::from_secs(9), LEASE);
        assert_eq!(pace.batch(100, 100, now), 1);
    }

    #[test]
    fn a_batch_of_one_grows_if_it_takes_less_than_a_second() {
        let (mut pace, now) = (Pace::default(), Instant::now());
        let batch = pace.batch(1, 100, now);
        pace.acked(batch, Duration::from_millis(600), LEASE);
        assert_eq!(pace.batch(1, 100, now), 2);
    }

    #[test]
    fn an_expiry_shrinks_the_next_batch() {
        let (mut pace, now) = (Pace::default(), Instant::now());
        let size = pace.batch(100, 100, now);
        pace.delivered(size, now + LEASE);
        assert_eq!([now, now + LEASE, now + LEASE].map(|at| pace.batch(100, 100, at)), [100, 25, 25]);
    }
}
