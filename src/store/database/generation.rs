//! Which incarnation of the database the connections lead to. A restart, a crash and a failover may each take back what was
//! read or committed before; a pool that grows takes nothing back.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use sqlx::PgConnection;
use tokio::sync::Notify;

/// Reads an [`Incarnation`].
pub(in crate::store) const INCARNATION: &str =
    "SELECT pg_postmaster_start_time()::text, (SELECT stats_reset::text FROM pg_stat_bgwriter)";

/// Counts the incarnations of the database that this process has met. A cheap clone.
///
/// Whoever remembers what the database said keeps the number beside it. A connection of an earlier incarnation is never handed
/// out by the pools, so two rules are enough. To **keep** something: the number from before the connection was taken. To
/// **believe** something in a transaction: the number once the transaction has its connection is still the one that was kept.
#[derive(Clone, Debug, Default)]
pub struct Generation(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    count: AtomicU64,
    moved: Notify,
    latest: Mutex<Option<Incarnation>>,
    epoch: Instant,
    /// Connections opened before this are not used any more, in microseconds from the epoch.
    met_at: AtomicU64,
}

/// Start of its postmaster, and of its statistics: after a crash of one process the postmaster is the same, and its statistics
/// begin anew.
pub(in crate::store) type Incarnation = (String, Option<String>);

impl Default for Inner {
    fn default() -> Inner {
        Inner {
            count: AtomicU64::new(0),
            moved: Notify::new(),
            latest: Mutex::default(),
            epoch: Instant::now(),
            met_at: AtomicU64::new(0),
        }
    }
}

impl Generation {
    /// The number of the incarnation met last.
    pub fn now(&self) -> u64 {
        self.0.count.load(Ordering::Acquire)
    }

    /// Waits until the number is another than `seen`, and answers it.
    pub async fn after(&self, seen: u64) -> u64 {
        loop {
            let moved = self.0.moved.notified();
            let now = self.now();
            if now != seen {
                return now;
            }
            moved.await;
        }
    }

    /// A connection was opened: before anybody uses it, everybody knows whether it leads to another incarnation.
    pub async fn opened(&self, connection: &mut PgConnection) -> Result<(), sqlx::Error> {
        let started = sqlx::query_as(INCARNATION).fetch_one(connection).await?;
        self.met(started);
        Ok(())
    }

    /// Whether a connection that was opened so long ago leads to the incarnation met last.
    pub fn is_current(&self, age: Duration) -> bool {
        let met_at = Duration::from_micros(self.0.met_at.load(Ordering::Acquire));
        self.0.epoch.elapsed().saturating_sub(age) >= met_at
    }

    /// A connection that was opened so long ago gives no answer, or broke: none that is as old counts as current any more. Whether the
    /// database is another one shows when the next is opened.
    pub fn distrust(&self, age: Duration) {
        if self.is_current(age) {
            self.0.met_at.store(self.0.epoch.elapsed().as_micros() as u64, Ordering::Release);
        }
    }

    fn met(&self, incarnation: Incarnation) {
        let mut latest = self.0.latest.lock();
        if latest.as_ref() != Some(&incarnation) {
            *latest = Some(incarnation);
            self.0.met_at.store(self.0.epoch.elapsed().as_micros() as u64, Ordering::Release);
            self.advance();
        }
    }

    /// The database is another one from now on.
    pub(crate) fn advance(&self) {
        self.0.count.fetch_add(1, Ordering::AcqRel);
        self.0.moved.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn started(postmaster: &str, statistics: &str) -> (String, Option<String>) {
        (postmaster.to_owned(), Some(statistics.to_owned()))
    }

    #[test]
    fn only_another_incarnation_moves_it() {
        let generation = Generation::default();
        generation.met(started("monday", "monday"));
        generation.met(started("monday", "monday"));
        assert_eq!(generation.now(), 1, "a pool that grows");
        generation.met(started("monday", "tuesday"));
        assert_eq!(generation.now(), 2, "a crash of one process");
        generation.met(started("friday", "tuesday"));
        assert_eq!(generation.now(), 3, "another server");
    }

    #[test]
    fn connections_from_before_another_incarnation_are_not_current() {
        let generation = Generation::default();
        std::thread::sleep(Duration::from_millis(20));
        assert!(generation.is_current(Duration::from_millis(10)));
        generation.met(started("monday", "monday"));
        assert!(generation.is_current(Duration::ZERO));
        assert!(!generation.is_current(Duration::from_millis(10)));
    }

    #[test]
    fn one_connection_that_falls_silent_makes_those_of_its_age_suspect_once() {
        let generation = Generation::default();
        std::thread::sleep(Duration::from_millis(20));
        generation.distrust(Duration::from_millis(10));
        assert!(!generation.is_current(Duration::from_millis(5)) && generation.is_current(Duration::ZERO));
        std::thread::sleep(Duration::from_millis(20));
        generation.distrust(Duration::from_millis(30));
        assert!(generation.is_current(Duration::from_millis(10)), "those opened since are not suspect for an old one");
        assert_eq!(generation.now(), 0, "nothing says that the database is another");
    }

    #[tokio::test]
    async fn a_move_is_waited_for_and_never_missed() {
        let generation = Generation::default();
        generation.advance();
        assert_eq!(generation.after(0).await, 1);
        let waiting = tokio::spawn({
            let generation = generation.clone();
            async move { generation.after(1).await }
        });
        tokio::task::yield_now().await;
        generation.advance();
        assert_eq!(waiting.await.ok(), Some(2));
    }
}
