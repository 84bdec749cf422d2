//! Commits that are not final: those in progress, those that no standby has yet, and those that a restore has undone.

use std::time::Duration;

use sqlx::Executor;

use crate::store::Store;
use crate::store::database::connection::await_standby;
use crate::store::error::{StoreResult, Timed};

/// A little more than the interval at which a broker reads its switches.
const READING_AGE_MAX: Duration = Duration::from_millis(700);

impl Store {
    /// Identifies the transactions of all brokers that have been running for `age`. If `track_activities` is off,
    /// their age is unknown, and all that have written are returned.
    pub async fn transactions_older_than(&self, age: Duration) -> StoreResult<Vec<String>> {
        sqlx::query_scalar(
            "SELECT concat(a.pid, ' ', coalesce(a.xact_start::text, a.backend_xid::text)) FROM pg_stat_get_activity(NULL) a \
             WHERE a.application_name = current_setting('application_name') AND a.pid <> pg_backend_pid() \
               AND a.datid = (SELECT datid FROM pg_stat_get_activity(pg_backend_pid())) \
               AND coalesce(a.xact_start NOT BETWEEN statement_timestamp() - make_interval(secs => $1) AND clock_timestamp(), \
                 a.backend_xid IS NOT NULL)",
        )
        .bind(age.as_secs_f64())
        .fetch_all(&self.claims)
        .timed("looking up a commit")
        .await
    }

    /// Waits until the synchronous standby, if there is one, has everything that the caller has read. Call this before
    /// reporting success for a write that was found instead of committed.
    pub async fn await_standby(&self) -> StoreResult<()> {
        if self.generation.has_synchronous_standby() {
            self.pool.execute(await_standby!()).timed("looking up a commit").await?;
        }
        Ok(())
    }

    /// Notices a restore that left the broker's connections open, and notes the key versions that one would lose.
    ///
    /// Reading the switches does both as well, twice a second. This takes over when that fails, as it does during a restore.
    pub async fn check_for_restore(&self) {
        if self.generation.sequences().version_age() < READING_AGE_MAX {
            return;
        }
        let check = async {
            let mut connection = self.claims.checkout().await?;
            self.generation.check_schema(&mut connection).await?;
            self.generation.sequences().read_version(&mut connection).await
        };
        if let Err(error) = check.await {
            tracing::debug!(%error, "could not check whether the database was restored; will retry");
        }
    }
}
