//! The help of `regent serve`: `--help` shows the common settings, and `--help-all` shows every setting.

use clap::{Arg, ArgAction, Command, CommandFactory};

use super::{Config, environment};

/// The flags that `--help` shows.
pub(super) const COMMON: [&str; 20] = [
    "data-dir",
    "host",
    "port",
    "body-bytes-max",
    "allowed-hosts",
    "tls-cert",
    "tls-key",
    "database-url",
    "pool-size",
    "dedup-cache-mb",
    "default-subscription-mode",
    "file-buffer-dir",
    "request-memory-mb",
    "jwt-enabled",
    "jwt-algorithm",
    "jwt-secret",
    "jwt-jwks-url",
    "encryption-key",
    "log-level",
    "log-json",
];

const NOTES: &str = "\
Each setting is also an environment variable, shown in brackets. A flag overrides its variable,
and an empty variable counts as unset, but an empty database URL or token key is an error.
Booleans are true/false, 1/0, yes/no or on/off.
Durations and sizes take a unit, such as 30s or 64MB.

Without --database-url, the broker starts and stops its own PostgreSQL server in --data-dir.
This requires PostgreSQL 15 or newer to be installed (on Debian: apt-get install postgresql).

Examples:
  # Run with an embedded database in ./data, listening on http://127.0.0.1:6632
  regent serve
  # Use an external database
  regent serve --database-url postgres://regent:secret@db:5432/regent
  # Accept connections from other machines, and require a token
  REGENT_JWT_SECRET=... regent serve --host 0.0.0.0";

/// The parser and help of `regent serve`.
pub fn serve_command() -> Command {
    let help = |name: &'static str, action| Arg::new(name).long(name).action(action).help_heading(None::<&str>);
    environment::command(&Config::command())
        .mut_args(|arg| {
            let is_common = arg.get_long().is_some_and(|flag| COMMON.contains(&flag));
            arg.hide_short_help(!is_common)
        })
        .override_usage("regent serve [OPTIONS]")
        .disable_help_flag(true)
        .arg(help("help", ArgAction::HelpShort).short('h').help("Show the most common settings"))
        .arg(help("help-all", ArgAction::HelpLong).help("Show all settings"))
        .after_help(format!(
            "{NOTES}\n\nThese are the most common settings. To see all of them, run: regent serve --help-all"
        ))
        .after_long_help(NOTES)
}
