//! Applies the timer changes that applications commit through the SQL functions `queen.push` and `queen.cancel_timer`.
//!
//! Those functions only insert rows into `queen.staged_timers`, so an application's transaction never locks a timer.
//! The timer task applies the rows before it fires due timers.

use std::sync::Arc;
use std::time::Instant;

use tokio::sync::Notify;

use super::alarm::Alarm;
use crate::broker::kv::quotas::Quotas;
use crate::store::old_versions::FullScans;
use crate::store::staged::TransactionSnapshot;
use crate::store::staged_timers::Applied;
use crate::store::timers::turns::Turns;
use crate::store::{Store, StoreResult};

#[derive(Clone, Debug)]
pub struct StagedTimers {
    pub store: Store,
    /// Tracks each tenant's quota usage, which changes when timers are added or removed.
    pub quotas: Quotas,
    /// Wakes the timer task when an application has changed timers.
    pub changed: Arc<Notify>,
    /// Tells the timer task about timers that are stored with a due time in the past.
    pub alarm: Alarm,
}

/// How far the timer task has processed `queen.staged_timers`, which holds timer changes made from SQL.
#[derive(Debug, Default)]
pub(super) struct Progress {
    /// A PostgreSQL snapshot that marks the progress: all staged timer changes visible in it have been applied.
    since: Option<TransactionSnapshot>,
    full_scans: FullScans,
    turns: Turns,
}

impl StagedTimers {
    /// Applies one batch of the timer changes made from SQL. Returns whether there were any.
    pub(super) async fn apply_next(&self, progress: &mut Progress) -> StoreResult<bool> {
        if progress.full_scans.is_due(self.store.has_old_versions(), Instant::now()) {
            progress.since = None;
        }
        let (applied, complete) =
            self.store.apply_next_staged_timers(progress.since.as_ref(), &mut progress.turns).await?;
        if complete.is_some() {
            (progress.since, progress.turns) = (complete, Turns::default());
        }
        Ok(self.count(&applied))
    }

    fn count(&self, applied: &Applied) -> bool {
        self.alarm.report_overdue(applied.overdue);
        for (tenant, added) in &applied.growth {
            self.quotas.applied_from_sql(*tenant, *added);
        }
        !applied.growth.is_empty()
    }
}
