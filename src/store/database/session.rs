//! The session settings that the broker's SQL depends on. The server, the database and the role may each have other defaults.
//!
//! They are applied with `SET` on every new connection. Startup parameters would not do: PgBouncer discards them, and one that
//! an older server does not know makes the connection fail.
//!
//! `default_transaction_read_only` is left alone on purpose. Operators and providers use it to stop writes, for example on a full
//! disk. `store/check.rs` reads it, together with the settings that a session cannot change.

use std::time::Duration;

use sqlx::{AssertSqlSafe, Executor, PgConnection, Row};

/// The name of each setting, and its value in SQL syntax.
const SETTINGS: &[(&str, &str)] = &[
    // After a transaction takes a lock, its next statement must see everything that was committed until then.
    ("default_transaction_isolation", "'read committed'"),
    ("default_transaction_deferrable", "off"),
    // These settings affect how statements are parsed and names are resolved.
    ("search_path", "pg_catalog, pg_temp"),
    ("standard_conforming_strings", "on"),
    ("backslash_quote", "safe_encoding"),
    ("array_nulls", "on"),
    ("transform_null_equals", "off"),
    ("row_security", "on"),
    ("check_function_bodies", "on"),
    ("plpgsql.extra_errors", "'none'"),
    // The broker's SQL finds rows by `ctid` and relies on HOT updates, so its tables must use heap storage.
    ("default_table_access_method", "heap"),
    // These settings affect how values are converted to and from text.
    ("client_encoding", "'UTF8'"),
    ("DateStyle", "'ISO, MDY'"),
    ("IntervalStyle", "postgres"),
    ("TimeZone", "'UTC'"),
    ("bytea_output", "hex"),
    ("extra_float_digits", "2"),
    ("quote_all_identifiers", "off"),
    ("client_min_messages", "notice"),
    // Some errors, such as a lock timeout inside a savepoint, are expected and handled on the same connection.
    ("exit_on_error", "off"),
    // Statements that must not wait for a lock set their own limit.
    ("lock_timeout", "0"),
    // A broker that hangs inside a transaction must not keep its locks, because other brokers would wait for them.
    ("idle_in_transaction_session_timeout", "'2s'"),
    // TCP keepalives let the server close the sessions of a broker whose host is down.
    ("tcp_keepalives_idle", "10"),
    ("tcp_keepalives_interval", "5"),
    ("tcp_keepalives_count", "4"),
    ("tcp_user_timeout", "30000"),
    // Force index lookups with nested loops. Plans are cached, so a sequential scan that was chosen for a small table
    // would still be used after the table has grown.
    ("jit", "off"),
    ("plan_cache_mode", "force_generic_plan"),
    ("enable_seqscan", "off"),
    ("enable_hashjoin", "off"),
    ("enable_mergejoin", "off"),
    ("enable_bitmapscan", "off"),
    ("enable_indexscan", "on"),
    ("enable_indexonlyscan", "on"),
    ("enable_tidscan", "on"),
    ("enable_nestloop", "on"),
    ("enable_sort", "on"),
    ("enable_hashagg", "on"),
    ("enable_material", "on"),
    ("from_collapse_limit", "8"),
    ("join_collapse_limit", "8"),
];

/// Settings that older PostgreSQL versions lack, as (first version, name, value). They are skipped on older servers, so
/// that startup reports the unsupported version instead of an unknown setting.
const NEWER_SETTINGS: &[(u32, &str, &str)] = &[
    (130_000, "enable_incremental_sort", "on"),
    (140_000, "enable_memoize", "on"),
    // The connection that listens for notifications is idle for as long as no other broker sends one.
    (140_000, "idle_session_timeout", "0"),
    (170_000, "transaction_timeout", "0"),
];

/// A statement that corrects two session settings if they are wrong.
///
/// - `synchronous_commit` is set to `on` if a pooler has dropped that startup parameter. It is never set to `off`,
///   because the pooler's next client could inherit that.
/// - `session_replication_role` is reset if it is `replica`, which disables triggers. If the database role may not
///   reset it, the connection fails with an error that names the setting.
const CONDITIONAL: &str = "SELECT set_config(name, CASE name WHEN 'synchronous_commit' THEN 'on' ELSE 'origin' END, false) \
     FROM pg_settings WHERE (name = 'synchronous_commit' AND source <> 'client') \
       OR (name = 'session_replication_role' AND setting = 'replica')";

/// Applies the settings in one round trip. Call it before the first use of a new connection.
pub async fn configure(connection: &mut PgConnection, statement_timeout: Duration) -> Result<(), sqlx::Error> {
    // These statements run in one implicit transaction. Set its isolation level too, because a standby may not support
    // the configured default.
    let mut sql = format!(
        "SET statement_timeout = {}; SET transaction_isolation = 'read committed';",
        statement_timeout.as_millis()
    );
    let version = connection.server_version_num().unwrap_or_default();
    let known = NEWER_SETTINGS.iter().filter(|(since, ..)| version >= *since).map(|(_, name, value)| (*name, *value));
    sql.extend(known.chain(SETTINGS.iter().copied()).flat_map(|(name, value)| ["SET ", name, " = ", value, ";"]));
    sql.push_str(CONDITIONAL);
    connection.execute(AssertSqlSafe(sql)).await.map(drop)
}

/// Whether a pooler in transaction or statement mode lies between these two connections and the server. It changes no
/// setting and prepares no statement, because both would stay on server connections that other clients use.
///
/// Otherwise each connection has its own backend, and keeps it. A pooler that reuses its most recently released backend
/// gives both the same one, and a pooler that rotates its backends gives one of them different ones.
pub(super) async fn shares_backends(first: &mut PgConnection, second: &mut PgConnection) -> Result<bool, sqlx::Error> {
    let (of_first, of_second) = (backend(first).await?, backend(second).await?);
    let mut is_shared = of_first == of_second;
    for _ in 0..3 {
        is_shared = is_shared || backend(second).await? != of_second || backend(first).await? != of_first;
    }
    Ok(is_shared)
}

/// Whether a pooler in any mode has opened the connection's backend. The backend has then not received the broker's startup
/// parameters. Like [`shares_backends`], this leaves nothing behind.
pub(super) async fn is_pooled(connection: &mut PgConnection) -> Result<bool, sqlx::Error> {
    let sql = "SET transaction_isolation = 'read committed'; \
               SELECT FROM pg_catalog.pg_settings WHERE name = 'application_name' AND setting = 'regent' AND source = 'client'";
    Ok(connection.fetch_all(sql).await?.is_empty())
}

/// Whether two of the connections get the same backend. This finds several poolers in transaction mode behind one address,
/// if there are more connections than poolers.
pub(super) async fn any_share_a_backend(connections: Vec<&mut PgConnection>) -> Result<bool, sqlx::Error> {
    let mut backends = Vec::new();
    for connection in connections {
        let found = backend(connection).await?;
        if backends.contains(&found) {
            return Ok(true);
        }
        backends.push(found);
    }
    Ok(false)
}

async fn backend(connection: &mut PgConnection) -> Result<String, sqlx::Error> {
    // The isolation level ends with the transaction. A standby may not support the default one.
    let sql = "SET transaction_isolation = 'read committed'; \
               SELECT pg_catalog.concat(pg_catalog.pg_backend_pid(), ' ', pg_catalog.pg_postmaster_start_time())";
    connection.fetch_all(sql).await?.first().ok_or(sqlx::Error::RowNotFound)?.try_get(0)
}
