//! Polling with a deadline. This is the only module in which tests may sleep, which `tests/tidy` enforces.

use std::ops::Range;
use std::time::{Duration, Instant};

use rand::{Rng, RngExt};

use super::turns;

const PAUSE: Duration = Duration::from_millis(15);

/// The wait for the test's turn must not count against the deadline.
fn end_of(deadline: Duration) -> Instant {
    turns::take();
    Instant::now() + deadline
}

/// Polls until `condition` returns true, and fails the test at the deadline.
#[track_caller]
pub fn eventually(deadline: Duration, condition: impl AsyncFnMut() -> bool) -> impl Future<Output = ()> {
    let place = std::panic::Location::caller();
    async move {
        let came_true = comes_true(deadline, condition).await;
        assert!(came_true, "not true within {deadline:?}: the condition at {place}");
    }
}

/// Polls until `condition` returns true. Returns false if the deadline passes first.
pub async fn comes_true(deadline: Duration, mut condition: impl AsyncFnMut() -> bool) -> bool {
    let end = end_of(deadline);
    while !condition().await {
        if Instant::now() >= end {
            return false;
        }
        tokio::time::sleep(PAUSE).await;
    }
    true
}

/// Polls until `attempt` returns a value, and fails the test at the deadline.
#[track_caller]
pub fn eventually_some<T>(deadline: Duration, mut attempt: impl AsyncFnMut() -> Option<T>) -> impl Future<Output = T> {
    let place = std::panic::Location::caller();
    async move {
        let end = end_of(deadline);
        loop {
            if let Some(value) = attempt().await {
                return value;
            }
            assert!(Instant::now() < end, "nothing within {deadline:?}: the attempt at {place}");
            tokio::time::sleep(PAUSE).await;
        }
    }
}

/// Like [`comes_true`], for synchronous code such as starting a server or reaping a process.
pub fn eventually_blocking(deadline: Duration, mut condition: impl FnMut() -> bool) -> bool {
    let end = end_of(deadline);
    loop {
        if condition() {
            return true;
        }
        if Instant::now() >= end {
            return false;
        }
        std::thread::sleep(PAUSE);
    }
}

/// Sleeps for one polling interval, in a loop that has its own exit condition.
pub async fn between_attempts() {
    tokio::time::sleep(PAUSE).await;
}

/// Sleeps where time itself is the subject: the pace of a workload, the length of a fault, or the period of a rate. Never
/// use this to wait for a broker. `tests/tidy` requires a comment on each call.
pub async fn let_time_pass(duration: Duration) {
    tokio::time::sleep(duration).await;
}

/// A step of a randomized test that takes a random time: a client's think time, or the length of a fault. No assertion may depend on
/// it, and `tests/tidy` allows it in the randomized tests only.
pub fn random_pause<R: Rng>(rng: &mut R, milliseconds: Range<u64>) -> impl Future<Output = ()> + use<R> {
    tokio::time::sleep(Duration::from_millis(rng.random_range(milliseconds)))
}
