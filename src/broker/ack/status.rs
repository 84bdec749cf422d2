//! The status and the redelivery delay that a client sends for each acknowledged message.

/// A negative acknowledgement (nack). For one message, `Dlq` overrides `Failed`, which overrides `Retry` (invariant
/// I4).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Signal {
    /// Redeliver the message, without counting this against `retryLimit`.
    Retry,
    /// Processing failed. Redeliver the message until `retryLimit` is reached.
    Failed,
    /// Store the message as a dead letter immediately.
    Dlq,
}

/// The status that the client reports for one message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum AckStatus {
    Completed,
    Signal(Signal),
}

impl AckStatus {
    /// Parses the `status` string of an ack. The match is case-sensitive, and an unknown status means `failed`.
    pub fn from_text(text: &str) -> AckStatus {
        match text {
            "completed" | "success" | "acked" | "ok" => AckStatus::Completed,
            "retry" => AckStatus::Signal(Signal::Retry),
            "dlq" => AckStatus::Signal(Signal::Dlq),
            _ => AckStatus::Signal(Signal::Failed),
        }
    }

    /// Converts a boolean `status`, which some clients send: true means `completed`, and false means `failed`.
    pub fn of_flag(ok: bool) -> AckStatus {
        if ok { AckStatus::Completed } else { AckStatus::Signal(Signal::Failed) }
    }
}

/// How long the consumer wants to wait for the redelivery, in milliseconds. An exact delay sorts above any fallback.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum AckDelay {
    /// `fallbackDelayMs`, which applies to a `failed` ack if the queue has no `retryDelay`.
    Fallback(u32),
    /// `delayMs`.
    Exact(u32),
}

impl AckDelay {
    /// The longest delay: 30 days.
    pub const MS_MAX: u32 = 30 * 86_400_000;

    /// Returns `None` unless `ms` is an integer from 0 to [`AckDelay::MS_MAX`].
    pub fn checked_ms(ms: f64) -> Option<u32> {
        (ms.fract() == 0.0 && (0.0..=f64::from(AckDelay::MS_MAX)).contains(&ms)).then_some(ms as u32)
    }

    pub fn of(exact_ms: Option<u32>, fallback_ms: Option<u32>) -> Option<AckDelay> {
        exact_ms.map(AckDelay::Exact).or(fallback_ms.map(AckDelay::Fallback))
    }
}
