//! The one check of the database. Boot, `/health`, `regent doctor` and the sizing of the pools all read the same facts,
//! so they cannot disagree. The check needs no table of Regent.

use sqlx::{AssertSqlSafe, PgExecutor};

const CHECK: &str = include_str!("check.sql");
/// Common table expressions that take the place of three catalogs, which a hardened server hides from ordinary roles.
const CATALOG_STAND_INS: &str = "WITH own AS (SELECT * FROM pg_stat_get_activity(pg_backend_pid())), \
    pg_roles AS (SELECT usesysid AS oid, session_user AS rolname, false AS rolsuper, -1 AS rolconnlimit FROM own), \
    pg_database AS (SELECT datid AS oid, current_database() AS datname, -1 AS datconnlimit FROM own), \
    pg_db_role_setting AS (SELECT 0::oid AS setrole, 0::oid AS setdatabase, \
      ARRAY['default_transaction_read_only=' || current_setting('default_transaction_read_only')] AS setconfig),";
const INSUFFICIENT_PRIVILEGE: &str = "42501";

/// The oldest supported version of PostgreSQL, as in `server_version_num`.
pub const VERSION_MIN: i32 = 150_000;

/// Connections of a broker outside its pools: one listens for notifications, and one polls for staged messages.
pub const UNPOOLED_CONNECTIONS: u32 = 2;
/// Connections that the brokers leave free for an export, an operator, or another broker that boots.
const SPARE_CONNECTIONS: i64 = 2;
/// A broker never reduces its pools below these sizes: that of the main pool, and that of the pool for claims.
pub const POOL_SIZES_MIN: (u32, u32) = (2, 1);

#[derive(Clone, Debug, Default, sqlx::FromRow)]
pub struct DatabaseCheck {
    pub version: i32,
    pub encoding: String,
    pub is_standby: bool,
    /// The value of `default_transaction_read_only` in this session, and in one that would be opened now. A change
    /// with `ALTER ROLE` or `ALTER DATABASE` does not reach open sessions.
    pub is_session_read_only: bool,
    pub is_new_session_read_only: bool,
    pub has_schema: bool,
    pub may_create_schema: bool,
    pub role: String,
    /// The database's name, quoted for SQL.
    pub database: String,
    /// The server settings that should be on, but are off.
    pub disabled_settings: Vec<String>,
    /// The lowest of the connection limits of the server, the database and the role.
    pub connection_limit: i64,
    /// Names that limit, for messages.
    pub connection_limit_name: String,
    /// How many more connections the role can open before it reaches any of the limits. Negative if a limit was lowered.
    pub free_connections: i64,
}

impl DatabaseCheck {
    /// Returns `None` if the role may not read the catalogs of roles and databases.
    pub(in crate::store) async fn read(executor: impl PgExecutor<'_>) -> Result<Option<DatabaseCheck>, sqlx::Error> {
        match sqlx::query_as(CHECK).fetch_one(executor).await {
            Err(sqlx::Error::Database(error)) if error.code().as_deref() == Some(INSUFFICIENT_PRIVILEGE) => Ok(None),
            result => result.map(Some),
        }
    }

    /// Like [`DatabaseCheck::read`], but assumes that the role and the database have no connection limit.
    pub(in crate::store) async fn read_without_catalogs(
        executor: impl PgExecutor<'_>,
    ) -> Result<DatabaseCheck, sqlx::Error> {
        sqlx::query_as(AssertSqlSafe(CHECK.replacen("WITH", CATALOG_STAND_INS, 1))).fetch_one(executor).await
    }

    /// Why the database accepts no writes, or `None` if it does.
    pub fn read_only_reason(&self) -> Option<&'static str> {
        if self.is_standby {
            Some("the server is a standby")
        } else if self.is_session_read_only || self.is_new_session_read_only {
            Some("default_transaction_read_only is on")
        } else {
            None
        }
    }

    pub fn is_utf8(&self) -> bool {
        self.encoding == "UTF8"
    }

    pub fn is_on(&self, setting: &str) -> bool {
        !self.disabled_settings.iter().any(|name| name == setting)
    }

    /// How many pooled connections each broker may have, if `brokers` share the connection limit equally.
    pub fn pooled_share(&self, brokers: i64) -> i64 {
        (self.connection_limit - SPARE_CONNECTIONS) / brokers.max(1) - i64::from(UNPOOLED_CONNECTIONS)
    }

    /// How many pooled connections a broker that has `open` of them can have beside those of all other clients.
    /// Those clients can stop the pools from growing, but never shrink them: they would take each freed connection.
    pub fn pooled_available(&self, open: u32) -> i64 {
        i64::from(open) + (self.free_connections - SPARE_CONNECTIONS).max(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_clients_limit_the_growth_of_the_pools_but_take_no_open_connection() {
        let available = |free_connections| DatabaseCheck { free_connections, ..Default::default() }.pooled_available(8);
        assert_eq!([-3, 0, 2, 5].map(available), [8, 8, 8, 11]);
    }
}
