//! Holds back *follow-ups*, the messages with the header `queen-wait`, and counts the dead letters before them.
//!
//! PostgreSQL cannot read headers, so a pop first leases a follow-up like any other message. Concurrent pops share the
//! statement that checks them. `store/unordered/functions/waiting.sql` explains how a held message is woken.

use std::collections::{BTreeMap, BTreeSet};

use super::delivery::Delivered;
use super::request::PopRequest;
use super::shared_rows::{Row, Rows, SharedRows};
use crate::broker::ack::outcome::Change;
use crate::broker::ack::{AckPipeline, Release};
use crate::broker::concurrency::shared_statement::Outputs;
use crate::broker::error::BrokerResult;
use crate::ids::{Offset, PartitionId};
use crate::store::Store;
use crate::store::unordered::waiting::FollowUp;

pub type FollowUpChecks = SharedRows<FollowUp>;

impl Row for FollowUp {
    type Output = Option<i32>;
    const BYTES_MAX: usize = 64 << 10;

    fn bytes(&self) -> usize {
        size_of::<FollowUp>()
    }

    fn execute<'a>(store: &'a Store, messages: &'a [Self]) -> Outputs<'a, Self::Output> {
        Box::pin(store.check_waiting(messages))
    }
}

/// The follow-ups that a pop may deliver, each with the number of dead letters before it.
pub(super) type Deliverable = BTreeMap<(PartitionId, Offset), i32>;

pub(super) fn has_follow_ups(delivered: &[Delivered]) -> bool {
    delivered.iter().any(|part| !part.follow_ups.is_empty())
}

impl FollowUpChecks {
    /// Checks the follow-ups that are not in `deliverable` yet, and stores the counts in `delivered`. Returns those that
    /// have left the lease, and must be removed from the delivery.
    pub(super) async fn check(
        &self,
        ack: &AckPipeline,
        request: &PopRequest,
        delivered: &mut [Delivered],
        deliverable: &mut Deliverable,
    ) -> BrokerResult<BTreeSet<(PartitionId, Offset)>> {
        let is_fifo = request.receive.as_ref().is_some_and(|rules| rules.in_order);
        let mut unchecked = Vec::new();
        for part in delivered.iter() {
            let (partition, group, lease) = part.span.lease();
            let lease = Some(lease).filter(|lease| lease.is_unordered() && !is_fifo);
            let new = part.follow_ups.iter().filter(|(offset, _)| !deliverable.contains_key(&(partition, *offset)));
            unchecked.extend(new.map(|&(offset, _)| FollowUp { partition, group, offset, lease }));
        }
        let (mut held, mut cursors) = (BTreeSet::new(), BTreeSet::new());
        if !unchecked.is_empty() {
            let counts = self.call(Rows(unchecked.as_slice().into())).await?;
            for (FollowUp { partition, group, offset, .. }, count) in unchecked.into_iter().zip(counts) {
                if let Some(count) = count {
                    deliverable.insert((partition, offset), count);
                } else {
                    held.insert((partition, offset));
                    cursors.insert((partition, group));
                }
            }
        }
        // The messages have freed their slots, and the last earlier message may have finished during the check.
        for (partition, group) in cursors {
            ack.settled(partition, Change { group, holder: None, release: Some(Release::ENDED) });
        }
        for part in delivered {
            for (offset, count) in &mut part.follow_ups {
                *count = deliverable.get(&(part.span.claimed.partition, *offset)).copied().unwrap_or_default();
            }
        }
        Ok(held)
    }
}
