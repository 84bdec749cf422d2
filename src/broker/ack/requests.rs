//! Handles ack requests and lease extensions, on both kinds of queue.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::try_join_all;

use crate::broker::ack::history::MessageHistory;
use crate::broker::ack::pacing::{BatchTracker, Progress};
use crate::broker::ack::statements::PER_CALLER_MAX;
use crate::broker::ack::statements::requests::PartitionsOf;
use crate::broker::ack::status::AckStatus;
use crate::broker::ack::unordered::Unordered;
use crate::broker::ack::{AckError, AckItem, AckItemResult, AckPipeline, AckTarget, Acked};
use crate::broker::activity::consumers::old_leases;
use crate::broker::catalog::owners::Owners;
use crate::broker::concurrency::memory::Held;
use crate::broker::error::BrokerResult;
use crate::ids::{LeaseId, LeaseScope, TenantId};
use crate::store::Store;
pub use crate::store::cursors::acks::extensions::Extended;
use crate::store::cursors::acks::extensions::Extension;
use crate::store::cursors::claims::leases::LEASE_SECONDS_MAX;

/// How long a lease extension keeps retrying while its cursor is locked. It polls instead of blocking a connection,
/// because an application that calls `queen.ack` in its own transaction can hold the lock for a long time.
const LOCKED_TIMEOUT: Duration = Duration::from_secs(1);
const LOCKED_RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// Returns a test for the leases whose progress [`BatchTracker`] must learn.
pub(in crate::broker) fn followed_leases() -> impl Fn(&LeaseId) -> bool + Copy {
    let is_old = old_leases();
    move |lease| lease.is_paced() || is_old(*lease)
}

/// Checks the tenant of each ack, passes the ack to the code for its kind of queue, and records the result. Cheap to
/// clone.
#[derive(Clone, Debug)]
pub struct Acks {
    pub(in crate::broker) store: Store,
    pub(in crate::broker) owners: Owners,
    pub(in crate::broker) pipeline: AckPipeline,
    pub(in crate::broker) unordered: Unordered,
    pub(in crate::broker) pacing: BatchTracker,
    pub(in crate::broker) history: MessageHistory,
}

impl Acks {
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
            let reported = items.iter().zip(&results).filter(|(item, result)| !item.expects(result));
            self.history.acked(by, reported.map(|(item, result)| (group, item, result.outcome.clone())));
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
        let is_followed = followed_leases();
        if items.iter().filter_map(|item| item.lease.id()).any(|lease| lease.is_unordered() || is_followed(&lease)) {
            return Box::pin(self.apply_with_progress(group, items, held)).await;
        }
        self.pipeline.ack(group, items, held).await
    }

    async fn apply_with_progress(&self, group: &str, items: Vec<AckItem>, held: Held) -> Vec<AckItemResult> {
        let named: Vec<_> = items.iter().map(|item| (item.lease, item.transaction, item.status)).collect();
        let results = if named.iter().any(|(lease, ..)| lease.is_unordered()) {
            self.unordered.ack(group, items, held).await
        } else {
            self.pipeline.ack(group, items, held).await
        };
        let mut by_lease: foldhash::HashMap<LeaseId, Progress> = HashMap::default();
        let is_followed = followed_leases();
        for ((lease, id, status), result) in named.into_iter().zip(&results) {
            let Some(lease) = lease.id().filter(is_followed) else { continue };
            let progress = by_lease.entry(lease).or_default();
            if matches!(result.outcome, Ok(Acked::Done { .. })) {
                progress.acked += 1;
                progress.ids.extend(id);
                progress.has_failed |= status != AckStatus::Completed;
            }
            progress.has_released |= result.lease_released;
            progress.is_late |= result.outcome == Err(AckError::InvalidLease);
        }
        self.pacing.acked(by_lease).await;
        results
    }

    /// Handles `POST /api/v1/lease/:leaseId/extend`. `lease` is unvalidated client input; a malformed id extends
    /// nothing.
    pub async fn extend_lease(&self, tenant: TenantId, lease: &str, seconds: i64) -> BrokerResult<Extended> {
        self.extend(tenant, lease, seconds, LOCKED_TIMEOUT).await
    }

    /// Extends several leases in shared statements. It waits for no locked lease, which would delay the others.
    pub async fn extend_leases(&self, tenant: TenantId, leases: &[&str], seconds: i64) -> BrokerResult<Vec<Extended>> {
        let mut results = Vec::with_capacity(leases.len());
        for leases in leases.chunks(PER_CALLER_MAX) {
            let extensions = leases.iter().map(|lease| self.extend(tenant, lease, seconds, Duration::ZERO));
            results.extend(try_join_all(extensions).await?);
        }
        Ok(results)
    }

    async fn extend(&self, tenant: TenantId, lease: &str, seconds: i64, lock_wait: Duration) -> BrokerResult<Extended> {
        let Some(lease) = LeaseId::parse(lease) else { return Ok(Extended::default()) };
        if self.owners.is_multi_tenant() && !self.owns_lease(tenant, lease).await? {
            return Ok(Extended::default());
        }
        let seconds = seconds.clamp(1, LEASE_SECONDS_MAX);
        let begun = Instant::now();
        let extended = loop {
            let extended =
                self.pipeline.statements().extensions.call(Extension { lease, seconds: Some(seconds) }).await?;
            if !extended.is_locked || begun.elapsed() >= lock_wait {
                break extended;
            }
            tokio::time::sleep(LOCKED_RETRY_INTERVAL).await;
        };
        if extended.renewed > 0 {
            let expires = Instant::now() + Duration::from_secs(seconds.unsigned_abs());
            self.pipeline.extended(lease, &extended.partitions, expires);
        }
        Ok(extended)
    }

    async fn owns_lease(&self, tenant: TenantId, lease: LeaseId) -> BrokerResult<bool> {
        let partitions = match self.store.ids().scope_of(lease) {
            LeaseScope::One(partition) => vec![partition],
            LeaseScope::Many => self.pipeline.statements().partitions.call(PartitionsOf(lease)).await?,
        };
        Ok(self.owners.owns_lease(tenant, &partitions).await?)
    }
}
