//! What one tenant has used, as one broker knows it. Pure: the time is given.

use std::time::{Duration, Instant};

/// How far ahead of its rate a tenant may be.
const BURST: Duration = Duration::from_secs(1);
/// Stored bytes are measured again when this part of the limit has been pushed.
const MEASURED_EVERY_PART: i64 = 10;
/// And after so long: other brokers, timers and SQL store too.
const MEASUREMENT_HOLDS: Duration = Duration::from_secs(60);
/// The pause after a measurement is so many times as long as that took.
const REST_FACTOR: u32 = 20;

/// A rate, as the instant until which it is used up. One request may overdraw it by any amount, so no batch is too large for ever.
#[derive(Debug, Default)]
pub struct Rate(Option<Instant>);

impl Rate {
    /// Takes so many, or says how long it is until something can be taken.
    pub fn take(&mut self, count: usize, per_second: i64, now: Instant) -> Result<(), Duration> {
        let used_until = self.0.map_or(now, |until| until.max(now));
        if let Some(wait) = (used_until - now).checked_sub(BURST) {
            return Err(wait);
        }
        self.0 = Some(used_until + Duration::from_secs_f64(count as f64 / per_second.max(1) as f64));
        Ok(())
    }

    /// Whether nothing is owed.
    pub fn is_rested(&self, now: Instant) -> bool {
        self.0.is_none_or(|until| until <= now)
    }
}

/// Stored bytes: what was measured, and what this broker has taken since.
#[derive(Debug, Default)]
pub struct Storage {
    measured: i64,
    /// Payload bytes since the last measurement began.
    pub pushed: i64,
    /// When that ended, and how long it took.
    last: Option<(Instant, Duration)>,
    is_asked: bool,
}

impl Storage {
    /// Whether there is room for more.
    pub fn has_room(&mut self, most: i64) -> bool {
        self.is_asked = true;
        self.measured.saturating_add(self.pushed) < most
    }

    /// The bytes, once they have been measured.
    pub fn bytes(&self) -> Option<i64> {
        self.last.map(|_| self.measured.saturating_add(self.pushed))
    }

    /// Whether to measure now. Never for a tenant that does not push.
    pub fn is_due(&self, most: i64, now: Instant) -> bool {
        let is_doubtful = self.pushed >= most / MEASURED_EVERY_PART || self.bytes() >= Some(most);
        // Without a doubt, a thousandth of the time at most.
        let pause = |took: Duration| if is_doubtful { took * REST_FACTOR } else { MEASUREMENT_HOLDS.max(took * 1000) };
        self.is_asked && self.last.is_none_or(|(at, took)| now - at >= pause(took))
    }

    /// A measurement has ended that began when `pushed` had been.
    pub fn measured(&mut self, bytes: i64, pushed: i64, began: Instant, now: Instant) {
        *self =
            Storage { measured: bytes, pushed: self.pushed - pushed, last: Some((now, now - began)), is_asked: false };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rate_allows_a_second_at_once_and_a_large_batch_is_paid_afterwards() {
        let (mut rate, now) = (Rate::default(), Instant::now());
        assert_eq!((0..100).filter(|_| rate.take(1, 10, now).is_ok()).count(), 10);
        let later = now + 100 * BURST;
        assert_eq!(rate.take(50, 10, later), Ok(()));
        assert_eq!(rate.take(1, 10, later), Err(4 * BURST), "a pause saves up nothing");
        assert_eq!(rate.take(1, 10, later + 5 * BURST), Ok(()));
    }

    #[test]
    fn bytes_are_measured_when_it_matters_and_what_came_meanwhile_still_counts() {
        let (mut storage, now) = (Storage::default(), Instant::now());
        assert!(!storage.is_due(1000, now));
        assert!(storage.has_room(1000) && storage.is_due(1000, now));
        storage.pushed = 80;
        storage.measured(500, 30, now, now + BURST);
        assert_eq!(storage.bytes(), Some(550));
        assert!(storage.has_room(1000) && !storage.is_due(1000, now + 30 * BURST));
        storage.pushed = 500;
        assert!(!storage.has_room(1000) && storage.is_due(1000, now + 30 * BURST));
        assert!(!storage.is_due(1000, now + 2 * BURST));
    }
}
