//! Detects restarts, crashes, failovers and restores of PostgreSQL.
//!
//! Each of these events can undo commits that the broker has already seen, which makes its caches wrong. The broker
//! therefore counts them in a [`Generation`]. Each increment makes it discard its cached metadata, messages and
//! deduplication data, and its list of partitions with unread messages. Work in progress is stopped by `pinning.rs`.

use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use sqlx::{PgConnection, PgExecutor};
use tokio::sync::Notify;

use crate::pinning;
use crate::store::database::lost_commits::LostCommits;
use crate::store::database::silence::Silence;
use crate::store::sequences::Sequences;

/// Returns the server's start time and its statistics reset time. A change in either reveals a restart or failover.
pub(in crate::store) const INCARNATION: &str =
    "SELECT pg_postmaster_start_time()::text, (SELECT stats_reset::text FROM pg_stat_bgwriter)";

/// Identifies this copy of the schema, and says whether the server has a synchronous standby.
///
/// A restore gives `queen.meta` a new file. It creates triggers after all data and indexes, and until then there is no
/// row. If it runs in one transaction, this statement waits for it, and so reports it immediately.
macro_rules! read_schema {
    () => {
        "SELECT concat(pg_relation_filepath(m.tableoid), pg_is_in_recovery()) AS schema, \
           current_setting('synchronous_standby_names') <> '' AS has_standby \
         FROM queen.meta m WHERE m.one AND (SELECT relhastriggers FROM pg_class WHERE oid = 'queen.queues'::regclass)"
    };
}
pub(in crate::store) use read_schema;

/// A counter that increases whenever this process detects a restart, crash, failover or restore. Clones share it.
///
/// Such an event can undo commits, so a cache stores the counter with each value. Connections from before the event are
/// never reused. A cache is therefore safe if it follows two rules:
///
/// - To cache a value, read the counter before checking out the connection, and store it with the value.
/// - To use a cached value in a transaction, read the counter after the checkout. It must equal the stored counter.
#[derive(Clone, Debug, Default)]
pub struct Generation(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    count: AtomicU64,
    changed: Notify,
    /// The server, and the result of `read_schema!` once the store is open.
    latest: Mutex<Option<(Incarnation, Option<String>)>>,
    has_synchronous_standby: AtomicBool,
    lost_commits: LostCommits,
    silence: Silence,
    epoch: Instant,
    /// Connections that were opened before this time are not reused. In microseconds since `epoch`.
    reusable_since: AtomicU64,
    sequences: Sequences,
}

/// The postmaster's start time and the time when the statistics were last reset. A change in either reveals a restart.
/// After a backend crash, the postmaster keeps running and only the statistics are reset.
pub(in crate::store) type Incarnation = (String, Option<String>);

impl Default for Inner {
    fn default() -> Inner {
        Inner {
            count: AtomicU64::new(0),
            changed: Notify::new(),
            latest: Mutex::default(),
            has_synchronous_standby: AtomicBool::new(false),
            lost_commits: LostCommits::default(),
            silence: Silence::default(),
            epoch: Instant::now(),
            reusable_since: AtomicU64::new(0),
            sequences: Sequences::default(),
        }
    }
}

impl Generation {
    pub fn current(&self) -> u64 {
        self.0.count.load(Ordering::Acquire)
    }

    /// The generation whose ids the running job holds. The first call pins the job to the current one.
    pub fn of_job(&self) -> u64 {
        pinning::pin(self.current())
    }

    /// Whether the running job holds ids of an earlier generation.
    pub fn is_job_outdated(&self) -> bool {
        pinning::pinned().is_some_and(|pinned| pinned != self.current())
    }

    pub fn lost_commits(&self) -> &LostCommits {
        &self.0.lost_commits
    }

    pub(crate) fn silence(&self) -> &Silence {
        &self.0.silence
    }

    pub(crate) fn has_synchronous_standby(&self) -> bool {
        self.0.has_synchronous_standby.load(Ordering::Relaxed)
    }

    /// Waits until a database restart or failover has moved the counter away from `seen`, and returns its new value.
    pub async fn changed_from(&self, seen: u64) -> u64 {
        loop {
            let changed = self.0.changed.notified();
            let now = self.current();
            if now != seen {
                return now;
            }
            changed.await;
        }
    }

    /// Checks whether the server has restarted or failed over since the last check, and increments the counter if so.
    /// Call this on every new connection before any other use. Returns the connection's generation.
    pub async fn observe_connection(&self, connection: &mut PgConnection) -> Result<u64, sqlx::Error> {
        let started = sqlx::query_as(INCARNATION).fetch_one(&mut *connection).await?;
        if !self.0.sequences.is_enabled() {
            return Ok(self.observe((started, None)));
        }
        // Writing to a partly restored database would collide with the rows that are still to come.
        let schema = self.note_standby(query_schema(connection).await?).ok_or_else(|| {
            io::Error::new(ErrorKind::ConnectionRefused, "the schema queen is missing or is being restored")
        })?;
        Ok(self.observe((started, Some(schema))))
    }

    pub(in crate::store) async fn check_schema(&self, connection: impl PgExecutor<'_>) -> Result<(), sqlx::Error> {
        self.compare_schema(query_schema(connection).await?);
        Ok(())
    }

    /// Takes a result of `read_schema!`, and retires all connections if the schema was dropped or replaced. The next one
    /// starts a new generation.
    pub(in crate::store) fn compare_schema(&self, row: Option<(String, bool)>) {
        let schema = self.note_standby(row);
        if self.0.latest.lock().as_ref().is_some_and(|(_, known)| *known != schema) {
            self.retire_connections(Duration::ZERO);
        }
    }

    /// Returns the rest of the row, which identifies the schema.
    fn note_standby(&self, row: Option<(String, bool)>) -> Option<String> {
        let (schema, has_standby) = row?;
        self.0.has_synchronous_standby.store(has_standby, Ordering::Relaxed);
        Some(schema)
    }

    /// Enables [`Sequences::check`], and retires the connections that have not passed it.
    pub(in crate::store) fn require_checked_sequences(&self) {
        self.0.sequences.enable();
        self.retire_connections(Duration::ZERO);
    }

    pub(in crate::store) fn sequences(&self) -> &Sequences {
        &self.0.sequences
    }

    /// Fails if a connection outside the pools is from an earlier generation. The former primary may keep running
    /// read-only, and a connection that only reads would get no error there, and never see new data.
    pub(in crate::store) fn check(&self, opened_in: u64) -> Result<(), sqlx::Error> {
        if self.current() == opened_in { Ok(()) } else { Err(sqlx::Error::Io(ErrorKind::NotConnected.into())) }
    }

    /// Whether a connection of this age was opened after the last restart, failover or connection failure.
    pub fn is_current(&self, age: Duration) -> bool {
        let reusable_since = Duration::from_micros(self.0.reusable_since.load(Ordering::Acquire));
        self.0.epoch.elapsed().saturating_sub(age) >= reusable_since
    }

    /// Stops the reuse of all existing connections, because one of them timed out or broke. `age` is the age of the
    /// failed connection. Does nothing if an earlier failure has already retired that connection.
    pub fn retire_connections(&self, age: Duration) {
        if self.is_current(age) {
            self.0.reusable_since.store(self.0.epoch.elapsed().as_micros() as u64, Ordering::Release);
        }
    }

    fn observe(&self, incarnation: (Incarnation, Option<String>)) -> u64 {
        let mut latest = self.0.latest.lock();
        if latest.as_ref() != Some(&incarnation) {
            *latest = Some(incarnation);
            self.0.reusable_since.store(self.0.epoch.elapsed().as_micros() as u64, Ordering::Release);
            self.advance();
        }
        self.current()
    }

    /// Increments the counter of database restarts, which invalidates the broker's caches.
    pub(crate) fn advance(&self) {
        self.0.count.fetch_add(1, Ordering::AcqRel);
        self.0.changed.notify_waiters();
    }
}

async fn query_schema(connection: impl PgExecutor<'_>) -> Result<Option<(String, bool)>, sqlx::Error> {
    match sqlx::query_as(read_schema!()).fetch_optional(connection).await {
        // The table or its schema does not exist.
        Err(sqlx::Error::Database(error)) if matches!(error.code().as_deref(), Some("42P01" | "3F000")) => Ok(None),
        row => row,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn started(postmaster: &str, statistics: &str) -> (Incarnation, Option<String>) {
        ((postmaster.to_owned(), Some(statistics.to_owned())), None)
    }

    #[test]
    fn only_a_new_incarnation_increments_the_generation() {
        let generation = Generation::default();
        generation.observe(started("monday", "monday"));
        generation.observe(started("monday", "monday"));
        assert_eq!(generation.current(), 1, "a pool that grows");
        generation.observe(started("monday", "tuesday"));
        assert_eq!(generation.current(), 2, "a crash of one process");
        generation.observe(started("friday", "tuesday"));
        assert_eq!(generation.current(), 3, "another server");
    }

    #[test]
    fn connections_from_before_another_incarnation_are_not_current() {
        let generation = Generation::default();
        std::thread::sleep(Duration::from_millis(20));
        assert!(generation.is_current(Duration::from_millis(10)));
        generation.observe(started("monday", "monday"));
        assert!(generation.is_current(Duration::ZERO));
        assert!(!generation.is_current(Duration::from_millis(10)));
    }

    #[test]
    fn a_failed_connection_outdates_existing_connections_once() {
        let minute = Duration::from_secs(60);
        let generation = Generation(Arc::new(Inner { epoch: Instant::now() - 10 * minute, ..Inner::default() }));
        generation.retire_connections(2 * minute);
        assert!(!generation.is_current(minute) && generation.is_current(Duration::ZERO));
        generation.0.reusable_since.store((5 * minute).as_micros() as u64, Ordering::Release);
        generation.retire_connections(6 * minute);
        assert!(generation.is_current(2 * minute), "the failure of an old connection does not retire newer ones");
        assert_eq!(generation.current(), 0, "nothing says that the database is another");
    }

    #[tokio::test]
    async fn a_waiter_never_misses_an_increment() {
        let generation = Generation::default();
        generation.advance();
        assert_eq!(generation.changed_from(0).await, 1);
        let waiting = tokio::spawn({
            let generation = generation.clone();
            async move { generation.changed_from(1).await }
        });
        tokio::task::yield_now().await;
        generation.advance();
        assert_eq!(waiting.await.ok(), Some(2));
    }
}
