//! The broker's settings, with one file per section. Each setting is a command-line flag and an environment variable.
//!
//! A flag overrides its variable, and a variable overrides the default. `environment.rs` describes how variables are
//! read. Invalid combinations are rejected here at startup, so the rest of the broker does not validate settings again.

mod argument;
mod authentication;
mod autopilot;
mod environment;
mod fusion;
mod help;
mod http;
mod limits;
mod log;
mod number;
mod pop;
mod postgres;
mod protections;
mod push;
mod report;
mod retention;
mod secret;
mod security;
mod spool;
mod sqs;
mod state;
mod statistics;
mod streams;
#[cfg(test)]
mod tests;
mod tls;
mod traces;
mod transaction;
mod unused;

use std::ffi::OsString;
use std::path::PathBuf;

use clap::error::ErrorKind;
use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Command, CommandFactory, FromArgMatches, Parser};

pub use authentication::{ALGORITHMS, AuthenticationConfig, PayloadReaders};
pub use autopilot::{AutopilotConfig, PopAutopilot};
pub use environment::Environment;
use environment::Origins;
pub use fusion::FusionConfig;
pub use help::serve_command;
pub use http::HttpConfig;
pub use limits::LimitsConfig;
pub use log::LogConfig;
pub use pop::{PopConfig, SubscriptionMode};
pub use postgres::{Database, DatabaseKind, PostgresConfig};
pub use push::PushConfig;
use report::BootReport;
pub use retention::RetentionConfig;
pub use secret::{EncryptionKey, Secret};
pub use security::SecurityConfig;
pub use spool::SpoolConfig;
pub use sqs::SqsConfig;
pub use state::{KeysConfig, QuotasConfig, StateConfig, TimersConfig};
pub use statistics::StatisticsConfig;
pub use streams::StreamsConfig;
pub use tls::TlsConfig;
pub use traces::TracesConfig;
pub use transaction::TransactionConfig;

/// An invalid configuration.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The command line is invalid, or asks for the help or the version. The caller prints the message and exits.
    #[error(transparent)]
    CommandLine(#[from] clap::Error),
    #[error("{name}=\"{value}\" is not a boolean (expected true/false, 1/0, yes/no, on/off)")]
    NotABoolean { name: String, value: String },
    /// Two environment variables give one setting different values. The values are omitted, as they may be secrets.
    #[error("{name} and {other} are the same setting but have different values; remove one of them")]
    Conflict { name: String, other: String },
    /// A value is out of range, or conflicts with another setting.
    #[error("--{flag} ({variable}) is {value}: {why}")]
    Invalid {
        /// The flag's name, without the leading dashes.
        flag: String,
        variable: String,
        /// The rejected value, or `...` if it may contain a secret.
        value: String,
        why: String,
    },
    /// A key for tokens has a name that an application could also use.
    #[error(
        "{0} is set, but REGENT_JWT_ENABLED is not. Set REGENT_JWT_ENABLED=true to require tokens, or \
         REGENT_JWT_ENABLED=false if {0} belongs to another program"
    )]
    AmbiguousKey(String),
    #[error(
        "{0} protects nothing without authentication. Set REGENT_JWT_SECRET, REGENT_JWT_PUBLIC_KEY or \
         REGENT_JWT_JWKS_URL, or set REGENT_JWT_ENABLED=false to serve without tokens"
    )]
    NeedsAuthentication(String),
    #[error(
        "{0} is empty, so the broker would need no token. Give it a value, or set REGENT_JWT_ENABLED=false to serve \
         without tokens"
    )]
    EmptyKey(String),
    #[error("{name} is not a setting, so the protection that it asks for would be missing. {remedy}")]
    UnknownProtection { name: String, remedy: String },
    #[error(
        "{0} is not a setting, so the broker would run an embedded database. Set REGENT_DATABASE_URL, or remove {0}"
    )]
    UnknownDatabase(String),
    /// The encryption key is malformed. The message never contains the key.
    #[error("{0}")]
    EncryptionKey(&'static str),
}

impl ConfigError {
    fn invalid(flag: &str, value: impl ToString, why: impl Into<String>) -> Self {
        let variable = environment::variable_of(flag);
        Self::Invalid { flag: flag.to_owned(), variable, value: value.to_string(), why: why.into() }
    }
}

/// The broker's complete configuration, validated and with defaults filled in.
#[derive(Debug, Clone, Parser)]
#[command(name = "regent", version, about = "Run the broker", max_term_width = 120, args_override_self = true)]
pub struct Config {
    /// Directory for this broker's local files: the embedded PostgreSQL database, generated keys, and pushes that are
    /// saved while the database is unavailable. Give each broker its own directory
    #[arg(long, env = "REGENT_DATA_DIR", value_name = "DIR", default_value = "./data")]
    pub data_dir: PathBuf,

    /// Name that identifies this broker in logs and to other brokers on the same database [default: a random name]
    #[arg(long, env = "QUEEN_SERVER_ID", value_name = "NAME", default_value = "", hide_default_value = true)]
    pub server_id: String,

    #[command(flatten)]
    pub http: HttpConfig,
    #[command(flatten)]
    pub tls: TlsConfig,
    #[command(flatten)]
    pub postgres: PostgresConfig,
    #[command(flatten)]
    pub push: PushConfig,
    #[command(flatten)]
    pub pop: PopConfig,
    #[command(flatten)]
    pub fusion: FusionConfig,
    #[command(flatten)]
    pub transaction: TransactionConfig,

    #[command(flatten)]
    pub streams: StreamsConfig,
    #[command(flatten)]
    pub state: StateConfig,
    #[command(flatten)]
    pub spool: SpoolConfig,
    #[command(flatten)]
    pub retention: RetentionConfig,
    #[command(flatten)]
    pub limits: LimitsConfig,
    #[command(flatten)]
    pub authentication: AuthenticationConfig,
    #[command(flatten)]
    pub security: SecurityConfig,
    #[command(flatten)]
    pub sqs: SqsConfig,
    #[command(flatten)]
    pub statistics: StatisticsConfig,
    #[command(flatten)]
    pub log: LogConfig,
    #[command(flatten)]
    pub traces: TracesConfig,

    /// The settings and warnings to log once logging has been set up.
    #[arg(skip)]
    report: BootReport,
}

impl Config {
    /// Parses and validates the configuration. It reads only `args`, which start with the program name, and `env`.
    pub fn from_parts<A>(args: impl IntoIterator<Item = A>, env: &Environment) -> Result<Self, ConfigError>
    where
        A: Into<OsString>,
    {
        let (mut config, origins) = Self::parse_parts(args, env)?;
        protections::resolve_switch(&mut config.authentication, &origins)?;
        let documented = Self::command();
        protections::refuse_unknown(&documented, env, &origins, &config.authentication)?;
        protections::refuse_empty_key(&documented, env, &config.authentication)?;
        protections::refuse_unknown_database(&config.postgres, env)?;
        config.authentication.validate()?;
        // With JWT on but no tenant claim, metrics need no token. Turn per-queue metrics off by default then, because
        // they would reveal queue and group names.
        let are_metrics_open = config.authentication.jwt_enabled && config.authentication.jwt_tenant_claim.is_none();
        if are_metrics_open && !origins.contains_key("watched-queues-busiest") {
            config.statistics.watched_queues_busiest = 0;
        }
        config.report.warnings.extend(config.authentication.warnings());
        Ok(config)
    }

    /// Like [`Config::from_parts`], but without the rules for authentication, because a migration serves no requests.
    pub fn for_migration(args: impl IntoIterator<Item = OsString>, env: &Environment) -> Result<Self, ConfigError> {
        Ok(Self::parse_parts(args, env)?.0)
    }

    fn parse_parts<A>(args: impl IntoIterator<Item = A>, env: &Environment) -> Result<(Self, Origins), ConfigError>
    where
        A: Into<OsString>,
    {
        let documented = Self::command();
        let mut command = serve_command();
        let args: Vec<OsString> = args.into_iter().map(Into::into).collect();
        // Handle `--help` first, so that an invalid variable does not hide the help that explains it.
        let typed = match command.try_get_matches_from_mut(&args) {
            Err(help) if help.kind() == ErrorKind::DisplayHelp => return Err(help.into()),
            typed => typed.ok(),
        };
        let source = |arg: &Arg| typed.as_ref()?.value_source(arg.get_id().as_str());
        let read = environment::read(&documented, env, &|arg| source(arg) == Some(ValueSource::CommandLine))?;
        let mut args = args.into_iter();
        let program = args.next().unwrap_or_else(|| "regent".into());
        let line = std::iter::once(program).chain(read.arguments).chain(args);
        let matches = command.try_get_matches_from_mut(line)?;
        let mut config = Self::from_arg_matches(&matches).map_err(|error| error.format(&mut command))?;
        refuse_too_small(&documented, &matches)?;
        if matches.value_source("pool_size") == Some(ValueSource::DefaultValue) {
            let workers = [config.push.fusion_shards, config.fusion.ack_fusion_shards, config.transaction.lanes];
            config.postgres.grow_default_pool(workers.into_iter().fold(0, usize::saturating_add));
        }
        if matches.value_source("claim_pool_size") == Some(ValueSource::DefaultValue) {
            config.postgres.grow_default_claim_pool(config.pop.pop_workers);
        }
        if matches.value_source("ack_fusion_shards") == Some(ValueSource::DefaultValue) {
            config.fusion.fit_default_shards(config.postgres.pool_size);
        }
        let postgres = &mut config.postgres;
        // Queen MQ's deployments name their database with `PG_HOST`, and their templates may leave this variable empty.
        if postgres.pg_host.is_some() && read.origins.get("database-url").is_some_and(|name| name == "DATABASE_URL") {
            postgres.database_url.take_if(|url| url.expose().trim().is_empty());
        }
        let has_declined_tls = read.origins.contains_key("pg-use-ssl") && !postgres.pg_use_ssl;
        postgres.is_verification_requested = read.origins.contains_key("pg-ssl-reject-unauthorized")
            && postgres.pg_ssl_reject_unauthorized
            && !has_declined_tls;
        config.traces.is_ratio_given = matches.value_source("traces_ratio") != Some(ValueSource::DefaultValue);
        config.resolve()?;
        config.validate()?;
        let warnings = read.warnings.into_iter().chain(config.fusion.warnings()).collect();
        config.report = BootReport::new(&documented, &matches, warnings);
        Ok((config, read.origins))
    }

    /// The default configuration with the database at `url` and any free loopback port, for tests.
    pub fn with_database(url: &str) -> Result<Self, ConfigError> {
        Self::from_parts(["regent", "--port", "0", "--database-url", url], &Environment::default())
    }

    /// The default configuration with an embedded database under `data_dir` and any free loopback port, for tests.
    pub fn with_data_dir(data_dir: impl Into<PathBuf>) -> Result<Self, ConfigError> {
        let data_dir = data_dir.into().into_os_string();
        let args = ["regent".into(), "--port".into(), "0".into(), "--data-dir".into(), data_dir];
        Self::from_parts::<OsString>(args, &Environment::default())
    }

    /// Points the configuration at the running embedded database. `key` is used unless an encryption key was
    /// configured.
    pub fn use_embedded(&mut self, url: &str, key: EncryptionKey) {
        self.postgres.database_url = Some(Secret::from(url));
        self.postgres.embedded_dir = Some(self.data_dir.join("postgres"));
        // The embedded server is reached over a private Unix socket, which does not use TLS.
        self.postgres.pg_use_ssl = false;
        self.postgres.is_verification_requested = false;
        self.postgres.pg_ssl_root_cert = None;
        self.security.encryption_key.get_or_insert(key);
    }

    pub fn spool_dir(&self) -> PathBuf {
        self.spool.file_buffer_dir.clone().unwrap_or_else(|| self.data_dir.join("spool"))
    }

    /// Logs the settings that differ from their defaults, any warnings about them, and a startup summary.
    pub fn log_boot(&self) {
        self.report.log();
        let database = match self.postgres.database() {
            Database::Embedded => "embedded",
            Database::External(_) => "outside",
        };
        let connections_max = self.postgres.connections_max();
        tracing::info!(
            version = env!("CARGO_PKG_VERSION"),
            server_id = self.server_id,
            database,
            connections_max,
            "boot"
        );
    }

    fn resolve(&mut self) -> Result<(), ConfigError> {
        self.http.resolve();
        self.postgres.resolve();
        self.security.resolve()?;
        self.statistics.resolve();
        if self.server_id.is_empty() {
            self.server_id = format!("regent-{:08x}", rand::random::<u32>());
        }
        Ok(())
    }

    /// Validates each section, and the constraints between sections.
    fn validate(&self) -> Result<(), ConfigError> {
        self.http.validate()?;
        self.tls.validate()?;
        self.postgres.validate()?;
        self.push.validate()?;
        self.pop.autopilot.validate()?;
        self.fusion.validate(self.postgres.pool_size)?;
        self.state.validate()?;
        self.transaction.validate()?;
        self.streams.validate()?;
        self.limits.validate(self.http.body_bytes_max)?;
        self.sqs.validate()?;
        self.limits.validate_tenants(self.authentication.tenancy_header)?;
        self.retention.validate()?;
        self.statistics.validate()?;
        self.traces.validate()?;
        if self.push.fusion_bytes_max > self.limits.request_bytes_max() {
            return Err(ConfigError::invalid(
                "push-fusion-bytes-max",
                self.push.fusion_bytes_max,
                "must not exceed --request-memory-mb",
            ));
        }
        Ok(())
    }
}

/// Reads only the settings for tokens from the environment, and returns them with the warnings about their values.
pub fn token_settings(env: &Environment) -> Result<(AuthenticationConfig, Vec<String>), ConfigError> {
    let is_other = |arg: &Arg| !arg.get_long().is_some_and(|flag| flag.starts_with("jwt-"));
    let mut read = environment::read(&Config::command(), env, &is_other)?;
    let matches = serve_command().try_get_matches_from(std::iter::once("regent".into()).chain(read.arguments))?;
    read.warnings.retain(|warning| warning.contains("JWT_"));
    Ok((AuthenticationConfig::from_arg_matches(&matches)?, read.warnings))
}

/// The default number of parallel database workers: half the CPU cores, at most 8. More workers would only make each
/// batch smaller.
fn per_two_cores() -> usize {
    std::thread::available_parallelism().map_or(1, |cores| cores.get().div_ceil(2).min(8))
}

fn boolean(text: &str) -> Result<bool, String> {
    crate::input::boolean(text).ok_or_else(|| "expected true/false, 1/0, yes/no, on/off".to_owned())
}

/// Rejects a flag whose value is below the setting's minimum. Values from the environment have already been raised to
/// that minimum.
fn refuse_too_small(documented: &Command, matches: &ArgMatches) -> Result<(), ConfigError> {
    for arg in documented.get_arguments().filter(|arg| number::is_integer(arg)) {
        let raw = matches.get_raw(arg.get_id().as_str()).into_iter().flatten().last();
        let Some(number) = raw.and_then(|raw| number::integer(arg, raw.to_str()?).ok()) else { continue };
        let least = number::raised(arg, number);
        if number < least {
            let flag = arg.get_long().unwrap_or_default();
            return Err(ConfigError::invalid(flag, number, format!("must be at least {least}")));
        }
    }
    Ok(())
}
