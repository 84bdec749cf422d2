//! Applies the embedded, forward-only migrations at boot, and then the functions. An advisory lock of `sqlx` serialises
//! brokers that boot concurrently, and `sqlx` refuses a schema that is newer than this binary.

mod functions;
mod lock_attempts;
mod older_brokers;
mod requirements;

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::pin::pin;
use std::time::{Duration, Instant};

use sqlx::migrate::{Migrate, MigrateError, Migration, Migrator};
use sqlx::{AssertSqlSafe, Executor, PgConnection, PgExecutor, SqlSafeStr};
use thiserror::Error;
use tokio::time::timeout;

use crate::store::Store;
use crate::store::check::DatabaseCheck;
use crate::store::database::connector::{Connector, reason};
use crate::store::database::pool::Pool;
use crate::store::error::{StoreResult, Timed, has_code};
use functions::FunctionsError;
use lock_attempts::{LockAttempts, lock_holders};

// The embedded migrations. The usual name `sqlx::migrate!` needs a Cargo feature that slows down the build.
static MIGRATIONS: Migrator = sqlx::sqlx_macros::migrate!("./migrations");

/// This statement is removed from the first migration before it runs, because it needs the `CREATE` privilege on the
/// database even if the schema already exists.
const CREATE_SCHEMA: &str = "CREATE SCHEMA IF NOT EXISTS queen;";

/// Moves the migration history to `queen.migrations`. Broker versions with 20 or fewer migrations kept it in sqlx's
/// default table.
const MOVE_HISTORY: &str = "DO $$ BEGIN \
    PERFORM pg_advisory_xact_lock(hashtext('queen.migrations')); \
    IF NOT EXISTS (SELECT FROM pg_tables WHERE schemaname = 'queen' AND tablename = 'migrations') THEN \
      ALTER TABLE public._sqlx_migrations SET SCHEMA queen; \
      ALTER TABLE queen._sqlx_migrations RENAME TO migrations; \
    END IF; END $$";
/// The first migration that was added after the migration history moved to `queen.migrations`. If a database still has
/// its history in sqlx's default table, `verify` reports this migration as missing.
const FIRST_AFTER_HISTORY_MOVE: i64 = 22;

/// Where a database keeps the history of Regent's migrations.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum History {
    Missing,
    InSqlxTable,
    InQueenSchema,
}

/// Timeouts for the connection that runs migrations. This `lock_timeout` limits the wait for another broker that is
/// migrating. Each migration sets a shorter `lock_timeout` (`lock_attempts.rs`), and has no statement timeout.
const SESSION: &str = "SET lock_timeout = '3s'; SET idle_in_transaction_session_timeout = '60s'";
/// How long the broker retries a migration that keeps timing out on a lock.
const LOCKED_MAX: Duration = Duration::from_secs(60);
/// How often the broker checks that the server is still working on a migration.
const WATCH_EVERY: Duration = Duration::from_secs(10);

const LOCK_NOT_AVAILABLE: &str = "55P03";
const INSUFFICIENT_PRIVILEGE: &str = "42501";

const RUN_MIGRATE: &str = "run `regent migrate` of this version with the role that owns the schema";

#[derive(Debug, Error)]
pub enum SchemaError {
    /// Another broker is migrating the database, or a session holds a lock that a migration needs.
    #[error("the schema is locked by another migration or session: {0}")]
    Locked(#[source] sqlx::Error),
    /// Holds the names and versions of the brokers. Nothing was changed, and the broker keeps retrying.
    #[error(
        "this version cannot run beside brokers older than 0.8.0; stop {}, or upgrade to 0.8.0 first. \
         A broker that was killed counts as running for ten more seconds",
        .0.join(", ")
    )]
    OlderBrokers(Vec<String>),
    /// The database does not accept writes. The broker keeps retrying until it does.
    #[error("the database is read-only: {0}")]
    ReadOnly(&'static str),
    #[error("the server runs PostgreSQL {0}, and Regent needs version 15 or newer")]
    TooOld(i32),
    #[error(
        "the database has the encoding {0}, and Regent needs UTF8; create a database with \
         CREATE DATABASE name TEMPLATE template0 ENCODING 'UTF8'"
    )]
    Encoding(String),
    #[error(
        "the role {role} may not create the schema queen; have the database's owner run \
         GRANT CREATE ON DATABASE {database} TO {role}"
    )]
    NoSchema { role: String, database: String },
    #[error(
        "session_replication_role is replica, which disables Regent's triggers; have a superuser run \
         ALTER ROLE name SET session_replication_role = origin for the broker's role"
    )]
    TriggersDisabled,
    /// A transient failure. The broker keeps retrying.
    #[error("the database is unavailable: {0}")]
    Unavailable(#[source] sqlx::Error),
    /// A permanent failure to connect, such as a missing database, wrong credentials or an invalid server certificate.
    #[error("cannot connect to the database: {}", reason(.0))]
    Refused(sqlx::Error),
    #[error("the database holds a schema \"queen\" that this broker did not create; give it a database of its own")]
    Foreign,
    /// The schema is newer than this binary, an applied migration was modified, or a migration failed.
    #[error("schema apply failed: {0}")]
    Apply(#[source] MigrateError),
    #[error("schema apply failed: {0}")]
    Functions(#[source] FunctionsError),
    /// The schema is out of date, and the broker's role lacks a privilege to change it.
    #[error("this role may not update the schema ({0}): {RUN_MIGRATE}")]
    Restricted(#[source] sqlx::Error),
    /// Automatic migration is off, and the migration with this version has not been applied.
    #[error("the schema lacks migration {0} of this version, and REGENT_APPLY_SCHEMA is off: {RUN_MIGRATE}")]
    Behind(i64),
    #[error("the database's functions are not those of this version, and REGENT_APPLY_SCHEMA is off: {RUN_MIGRATE}")]
    OtherFunctions,
    /// Automatic migration is off, and the database has an unknown, modified or failed migration.
    #[error("the schema is not the one of this version, and REGENT_APPLY_SCHEMA is off: {0}")]
    Differs(#[source] MigrateError),
}

/// Migrates the database to this binary's schema. If several brokers boot concurrently, one migrates and the others
/// wait. Returns [`SchemaError::Locked`] if a lock stays unavailable for a minute.
pub async fn apply(pool: &Pool) -> Result<(), SchemaError> {
    let (began, mut attempts) = (Instant::now(), LockAttempts::new());
    loop {
        match attempt(pool, attempts.lock_timeout).await {
            Err(SchemaError::Locked(error)) if began.elapsed() < LOCKED_MAX => {
                tracing::info!(%error, "the schema migration could not take a lock, and will try again");
            }
            done => return done,
        }
        let lasting = attempts.failed(lock_holders(pool).await.map_err(classify_error)?);
        if !lasting.is_empty() {
            let held_by = lasting.join(", ");
            tracing::warn!(held_by, "the schema migration is waiting for a table lock, and will try again");
        }
        tokio::time::sleep(attempts.backoff).await;
    }
}

impl Store {
    /// The tables whose unique indexes migration 156 has kept, because an object of the user depends on them.
    pub async fn tables_with_old_keys(&self) -> StoreResult<Vec<String>> {
        sqlx::query_scalar(
            "SELECT 'queen.' || relname FROM pg_class c \
             WHERE relnamespace = 'queen'::regnamespace AND relname IN ('log_partitions', 'log_consumers', 'kv', 'timers') \
               AND NOT EXISTS (SELECT FROM pg_trigger WHERE tgrelid = c.oid AND tgname = 'reject_duplicate_keys') ORDER BY 1",
        )
        .fetch_all(&self.pool)
        .timed("database report")
        .await
    }
}

/// Opens a connection for migrating, and fails if the database is read-only. Returns the connection, its backend's
/// process id, the database's properties, and where its migration history is stored.
async fn inspect(pool: &Pool) -> Result<(PgConnection, i32, DatabaseCheck, History), SchemaError> {
    // Bypass the pool: a session that starts out read-only stays read-only, and the pool would reuse it.
    let (mut connection, process) = timeout(pool.limits().checkout, connect(pool.connector()))
        .await
        .unwrap_or(Err(sqlx::Error::PoolTimedOut))
        .map_err(classify_error)?;
    let inspected = async {
        let check = match DatabaseCheck::read(&mut connection).await.map_err(classify_error)? {
            Some(check) => check,
            None => DatabaseCheck::read_without_catalogs(&mut connection).await.map_err(classify_error)?,
        };
        Ok((check, find_history(&mut connection).await?))
    };
    let (database, history) = timeout(pool.limits().checkout, inspected)
        .await
        .unwrap_or_else(|_| Err(SchemaError::Unavailable(sqlx::Error::Io(ErrorKind::TimedOut.into()))))?;
    if let Some(reason) = database.read_only_reason() {
        return Err(SchemaError::ReadOnly(reason));
    }
    Ok((connection, process, database, history))
}

async fn attempt(pool: &Pool, lock_timeout: Duration) -> Result<(), SchemaError> {
    let (mut connection, process, database, history) = inspect(pool).await?;
    if history == History::Missing {
        database.check_new_installation()?;
    }
    let migrated = async {
        // Take sqlx's migration lock early, so that an older broker cannot start between the check and the migrations.
        // Afterwards it refuses the newer schema. Closing the connection releases the lock.
        connection.lock().await.map_err(classify_migration_error)?;
        refuse_older_brokers(&mut connection).await?;
        let is_migrated = history == History::InQueenSchema
            && compare(&applied(&mut connection).await.map_err(classify_execution_error)?, embedded()).is_ok();
        let limit = AssertSqlSafe(format!("SET lock_timeout = {}", lock_timeout.as_millis()));
        connection.execute(limit).await.map_err(classify_execution_error)?;
        if !is_migrated {
            migrate(&mut connection, &database, history).await.map_err(classify_migration_error)?;
        }
        if !functions::are_current(&mut connection, schema_version()).await.map_err(classify_execution_error)? {
            functions::apply(&mut connection, &database, schema_version()).await.map_err(classify_functions_error)?;
        }
        Ok(())
    };
    while_backend_is_active(pool, process, migrated).await??;
    database.warn();
    Ok(())
}

async fn refuse_older_brokers(connection: &mut PgConnection) -> Result<(), SchemaError> {
    let running = older_brokers::running(connection).await.map_err(classify_execution_error)?;
    if running.is_empty() { Ok(()) } else { Err(SchemaError::OlderBrokers(running)) }
}

/// Waits for `work` without a time limit, as long as the backend with the id `process` is still active.
async fn while_backend_is_active<T>(
    pool: &Pool,
    process: i32,
    work: impl Future<Output = T>,
) -> Result<T, SchemaError> {
    let mut work = pin!(work);
    loop {
        match timeout(WATCH_EVERY, &mut work).await {
            Ok(done) => return Ok(done),
            Err(_) if is_backend_active(pool, process).await.map_err(classify_error)? => {}
            Err(_) => return Err(SchemaError::Unavailable(sqlx::Error::Io(ErrorKind::TimedOut.into()))),
        }
    }
}

fn classify_migration_error(error: MigrateError) -> SchemaError {
    match error {
        MigrateError::Execute(error) | MigrateError::ExecuteMigration(error, _) if has_known_cause(&error) => {
            classify_execution_error(error)
        }
        other => SchemaError::Apply(other),
    }
}

fn classify_functions_error(error: FunctionsError) -> SchemaError {
    if has_known_cause(&error.source) { classify_execution_error(error.source) } else { SchemaError::Functions(error) }
}

/// Whether the cause lies with the server or the role, so that it does not matter which statement failed.
fn has_known_cause(error: &sqlx::Error) -> bool {
    is_transient(error) || has_code(error, INSUFFICIENT_PRIVILEGE)
}

fn classify_execution_error(error: sqlx::Error) -> SchemaError {
    match error {
        _ if has_code(&error, LOCK_NOT_AVAILABLE) => SchemaError::Locked(error),
        _ if has_code(&error, INSUFFICIENT_PRIVILEGE) => SchemaError::Restricted(error),
        _ if is_transient(&error) => SchemaError::Unavailable(error),
        _ => SchemaError::Apply(MigrateError::Execute(error)),
    }
}

/// Applies the missing migrations. The caller holds the migration lock.
async fn migrate(
    connection: &mut PgConnection,
    database: &DatabaseCheck,
    history: History,
) -> Result<(), MigrateError> {
    if history == History::InSqlxTable {
        sqlx::query(MOVE_HISTORY).execute(&mut *connection).await?;
    }
    let mut migrator = Migrator::with_migrations(MIGRATIONS.iter().map(|one| adapted(one, database)).collect());
    if !database.has_schema {
        migrator.create_schema("queen");
    }
    // Use a separate history table, because an application that shares the database may migrate with `sqlx` too.
    migrator.dangerous_set_table_name("queen.migrations");
    // rustc cannot prove that the future of `Migrator::run` is `Send`, so call `run_direct`.
    migrator.run_direct(None, connection, false).await
}

/// Adapts a migration to this database's privileges and encoding. The result keeps the checksum of the original file,
/// which other versions of the broker compare.
fn adapted(migration: &Migration, database: &DatabaseCheck) -> Migration {
    let sql = database.encodable(migration.sql.as_str()).replace(CREATE_SCHEMA, "");
    Migration { sql: AssertSqlSafe(sql).into_sql_str(), ..migration.clone() }
}

async fn connect(options: &Connector) -> Result<(PgConnection, i32), sqlx::Error> {
    let mut connection = options.open(Duration::ZERO).await?;
    connection.execute(SESSION).await?;
    let process = sqlx::query_scalar("SELECT pg_backend_pid()").fetch_one(&mut connection).await?;
    Ok((connection, process))
}

/// Whether the PostgreSQL backend is running a statement, or finished one in the last five seconds. A caller that is
/// still waiting for an inactive backend can conclude that the response was lost.
async fn is_backend_active(pool: &Pool, process: i32) -> Result<bool, sqlx::Error> {
    sqlx::query_scalar(
        "SELECT EXISTS (SELECT 1 FROM pg_stat_activity WHERE pid = $1 \
           AND (state IN ('active', 'disabled') OR state_change > clock_timestamp() - interval '5 seconds'))",
    )
    .bind(process)
    .fetch_one(pool)
    .await
}

/// Checks that the database has this binary's schema, without changing it. The role only needs to read
/// `queen.migrations` and `queen.brokers`.
pub async fn verify(pool: &Pool) -> Result<(), SchemaError> {
    let (mut connection, process, database, history) = inspect(pool).await?;
    let applied = match history {
        History::Missing => Vec::new(),
        History::InSqlxTable => return Err(SchemaError::Behind(FIRST_AFTER_HISTORY_MOVE)),
        History::InQueenSchema => applied(pool).await.map_err(classify_error)?,
    };
    compare(&applied, embedded())?;
    let checked = async {
        if !functions::are_current(&mut connection, schema_version()).await.map_err(classify_execution_error)? {
            return Err(SchemaError::OtherFunctions);
        }
        refuse_older_brokers(&mut connection).await
    };
    while_backend_is_active(pool, process, checked).await??;
    database.warn();
    Ok(())
}

/// The version, checksum and success of each migration that the database has recorded.
async fn applied(executor: impl PgExecutor<'_>) -> Result<Vec<(i64, Vec<u8>, bool)>, sqlx::Error> {
    sqlx::query_as("SELECT version, checksum, success FROM queen.migrations ORDER BY version").fetch_all(executor).await
}

/// The number of this binary's last migration.
pub(in crate::store) fn schema_version() -> i64 {
    MIGRATIONS.iter().map(|migration| migration.version).max().unwrap_or_default()
}

/// The checksums of this binary's migrations, by version.
fn embedded() -> BTreeMap<i64, &'static [u8]> {
    MIGRATIONS.iter().map(|migration| (migration.version, migration.checksum.as_ref())).collect()
}

/// Finds the migration history. Fails if the schema `queen` has tables that Regent did not create.
async fn find_history(executor: impl PgExecutor<'_>) -> Result<History, SchemaError> {
    let tables: Vec<String> = sqlx::query_scalar(
        "SELECT schemaname || '.' || tablename FROM pg_tables WHERE schemaname = 'queen' OR tablename = '_sqlx_migrations'",
    )
    .fetch_all(executor)
    .await
    .map_err(classify_error)?;
    let has = |name: &str| tables.iter().any(|table| table == name);
    if has("queen.migrations") {
        Ok(History::InQueenSchema)
    } else if has("queen.meta") && has("queen.log_txns") && has("public._sqlx_migrations") {
        Ok(History::InSqlxTable)
    } else if tables.iter().any(|table| table.starts_with("queen.")) {
        Err(SchemaError::Foreign)
    } else {
        Ok(History::Missing)
    }
}

/// Compares the applied migrations (version, checksum, success) with those embedded in this binary.
fn compare(applied: &[(i64, Vec<u8>, bool)], mut embedded: BTreeMap<i64, &[u8]>) -> Result<(), SchemaError> {
    for (version, checksum, success) in applied {
        let differs = match embedded.remove(version) {
            _ if !success => MigrateError::Dirty(*version),
            None => MigrateError::VersionMissing(*version),
            Some(ours) if ours != checksum => MigrateError::VersionMismatch(*version),
            Some(_) => continue,
        };
        return Err(SchemaError::Differs(differs));
    }
    embedded.keys().next().map_or(Ok(()), |version| Err(SchemaError::Behind(*version)))
}

fn classify_error(error: sqlx::Error) -> SchemaError {
    match &error {
        sqlx::Error::Database(db) if db.message().contains("session_replication_role") => SchemaError::TriggersDisabled,
        _ if is_transient(&error) => SchemaError::Unavailable(error),
        _ => SchemaError::Refused(error),
    }
}

/// Whether a retry may succeed: the server is unreachable, starting, stopping, out of resources or read-only, or
/// another session holds a lock. TLS and configuration errors are permanent.
fn is_transient(error: &sqlx::Error) -> bool {
    match error {
        sqlx::Error::Database(db) => db.code().is_some_and(|code| {
            ["08", "40", "53", "55", "57"].iter().any(|class| code.starts_with(class))
                || code == "25006"
                || code == "25P03"
        }),
        sqlx::Error::Tls(_) | sqlx::Error::Configuration(_) => false,
        _ => true,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn verdict(applied: &[(i64, &[u8], bool)]) -> String {
        let applied: Vec<_> = applied.iter().map(|(version, sum, ok)| (*version, sum.to_vec(), *ok)).collect();
        let embedded = BTreeMap::from([(1, &b"one"[..]), (2, &b"two"[..])]);
        compare(&applied, embedded).map_or_else(|error| error.to_string(), |()| "same".to_owned())
    }

    #[test]
    fn a_schema_of_another_version_is_detected() {
        assert_eq!(verdict(&[(1, b"one", true), (2, b"two", true)]), "same");
        assert!(verdict(&[]).contains("lacks migration 1"));
        assert!(verdict(&[(1, b"one", true)]).contains("lacks migration 2"));
        assert!(verdict(&[(1, b"uno", true)]).contains("migration 1 was previously applied but has been modified"));
        let newer = verdict(&[(1, b"one", true), (2, b"two", true), (3, b"three", true)]);
        assert!(newer.contains("migration 3 was previously applied but is missing"), "{newer}");
        assert!(verdict(&[(1, b"one", true), (2, b"two", false)]).contains("partially applied"));
    }
}
