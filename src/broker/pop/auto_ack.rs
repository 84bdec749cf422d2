//! The last step of an `autoAck` pop, which acknowledges its own lease before it responds.
//!
//! The pop delivers only what its own ack has certainly committed, and so delivers at most once (invariant I11). Its
//! lease is short, and its id is marked (`LeaseId::is_auto_ack`). If the broker dies before the ack, the next pop
//! therefore gets the messages within seconds, and does not count the expired lease as a delivery.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::delivery::Delivered;
use super::response::Served;
use super::unordered::is_awaited;
use super::{Deliverer, PopDelivery};
use crate::broker::ack::coverage::Hit;
use crate::broker::ack::fusion::Flushed;
use crate::broker::ack::undelivered::Undelivered;
use crate::broker::concurrency::memory::Held;
use crate::broker::error::{BrokerError, BrokerResult};
use crate::ids::Offset;
use crate::store::StoreError;
use crate::store::cursors::acks::advances::PositionalAdvance;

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
    pub(super) fn seconds(&self) -> i64 {
        current_length(*self.raised.lock()).as_secs().cast_signed()
    }

    /// Records a poll that has taken `spent` and delivered none of the messages that it had leased.
    pub(super) fn record_loss(&self, spent: Duration) {
        let mut raised = self.raised.lock();
        if spent * 3 > current_length(*raised) {
            *raised = Some((Instant::now(), spent * 3));
        }
    }
}

fn current_length(raised: Option<(Instant, Duration)>) -> Duration {
    raised.filter(|(since, length)| since.elapsed() < *length).map_or(LEASE_MIN, |(_, length)| length)
}

impl Deliverer {
    /// Acknowledges the parts, each of which must have messages, and returns those whose lease was still valid.
    pub(super) async fn acknowledge(
        &self,
        mut delivered: Vec<Delivered>,
        leases: Undelivered,
        held: Held,
    ) -> BrokerResult<Served> {
        let hits: Vec<Hit> = delivered.iter().map(ack_of).collect();
        let outcomes = self.grants.complete(&hits).await;
        // Any doubt fails the whole pop, because a successful response tells the client that no message was lost.
        if outcomes.iter().any(|outcome| matches!(outcome, Flushed::InDoubt | Flushed::Failed)) {
            return Err(BrokerError::OutcomeUnknown);
        }
        let mut each = outcomes.iter();
        delivered.retain(|_| each.next() == Some(&Flushed::Committed));
        if delivered.is_empty() {
            if outcomes.contains(&Flushed::NoConnection) {
                return Err(StoreError::no_response("timed out waiting to acknowledge a pop").into());
            }
            // Release the leases now, so that the pop's next attempt finds the partitions.
            let lost = hits.iter().map(|hit| (hit.advance.partition, hit.advance.group, hit.advance.lease_id));
            Box::pin(self.lease_returns.release(&lost.collect::<Vec<_>>())).await?;
            leases.sent();
            return Ok(Served::Skipped);
        }
        if delivered.len() == hits.len() {
            leases.sent();
        }
        // The messages are now acknowledged, so an error here must not fail the pop.
        if delivered.iter().any(|part| part.skipped.is_some())
            && let Err(error) = Box::pin(self.skipping.skip(&delivered)).await
        {
            tracing::warn!(%error, "could not skip a message that was replayed for another group; will retry");
        }
        delivered.iter_mut().for_each(|part| part.span.claimed.attempt = 1);
        Ok(Served::Messages(PopDelivery {
            lease: None,
            delivered,
            leases: Undelivered::default(),
            held,
            higher_priority: None,
        }))
    }
}

fn ack_of(part: &Delivered) -> Hit {
    let Delivered { span, end, .. } = part;
    let (claimed, is_ordered) = (&span.claimed, !span.claimed.lease_id.is_unordered());
    let advance = PositionalAdvance {
        partition: claimed.partition,
        group: span.group,
        lease_id: claimed.lease_id,
        committed: if is_ordered { claimed.committed } else { Offset(claimed.first.0 - 1) },
        batch_end: end.unwrap_or(claimed.last),
    };
    Hit { advance, conflated: None, ends_lease: true, is_awaited: is_ordered || is_awaited(part) }
}
