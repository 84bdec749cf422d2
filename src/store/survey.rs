//! One statement a second that tells the background tasks whether they have work, so that they need not poll while idle.
//!
//! The survey only saves statements. A flag may be set without work, and without a recent survey every task polls for itself.

use std::time::Duration;

use tokio::time::{Instant, timeout_at};

use crate::store::Store;
use crate::store::error::{StoreResult, Timed};
use crate::store::space::expiry::options_in_use;

/// How often [`Store::survey`] must be called.
pub const INTERVAL: Duration = Duration::from_secs(1);
/// After this time, the next survey is overdue. It may be waiting for a lock on one of its tables.
const AGE_MAX: Duration = Duration::from_millis(1_500);

/// Timers and retention are reported ahead of their time, so that their tasks can be punctual.
const SURVEY: &str = concat!(
    "SELECT (SELECT true FROM queen.staged_messages WHERE id > 0 ORDER BY id DESC LIMIT 1) IS NOT NULL \
         OR (SELECT true FROM queen.staged_acks WHERE writer > '0'::xid8 ORDER BY writer DESC LIMIT 1) IS NOT NULL \
         OR (SELECT true FROM queen.staged_letters ORDER BY id DESC LIMIT 1) IS NOT NULL AS has_staged_rows, \
       (SELECT true FROM queen.timers WHERE fire_at <= now() + interval '2 seconds' ORDER BY fire_at DESC LIMIT 1) IS NOT NULL \
         OR (SELECT true FROM queen.staged_timers WHERE writer > '0'::xid8 ORDER BY writer DESC LIMIT 1) IS NOT NULL AS has_timers, \
       (SELECT true FROM queen.kv WHERE expires_at <= now() ORDER BY expires_at DESC LIMIT 1) IS NOT NULL AS has_expired_keys, \
       (SELECT min(max_stored_bytes) FROM queen.queues WHERE max_stored_bytes > 0) IS NOT NULL AS has_size_limits, \
       (SELECT letters OR groups FROM (",
    options_in_use!(),
    ") o) AS has_expiry_options, \
       (SELECT true FROM queen.erasures WHERE phase IN ('sources', 'log', 'message') ORDER BY phase LIMIT 1) IS NOT NULL AS has_erasures, \
       EXISTS (SELECT FROM unnest('{0,1}'::smallint[]) AS k (kind), LATERAL (SELECT FROM queen.retention_queues \
           WHERE kind = k.kind AND check_at <= now() + interval '1 second' ORDER BY check_at DESC LIMIT 1) due) \
         OR (SELECT true FROM queen.retention_rechecks WHERE queued_at > '-infinity' ORDER BY queued_at LIMIT 1) IS NOT NULL \
         OR (SELECT true FROM queen.removals ORDER BY id LIMIT 1) IS NOT NULL \
         OR EXISTS (SELECT FROM queen.loop_leases WHERE name = 'age_lists' AND (walk_after IS NOT NULL OR walked_at IS NULL)) \
         AS has_retention_work, \
       (SELECT count(*) FROM queen.brokers WHERE last_seen > clock_timestamp() - interval '10 seconds') AS brokers"
);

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
            sqlx::query_as::<_, Survey>(SURVEY).fetch_optional(&self.pool).timed("finding due work").await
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
