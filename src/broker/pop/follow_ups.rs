//! Holds back *follow-ups*, the messages with the header `queen-wait`, and counts the dead letters before them.
//!
//! PostgreSQL cannot read headers, so a pop first leases a follow-up like any other message. Concurrent pops share the
//! statement that checks them. `store/unordered/functions/waiting.sql` explains how a held message is woken.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Semaphore;

use super::delivery::Delivered;
use super::{Deliverer, PopRequest};
use crate::broker::ack::Release;
use crate::broker::ack::outcome::Change;
use crate::broker::concurrency::batcher::Bounds;
use crate::broker::concurrency::shared_statement::{Connections, Outputs, Request, SharedStatement};
use crate::broker::error::BrokerResult;
use crate::ids::{Offset, PartitionId};
use crate::store::Store;
use crate::store::unordered::waiting::FollowUp;

/// The limits of one statement.
const POPS_MAX: usize = 256;
const BYTES_MAX: usize = 64 << 10;
const WAIT_MAX: Duration = Duration::from_secs(5);

/// The unchecked follow-ups of one pop.
#[derive(Clone, Debug)]
pub struct FollowUps(Arc<[FollowUp]>);

pub type FollowUpChecks = SharedStatement<FollowUps>;

impl FollowUpChecks {
    pub fn over(store: &Store, workers: usize, waiting_max: usize) -> FollowUpChecks {
        let connections =
            Connections { store: store.clone(), permits: Arc::new(Semaphore::new(workers)), wait_max: WAIT_MAX };
        connections.share(Bounds { workers, waiting_max, jobs_max: POPS_MAX, weight_max: BYTES_MAX })
    }
}

impl Request for FollowUps {
    type Output = Vec<Option<i32>>;

    fn bytes(&self) -> usize {
        size_of_val(&*self.0)
    }

    fn execute<'a>(store: &'a Store, requests: &'a [Self]) -> Outputs<'a, Self::Output> {
        let messages: Vec<FollowUp> = requests.iter().flat_map(|request| request.0.iter().copied()).collect();
        Box::pin(async move {
            let mut all = store.check_waiting(&messages).await?.into_iter();
            Ok(requests.iter().map(|request| all.by_ref().take(request.0.len()).collect()).collect())
        })
    }
}

/// The follow-ups that a pop may deliver, each with the number of dead letters before it.
pub(super) type Deliverable = BTreeMap<(PartitionId, Offset), i32>;

pub(super) fn has_follow_ups(delivered: &[Delivered]) -> bool {
    delivered.iter().any(|part| !part.follow_ups.is_empty())
}

impl Deliverer {
    /// Checks the follow-ups that are not in `deliverable` yet, and stores the counts in `delivered`. Returns those that
    /// have left the lease, and must be removed from the delivery.
    pub(super) async fn check_follow_ups(
        &self,
        request: &PopRequest,
        delivered: &mut [Delivered],
        deliverable: &mut Deliverable,
    ) -> BrokerResult<BTreeSet<(PartitionId, Offset)>> {
        let is_fifo = request.receive.as_ref().is_some_and(|rules| rules.in_order);
        let mut unchecked = Vec::new();
        for part in delivered.iter() {
            let ((partition, lease), group) = (part.lease(), part.span.group);
            let lease = Some(lease).filter(|lease| lease.is_unordered() && !is_fifo);
            let new = part.follow_ups.iter().filter(|(offset, _)| !deliverable.contains_key(&(partition, *offset)));
            unchecked.extend(new.map(|&(offset, _)| FollowUp { partition, group, offset, lease }));
        }
        let (mut held, mut cursors) = (BTreeSet::new(), BTreeSet::new());
        if !unchecked.is_empty() {
            let counts = self.follow_up_checks.call(FollowUps(unchecked.as_slice().into())).await?;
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
            self.unordered.ack.settled(partition, Change { group, holder: None, release: Some(Release::ENDED) });
        }
        for part in delivered {
            for (offset, count) in &mut part.follow_ups {
                *count = deliverable.get(&(part.span.claimed.partition, *offset)).copied().unwrap_or_default();
            }
        }
        Ok(held)
    }
}

impl Delivered {
    /// Returns `deadLettersBefore`, or `None` if the message is no follow-up.
    pub fn dead_letters_before(&self, offset: Offset) -> Option<i32> {
        let nth = self.follow_ups.binary_search_by_key(&offset, |(offset, _)| *offset).ok()?;
        self.follow_ups.get(nth).map(|(_, count)| *count)
    }
}
