//! Claims whose delivery ended early: what was not delivered is made available again.

use super::PopPath;
use super::delivery::Delivered;
use crate::broker::ack::undelivered::Lease;
use crate::broker::error::BrokerResult;
use crate::ids::{GroupId, Offset, PartitionId};

impl PopPath {
    /// A lease ends where its messages do. What the answer had no room for at all is free again before it goes.
    pub(super) async fn shrink_leases(&self, delivered: &[Delivered]) -> BrokerResult<()> {
        let unread = delivered.iter().filter(|part| part.end.is_none());
        let unread: Vec<Lease> =
            unread.map(|part| (part.span.claimed.partition, part.span.group, part.span.claimed.worker)).collect();
        if !unread.is_empty() {
            self.lease_returns.give_back(&unread).await?;
        }
        for part in delivered {
            if let Some(Some(end)) = part.shrunk() {
                let (partition, worker) = part.lease();
                self.store.shrink_lease(part.span.group, partition, worker, end).await?;
                // What was cut off is there as soon as the lease ends.
                self.ready.mark(part.span.queue.id, partition);
            }
        }
        Ok(())
    }
}

/// Where the delivery of each span really ended that was cut short, by group.
pub(super) fn ends_by_group(delivered: &[Delivered]) -> Vec<(GroupId, Vec<(PartitionId, Offset)>)> {
    let mut groups: Vec<(GroupId, Vec<(PartitionId, Offset)>)> = Vec::new();
    for part in delivered {
        let Some(end) = part.shrunk() else { continue };
        let claimed = &part.span.claimed;
        let row = (claimed.partition, end.unwrap_or(claimed.committed));
        match groups.iter_mut().find(|(id, _)| *id == part.span.group) {
            Some((_, rows)) => rows.push(row),
            None => groups.push((part.span.group, vec![row])),
        }
    }
    groups
}
