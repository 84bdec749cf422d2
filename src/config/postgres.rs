//! Settings for the PostgreSQL connection and the connection pools.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

use super::secret::Secret;
use super::{ConfigError, boolean};

/// Which database the broker uses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Database {
    /// An external database, given by its connection URL.
    External(Secret),
    /// A PostgreSQL server that the broker runs itself, under the data directory.
    Embedded,
}

/// The kind of a [`Database`], which a data directory remembers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum, strum::IntoStaticStr)]
#[strum(serialize_all = "lowercase", const_into_str)]
pub enum DatabaseKind {
    Embedded,
    External,
}

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "PostgreSQL")]
pub struct PostgresConfig {
    /// PostgreSQL connection URL, for example postgres://user:password@host:5432/database, or keyword=value settings as
    /// for psql. It overrides --pg-host, --pg-port, --pg-user, --pg-password and --pg-database. If none of these is set,
    /// the broker runs an embedded PostgreSQL server in --data-dir
    #[arg(long, env = "DATABASE_URL", value_name = "URL")]
    pub database_url: Option<Secret>,

    /// Let a data directory change to this kind of database. Without it, the broker refuses to start on another kind than
    /// before. No data is copied
    #[arg(long, env = "REGENT_SWITCH_DATABASE", value_name = "KIND")]
    pub switch_database: Option<DatabaseKind>,

    /// Whether the broker builds the URL itself, for the embedded database or from the settings below.
    #[arg(skip)]
    pub is_url_generated: bool,

    /// The directory of the embedded database, once that is running.
    #[arg(skip)]
    pub embedded_dir: Option<PathBuf>,

    /// Host name, IP address or socket directory of an external PostgreSQL server. Ignored if --database-url is set
    /// [default: localhost]
    #[arg(long, env = "PG_HOST", value_name = "HOST")]
    pub pg_host: Option<String>,

    /// Port of an external PostgreSQL server. Ignored if --database-url is set [default: 5432]
    #[arg(long, env = "PG_PORT", value_name = "PORT")]
    pub pg_port: Option<u16>,

    /// User name for an external PostgreSQL server. Ignored if --database-url is set [default: postgres]
    #[arg(long, env = "PG_USER", value_name = "NAME")]
    pub pg_user: Option<String>,

    /// Password for an external PostgreSQL server. Ignored if --database-url is set [default: postgres]
    #[arg(long, env = "PG_PASSWORD", value_name = "TEXT")]
    pub pg_password: Option<Secret>,

    /// Database name on an external PostgreSQL server. Ignored if --database-url is set [default: postgres]
    #[arg(long, env = "PG_DATABASE", value_name = "NAME")]
    pub pg_database: Option<String>,

    /// Require TLS for connections to PostgreSQL. Otherwise the broker uses TLS if the server offers it. If
    /// --database-url has an sslmode of require or verify-ca, that mode is used instead of verify-full
    #[arg(long, env = "PG_USE_SSL", value_name = "BOOL", default_value = "false",
          num_args = 0..=1, default_missing_value = "true", action = clap::ArgAction::Set, value_parser = boolean)]
    pub pg_use_ssl: bool,

    /// Certificate authority to trust for PostgreSQL connections, in addition to the public ones. Give the PEM text
    /// itself, not a path; "\n" is read as a line break. Setting this also requires TLS
    #[arg(long, env = "PG_SSL_ROOT_CERT", value_name = "PEM")]
    pub pg_ssl_root_cert: Option<String>,

    /// Verify the TLS certificate of the PostgreSQL server. With false, --pg-use-ssl accepts any certificate, so an
    /// attacker could impersonate the server. An explicit true also requires TLS, unless --pg-use-ssl is explicitly false.
    /// Ignored if --pg-ssl-root-cert is set
    #[arg(long, env = "PG_SSL_REJECT_UNAUTHORIZED", value_name = "BOOL", default_value = "true",
          num_args = 0..=1, default_missing_value = "true", action = clap::ArgAction::Set, value_parser = boolean)]
    pub pg_ssl_reject_unauthorized: bool,

    /// Whether the user has set `--pg-ssl-reject-unauthorized` to true, without setting `--pg-use-ssl` to false.
    #[arg(skip)]
    pub is_verification_requested: bool,

    /// Directory with the initdb and postgres programs (version 15 or newer) for the embedded database [default: found
    /// automatically]
    #[arg(long, env = "PG_BIN_DIR", value_name = "DIR")]
    pub pg_bin_dir: Option<PathBuf>,

    /// Apply schema migrations at startup. With false, the broker only checks the schema and refuses to start if it
    /// does not match this version; run regent migrate separately to update it
    #[arg(long, env = "QUEEN_APPLY_SCHEMA", value_name = "BOOL", default_value = "true",
          num_args = 0..=1, default_missing_value = "true", action = clap::ArgAction::Set, value_parser = boolean)]
    pub apply_schema: bool,

    /// Number of connections in the main PostgreSQL pool, which serves pushes, acks, transactions and most other
    /// queries [default: 24 to 26, by the number of workers]
    #[arg(long, env = "DB_POOL_SIZE", value_name = "N", default_value_t = 24, hide_default_value = true)]
    pub pool_size: u32,

    /// Number of PostgreSQL connections that pops use to acquire leases, in addition to the main pool. These
    /// connections use asynchronous commit. A database crash can therefore lose a lease, which only causes its messages
    /// to be delivered again [default: 6 to 18, by --pop-workers]
    #[arg(long, env = "REGENT_CLAIM_POOL_SIZE", value_name = "N", default_value_t = 6, hide_default_value = true)]
    pub claim_pool_size: u32,

    /// How long a request waits for a free PostgreSQL connection, in milliseconds. After this time, most requests fail
    /// with HTTP 503. A push is instead saved on local disk and written to the database later
    #[arg(long, env = "REGENT_POOL_CHECKOUT_TIMEOUT_MS", value_name = "MS", default_value_t = 5_000)]
    pub pool_checkout_timeout_ms: u64,

    /// How long one SQL statement may run before it is cancelled, in milliseconds
    #[arg(long, env = "QUEEN_STMT_TIMEOUT_MS", value_name = "MS", default_value_t = 30_000)]
    pub statement_timeout_ms: u64,
}

/// The largest default sizes of the main pool and the pool for claims. With these, two brokers fit into PostgreSQL's
/// default `max_connections`. More brokers shrink their pools (`store/pool_sizes.rs`).
const DEFAULT_POOLS_MAX: (u32, u32) = (26, 18);

impl PostgresConfig {
    /// Grows the default main pool, so that six connections are left while all workers that commit are busy.
    pub(super) fn grow_default_pool(&mut self, workers: usize) {
        self.pool_size = self.pool_size.max(workers.saturating_add(6).min(DEFAULT_POOLS_MAX.0 as usize) as u32);
    }

    /// Grows the default pool for claims to two connections per pop worker, for claims and lease lists, and two for
    /// background tasks. A small main pool shows that connections are scarce, and limits the growth.
    pub(super) fn grow_default_claim_pool(&mut self, pop_workers: usize) {
        let wanted = pop_workers.saturating_add(1).saturating_mul(2).min(DEFAULT_POOLS_MAX.1 as usize) as u32;
        self.claim_pool_size = self.claim_pool_size.max(wanted.min(self.pool_size.saturating_sub(6)));
    }

    /// The longest time to wait for a pooled connection.
    pub fn checkout_timeout(&self) -> Duration {
        Duration::from_millis(self.pool_checkout_timeout_ms)
    }

    pub fn database(&self) -> Database {
        match &self.database_url {
            Some(url) => Database::External(url.clone()),
            None => Database::Embedded,
        }
    }

    /// The maximum number of PostgreSQL connections per broker: the two pools, plus one connection for LISTEN and one
    /// that polls for messages pushed through SQL functions.
    pub fn connections_max(&self) -> u32 {
        self.pool_size.saturating_add(self.claim_pool_size).saturating_add(2)
    }

    /// The certificate authority as PEM text with real line breaks.
    pub fn root_cert_pem(&self) -> Option<String> {
        self.pg_ssl_root_cert.as_ref().map(|pem| pem.replace("\\n", "\n"))
    }

    /// Builds the database URL from the `--pg-*` settings, if any of them is set and no URL was given.
    pub(super) fn resolve(&mut self) {
        self.is_url_generated = self.database_url.is_none();
        let parts_given = self.pg_host.is_some()
            || self.pg_port.is_some()
            || self.pg_user.is_some()
            || self.pg_password.is_some()
            || self.pg_database.is_some();
        if self.database_url.is_some() || !parts_given {
            return;
        }
        let escape = |text: &str| utf8_percent_encode(text, NON_ALPHANUMERIC).to_string();
        let host = self.pg_host.as_deref().unwrap_or("localhost");
        // In a URL, a socket directory or host list must be percent-encoded, and an IPv6 address needs brackets.
        let host = match host {
            host if host.starts_with(['/', '@']) || host.contains(',') => escape(host),
            host if host.contains(':') && !host.starts_with('[') => format!("[{host}]"),
            host => host.to_owned(),
        };
        self.database_url = Some(Secret::from(format!(
            "postgres://{}:{}@{host}:{}/{}",
            escape(self.pg_user.as_deref().unwrap_or("postgres")),
            escape(self.pg_password.as_ref().map_or("postgres", Secret::expose)),
            self.pg_port.unwrap_or(5432),
            escape(self.pg_database.as_deref().unwrap_or("postgres")),
        )));
    }

    pub(super) fn validate(&self) -> Result<(), ConfigError> {
        if let Some(url) = &self.database_url {
            if url.expose().trim().is_empty() {
                let why = "give the database's URL, or unset both REGENT_DATABASE_URL and DATABASE_URL";
                return Err(ConfigError::invalid("database-url", "empty", why));
            }
            let scheme = url.expose().split_once("://").map(|(scheme, _)| scheme);
            let is_keyword = |text: &str| text.trim().bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_');
            let begins_with_keyword = url.expose().split_once('=').is_some_and(|(first, _)| is_keyword(first));
            if !matches!(scheme, Some("postgres" | "postgresql")) && !begins_with_keyword {
                // The error omits the value, because it may contain a password.
                return Err(ConfigError::invalid(
                    "database-url",
                    "...",
                    "must begin with postgres:// or postgresql://, or consist of keyword=value settings",
                ));
            }
        }
        if let Some(pem) = self.root_cert_pem() {
            check_pem(&pem).map_err(|why| ConfigError::invalid("pg-ssl-root-cert", "...", why))?;
        }
        Ok(())
    }
}

/// Checks that `pem` contains one or more complete certificate blocks. A common mistake is to give a file path instead.
fn check_pem(pem: &str) -> Result<(), &'static str> {
    use base64::Engine;
    const BEGIN: &str = "-----BEGIN CERTIFICATE-----";
    const END: &str = "-----END CERTIFICATE-----";
    let mut blocks = pem.split(BEGIN);
    blocks.next();
    let mut count = 0;
    for block in blocks {
        let Some((body, _)) = block.split_once(END) else {
            return Err("contains a certificate block without its END line");
        };
        let body: String = body.chars().filter(|c| !c.is_ascii_whitespace()).collect();
        match base64::engine::general_purpose::STANDARD.decode(body) {
            Ok(der) if !der.is_empty() => count += 1,
            _ => return Err("contains a certificate block that is not base64"),
        }
    }
    if count == 0 { Err("must be PEM text with a BEGIN CERTIFICATE line, not a path") } else { Ok(()) }
}
