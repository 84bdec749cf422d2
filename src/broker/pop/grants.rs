//! The calls from pops to the ack code: registering or completing new leases, and dead-lettering messages that reach
//! `maxDeliveries`.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::delivery::Delivered;
use crate::broker::ack::coverage::Hit;
use crate::broker::ack::fusion::Flushed;
use crate::broker::ack::{AckPipeline, Fingerprint, LeaseGrant};
use crate::broker::concurrency::detached::Detached;
use crate::ids::PartitionId;
use crate::store::cursors::claims::general::Exhausted;

#[derive(Clone, Debug)]
pub struct Grants {
    ack: AckPipeline,
}

impl Grants {
    pub fn new(ack: AckPipeline) -> Grants {
        Grants { ack }
    }

    /// Moves the cursor past messages that have reached `maxDeliveries`, and stores their dead letters. The work
    /// continues even if the returned future is dropped.
    pub fn give_up(&self, group: &str, messages: Vec<(PartitionId, Exhausted)>) -> Detached<()> {
        Detached::new(self.ack.clone().give_up(group.to_owned(), messages))
    }

    /// Durably completes the batches of an `autoAck` pop, and returns the outcome of each.
    pub(super) async fn complete(&self, batches: &[Hit]) -> Vec<Flushed> {
        self.ack.complete_batches(batches).await
    }

    /// Registers a new lease to speed up its ack. Call this before the pop response is sent, or the ack could arrive
    /// first.
    pub fn granted(&self, group: &Arc<str>, part: &Delivered, lease: Duration) {
        let (true, Some(batch_end), Some(&last_id)) = (self.ack.wants_grants(), part.end, part.hashes.last()) else {
            return;
        };
        self.ack.granted(LeaseGrant {
            partition: part.span.claimed.partition,
            queue: part.span.queue.id,
            group: part.span.group,
            group_name: group.clone(),
            lease_id: part.span.claimed.lease_id,
            committed: part.span.claimed.committed,
            batch_end,
            expires: Instant::now() + lease,
            fingerprint: Fingerprint::of(part.hashes.iter().copied()),
            last_id,
            conflating: part.span.conflating,
        });
    }
}
