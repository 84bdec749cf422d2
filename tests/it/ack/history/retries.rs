//! The model's rules for retry delays and for `maxDeliveries`, written from `docs/reference/protocol/ack.md`.

use proptest::prelude::*;
use serde_json::{Value, json};

/// The unit of all delays: so long that none ends during a test, and that the test's own duration hardly shortens one.
const UNIT_MS: u32 = 36_000_000;
/// An upper bound on the duration of a history.
const HISTORY_SECONDS_MAX: f64 = 600.0;

/// The queue options that these rules depend on. Zero leaves an option unset.
#[derive(Clone, Copy, Debug, Default)]
pub struct Retries {
    delay_ms: u32,
    backoff: u32,
    delay_max_ms: u32,
    max_deliveries: usize,
}

/// The shortest and the longest that a retry delay may be, in seconds.
#[derive(Clone, Copy, Debug)]
pub struct Wait(f64, f64);

impl Wait {
    /// The wait that an ack's `delayMs` asks for.
    pub fn asked(delay_ms: u32) -> Option<Wait> {
        let seconds = f64::from(delay_ms) / 1000.0;
        (delay_ms > 0).then_some(Wait(seconds, seconds))
    }

    pub fn may_have_left(self, seconds: f64) -> bool {
        (self.0 - HISTORY_SECONDS_MAX..=self.1 + 1.0).contains(&seconds)
    }
}

/// Chooses the `delayMs` of an ack from a random byte. Two of three acks have none.
pub fn delay_ms(kind: u8) -> Option<u32> {
    [0, UNIT_MS / 2, 7 * UNIT_MS].get(usize::from(kind / 10 % 9)).copied()
}

impl Retries {
    pub fn drawn() -> impl Strategy<Value = Retries> {
        let max_deliveries = prop_oneof![1 => Just(0), 2 => 1usize..6];
        (prop::bool::weighted(0.4), 0u32..4, any::<bool>(), max_deliveries).prop_map(
            |(holds, backoff, is_capped, max_deliveries)| Retries {
                delay_ms: if holds { UNIT_MS } else { 0 },
                backoff,
                delay_max_ms: if is_capped { UNIT_MS * 5 / 2 } else { 0 },
                max_deliveries,
            },
        )
    }

    /// A retry delay that doubles, and a `maxDeliveries` of 2.
    pub fn all_set() -> Retries {
        Retries { delay_ms: UNIT_MS, backoff: 2, delay_max_ms: 3 * UNIT_MS, max_deliveries: 2 }
    }

    /// Whether the delay after this many earlier failures is longer than `retryDelay`.
    pub fn backs_off(self, failures_before: i32) -> bool {
        self.delay_ms > 0 && self.backoff > 1 && failures_before > 0
    }

    /// Adds these options to those of a `configure` request.
    pub fn add_to(self, options: &mut Value) {
        options["retryDelay"] = json!(self.delay_ms);
        options["retryBackoff"] = json!((self.backoff > 0).then_some(self.backoff));
        options["retryDelayMax"] = json!(self.delay_max_ms);
        options["maxDeliveries"] = json!(self.max_deliveries);
    }

    /// The retry delay after a failure of a message that had already failed `failures_before` times.
    pub fn wait(self, failures_before: i32) -> Option<Wait> {
        let grown = (0..failures_before).fold(self.delay_ms, |ms, _| ms * self.backoff.max(1));
        let Wait(_, seconds) = Wait::asked(if self.delay_max_ms > 0 { grown.min(self.delay_max_ms) } else { grown })?;
        Some(Wait(if self.backoff > 1 { 0.8 * seconds } else { seconds }, seconds))
    }

    /// Whether a message with this many unacknowledged deliveries is delivered alone.
    pub fn isolates(self, unanswered: usize) -> bool {
        self.max_deliveries > 0 && unanswered > 0 && unanswered + 2 >= self.max_deliveries
    }

    /// Whether such a message has only one delivery left.
    pub fn is_last_chance(self, unanswered: usize) -> bool {
        self.isolates(unanswered) && unanswered + 1 >= self.max_deliveries
    }

    /// The dead-letter reason if such a message has reached `maxDeliveries`, and `None` otherwise.
    pub fn gives_up(self, unanswered: usize, was_alone: bool) -> Option<String> {
        let times = if unanswered == 1 { "time" } else { "times" };
        (was_alone && (1..=unanswered).contains(&self.max_deliveries))
            .then(|| format!("maxDeliveries reached: delivered {unanswered} {times} without an ack"))
    }
}
