//! Deletes old dead letters (`deadLetterRetentionSeconds`) and unused consumer groups (`groupExpirySeconds`).
//!
//! Every broker reports once a second which groups have popped or are waiting, and any broker may delete. A group also
//! looks unused after an outage, pop maintenance or a jump of the clock. A broker therefore deletes a group only after
//! it has been serving without such an event for the expiry time, or for ten minutes if that is shorter.

use std::collections::HashSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use chrono::{DateTime, TimeDelta, Utc};
use parking_lot::Mutex;
use uuid::Uuid;

use super::Broker;
use crate::broker::admin::audit::{AuditEntry, Trail};
use crate::broker::admin::maintenance::Mode;
use crate::broker::error::BrokerResult;
use crate::broker::pop::{PopRequest, Scope};
use crate::ids::{GroupId, QueueName};
use crate::store::space::expiry::IdleGroup;
use crate::supervisor::Supervisor;

const INTERVAL: Duration = Duration::from_secs(1);
/// A longer time between two reports counts as an interruption.
const REPORT_GAP_MAX: TimeDelta = TimeDelta::seconds(15);
/// A broker deletes a group only if its own report is this recent.
const REPORT_AGE_MAX: TimeDelta = TimeDelta::seconds(3);
/// The most groups in one report, which is far more than can pop in a second.
const POPPED_MAX: usize = 200_000;
const PASS_MAX: Duration = Duration::from_secs(2);
/// A search rests this many times its duration, which grows with the number of queues that use the option.
const REST_FACTOR: u32 = 50;
const REST_MAX: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(super) struct ExpiryState {
    expires_letters: AtomicBool,
    expires_groups: AtomicBool,
    /// The queues and groups of the pops since the last report.
    popped: Mutex<HashSet<(QueueName, String)>>,
    /// When the uninterrupted series of reports began, and the database's time at the latest one.
    reports: Mutex<Option<(Instant, DateTime<Utc>)>>,
}

impl ExpiryState {
    /// Since when pops have been served and reported, or `None` if the latest report is too old to tell.
    fn serving_since(&self, now: DateTime<Utc>, age_max: TimeDelta) -> Option<Instant> {
        let (since, latest) = (*self.reports.lock())?;
        ((now - latest).abs() <= age_max).then_some(since)
    }
}

impl Broker {
    pub(super) fn work_on_expiry(&self, supervisor: &Supervisor) {
        supervisor.repeat("group_uses", INTERVAL, self, |broker| async move {
            broker.report_group_uses().await.inspect_err(|_| *broker.expiry.reports.lock() = None)
        });
        supervisor.repeat("group_expiry", INTERVAL, self, |broker| async move { broker.expire_groups().await });
        supervisor.repeat("dead_letter_expiry", INTERVAL, self, |broker| async move { broker.expire_letters().await });
    }

    pub(super) fn note_group_use(&self, request: &PopRequest) {
        if self.expiry.expires_groups.load(Ordering::Relaxed)
            && let Scope::Queue(name) | Scope::Partition(name, _) = &request.scope
            && self.queues.cached_named(name.borrow()).is_none_or(|queue| queue.options.group_expiry_seconds > 0)
        {
            let mut popped = self.expiry.popped.lock();
            if popped.len() < POPPED_MAX {
                popped.insert((name.clone(), request.group.clone()));
            }
        }
    }

    async fn report_group_uses(&self) -> BrokerResult<()> {
        let (state, expiring) = (&self.expiry, self.store.expiring().await?);
        state.expires_letters.store(expiring.letters, Ordering::Relaxed);
        state.expires_groups.store(expiring.groups, Ordering::Relaxed);
        let popped: Vec<(QueueName, String)> = state.popped.lock().drain().collect();
        if expiring.groups {
            let waiting: Vec<GroupId> = self.ready.waiting_by_group().into_iter().map(|(group, _)| group).collect();
            if let Err(error) = self.store.record_group_uses(&popped, &waiting).await {
                state.popped.lock().extend(popped.into_iter().take(POPPED_MAX));
                return Err(error.into());
            }
        }
        let since = state.serving_since(expiring.now, REPORT_GAP_MAX).filter(|_| !self.maintenance.is_on(Mode::Pop));
        *state.reports.lock() = Some((since.unwrap_or_else(Instant::now), expiring.now));
        Ok(())
    }

    async fn expire_groups(&self) -> BrokerResult<()> {
        if !self.expiry.expires_groups.load(Ordering::Relaxed) {
            return Ok(());
        }
        let started = Instant::now();
        self.store.track_expiring_groups().await?;
        let rest = (started.elapsed() * REST_FACTOR).min(REST_MAX);
        loop {
            let Some(since) = self.expiry.serving_since(self.store.expiring().await?.now, REPORT_AGE_MAX) else {
                break;
            };
            let Some(group) = self.store.take_idle_group(since.elapsed()).await? else { break };
            if self.store.may_expire(&group).await? {
                self.delete_idle_group(&group).await?;
            }
            if started.elapsed() > PASS_MAX {
                break;
            }
        }
        tokio::time::sleep(rest).await;
        Ok(())
    }

    async fn delete_idle_group(&self, group: &IdleGroup) -> BrokerResult<()> {
        let (queue, name) = (group.queue.as_str(), group.name.as_str());
        self.group_admin.delete(group.tenant, name, Some(queue), true).await?;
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
        Ok(())
    }

    async fn expire_letters(&self) -> BrokerResult<()> {
        if !self.expiry.expires_letters.load(Ordering::Relaxed) {
            return Ok(());
        }
        let started = Instant::now();
        let queues = self.store.queues_with_old_letters().await?;
        let rest = (started.elapsed() * REST_FACTOR).min(REST_MAX);
        for queue in queues {
            // Every queue gets at least one batch.
            while self.store.delete_old_letters(queue).await? && started.elapsed() < PASS_MAX {}
            self.activity.touched(queue);
        }
        tokio::time::sleep(rest).await;
        Ok(())
    }
}
