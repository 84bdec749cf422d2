//! Applies the changes to timers that applications have committed with `queen.push` and `queen.cancel_timer`.
//!
//! The task that fires timers does this before each pass. Requests that read timers do it too, so that an application finds the timer
//! that it has just committed.

use std::sync::Arc;
use std::time::Instant;

use tokio::sync::Notify;

use super::alarm::Alarm;
use crate::broker::kv::quotas::{Quotas, Usage};
use crate::ids::TenantId;
use crate::store::old_versions::FullScans;
use crate::store::staged::Sight;
use crate::store::staged_timers::Applied;
use crate::store::{Store, StoreResult};

/// A cheap clone.
#[derive(Clone, Debug)]
pub struct StagedTimers {
    /// The database.
    pub store: Store,
    /// Counts the timers of tenants.
    pub quotas: Quotas,
    /// Wakes the task that fires timers when an application has changed some.
    pub changed: Arc<Notify>,
    /// Informed of timers that were overdue when they were applied.
    pub alarm: Alarm,
}

/// How far the task that fires timers has applied the staged changes.
#[derive(Debug, Default)]
pub(super) struct Progress {
    /// All changes that this snapshot saw have been applied.
    since: Option<Sight>,
    full_scans: FullScans,
}

impl StagedTimers {
    /// Applies one batch of the oldest changes. Returns whether there were any.
    pub(super) async fn apply_oldest(&self, progress: &mut Progress) -> StoreResult<bool> {
        if progress.full_scans.is_due(self.store.has_old_versions(), Instant::now()) {
            progress.since = None;
        }
        let (applied, complete) = self.store.apply_oldest_staged_timers(progress.since.as_ref()).await?;
        if complete.is_some() {
            progress.since = complete;
        }
        Ok(self.count(&applied))
    }

    /// Applies one batch of changes before a read. If that fails, as on a read-only database, the read shows the earlier state.
    pub(super) async fn apply_before_read(&self, tenant: TenantId, queue: &str, prefix: &str) {
        match self.store.apply_staged_timers_of(tenant, queue, prefix).await.map(|applied| self.count(&applied)) {
            Ok(true) => self.changed.notify_one(),
            Ok(false) => {}
            Err(error) => tracing::debug!(%error, "failed to apply timer changes from SQL before a read"),
        }
    }

    fn count(&self, applied: &Applied) -> bool {
        self.alarm.report_overdue(applied.overdue);
        for (tenant, added) in &applied.growth {
            self.quotas.changed(*tenant, Usage { timer_rows: *added, ..Usage::default() });
        }
        !applied.growth.is_empty()
    }
}
