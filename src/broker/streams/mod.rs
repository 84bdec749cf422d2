//! Stream queries (`docs/reference/protocol/streams.md`). A query is a pipeline of operators that runs in the client and keeps
//! its state in the broker.
//!
//! This module registers queries and serves their state. It also leases partitions without new messages, so that
//! clients can close their time windows. For each input batch, the client sends one request, called a cycle. It
//! atomically updates the state, pushes the output and acknowledges the input.
//!
//! Resetting or deleting a query only makes its state unreachable. A background task then deletes the rows in small
//! batches.

pub mod changes;
pub mod cycle;

use std::collections::{HashMap, HashSet};
use std::time::{Duration, Instant};

use chrono::{DateTime, Utc};
use metrics::{counter, gauge};
use uuid::Uuid;

use crate::broker::error::{BrokerError, BrokerResult};
use crate::broker::messages::encryption::Encryption;
use crate::config::Config;
use crate::ids::{LeaseId, PartitionId, QueueName, TenantId};
use crate::metrics as names;
use crate::store::Store;
use crate::store::cursors::claims::leases::LeaseList;
use crate::store::streams::claims::{IdleClaim, IdlePartition};
pub use crate::store::streams::queries::{QuerySummary, Registered, Registration};
pub use crate::store::streams::reads::{ListedShard, StateFilter, StateRow};

/// The number of state keys that one background transaction deletes.
const REMOVAL_BATCH: i64 = 2_000;
/// The time limit for one background pass that deletes the state of reset or deleted stream queries.
const REMOVAL_PASS_MAX: Duration = Duration::from_secs(3);
/// How long a request that resets a stream query spends deleting the old state before it responds.
const REMOVAL_AFTER_RESET_MAX: Duration = Duration::from_secs(1);

#[derive(Clone, Debug)]
pub struct Streams {
    store: Store,
    encryption: Encryption,
    require_grant: bool,
}

/// A request to lease idle partitions of a query's source queue.
#[derive(Clone, Copy, Debug)]
pub struct ClaimRequest<'a> {
    pub query: Uuid,
    /// The partitions to lease. Duplicates are ignored.
    pub partitions: &'a [PartitionId],
    /// The consumer group; by default `streams.` followed by the query's name.
    pub group: Option<&'a str>,
    /// The duration of the lease.
    pub seconds: i64,
}

/// The result of leasing idle partitions for a stream query.
#[derive(Debug)]
pub struct Claim {
    /// The id of the one lease that covers all partitions that were leased.
    pub lease: LeaseId,
    /// The database's time just before the partitions were checked for messages.
    pub now: DateTime<Utc>,
    /// The requested partitions that exist in the source queue.
    pub found: HashMap<PartitionId, IdlePartition>,
}

/// Returns the status of one requested partition, as it appears in the response and in metrics.
pub fn claim_status(partition: Option<&IdlePartition>) -> &'static str {
    match partition {
        None => "missing",
        Some(found) if found.expires_at.is_some() => "claimed",
        Some(found) if found.has_backlog && !found.is_leased => "backlog",
        Some(_) => "busy",
    }
}

impl Streams {
    pub fn new(store: Store, encryption: Encryption, config: &Config) -> Streams {
        Streams { store, encryption, require_grant: config.state.quotas.require_grant }
    }

    /// Registers a stream query, or finds the existing one with this name.
    pub async fn register(&self, tenant: TenantId, query: Registration<'_>) -> BrokerResult<Registered> {
        let source = QueueName { tenant, name: query.source_queue }.to_owned();
        if self.store.find_queues(&[source]).await?.iter().any(|queue| !queue.options.ordered) {
            return Err(BrokerError::Invalid(format!(
                "a stream needs an ordered queue, but {:?} has ordered: false",
                query.source_queue
            )));
        }
        let needs_grant = self.require_grant && tenant != TenantId::DEFAULT;
        let registered = self.store.register_query(tenant, query, needs_grant).await?;
        if matches!(registered, Registered::Reset(_)) {
            self.begin_removal().await;
        }
        Ok(registered)
    }

    /// Spends a moment on the state of a query that was just reset or deleted.
    pub(super) async fn begin_removal(&self) {
        if let Err(error) = self.remove_dropped(REMOVAL_AFTER_RESET_MAX).await {
            tracing::warn!(%error, "could not delete the old state of a stream query; a background task will finish");
        }
    }

    /// Lists queries in name order, starting at the name `from`.
    pub async fn list(&self, tenant: TenantId, from: &str, limit: usize) -> BrokerResult<Vec<QuerySummary>> {
        Ok(self.store.query_summaries(tenant, from, limit as i64).await?)
    }

    /// Returns a stream query's decrypted state for one partition, or `None` if the tenant has no such partition.
    pub async fn state(
        &self,
        tenant: TenantId,
        query: Uuid,
        partition: PartitionId,
        filter: &StateFilter,
    ) -> BrokerResult<Option<Vec<StateRow>>> {
        let mut rows = self.store.read_state(tenant, query, partition, filter).await?;
        for row in rows.iter_mut().flatten() {
            let Some(queue) = row.encrypted_for.take() else { continue };
            // Fail if decryption fails. A stream worker would mistake the ciphertext for its state, and overwrite it.
            let queue = QueueName { tenant, name: queue.as_str() };
            let opened = self.encryption.open(queue, row.value.as_bytes());
            row.value = opened.and_then(|json| String::from_utf8(json).ok()).ok_or_else(|| {
                self.encryption.report_missing_key(queue);
                BrokerError::MissingKey
            })?;
        }
        Ok(rows)
    }

    /// One page of the partitions for which a query stores state, and whether more follow.
    pub async fn partitions(
        &self,
        tenant: TenantId,
        query: Uuid,
        after: Uuid,
        untouched_ms: Option<f64>,
        limit: usize,
    ) -> BrokerResult<(Vec<ListedShard>, bool)> {
        let mut shards = self.store.list_shards(tenant, query, after, untouched_ms, limit as i64 + 1).await?;
        let has_more = shards.len() > limit;
        shards.truncate(limit);
        Ok((shards, has_more))
    }

    /// Leases the requested partitions that are idle: not leased, and fully read. Returns `None` if the query is
    /// unknown.
    pub async fn claim(&self, tenant: TenantId, request: ClaimRequest<'_>) -> BrokerResult<Option<Claim>> {
        let Some(source) = self.store.query_source(tenant, request.query).await? else { return Ok(None) };
        let mut claim = Claim { lease: self.store.ids().lease_on_many(), now: source.now, found: HashMap::new() };
        let Some(queue) = source.queue() else { return Ok(Some(claim)) };
        let group = request.group.map_or_else(|| format!("streams.{}", source.name), str::to_owned);
        let idle = IdleClaim { queue, group: &group, lease: claim.lease, seconds: request.seconds };
        let distinct: Vec<PartitionId> =
            request.partitions.iter().copied().collect::<HashSet<_>>().into_iter().collect();
        let mut found = self.store.claim_idle(idle, &distinct).await?;
        let without_cursor: Vec<PartitionId> =
            found.iter().filter(|found| !found.has_cursor && !found.has_backlog).map(|found| found.id).collect();
        if !without_cursor.is_empty() {
            self.store.create_idle_cursors(idle, &without_cursor).await?;
            found.extend(self.store.claim_idle(idle, &without_cursor).await?);
        }
        let partitions: Vec<_> =
            found.iter().filter(|found| found.expires_at.is_some()).map(|found| found.id).collect();
        if !partitions.is_empty() {
            // Store which partitions the lease covers, so that a later request can extend it by its id alone.
            self.store.record_leases(&[LeaseList { lease: claim.lease, partitions, seconds: request.seconds }]).await?;
        }
        claim.found.extend(found.into_iter().map(|found| (found.id, found)));
        for partition in &distinct {
            counter!(names::STREAM_CLAIMS, "status" => claim_status(claim.found.get(partition))).increment(1);
        }
        Ok(Some(claim))
    }

    /// Deletes some of the state of queries that were reset or deleted, and updates the gauge of the state's size.
    pub async fn sweep(&self) -> BrokerResult<()> {
        self.remove_dropped(REMOVAL_PASS_MAX).await?;
        gauge!(names::STREAM_STATE_BYTES).set(self.store.stream_disk_bytes().await? as f64);
        Ok(())
    }

    async fn remove_dropped(&self, time: Duration) -> BrokerResult<()> {
        let end = Instant::now() + time;
        let mut dropped = self.store.next_dropped_state(None).await?;
        while let Some(state) = dropped.filter(|_| Instant::now() < end) {
            if !self.store.remove_dropped_state(state, REMOVAL_BATCH).await? {
                dropped = self.store.next_dropped_state(dropped).await?;
            }
        }
        Ok(())
    }
}
