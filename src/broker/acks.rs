//! The facade's handling of ack requests, on both kinds of queue.

use std::collections::HashMap;
use std::sync::Arc;

use super::Broker;
use crate::broker::ack::pacing::Progress;
use crate::broker::ack::{AckError, AckItem, AckItemResult, AckTarget, Acked, PresentedLease};
use crate::broker::concurrency::memory::Held;
use crate::broker::transaction::Bundle;
use crate::ids::{LeaseId, TenantId};

impl Broker {
    /// Handles `POST /api/v1/ack` and `POST /api/v1/ack/batch`. Returns one result or error per item, in order. `held`
    /// is the request's memory reservation.
    pub async fn ack(
        &self,
        tenant: TenantId,
        by: Option<&str>,
        group: &str,
        items: Vec<AckItem>,
        held: Held,
    ) -> Vec<AckItemResult> {
        let noted = self.history.is_enabled_for(tenant).then(|| (Arc::from(group), items.clone()));
        let results = if self.owners.is_multi_tenant() {
            Box::pin(self.ack_own(tenant, group, items, held)).await
        } else {
            self.apply_acks(group, items, held).await
        };
        if let Some((group, items)) = &noted {
            self.history
                .acked(by, items.iter().zip(&results).map(|(item, result)| (group, item, result.outcome.clone())));
        }
        results
    }

    /// Rejects each item whose partition does not belong to `tenant`, and applies the others.
    async fn ack_own(&self, tenant: TenantId, group: &str, items: Vec<AckItem>, held: Held) -> Vec<AckItemResult> {
        let named = items.iter().filter_map(|item| match item.target {
            AckTarget::Partition(wire) => Some(wire),
            AckTarget::NotUuid(_) => None,
        });
        let foreign = self.owners.refused(tenant, named).await;
        let is_foreign = |item: &AckItem| match &item.target {
            AckTarget::Partition(wire) => foreign.contains(wire),
            AckTarget::NotUuid(_) => tenant != TenantId::DEFAULT,
        };
        let refused: Vec<bool> = items.iter().map(is_foreign).collect();
        if !refused.contains(&true) {
            return self.apply_acks(group, items, held).await;
        }
        let own = items.into_iter().zip(&refused).filter(|(_, refused)| !**refused).map(|(item, _)| item).collect();
        let mut results = self.apply_acks(group, own, held).await.into_iter();
        let result = |refused: &bool| {
            let carried_out = if *refused { None } else { results.next() };
            carried_out.unwrap_or_else(|| AckItemResult::refused(AckError::NotOwned))
        };
        refused.iter().map(result).collect()
    }

    async fn apply_acks(&self, group: &str, items: Vec<AckItem>, held: Held) -> Vec<AckItemResult> {
        if items.iter().filter_map(|item| item.lease.id()).any(|lease| lease.is_paced() || lease.is_unordered()) {
            return Box::pin(self.apply_with_progress(group, items, held)).await;
        }
        self.ack.ack(group, items, held).await
    }

    async fn apply_with_progress(&self, group: &str, items: Vec<AckItem>, held: Held) -> Vec<AckItemResult> {
        let named: Vec<_> = items.iter().map(|item| (item.lease, item.transaction)).collect();
        let results = if named.iter().any(|(lease, _)| lease.is_unordered()) {
            self.pop.unordered.ack(group, items, held).await
        } else {
            self.ack.ack(group, items, held).await
        };
        let mut by_lease: foldhash::HashMap<LeaseId, Progress> = HashMap::default();
        for ((lease, id), result) in named.into_iter().zip(&results) {
            let Some(lease) = lease.id().filter(|lease| lease.is_paced()) else { continue };
            let progress = by_lease.entry(lease).or_default();
            if matches!(result.outcome, Ok(Acked::Done { .. })) {
                progress.acked += 1;
                progress.ids.extend(id);
            }
            progress.has_released |= result.lease_released;
            progress.is_late |= result.outcome == Err(AckError::InvalidLease);
        }
        for (lease, progress) in by_lease {
            self.pop.pacing.acked(lease, progress).await;
        }
        results
    }

    /// Counts the acks of a transaction that was rolled back because a lease had ended.
    pub(super) fn count_late_acks(&self, bundle: &Bundle<'_>) {
        for ack in bundle.acks {
            if let AckTarget::Partition(wire) = ack.item.target
                && let Some(partition) = self.ids().partition_of(wire)
            {
                self.ack.consumers().late_acks(partition, &ack.group, 1);
            }
        }
    }

    /// Reports the acks of a committed transaction as progress on their leases.
    pub(super) async fn pace_transaction(&self, bundle: &Bundle<'_>) {
        // With several required leases, the transaction has not shown that each belongs to the caller.
        let required = bundle.hints.first().filter(|first| bundle.hints.iter().all(|hint| hint == *first));
        let required = required.filter(|_| bundle.acks.iter().all(|ack| ack.item.lease == PresentedLease::Absent));
        let mut by_lease: HashMap<LeaseId, Progress> = HashMap::new();
        for ack in bundle.acks {
            if let Some(lease) = required.unwrap_or(&ack.item.lease).id().filter(|lease| lease.is_paced()) {
                let progress = by_lease.entry(lease).or_default();
                progress.acked += 1;
                progress.ids.extend(ack.item.transaction);
            }
        }
        for (lease, progress) in by_lease {
            Box::pin(self.pop.pacing.acked(lease, progress)).await;
        }
    }
}
