//! Returns the `maxMessagesPerSecond` tokens of messages that a pop has leased and not delivered.
//!
//! A pop pays before it reads. Only then does it learn which messages were removed, were replayed for another group, or
//! do not fit into the response.

use super::Deliverer;
use super::response::Served;
use crate::broker::ready::group::Release;
use crate::ids::{GroupId, PartitionId};

/// The tokens that a pop has spent on one queue.
#[derive(Clone, Copy, Debug)]
pub(super) struct Spent {
    pub(super) group: GroupId,
    /// One of the leased partitions.
    pub(super) partition: PartitionId,
    pub(super) messages: i64,
}

impl Deliverer {
    /// `served` is `None` if the pop has failed.
    pub(super) async fn refund(&self, spent: Vec<Spent>, served: Option<&Served>) {
        let delivered = match served {
            Some(Served::Messages(delivery)) => delivery.delivered.as_slice(),
            _ => &[],
        };
        for Spent { group, partition, messages } in spent {
            let received: usize =
                delivered.iter().filter(|part| part.span.group == group).map(|part| part.hashes.len()).sum();
            let unused = messages - received as i64;
            if unused > 0 {
                match self.store.refund_tokens(group, unused).await {
                    // Another pop may have found no tokens meanwhile, and closed the group's gate.
                    Ok(()) => self.ready.released(group, partition, Release::Redeliver),
                    Err(error) => tracing::debug!(%error, "could not return unused tokens of maxMessagesPerSecond"),
                }
            }
        }
    }
}
