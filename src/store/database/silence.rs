//! Measures how long no pooled connection has had a response from PostgreSQL.
//!
//! It needs no statement of its own, because every broker polls its maintenance modes twice a second. It counts ticks
//! instead of reading a clock, so that a broker that was frozen does not take its own pause for an outage.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// How often [`Silence::tick`] must be called.
pub const TICK_INTERVAL: Duration = Duration::from_millis(500);
const OUTAGE_TICKS: u64 = 8;

/// The number of ticks since the last response.
#[derive(Debug, Default)]
pub struct Silence(AtomicU64);

impl Silence {
    pub(super) fn end(&self) {
        self.0.store(0, Ordering::Relaxed);
    }

    /// Returns whether the silence has just become an outage.
    pub(crate) fn tick(&self) -> bool {
        self.0.fetch_add(1, Ordering::Relaxed) + 1 == OUTAGE_TICKS
    }

    pub(crate) fn is_outage(&self) -> bool {
        self.0.load(Ordering::Relaxed) >= OUTAGE_TICKS
    }
}
