//! Deletes old dead letters (`deadLetterRetentionSeconds`) and unused consumer groups (`groupExpirySeconds`).
//!
//! A pop records the use of its group before it claims, and every broker reports once a second which groups are waiting.
//! Any broker may delete, but only while all brokers report, and not soon after an outage, pop maintenance or a jump of
//! the clock, which make every group look unused.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use chrono::Utc;
use uuid::Uuid;

use crate::broker::activity::counters::Activity;
use crate::broker::admin::audit::{AuditEntry, AuditTrail, Trail};
use crate::broker::admin::groups::GroupAdmin;
use crate::broker::admin::maintenance::{Maintenance, Mode};
use crate::broker::error::BrokerResult;
use crate::broker::notify::peers::Peers;
use crate::broker::ready::ReadyIndex;
use crate::ids::{GroupId, QueueId};
use crate::store::Store;
use crate::store::space::expiry::IdleGroup;
use crate::supervisor::Supervisor;

const INTERVAL: Duration = Duration::from_secs(1);
const PASS_MAX: Duration = Duration::from_secs(2);
/// A search rests this many times its duration, which grows with the number of queues that use the option.
const REST_FACTOR: u32 = 50;
const REST_MAX: Duration = Duration::from_secs(5);
/// The number of dead letters that one statement deletes.
const LETTERS_MAX: usize = 250;

/// The background tasks that apply the two options.
#[derive(Debug)]
pub(super) struct QueueExpiry {
    pub(super) store: Store,
    pub(super) ready: ReadyIndex,
    pub(super) peers: Peers,
    pub(super) maintenance: Maintenance,
    pub(super) group_admin: GroupAdmin,
    pub(super) audit: AuditTrail,
    pub(super) activity: Arc<Activity>,
    /// Whether any queue has `deadLetterRetentionSeconds`.
    pub(super) expires_letters: AtomicBool,
    /// Whether any queue has `groupExpirySeconds`.
    pub(super) expires_groups: AtomicBool,
}

impl QueueExpiry {
    pub(super) fn work(self: &Arc<Self>, supervisor: &Supervisor) {
        supervisor.repeat("group_uses", INTERVAL, self, |expiry| async move { expiry.report_group_uses().await });
        supervisor.repeat("group_expiry", INTERVAL, self, |expiry| async move { expiry.expire_groups().await });
        supervisor.repeat("dead_letter_expiry", INTERVAL, self, |expiry| async move { expiry.expire_letters().await });
    }

    async fn report_group_uses(&self) -> BrokerResult<()> {
        let was_used = self.expires_letters.load(Ordering::Relaxed) || self.expires_groups.load(Ordering::Relaxed);
        if !was_used && !self.store.has_work(INTERVAL, |survey| survey.has_expiry_options).await {
            return Ok(());
        }
        let expiring = self.store.expiring().await?;
        self.expires_letters.store(expiring.letters, Ordering::Relaxed);
        self.expires_groups.store(expiring.groups, Ordering::Relaxed);
        if expiring.groups {
            let waiting: Vec<GroupId> = self.ready.waiting_by_group().into_iter().map(|(group, _)| group).collect();
            self.store.report_waiting_groups(self.peers.id(), &waiting, !self.maintenance.is_on(Mode::Pop)).await?;
        }
        Ok(())
    }

    async fn expire_groups(&self) -> BrokerResult<()> {
        if !self.expires_groups.load(Ordering::Relaxed) {
            return Ok(());
        }
        let started = Instant::now();
        self.store.track_expiring_groups().await?;
        let rest = (started.elapsed() * REST_FACTOR).min(REST_MAX);
        while let Some(group) = self.store.take_idle_group().await? {
            if self.group_admin.expire(&group).await? {
                self.audit_expiry(&group).await;
            }
            if started.elapsed() > PASS_MAX {
                break;
            }
        }
        tokio::time::sleep(rest).await;
        Ok(())
    }

    async fn audit_expiry(&self, group: &IdleGroup) {
        let (queue, name) = (group.queue.as_str(), group.name.as_str());
        tracing::info!(queue, group = name, "deleted a consumer group that was unused for groupExpirySeconds");
        let entry = AuditEntry {
            id: Uuid::now_v7(),
            at: Utc::now(),
            status: 200,
            broker: self.audit.broker().to_owned(),
            subject: None,
            action: "Delete a consumer group that was unused for groupExpirySeconds".to_owned(),
            request: format!("DELETE /api/v1/consumer-groups/{name}/queues/{queue}"),
            details: "{}".to_owned(),
        };
        self.audit.record(Trail::Tenant(group.tenant), entry).await;
    }

    async fn expire_letters(&self) -> BrokerResult<()> {
        if !self.expires_letters.load(Ordering::Relaxed) {
            return Ok(());
        }
        loop {
            let started = Instant::now();
            let queues = self.store.queues_with_old_letters().await?;
            let rest = (started.elapsed() * REST_FACTOR).min(REST_MAX);
            if !self.delete_letters(queues.into()).await? {
                tokio::time::sleep(rest).await;
                return Ok(());
            }
        }
    }

    /// Deletes the expired dead letters of these queues in turn, for about [`PASS_MAX`]. Returns whether more may remain.
    async fn delete_letters(&self, mut queues: VecDeque<QueueId>) -> BrokerResult<bool> {
        let started = Instant::now();
        while !queues.is_empty() && started.elapsed() < PASS_MAX {
            let batch: Vec<QueueId> = queues.drain(..queues.len().min(LETTERS_MAX)).collect();
            let deleted = self.store.delete_old_letters(&batch, LETTERS_MAX).await?;
            deleted.iter().for_each(|queue| self.activity.touched(*queue));
            if deleted.len() == LETTERS_MAX
                && let Some(last) = batch.iter().rposition(|queue| deleted.contains(queue))
            {
                queues.extend(&batch[last + 1..]);
                queues.push_back(batch[last]);
            }
        }
        Ok(!queues.is_empty())
    }
}
