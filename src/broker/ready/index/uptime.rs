//! The clock of the index's compact timestamps.

use std::sync::LazyLock;
use std::time::{Duration, Instant};

/// Returns the time from the process's first call until `now`.
pub fn uptime(now: Instant) -> Duration {
    static FIRST: LazyLock<Instant> = LazyLock::new(Instant::now);
    now.saturating_duration_since(*FIRST)
}
