//! Applies the changes to timers that applications have committed with `queen.push` and `queen.cancel_timer`.
//!
//! The task that fires timers does this before each pass. Requests that read timers do it too, so that an application finds the timer
//! that it has just committed.

use std::sync::Arc;

use tokio::sync::Notify;

use crate::broker::kv::quotas::{Quotas, Usage};
use crate::ids::TenantId;
use crate::store::staged_timers::TimerGrowth;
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
}

impl StagedTimers {
    /// Applies one batch of the oldest changes. Returns whether there were any.
    pub(super) async fn apply_oldest(&self) -> StoreResult<bool> {
        self.store.apply_oldest_staged_timers().await.map(|growth| self.count(&growth))
    }

    /// Applies one batch of changes before a read. If that fails, as on a read-only database, the read shows the earlier state.
    pub(super) async fn apply_before_read(&self, tenant: TenantId, queue: &str, prefix: &str) {
        match self.store.apply_staged_timers_of(tenant, queue, prefix).await.map(|growth| self.count(&growth)) {
            Ok(true) => self.changed.notify_one(),
            Ok(false) => {}
            Err(error) => tracing::debug!(%error, "failed to apply timer changes from SQL before a read"),
        }
    }

    fn count(&self, growth: &TimerGrowth) -> bool {
        for (tenant, added) in growth {
            self.quotas.changed(*tenant, Usage { timer_rows: *added, ..Usage::default() });
        }
        !growth.is_empty()
    }
}
