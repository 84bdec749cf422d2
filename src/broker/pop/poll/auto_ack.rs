//! The length of the lease that an `autoAck` pop takes before it acknowledges its own messages.
//!
//! The lease is short, and its id is marked (`LeaseId::is_auto_ack`). If the broker dies before the ack, the next pop
//! therefore gets the messages within seconds, and does not count the expired lease as a delivery.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

const LEASE_MIN: Duration = Duration::from_secs(5);

/// Lengthens the `autoAck` leases of this broker for a while after a pop has outlasted its lease.
///
/// All pops share the length. Otherwise, while reads are slow, each would lose its lease to the next, and none would
/// deliver.
#[derive(Debug, Default)]
pub struct AutoAckLease {
    /// When the length was raised, and to what. It applies for as long as one such lease lasts.
    raised: Mutex<Option<(Instant, Duration)>>,
}

impl AutoAckLease {
    pub fn seconds(&self) -> i64 {
        current_length(*self.raised.lock()).as_secs().cast_signed()
    }

    /// Records a poll that has taken `spent` and delivered none of the messages that it had leased.
    pub fn record_loss(&self, spent: Duration) {
        let mut raised = self.raised.lock();
        if spent * 3 > current_length(*raised) {
            *raised = Some((Instant::now(), spent * 3));
        }
    }
}

fn current_length(raised: Option<(Instant, Duration)>) -> Duration {
    raised.filter(|(since, length)| since.elapsed() < *length).map_or(LEASE_MIN, |(_, length)| length)
}
