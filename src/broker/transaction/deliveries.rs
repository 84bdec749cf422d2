//! Separates a transaction's acks on unordered queues from those that move cursors.

use super::bundle::{Bundle, DeliveryAcks, Refusal};
use crate::broker::ack::status::AckStatus;
use crate::broker::ack::unordered::Unordered;
use crate::broker::ack::unordered::named::NamedAck;
use crate::broker::ack::unordered::plan::Fate;
use crate::broker::ack::{AckTarget, PresentedLease};
use crate::broker::error::BrokerResult;

/// Plans the acks that belong to an unordered lease among `named`. Also returns why they cannot succeed, if so.
pub(super) async fn plan(
    unordered: &Unordered,
    bundle: &Bundle<'_>,
    named: &[PresentedLease],
) -> BrokerResult<(DeliveryAcks, Option<Refusal>)> {
    let leases: Vec<_> = named.iter().filter_map(|lease| lease.id()).filter(|lease| lease.is_unordered()).collect();
    if leases.is_empty() || bundle.cycle.is_some() {
        return Ok(Default::default());
    }
    let (mut indexes, mut acks) = (Vec::new(), Vec::new());
    for (nth, ack) in bundle.acks.iter().enumerate() {
        if let AckTarget::Partition(wire) = ack.item.target
            && let Some(partition) = unordered.store.ids().partition_of(wire)
            && (ack.item.lease.is_unordered() || ack.item.lease == PresentedLease::Absent)
        {
            indexes.push(nth);
            acks.push(NamedAck { partition, group: &ack.group, item: &ack.item });
        }
    }
    let plan = Box::pin(unordered.plan(&leases, &acks)).await?;
    let (mut planned, mut refusal) = (DeliveryAcks::default(), None);
    for ((nth, ack), fate) in indexes.into_iter().zip(&acks).zip(&plan.fates) {
        match *fate {
            Fate::Applied { group, queue, is_dead_letter, .. } => {
                planned.dead_lettered.insert(nth, is_dead_letter);
                planned.counted.push((group, queue, ack.item.status == AckStatus::Completed, is_dead_letter));
            }
            Fate::NotLeased { .. } => refusal = Some(Refusal::UnknownTransaction),
            // The ack is checked against its cursor, which refuses it unless it is on an ordered queue.
            Fate::NoLease => {}
        }
    }
    Ok((DeliveryAcks { plan, ..planned }, refusal))
}
