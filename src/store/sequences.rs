//! Moves sequences past the values that are already stored.
//!
//! Logical replication copies rows but not sequences, so after a move to another server the sequences start again. New
//! rows would then get ids that are in use, and fencing tokens would fall. The pools run [`advance`] on each new run of
//! the server, before they hand out a connection to it.

use std::io::ErrorKind;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use sqlx::{AssertSqlSafe, Connection, Error, Executor, PgConnection, PgExecutor};
use tokio::time::timeout;

/// The sequence of key versions, which are also the fencing tokens of locks.
const VERSIONS: &str = "queen.kv_versions";
/// A released lock leaves no row, so the highest version is not stored anywhere. The clock bounds it instead, provided
/// that fewer than 100,000 versions per second were drawn on average. The result stays far below 2^53.
const VERSIONS_BOUND: &str = "SELECT (extract(epoch FROM clock_timestamp() - '2020-01-01Z') * 100000)::bigint";
/// Whether the rows were copied from another database. The first migration creates the table and its row in one
/// transaction.
const IS_COPY: &str =
    "SELECT EXISTS (SELECT FROM queen.meta m, pg_type t WHERE t.oid = 'queen.meta'::regtype AND NOT m.xmin = t.xmin)";
/// How far beyond the stored values a sequence continues, so that `setval` never undoes a concurrent `nextval`.
const GAP: i64 = 1_000;

const DETECTION_TIMEOUT: Duration = Duration::from_secs(30);
/// The repair reads whole tables.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(1_800);

/// A bound on the partition ids or key versions that lost commits have used.
const LOST_MAX: u128 = 100_000_000;
/// The smallest jump of the key versions.
const UNSEEN_MIN: u128 = 1_000_000;
/// The rate that [`VERSIONS_BOUND`] assumes too.
const VERSIONS_PER_MS_MAX: u128 = 100;
/// How long a new connection waits for another one to skip the lost values. That one's server may be dead.
const SKIP_WAIT_MAX: Duration = Duration::from_secs(2);

/// Selects the latest value of [`VERSIONS`], or no row if it cannot be read.
macro_rules! latest_version {
    () => {
        "SELECT coalesce(pg_sequence_last_value(s), 0) FROM to_regclass('queen.kv_versions') s \
         WHERE has_sequence_privilege(s, 'SELECT, USAGE') AND NOT pg_is_in_recovery()"
    };
}
pub(in crate::store) use latest_version;

/// What one broker knows about the sequences.
#[derive(Debug, Default)]
pub(in crate::store) struct Sequences {
    /// False while the schema may be missing or being migrated.
    is_enabled: AtomicBool,
    /// The latest generation that was checked.
    checked: AtomicU64,
    /// The highest key version that was seen on any primary, and the time of the last reading.
    seen: Mutex<Option<(i64, Instant)>>,
    /// Many connections open together after a restart, and only the first needs to skip the lost values.
    skipping: tokio::sync::Mutex<()>,
}

impl Sequences {
    pub(in crate::store) fn enable(&self) {
        self.checked.store(0, Ordering::Release);
        self.is_enabled.store(true, Ordering::Release);
    }

    pub(in crate::store) fn is_enabled(&self) -> bool {
        self.is_enabled.load(Ordering::Acquire)
    }

    /// Repairs the sequences once per generation, because the server may lack values that the previous one issued.
    pub(in crate::store) async fn check(&self, connection: &mut PgConnection, generation: u64) -> Result<(), Error> {
        let checked = self.checked.load(Ordering::Acquire);
        if self.is_enabled() && checked < generation {
            advance(connection).await?;
            let _lock = timeout(SKIP_WAIT_MAX, self.skipping.lock()).await;
            if checked > 0 && self.checked.load(Ordering::Acquire) < generation {
                let skip = timeout(DETECTION_TIMEOUT, self.skip_lost_values(connection));
                skip.await.map_err(|_| Error::Io(ErrorKind::TimedOut.into()))??;
            }
            self.checked.fetch_max(generation, Ordering::AcqRel);
        }
        Ok(())
    }

    pub(in crate::store) async fn read_version(&self, executor: impl PgExecutor<'_>) -> Result<(), Error> {
        let read_at = Instant::now();
        self.note_version(sqlx::query_scalar(latest_version!()).fetch_optional(executor).await?, read_at);
        Ok(())
    }

    /// Remembers a result of `latest_version!`, in case a failover or restore sets the sequence back.
    pub(in crate::store) fn note_version(&self, version: Option<i64>, read_at: Instant) {
        if let Some(version) = version {
            let mut seen = self.seen.lock();
            *seen = Some((seen.map_or(version, |(highest, _)| highest.max(version)), read_at));
        }
    }

    /// The time since a version was last read.
    pub(in crate::store) fn version_age(&self) -> Duration {
        self.seen.lock().map_or(Duration::MAX, |(_, read_at)| read_at.elapsed())
    }

    /// Skips the partition ids and key versions that lost commits may have used. Clients still hold them, in messages to
    /// acknowledge and as fencing tokens. The distance is random, because a second failover can lose this step too.
    ///
    /// The commit need not wait for a standby, because any commit that uses a new value comes later in the log.
    async fn skip_lost_values(&self, connection: &mut PgConnection) -> Result<(), Error> {
        let (seen, unseen) = self.seen.lock().map_or((0, LOST_MAX), |(seen, at)| (seen, unseen_versions(at.elapsed())));
        let sql = format!(
            "SELECT set_config('synchronous_commit', 'off', true), pg_advisory_xact_lock(hashtext('queen.sequences')); \
             SELECT setval(s, greatest(nextval(s), seen) + (unseen * (1 + random()))::bigint) \
             FROM (VALUES ('queen.log_partitions_id_seq'::regclass, 0, {LOST_MAX}), ('{VERSIONS}', {seen}, {unseen})) \
               AS u (s, seen, unseen) \
             WHERE has_sequence_privilege(s, 'UPDATE') AND NOT current_setting('transaction_read_only')::boolean"
        );
        connection.execute(AssertSqlSafe(sql)).await?;
        self.read_version(connection).await
    }
}

/// Bounds the versions that were drawn since a broker's last reading. Other brokers may have kept working while it was cut
/// off. The bound is not always [`LOST_MAX`], because some clients keep versions in 32 bits.
fn unseen_versions(since_reading: Duration) -> u128 {
    (since_reading.as_millis() * VERSIONS_PER_MS_MAX).clamp(UNSEEN_MIN, LOST_MAX)
}

#[derive(Debug, sqlx::FromRow)]
pub(in crate::store) struct Position {
    pub(in crate::store) name: String,
    /// The highest value that was found in a table, or 0.
    stored: i64,
    /// The last value that the sequence has returned, or 0.
    drawn: i64,
    may_advance: bool,
}

impl Position {
    pub(in crate::store) fn is_behind(&self) -> bool {
        self.drawn < self.stored
    }
}

/// Builds the query for [`positions`]. Unless it `is_complete`, its cost does not grow with the tables.
pub(in crate::store) async fn query(executor: impl PgExecutor<'_>, is_complete: bool) -> Result<String, Error> {
    let query = sqlx::query_scalar::<_, Option<String>>(include_str!("sequences.sql")).bind(is_complete);
    Ok(query.fetch_one(executor).await?.unwrap_or_else(|| "SELECT WHERE false".to_owned()))
}

pub(in crate::store) async fn positions(executor: impl PgExecutor<'_>, query: String) -> Result<Vec<Position>, Error> {
    sqlx::query_as(AssertSqlSafe(query)).persistent(false).fetch_all(executor).await
}

/// Repairs the sequences if they have been reset. A sequence never moves backwards.
async fn advance(connection: &mut PgConnection) -> Result<(), Error> {
    let timed_out = |_| Error::Io(ErrorKind::TimedOut.into());
    if timeout(DETECTION_TIMEOUT, were_reset(connection)).await.map_err(timed_out)?? {
        timeout(REPAIR_TIMEOUT, repair(connection)).await.map_err(timed_out)??;
    }
    Ok(())
}

async fn were_reset(connection: &mut PgConnection) -> Result<bool, Error> {
    let query = query(&mut *connection, false).await?;
    let positions = positions(&mut *connection, query).await?;
    if positions.iter().any(Position::is_behind) {
        return Ok(true);
    }
    // A database that is used only for locks may have no row that shows the reset.
    let is_unused = positions.iter().any(|one| one.name == VERSIONS && one.drawn == 0 && one.may_advance);
    Ok(is_unused && sqlx::query_scalar::<_, bool>(IS_COPY).fetch_one(connection).await?)
}

async fn repair(connection: &mut PgConnection) -> Result<(), Error> {
    let mut tx = connection.begin().await?;
    tx.execute("SET LOCAL statement_timeout = 0").await?;
    tx.execute("SELECT pg_advisory_xact_lock(hashtext('queen.sequences'))").await?;
    // Another connection may have repaired them while this one waited for the lock.
    if were_reset(&mut tx).await? {
        let versions_bound: i64 = sqlx::query_scalar(VERSIONS_BOUND).fetch_one(&mut *tx).await?;
        let query = query(&mut *tx, true).await?;
        let mut positions = positions(&mut *tx, query).await?;
        // `setval` survives a rollback. The versions go first, because the others may be the only sign of the reset.
        positions.sort_by_key(|one| one.name != VERSIONS);
        for Position { name, stored, drawn, may_advance } in positions {
            let used = if name == VERSIONS { stored.max(versions_bound) } else { stored };
            if drawn < used && may_advance {
                // Other sessions may have drawn values while the tables were read.
                let advance =
                    sqlx::query_scalar("SELECT setval($1::regclass, greatest($2, nextval($1::regclass)) + $3)");
                let to: i64 = advance.bind(&name).bind(used).bind(GAP).fetch_one(&mut *tx).await?;
                tracing::info!(sequence = name, from = drawn, to, "advanced a sequence past the values in use");
            } else if drawn < used {
                tracing::error!(
                    sequence = name,
                    "a sequence is behind the values in use; grant the broker's role UPDATE on it"
                );
            }
        }
    }
    tx.commit().await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_jump_grows_with_the_time_that_a_broker_was_cut_off() {
        let jumps = [1, 60, 86_400].map(|seconds| unseen_versions(Duration::from_secs(seconds)));
        assert_eq!(jumps, [1_000_000, 6_000_000, 100_000_000]);
    }
}
