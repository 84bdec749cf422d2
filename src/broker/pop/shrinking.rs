//! Shortens leases that cover more messages than the pop delivers, so that the rest become available again.

use super::Deliverer;
use super::delivery::Delivered;
use crate::broker::ack::undelivered::Lease;
use crate::broker::error::BrokerResult;

impl Deliverer {
    /// Shortens each lease to its last delivered message, and releases the leases of partitions from which nothing is
    /// delivered.
    pub(super) async fn shrink_leases(&self, delivered: &[Delivered]) -> BrokerResult<()> {
        let unread = delivered.iter().filter(|part| part.end.is_none());
        let unread: Vec<Lease> =
            unread.map(|part| (part.span.claimed.partition, part.span.group, part.span.claimed.lease_id)).collect();
        if !unread.is_empty() {
            self.lease_returns.release(&unread).await?;
        }
        for part in delivered {
            if let Some(Some(end)) = part.shrunk() {
                let (partition, lease_id) = part.lease();
                self.store.shrink_lease(part.span.group, partition, lease_id, end).await?;
                // Record that the partition has more messages, so that they are offered as soon as the lease ends.
                self.ready.mark_for(part.span.group, partition);
            }
        }
        Ok(())
    }
}
