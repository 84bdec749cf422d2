//! Reports the acks of a transaction to the components that follow those of an ack request.

use std::collections::HashMap;

use super::{Bundle, Committed, Refusal};
use crate::broker::ack::pacing::Progress;
use crate::broker::ack::requests::{Acks, followed_leases};
use crate::broker::ack::status::AckStatus;
use crate::broker::ack::{AckTarget, Acked, PresentedLease};
use crate::broker::push::Producer;
use crate::ids::LeaseId;

/// Records the acks of a finished transaction request in the pacing, the statistics and the message history.
pub async fn record(acks: &Acks, bundle: &Bundle<'_>, producer: Producer<'_>, verdict: &Result<Committed, Refusal>) {
    if verdict.is_ok() {
        pace(acks, bundle).await;
    } else if matches!(verdict, Err(Refusal::InvalidLease)) {
        count_late_acks(acks, bundle);
    }
    if let (Ok(committed), true) = (verdict, acks.history.is_enabled_for(producer.tenant)) {
        let results = bundle.acks.iter().zip(&committed.dead_lettered);
        acks.history.acked(producer.sub, results.map(|(ack, &dlq)| (&ack.group, &ack.item, Ok(Acked::Done { dlq }))));
    }
}

/// Counts the acks of a transaction that was rolled back because a lease had ended.
fn count_late_acks(acks: &Acks, bundle: &Bundle<'_>) {
    for ack in bundle.acks {
        if let AckTarget::Partition(wire) = ack.item.target
            && let Some(partition) = acks.store.ids().partition_of(wire)
        {
            acks.pipeline.consumers().late_acks(partition, &ack.group, 1);
        }
    }
}

/// Reports the acks of a committed transaction as progress on their leases.
async fn pace(acks: &Acks, bundle: &Bundle<'_>) {
    // With several required leases, the transaction has not shown that each belongs to the caller.
    let required = bundle.hints.first().filter(|first| bundle.hints.iter().all(|hint| hint == *first));
    let required = required.filter(|_| bundle.acks.iter().all(|ack| ack.item.lease == PresentedLease::Absent));
    let mut by_lease: HashMap<LeaseId, Progress> = HashMap::new();
    let is_followed = followed_leases();
    for ack in bundle.acks {
        if let Some(lease) = required.unwrap_or(&ack.item.lease).id().filter(is_followed) {
            let progress = by_lease.entry(lease).or_default();
            progress.acked += 1;
            progress.ids.extend(ack.item.transaction);
            progress.has_failed |= ack.item.status != AckStatus::Completed;
        }
    }
    acks.pacing.acked(by_lease).await;
}
