//! Adapts the broker while an open transaction, such as a `pg_dump`, keeps vacuum from removing dead rows.
//!
//! The dead rows pile up in tables that the broker polls for work, such as timers. Polls therefore resume from their
//! last position, and read the whole table only occasionally. The broker also slows down the embedded server's
//! autovacuum, which would scan those tables every few seconds without removing anything.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use sqlx::Executor;

use crate::store::Store;
use crate::store::error::{StoreResult, Timed};

/// Vacuum is considered blocked once the oldest snapshot is this many transactions old.
const HELD_TRANSACTIONS: i32 = 10_000;
/// The number of dead rows in the frequently updated tables at which queries start to skip over them. Fewer are cheap
/// to read.
const DEAD_ROWS_MANY: i64 = 20_000;
/// While vacuum is blocked, polls read only recent rows. At this interval they read the whole table, to find any rows
/// that they missed.
const FULL_SCAN_EVERY: Duration = Duration::from_secs(10);
/// A poll that reads only recent rows starts this many seconds before its previous position, to find rows that
/// committed late.
const MARGIN_SECONDS: f64 = 3.0;

/// Returns the oldest `xmin` that keeps vacuum from removing dead rows, and whether many dead rows have piled up.
///
/// This session's own `xmin` already accounts for prepared transactions and for transactions in other databases. The
/// query also checks sessions without a database, because they report the `xmin` of a standby (`hot_standby_feedback`).
const HORIZON: &str = "SELECT xid::text, age(xid) >= $1 AS is_held, xid::text IS NOT DISTINCT FROM $3 AS is_unchanged, \
       (SELECT sum(pg_stat_get_dead_tuples(t)) >= $2 FROM unnest( \
         '{queen.log_partitions, queen.timers, queen.kv, queen.stream_state, queen.stream_shards, queen.staged_messages, \
           queen.staged_acks, queen.staged_timers}'::regclass[]) t) \
         AS has_dead_rows \
     FROM (SELECT backend_xmin FROM pg_stat_activity \
           WHERE coalesce(datname, current_database()) = current_database() AND pid NOT IN (SELECT pid FROM pg_stat_progress_vacuum) \
           UNION ALL SELECT xmin FROM pg_replication_slots) held (xid) \
     WHERE xid IS NOT NULL ORDER BY age(xid) DESC LIMIT 1";

/// Returns `autovacuum_naptime`, but only on the broker's embedded PostgreSQL server and for a superuser.
const EMBEDDED_NAPTIME: &str = "SELECT current_setting('autovacuum_naptime') \
     WHERE current_setting('regent.embedded', true) = 'on' AND current_setting('is_superuser') = 'on'";

/// The oldest transaction whose row versions vacuum must keep.
#[derive(Clone, Debug, sqlx::FromRow)]
pub struct Horizon {
    xid: String,
    is_held: bool,
    /// Whether the previous check found the same oldest transaction.
    is_unchanged: bool,
    /// Whether the frequently updated tables have at least `DEAD_ROWS_MANY` dead rows.
    has_dead_rows: bool,
}

impl Store {
    /// Checks whether an old transaction is blocking vacuum, and updates [`Store::has_old_versions`]. `earlier` is the
    /// result of the previous call.
    pub async fn read_horizon(&self, earlier: Option<&Horizon>) -> StoreResult<Horizon> {
        let query = sqlx::query_as::<_, Horizon>(HORIZON).bind(HELD_TRANSACTIONS).bind(DEAD_ROWS_MANY);
        let earlier = earlier.map(|earlier| earlier.xid.as_str());
        let horizon = query.bind(earlier).fetch_one(&self.pool).timed("database report").await?;
        self.has_old_versions.store(horizon.is_held && horizon.has_dead_rows, Ordering::Relaxed);
        Ok(horizon)
    }

    /// Raises the embedded server's `autovacuum_naptime` from 4 s to 61 s while an old transaction blocks vacuum, and
    /// resets it afterwards. Any other value was set by an operator, and is left alone.
    ///
    /// Per-table autovacuum options are not used for this, because a dump would copy them to another server.
    pub async fn pace_autovacuum(&self, horizon: &Horizon) -> StoreResult<()> {
        let is_futile = horizon.is_held && horizon.is_unchanged && horizon.has_dead_rows;
        let naptime: Option<String> =
            sqlx::query_scalar(EMBEDDED_NAPTIME).fetch_optional(&self.pool).timed("database report").await?;
        let change = match (is_futile, naptime.as_deref()) {
            (true, Some("4s")) => "ALTER SYSTEM SET autovacuum_naptime = '61s'",
            (false, Some("61s")) => "ALTER SYSTEM RESET autovacuum_naptime",
            _ => return Ok(()),
        };
        self.pool.execute(change).timed("database report").await?;
        self.pool.execute("SELECT pg_reload_conf()").timed("database report").await?;
        tracing::debug!(change, "adjusted autovacuum");
        Ok(())
    }

    /// Whether an old transaction is blocking vacuum, and so many dead rows have piled up that queries should avoid
    /// them.
    pub fn has_old_versions(&self) -> bool {
        self.has_old_versions.load(Ordering::Relaxed)
    }
}

/// Decides when a periodic query reads its whole table, instead of resuming from its last position to skip dead rows.
#[derive(Debug, Default)]
pub struct FullScans {
    last: Option<Instant>,
}

impl FullScans {
    /// Whether the next poll should read the whole table. Normally every poll does. While dead rows have piled up
    /// (`has_old_versions`), only one poll per `FULL_SCAN_EVERY` does.
    pub fn is_due(&mut self, has_old_versions: bool, now: Instant) -> bool {
        let is_due = !has_old_versions || self.last.is_none_or(|last| now.duration_since(last) >= FULL_SCAN_EVERY);
        if is_due {
            self.last = Some(now);
        }
        is_due
    }
}

/// Tracks how far into the past a poll for due rows must read, so that it can skip older dead rows. It stores an age
/// instead of a timestamp, so it does not depend on the database's clock.
#[derive(Debug, Default)]
pub struct Lookback {
    full_scans: FullScans,
    /// When the last poll began, and for how many seconds its oldest row had been due.
    oldest: Option<(Instant, f64)>,
}

impl Lookback {
    /// How many seconds into the past the next poll must read. `None` means without limit.
    pub fn seconds(&mut self, has_old_versions: bool, now: Instant) -> Option<f64> {
        let is_full = self.full_scans.is_due(has_old_versions, now);
        let (at, overdue) = self.oldest.filter(|_| !is_full)?;
        Some(overdue + now.duration_since(at).as_secs_f64() + MARGIN_SECONDS)
    }

    /// Makes the next poll read far enough back to find a row that has been due for `overdue`.
    pub fn include(&mut self, overdue: Duration) {
        if let Some((_, seconds)) = &mut self.oldest {
            *seconds = seconds.max(overdue.as_secs_f64());
        }
    }

    /// Records that the poll which began at `at` found its oldest row to be `overdue_seconds` past its due time.
    pub fn found(&mut self, at: Instant, overdue_seconds: f64) {
        self.oldest = Some((at, overdue_seconds.max(0.0)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_poll_resumes_before_its_oldest_row_and_reads_everything_now_and_then() {
        let (mut lookback, start) = (Lookback::default(), Instant::now());
        let at = |seconds| start + Duration::from_secs(seconds);
        assert_eq!(lookback.seconds(true, at(0)), None);
        assert_eq!(lookback.seconds(true, at(1)), None, "no poll has succeeded yet");
        lookback.found(at(1), 60.0);
        assert_eq!(lookback.seconds(true, at(3)), Some(62.0 + MARGIN_SECONDS));
        lookback.found(at(3), -500.0);
        assert_eq!(lookback.seconds(true, at(4)), Some(1.0 + MARGIN_SECONDS));
        lookback.include(Duration::from_secs(30));
        assert_eq!(lookback.seconds(true, at(4)), Some(31.0 + MARGIN_SECONDS));
        assert_eq!(lookback.seconds(true, at(10)), None);
        assert!(lookback.seconds(true, at(11)).is_some());
        assert_eq!(lookback.seconds(false, at(12)), None);
    }
}
