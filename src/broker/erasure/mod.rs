//! Erases a partition, empties a queue, or removes one message (`docs/internals/decisions/administration.md`).
//!
//! The request runs the steps of an erasure itself. If it runs out of time or its broker dies, a background task on any
//! broker runs the rest.

mod message;
mod placeholders;
mod sqs_groups;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use chrono::Utc;
use serde_json::json;
use tokio::time::sleep;
use uuid::Uuid;

use self::message::Removal;
use crate::broker::activity::counters::Activity;
use crate::broker::admin::audit::{AuditEntry, AuditTrail, Trail};
use crate::broker::admin::maintenance::Maintenance;
use crate::broker::catalog::queues::QueueDirectory;
use crate::broker::concurrency::memory::Memory;
use crate::broker::error::{BrokerError, BrokerResult};
use crate::broker::limits::Limits;
use crate::broker::notify::group_caches::GroupCaches;
use crate::broker::notify::peers::Peers;
use crate::broker::pop::Skipping;
use crate::broker::spool::Spool;
use crate::ids::{GroupId, PartitionId, QueueId, QueueName, TenantId};
use crate::store::erasure::{Adopted, Progress};
pub use crate::store::erasure::{Counts, Extent};
use crate::store::{Store, StoreError, StoreResult};

/// How often a broker looks for erasures that no broker is working on.
pub(super) const RESUME_INTERVAL: Duration = Duration::from_secs(2);
/// How long a request or the background task stays with one erasure. Many gateways time out after 30 seconds.
const WORK_MAX: Duration = Duration::from_secs(20);
/// How long the background task waits for locked rows before it turns to other erasures.
const STALL_MAX: Duration = Duration::from_secs(1);
/// The pause after a step has skipped all its rows because they were locked.
const SKIPPED_BACKOFF: Duration = Duration::from_millis(20);
/// The pause after a lock timeout. It is longer, because the waiting statement may have held up pushes.
const TIMEOUT_BACKOFF: Duration = Duration::from_millis(250);

/// What an erasure has deleted, or would delete.
#[derive(Clone, Debug, Default)]
pub struct Erased {
    pub counts: Counts,
    /// False if the erasure continues in the background. In a preview, false if an earlier one does.
    pub is_complete: bool,
    /// Whether a preview stopped counting, so that the counts are lower bounds.
    pub is_truncated: bool,
    /// The groups that had received the removed message.
    pub received_by: BTreeSet<String>,
}

/// Runs erasures, and invalidates every broker's cached state of the erased messages.
#[derive(Debug)]
pub struct Eraser {
    pub(super) store: Store,
    pub(super) queues: QueueDirectory,
    pub(super) spool: Spool,
    pub(super) memory: Memory,
    pub(super) limits: Limits,
    pub(super) group_caches: GroupCaches,
    pub(super) peers: Peers,
    pub(super) maintenance: Maintenance,
    pub(super) skipping: Skipping,
    pub(super) audit: AuditTrail,
    pub(super) activity: Arc<Activity>,
    /// The compression level of rewritten segments.
    pub(super) zstd_level: i32,
}

impl Eraser {
    /// Deletes a queue's messages, dead letters, timers and stream state. Returns `None` if there is no such queue.
    pub async fn empty_queue(&self, name: QueueName<&str>) -> BrokerResult<Option<Erased>> {
        self.erase(name, Extent::Queue).await
    }

    /// Returns `None` if there is no such queue or message. A missing partition is erased nevertheless, because a spool
    /// may hold its first messages.
    pub async fn erase(&self, queue: QueueName<&str>, extent: Extent<'_>) -> BrokerResult<Option<Erased>> {
        let erased = self.erase_extent(queue, extent).await?;
        if has_found_nothing(erased.as_ref())
            && let Some((partition, id)) = Box::pin(self.find_in_sqs_groups(queue, extent)).await?
        {
            return self.erase_extent(queue, Extent::Message(&partition, id)).await;
        }
        Ok(erased)
    }

    async fn erase_extent(&self, queue: QueueName<&str>, extent: Extent<'_>) -> BrokerResult<Option<Erased>> {
        if !self.may_hold_messages(queue, extent).await? {
            return Ok(None);
        }
        let (id, deadline) = (Uuid::new_v4(), Instant::now() + WORK_MAX);
        while unless_locked(self.store.begin_erasure(id, queue, extent).await, deadline).await?.is_none() {}
        if let Extent::Message(partition, message) = extent {
            let erased = Box::pin(Removal::new(self, queue, partition, message).run(id, true)).await?;
            return Ok(self.unless_missing(queue, extent, erased));
        }
        let progress = self.run_erasure(id, true, deadline).await?;
        self.peers.wait_until_received().await;
        Ok(Some(Erased { counts: progress.counts, is_complete: progress.is_done, ..Erased::default() }))
    }

    /// Returns what [`Eraser::erase`] would do now.
    pub async fn preview(&self, queue: QueueName<&str>, extent: Extent<'_>) -> BrokerResult<Option<Erased>> {
        let erased = self.preview_extent(queue, extent).await?;
        if has_found_nothing(erased.as_ref())
            && let Some((partition, id)) = Box::pin(self.find_in_sqs_groups(queue, extent)).await?
        {
            return self.preview_extent(queue, Extent::Message(&partition, id)).await;
        }
        Ok(erased)
    }

    async fn preview_extent(&self, queue: QueueName<&str>, extent: Extent<'_>) -> BrokerResult<Option<Erased>> {
        if !self.may_hold_messages(queue, extent).await? {
            return Ok(None);
        }
        let preview = self.store.preview_erasure(queue, extent).await?;
        let (counts, is_truncated) = (preview.counts, preview.is_truncated);
        let erased = Erased { counts, is_truncated, is_complete: !preview.is_running, ..Erased::default() };
        match extent {
            Extent::Message(partition, id) => {
                let erased = Box::pin(Removal::new(self, queue, partition, id).preview(erased)).await?;
                Ok(self.unless_missing(queue, extent, erased))
            }
            _ => Ok(Some(erased)),
        }
    }

    /// Continues the erasures that no broker is working on.
    pub(super) async fn resume(&self) -> BrokerResult<()> {
        if !self.store.has_work(RESUME_INTERVAL, |survey| survey.has_erasures).await {
            return Ok(());
        }
        let deadline = Instant::now() + WORK_MAX;
        while Instant::now() < deadline
            && let Some(erasure) = self.store.adopt_erasure().await?
        {
            let queue = QueueName { tenant: TenantId(erasure.tenant), name: erasure.queue.as_str() };
            let is_done = match (&erasure.partition, &erasure.txn) {
                (Some(partition), Some(id)) => {
                    Box::pin(Removal::new(self, queue, partition, id).run(erasure.id, false)).await?.is_complete
                }
                _ => self.run_erasure(erasure.id, false, Instant::now() + WORK_MAX).await?.is_done,
            };
            if is_done {
                self.audit_completion(&erasure).await;
            }
        }
        Ok(())
    }

    /// A request is audited when it ends, so one that was cut short by a crash has left no entry.
    async fn audit_completion(&self, erasure: &Adopted) {
        let rest = match (&erasure.partition, &erasure.txn) {
            (None, _) => "messages".to_owned(),
            (Some(partition), None) => format!("partitions/{partition}"),
            (Some(partition), Some(id)) => format!("partitions/{partition}/messages/{id}"),
        };
        let entry = AuditEntry {
            id: Uuid::now_v7(),
            at: Utc::now(),
            status: 200,
            broker: self.audit.broker().to_owned(),
            subject: None,
            action: "Finish an erasure in the background".to_owned(),
            request: format!("DELETE /api/v1/resources/queues/{}/{rest}", erasure.queue),
            details: json!({"answer": {"complete": true}}).to_string(),
        };
        self.audit.record(Trail::Tenant(TenantId(erasure.tenant)), entry).await;
    }

    fn may_be_spooled(&self, queue: QueueName<&str>, extent: Extent<'_>) -> bool {
        let spool = &self.spool;
        spool.maintenance() || extent.partition().is_some_and(|name| spool.holds(queue, name))
    }

    /// A push that goes to a spool does not create its queue.
    async fn may_hold_messages(&self, queue: QueueName<&str>, extent: Extent<'_>) -> BrokerResult<bool> {
        Ok(self.may_be_spooled(queue, extent) || self.store.is_queue_in_use(queue).await?)
    }

    /// Returns `None` if a search for a message has found nothing, and there is no sign that it exists elsewhere.
    fn unless_missing(&self, queue: QueueName<&str>, extent: Extent<'_>, erased: Erased) -> Option<Erased> {
        (erased.counts != Counts::default() || !erased.is_complete || self.may_be_spooled(queue, extent))
            .then_some(erased)
    }

    async fn run_erasure(&self, id: Uuid, is_awaited: bool, deadline: Instant) -> BrokerResult<Progress> {
        let (mut progress, mut progressed_at) = (Progress::default(), Instant::now());
        while !progress.is_done && Instant::now() < deadline && (is_awaited || progressed_at.elapsed() < STALL_MAX) {
            self.store.limit_wal().await;
            progress = match self.store.step_erasure(id, is_awaited, &progress).await {
                Err(error) if is_locked(&error) => {
                    sleep(TIMEOUT_BACKOFF).await;
                    continue;
                }
                stepped => stepped?,
            };
            self.announce_step(&progress);
            if progress.has_progressed {
                progressed_at = Instant::now();
            } else {
                sleep(SKIPPED_BACKOFF).await;
            }
        }
        if progress.is_done {
            // No pop can reach the cached segments any more, but their payloads must not stay in memory.
            self.store.order_eviction(None).await?;
        }
        Ok(progress)
    }

    fn announce_step(&self, progress: &Progress) {
        let Some(queue) = progress.queue_id.map(QueueId) else { return };
        self.activity.edited(queue);
        for (partition, group) in progress.released_partitions.iter().zip(&progress.released_groups) {
            self.announce_release(queue, GroupId(*group), PartitionId(*partition));
        }
        // Otherwise pops would try every partition that had messages.
        let groups: Vec<GroupId> = progress.emptied_groups.iter().copied().map(GroupId).collect();
        if !groups.is_empty() {
            self.group_caches.forget_groups(&groups);
            self.peers.groups_changed(&groups, None);
        }
    }

    /// Tells all brokers that pops need no longer wait for a lease or retry delay.
    fn announce_release(&self, queue: QueueId, group: GroupId, partition: PartitionId) {
        self.group_caches.forget_cursor(group, partition);
        self.peers.cursor_moved(queue, group, partition);
    }
}

fn has_found_nothing(erased: Option<&Erased>) -> bool {
    erased.is_none_or(|erased| erased.counts == Counts::default())
}

fn is_locked(error: &StoreError) -> bool {
    error.is_lock_timeout() || error.is_conflict()
}

/// Returns `None` after a pause if a lock was in the way, so that the caller tries again.
async fn unless_locked<T>(result: StoreResult<T>, deadline: Instant) -> BrokerResult<Option<T>> {
    match result {
        Err(error) if is_locked(&error) => {
            if Instant::now() >= deadline {
                return Err(BrokerError::overloaded("an open transaction has locked the messages to erase", 5));
            }
            sleep(TIMEOUT_BACKOFF).await;
            Ok(None)
        }
        result => Ok(Some(result?)),
    }
}
