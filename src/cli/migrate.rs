//! `regent migrate`: updates the database schema without starting a broker.

use std::ffi::OsString;
use std::time::{Duration, Instant};

use clap::Args;

use super::output::{CliResult, Failure, Out, note};
use crate::app::{StartError, open_store};
use crate::config::{Config, ConfigError, Database, Environment};
use crate::store::Store;
use crate::store::database::migrate::SchemaError;

/// How long the command waits for older brokers to stop.
const OLDER_BROKERS_MAX: Duration = Duration::from_secs(60);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, Args)]
pub(super) struct Migrate {
    /// Database settings, such as --database-url. The flags and variables are the same as for regent serve
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "SETTINGS")]
    settings: Vec<OsString>,
}

impl Migrate {
    pub(super) async fn run(self, out: &mut Out) -> CliResult {
        // clap puts every argument after the first setting into `settings`, including the global `--json`.
        let (json, settings): (Vec<_>, Vec<_>) = self.settings.into_iter().partition(|arg| arg == "--json");
        out.is_json |= !json.is_empty();
        let line = std::iter::once(OsString::from("regent")).chain(settings);
        let config = Config::for_migration(line, &Environment::of_process()).map_err(|error| match error {
            ConfigError::CommandLine(usage) => Failure::Usage(usage.to_string()),
            error => Failure::Usage(error.to_string()),
        })?;
        if config.postgres.database() == Database::Embedded {
            let why = "Specify the database with --database-url or REGENT_DATABASE_URL. An embedded database is migrated when its broker starts.";
            return Err(Failure::Usage(why.to_owned()));
        }
        // Print logged warnings to standard error, such as which database session is blocking the migration.
        let warnings = tracing_subscriber::fmt().with_env_filter("regent=warn").with_writer(std::io::stderr);
        warnings.with_ansi(false).try_init().map_err(|error| Failure::Failed(error.to_string()))?;
        let store = migrate(&config).await.map_err(|error| Failure::Failed(error.to_string()))?;
        let kept = store.tables_with_old_keys().await;
        store.close().await;
        let kept = kept.map_err(|error| Failure::Failed(error.to_string()))?;
        let done = serde_json::json!({"migrated": true, "indexesReplaced": kept.is_empty(), "version": env!("CARGO_PKG_VERSION")});
        out.print_result(&done, |out| {
            out.line("The schema is up to date.")?;
            if kept.is_empty() {
                return Ok(());
            }
            out.line(format!(
                "The old unique indexes of {} remain, because a view, foreign key or publication column list depended on them. This is \
                 safe, but slows down writes during long transactions. To replace them, drop that object, run \
                 DELETE FROM queen.migrations WHERE version = 156, and run this command again. That blocks each of these tables \
                 while its indexes are built.",
                kept.join(", ")
            ))
        })
    }
}

async fn migrate(config: &Config) -> Result<Store, StartError> {
    let (began, mut is_announced) = (Instant::now(), false);
    loop {
        match open_store(config).await {
            Err(StartError::Schema(error @ SchemaError::OlderBrokers(_))) if began.elapsed() < OLDER_BROKERS_MAX => {
                if !std::mem::replace(&mut is_announced, true) {
                    note(&format!("Waiting up to {} s, because {error}.", OLDER_BROKERS_MAX.as_secs()));
                }
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
            done => return done,
        }
    }
}
