//! Converts environment variables into command-line flags.
//!
//! Each variable that is set is inserted before the user's own arguments, so that one parser handles both and a flag
//! overrides its variable. These rules apply first:
//!
//! - An empty variable counts as unset, except for the flags in [`EMPTY_KEPT`].
//! - An invalid boolean is a fatal error.
//! - An invalid number is fatal for a [`CRITICAL`] setting. For other settings, it is ignored with a warning.
//! - A number below the setting's minimum is raised to that minimum.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

use clap::{Arg, Command, CommandFactory};

use super::argument::{is_a, variable};
use super::secret::Secret;
use super::{Config, ConfigError, number, unused};
use crate::input::{self, unquoted};

/// A snapshot of environment variables, which tests can construct without changing the process's environment.
#[derive(Debug, Clone, Default)]
pub struct Environment(BTreeMap<String, String>);

impl Environment {
    /// Reads the environment of this process. Invalid Unicode is converted to replacement characters.
    pub fn of_process() -> Self {
        let text = |text: OsString| text.to_string_lossy().into_owned();
        Self::new(std::env::vars_os().map(|(name, value)| (text(name), text(value))).collect())
    }

    fn new(pairs: Vec<(String, String)>) -> Self {
        let mut variables = BTreeMap::new();
        for (given, value) in pairs.into_iter().filter(|(name, value)| !is_service_link(name, value)) {
            // Clean the variable's name: `docker run --env-file` can leave a byte order mark, `export` or spaces in it.
            let name = unquoted(&given).trim_start_matches("export ").trim_start();
            if name == given || !variables.contains_key(name) {
                variables.insert(name.to_owned(), value);
            }
        }
        Self(variables)
    }

    /// Whether the variable is set, even to nothing.
    pub(super) fn has(&self, name: &str) -> bool {
        self.0.contains_key(name)
    }

    /// The names of the variables that are not empty.
    pub(super) fn names(&self) -> impl Iterator<Item = &str> {
        self.0.iter().filter(|(_, value)| !value.trim().is_empty()).map(|(name, _)| name.as_str())
    }
}

impl<const N: usize> From<[(&str, &str); N]> for Environment {
    fn from(pairs: [(&str, &str); N]) -> Self {
        Self::new(pairs.into_iter().map(|(name, value)| (name.to_owned(), value.to_owned())).collect())
    }
}

/// Whether Kubernetes injected this variable for a service, such as `REGENT_PORT=tcp://10.0.0.1:6632`. It is not a
/// setting.
fn is_service_link(name: &str, value: &str) -> bool {
    let is_address = name.ends_with("_PORT") && value.starts_with("tcp://");
    is_address || name.ends_with("_SERVICE_HOST") || name.contains("_SERVICE_PORT") || name.contains("_TCP")
}

/// Maps an environment variable to its alternative names. If several of them are set, the earliest one listed wins.
const ALIASES: &[(&str, &[&str])] = &[
    ("QUEEN_BIND_ADDR", &["HOST"]),
    ("QUEEN_SERVER_ID", &["HOSTNAME"]),
    ("PG_DATABASE", &["PG_DB"]),
    ("DEFAULT_TIMEOUT", &["POP_DEFAULT_TIMEOUT_MS"]),
    ("QUEEN_ACK_FUSION_SHARDS", &["QUEEN_V2_FUSION_SHARDS"]),
    ("RUST_LOG", &["LOG_LEVEL"]),
];

/// Flags for which an empty variable is a real value, instead of meaning unset. An empty URL is then refused.
const EMPTY_KEPT: &[&str] = &["jwt-skip-paths", "database-url"];

/// Flags whose environment variable is used verbatim, including any quotes. These values are shared with other
/// programs, which may read the same env file without stripping quotes.
const VERBATIM: &[&str] = &["jwt-secret", "jwt-issuer", "jwt-audience", "pg-password"];

/// Prefixes of the flags that control access, resource limits, where data is stored and when it is deleted. An invalid
/// or conflicting value for one of these stops the broker from starting.
pub(super) const CRITICAL: &[&str] = &[
    "jwt-",
    "tls-",
    "tenancy-header",
    "tenant-",
    "trusted-proxy",
    "audit-entries-max",
    "encryption-key",
    "body-bytes-max",
    "connections-max",
    "bad-requests-max",
    "request-memory-mb",
    "kv-require-grant",
    "kv-read-",
    "kv-write-",
    "kv-cell-rate",
    "database-url",
    "pg-",
    "file-buffer-",
    "partition-cleanup",
    "partition-cleanup-days",
    "metrics-retention-days",
    "timers-attempts-max",
];

/// For each setting that the user has given, by the name of its flag: the variable or flag that supplied the value.
pub(super) type Origins = BTreeMap<String, String>;

/// The command-line arguments derived from the environment, and the warnings about it.
#[derive(Default)]
pub(super) struct EnvironmentArguments {
    pub(super) arguments: Vec<OsString>,
    pub(super) warnings: Vec<String>,
    pub(super) origins: Origins,
}

/// Returns a copy of the clap command that ignores environment variables, but still names them in its help. [`read`]
/// handles the variables instead, because it has its own rules and lets tests supply an environment.
pub(super) fn command(documented: &Command) -> Command {
    documented.clone().mut_args(|arg| {
        if variable(&arg).is_none() {
            return arg;
        }
        let shown = names(&arg).join(", ");
        let help = arg.get_help().map(ToString::to_string).unwrap_or_default();
        number::with_units(arg).env(None::<&str>).help(format!("{help} [env: {shown}]"))
    })
}

/// Converts environment variables into command-line flags. A setting is skipped if `is_typed` says that the user passed
/// its flag.
pub(super) fn read(
    documented: &Command,
    env: &Environment,
    is_typed: &dyn Fn(&Arg) -> bool,
) -> Result<EnvironmentArguments, ConfigError> {
    let mut read = EnvironmentArguments::default();
    for arg in documented.get_arguments() {
        if is_typed(arg) {
            read.origins.extend(arg.get_long().map(|flag| (flag.to_owned(), format!("--{flag}"))));
        } else {
            read.setting(arg, env)?;
        }
    }
    let known: Vec<String> = documented.get_arguments().flat_map(names).collect();
    read.warnings.extend(unused::warnings(&known, env.names()));
    Ok(read)
}

impl EnvironmentArguments {
    fn setting(&mut self, arg: &Arg, env: &Environment) -> Result<(), ConfigError> {
        let (names, flag) = (names(arg), arg.get_long().unwrap_or_default());
        let is_critical = CRITICAL.iter().any(|prefix| flag.starts_with(prefix));
        let set = names.iter().filter_map(|name| Some((name.as_str(), cleaned(arg, env.0.get(name)?))));
        let mut set = set.filter(|(_, value)| !value.trim().is_empty() || EMPTY_KEPT.contains(&flag));
        let Some((mut name, mut value)) = set.next() else { return Ok(()) };
        let is_number = number::is_integer(arg) || is_a::<f64>(arg);
        let is_skipped = is_number && !is_critical && name.starts_with("REGENT_");
        if let Some(why) = parsed(arg, value).err().filter(|_| is_skipped)
            && let Some(next) = set.next()
        {
            self.warnings.push(format!("{name}=\"{value}\" is invalid, using {}: {why}", next.0));
            (name, value) = next;
        }
        // Container platforms set `HOSTNAME` automatically, so a `REGENT_` variable that differs from it is no
        // conflict.
        let older = set.next().filter(|(older, _)| name.starts_with("REGENT_") && *older != "HOSTNAME");
        if let Some((older, _)) = older.filter(|(_, other)| parsed(arg, other) != parsed(arg, value)) {
            // `DATABASE_URL` often belongs to an application that shares the broker's environment.
            if is_critical && older != "DATABASE_URL" {
                return Err(ConfigError::Conflict { name: name.to_owned(), other: older.to_owned() });
            }
            self.warnings.push(format!("{name} overrides {older}, which has a different value"));
        }
        if value != unquoted(value) {
            self.warnings.push(format!("{name} has quotes or whitespace around it, which count as part of the value"));
        }
        let accepted = match parsed(arg, value) {
            Ok(accepted) => accepted,
            Err(_) if is_a::<bool>(arg) => {
                return Err(ConfigError::NotABoolean { name: name.to_owned(), value: value.to_owned() });
            }
            Err(why) if is_number && !is_critical => {
                self.warnings.push(format!("{name}=\"{value}\" is invalid, using the default: {why}"));
                return Ok(());
            }
            Err(why) => {
                let (flag, variable, value) = (flag.to_owned(), name.to_owned(), value.to_owned());
                return Err(ConfigError::Invalid { flag, variable, value, why });
            }
        };
        let integer = accepted.parse::<i128>().ok().filter(|_| number::is_integer(arg));
        let accepted = match integer.map(|integer| number::raised(arg, integer)) {
            Some(least) if Some(least) != integer => {
                self.warnings.push(format!("{name}=\"{value}\" is too small, using {least}"));
                least.to_string()
            }
            _ => accepted,
        };
        self.arguments.push(format!("--{flag}={accepted}").into());
        self.origins.insert(flag.to_owned(), name.to_owned());
        Ok(())
    }
}

/// Strips the quotes, whitespace and trailing comment that `docker run --env-file` and similar tools leave in a value.
fn cleaned<'v>(arg: &Arg, value: &'v str) -> &'v str {
    // Do not clean a path that exists as written. Its name may really contain quotes, and it may already hold data.
    let is_existing_path = is_a::<PathBuf>(arg) && Path::new(value).exists();
    if is_existing_path || arg.get_long().is_some_and(|flag| VERBATIM.contains(&flag)) {
        return value;
    }
    let is_free_text = is_a::<String>(arg) || is_a::<Secret>(arg) || is_a::<PathBuf>(arg);
    unquoted(value.split_once(" #").filter(|_| !is_free_text).map_or(value, |(value, _)| value))
}

/// Normalizes a variable's value to the form that its flag accepts, or returns why it is invalid.
fn parsed(arg: &Arg, value: &str) -> Result<String, String> {
    if is_a::<bool>(arg) {
        return input::boolean(value).map(|value| value.to_string()).ok_or_else(String::new);
    }
    if number::is_integer(arg) {
        return number::integer(arg, value).map(|integer| integer.to_string());
    }
    if let Some(fraction) = number::fraction(arg, value) {
        return fraction.map(|fraction| fraction.to_string());
    }
    let words = arg.get_possible_values();
    if words.is_empty() {
        return Ok(value.to_owned());
    }
    let word = words.iter().find(|word| word.matches(value, true)).map(|word| word.get_name().to_owned());
    word.ok_or_else(|| {
        format!("must be one of {}", words.iter().map(|word| word.get_name()).collect::<Vec<_>>().join(", "))
    })
}

/// Returns the environment variable that belongs to a flag, for error messages.
pub(super) fn variable_of(flag: &str) -> String {
    let command = Config::command();
    let arg = command.get_arguments().find(|arg| arg.get_long() == Some(flag));
    arg.and_then(variable).unwrap_or_default().to_owned()
}

/// Returns the environment variable names of a setting, in order of precedence: `REGENT_<FLAG_NAME>`, the name declared
/// with `env = ...`, and that name's aliases.
pub(super) fn names(arg: &Arg) -> Vec<String> {
    let (Some(main), Some(flag)) = (variable(arg), arg.get_long()) else { return Vec::new() };
    let further = ALIASES.iter().find(|(name, _)| *name == main).map_or(&[][..], |(_, further)| *further);
    let mut names = vec![format!("REGENT_{}", flag.replace('-', "_").to_ascii_uppercase()), main.to_owned()];
    names.extend(further.iter().map(|name| (*name).to_owned()));
    names.dedup();
    names
}
