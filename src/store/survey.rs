//! One statement a second that tells the background tasks whether they have work, so that they need not poll while idle.
//!
//! The survey only saves statements. A flag may be set without work, and without a recent survey every task polls for itself.

use std::time::Duration;

use tokio::time::{Instant, timeout_at};

use crate::store::Store;
use crate::store::error::{StoreResult, Timed};
use crate::store::statement::sql_file;

/// How often [`Store::survey`] must be called.
pub const INTERVAL: Duration = Duration::from_secs(1);
/// After this time, the next survey is overdue. It may be waiting for a lock on one of its tables.
const AGE_MAX: Duration = Duration::from_millis(1_500);

#[derive(Clone, Copy, Debug, sqlx::FromRow)]
pub struct Survey {
    /// Whether pushes, acks or dead letters from SQL are waiting for a broker.
    pub has_staged_rows: bool,
    /// Whether a timer is due soon, or a change of one from SQL is waiting.
    pub has_timers: bool,
    pub has_expired_keys: bool,
    /// Whether a queue has `maxStoredBytes`.
    pub has_size_limits: bool,
    /// Whether `deadLetterRetentionSeconds` or `groupExpirySeconds` is in use.
    pub has_expiry_options: bool,
    pub has_erasures: bool,
    /// Whether a queue is due for a check, rows of a deleted one remain, or the repair scan is unfinished.
    pub has_retention_work: bool,
    /// The number of live brokers.
    pub(super) brokers: i64,
}

impl Store {
    /// Takes a survey, and wakes the callers of [`Store::has_work`]. There is none while dead rows pile up, because
    /// only the tasks know how to skip those (`old_versions.rs`).
    pub async fn survey(&self) -> StoreResult<()> {
        let survey = if self.has_old_versions() {
            Ok(None)
        } else {
            sqlx::query_as::<_, Survey>(sql_file!("survey")).fetch_optional(&self.pool).timed("finding due work").await
        };
        self.latest_survey.send_replace(survey.as_ref().ok().and_then(|survey| Some((Instant::now(), (*survey)?))));
        survey.map(drop)
    }

    /// Whether a task that has slept for its `interval` should query for work.
    ///
    /// If the latest survey found none, this waits for the next one. The task therefore notices new work as soon as if it
    /// polled. A task that is configured to poll more often than surveys are taken always does so.
    pub async fn has_work(&self, interval: Duration, flag: fn(&Survey) -> bool) -> bool {
        let mut surveys = self.latest_survey.subscribe();
        let latest = *surveys.borrow_and_update();
        let Some((taken_at, _)) = latest.filter(|(_, survey)| interval >= INTERVAL && !flag(survey)) else {
            return true;
        };
        timeout_at(taken_at + AGE_MAX, surveys.changed()).await.is_err()
            || surveys.borrow().is_none_or(|(_, survey)| flag(&survey))
    }

    pub(super) fn recent_survey(&self) -> Option<Survey> {
        self.latest_survey.borrow().filter(|(taken_at, _)| taken_at.elapsed() < AGE_MAX).map(|(_, survey)| survey)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    fn publish(store: &Store, has_timers: bool) {
        let survey = Survey {
            has_staged_rows: false,
            has_timers,
            has_expired_keys: false,
            has_size_limits: false,
            has_expiry_options: false,
            has_erasures: false,
            has_retention_work: false,
            brokers: 1,
        };
        store.latest_survey.send_replace(Some((Instant::now(), survey)));
    }

    #[tokio::test]
    async fn only_a_new_survey_without_work_saves_a_poll() {
        let store = Store::unreachable(1, INTERVAL);
        let has_work = |interval| Box::pin(store.has_work(interval, |survey| survey.has_timers));
        assert_eq!(has_work(INTERVAL).now_or_never(), Some(true), "there is no survey yet");
        for has_timers in [false, true] {
            publish(&store, false);
            assert_eq!(has_work(INTERVAL / 2).now_or_never(), Some(true));
            let mut waiting = has_work(INTERVAL);
            assert_eq!((&mut waiting).now_or_never(), None);
            publish(&store, has_timers);
            assert_eq!(waiting.await, has_timers);
        }
        assert_eq!(has_work(INTERVAL).now_or_never(), Some(true));
        publish(&store, false);
        store.latest_survey.send_modify(|latest| latest.iter_mut().for_each(|(taken_at, _)| *taken_at -= AGE_MAX));
        assert!(has_work(INTERVAL).await, "the next survey is overdue");
    }
}
