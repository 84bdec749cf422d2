//! Decides whether a nacked message is retried or given up, on both kinds of queue. `queen.decide_nack` does the same for acks
//! from SQL, which cannot bring a limit of their own.
//!
//! A failed job that has no retry limit on an ordered queue is *held*: it keeps its place, and its partition waits behind it.

use super::status::Signal;

/// What a consumer says about its retry limit, in a pop or a nack.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum AskedLimit {
    #[default]
    OfQueue,
    /// `retryLimit=N`.
    Retries(i32),
    /// `keepOrder`, without a `retryLimit`.
    KeepOrder,
    /// `retryLimit=unlimited`.
    Unlimited,
}

impl AskedLimit {
    pub const EXPECTED: &str = "must be a whole number from 0 to 2147483647, or \"unlimited\"";

    pub fn of(own: Option<AskedLimit>, keeps_order: bool) -> AskedLimit {
        own.unwrap_or(if keeps_order { AskedLimit::KeepOrder } else { AskedLimit::OfQueue })
    }

    /// Parses the value of `retryLimit`.
    pub fn parse(text: &str) -> Option<AskedLimit> {
        if text == "unlimited" {
            return Some(AskedLimit::Unlimited);
        }
        crate::input::whole(text)?.try_into().ok().filter(|retries| *retries >= 0).map(AskedLimit::Retries)
    }

    /// Returns the limit that applies, or `None` for no limit. `may_hold` is explained at [`RetryPolicy::may_hold`].
    pub fn resolve(self, queue_limit: i32, may_hold: bool) -> Option<i32> {
        match self {
            AskedLimit::Retries(retries) => Some(retries),
            AskedLimit::Unlimited => None,
            AskedLimit::KeepOrder if may_hold => None,
            AskedLimit::KeepOrder | AskedLimit::OfQueue => Some(queue_limit),
        }
    }
}

/// What the queue and the partition contribute to the decision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RetryPolicy {
    /// How many times a failed message is redelivered before the broker gives up on it.
    pub retry_limit: i32,
    /// Whether `keepOrder` lifts that limit: it was not set, the queue is ordered, and the partition is not the default one.
    pub may_hold: bool,
    /// Whether a message that exceeds the retry limit is stored as a dead letter instead of being dropped.
    pub dead_letters: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NackOutcome {
    Retry(Charge),
    GiveUp { is_filed: bool },
}

/// How a retry counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Charge {
    /// It is no failure, so the queue's retry delay does not apply either.
    Free,
    /// It is a failure that counts against a limit.
    Limited,
    /// It is a failure without a limit.
    Unlimited,
}

impl Charge {
    pub fn is_failure(self) -> bool {
        self != Charge::Free
    }
}

impl RetryPolicy {
    pub fn decide(self, signal: Signal, asked: AskedLimit, failures_before: i32) -> NackOutcome {
        match (signal, asked.resolve(self.retry_limit, self.may_hold)) {
            (Signal::Retry, _) => NackOutcome::Retry(Charge::Free),
            (Signal::Failed, None) => NackOutcome::Retry(Charge::Unlimited),
            (Signal::Failed, Some(limit)) if failures_before < limit => NackOutcome::Retry(Charge::Limited),
            (Signal::Failed, Some(_)) => NackOutcome::GiveUp { is_filed: self.dead_letters },
            (Signal::Dlq, _) => NackOutcome::GiveUp { is_filed: true },
        }
    }
}
