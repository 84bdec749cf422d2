//! Counts this broker's operations across all queues, for its row in the per-minute statistics.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use crate::store::statistics::minutes::Operations;

/// The operation counts of this broker since the per-minute statistics were last written.
#[derive(Debug, Default)]
pub struct Totals {
    counters: [AtomicU64; 9],
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Count {
    PushRequests,
    PushMessages,
    PopRequests,
    PopMessages,
    AckRequests,
    AckSuccess,
    AckFailed,
    Transactions,
    DeadLetters,
}

impl Totals {
    pub fn add(&self, what: Count, by: u64) {
        if by > 0 {
            self.counters[what as usize].fetch_add(by, Relaxed);
        }
    }

    /// Returns the counts and resets them to zero.
    pub fn take(&self) -> Operations {
        let of = |what: Count| i64::try_from(self.counters[what as usize].swap(0, Relaxed)).unwrap_or(i64::MAX);
        Operations {
            push_requests: of(Count::PushRequests),
            push_messages: of(Count::PushMessages),
            pop_requests: of(Count::PopRequests),
            pop_messages: of(Count::PopMessages),
            ack_requests: of(Count::AckRequests),
            ack_success: of(Count::AckSuccess),
            ack_failed: of(Count::AckFailed),
            transactions: of(Count::Transactions),
            dead_letters: of(Count::DeadLetters),
            db_errors: 0,
        }
    }
}
