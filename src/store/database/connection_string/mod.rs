//! Parses a connection string as libpq does. Missing values come from the service file, and then from `PG*` variables.
//!
//! In a URL, an unknown or unsupported parameter causes only a warning, because applications share their URL with
//! the broker. One that concerns security is an error. No warning or error contains a secret.

mod files;
mod hosts;
mod keywords;
mod login;
mod syntax;

use std::collections::BTreeMap;
use std::time::Duration;

use thiserror::Error;

pub(super) use files::in_home;
pub(super) use hosts::{Address, Host, SessionKind};
use keywords::{KEYWORDS, Support};
pub(super) use login::Login;
use syntax::Pairs;

/// A connection setting that can never work.
#[derive(Debug, Error)]
#[error("{setting} {problem}")]
pub struct SettingError {
    setting: String,
    problem: String,
}

impl SettingError {
    pub(super) fn new(setting: impl Into<String>, problem: impl Into<String>) -> SettingError {
        SettingError { setting: setting.into(), problem: problem.into() }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    /// The user supplied the connection string.
    User,
    /// The broker generated the connection string from variables such as `PG_HOST`.
    Generated,
    Embedded,
}

impl Source {
    /// Whether libpq's variables and service file may supply this parameter. Only a user's connection string takes all
    /// of them, because some could redirect the broker to another server.
    fn inherits(self, keyword: &str) -> bool {
        match self {
            Source::User => true,
            Source::Generated => keyword == "service" || keywords::concerns_security(keyword),
            Source::Embedded => false,
        }
    }
}

/// The parameters of a connection, by libpq keyword. There is no `Debug`, because some values are secret.
pub(super) struct Parameters {
    values: BTreeMap<String, String>,
    /// For each keyword whose value came from the environment, the name of the variable.
    variables: BTreeMap<&'static str, &'static str>,
    pub(super) source: Source,
}

impl Parameters {
    /// Parses a connection string and fills in defaults. Logs a warning for each parameter that the broker ignores.
    pub(super) fn read(text: &str, source: Source) -> Result<Parameters, SettingError> {
        let values = by_keyword(syntax::without_scheme(text).map_or_else(|| syntax::keywords(text), syntax::url)?);
        for keyword in values.keys().filter(|keyword| !keywords::is_known(keyword)) {
            if syntax::without_scheme(text).is_none() {
                return Err(SettingError::new(format!("\"{keyword}\""), "is not a connection parameter"));
            } else if keywords::concerns_security(keyword) {
                let problem = "is not a connection parameter of PostgreSQL, so it cannot be enforced; use sslmode";
                return Err(SettingError::new(format!("\"{keyword}\""), problem));
            } else if keyword.is_empty() {
                tracing::warn!("ignoring a part of the database URL that does not have the form keyword=value");
            } else {
                tracing::warn!("ignoring the unknown connection parameter \"{keyword}\"");
            }
        }
        let mut parameters = Parameters { values, variables: BTreeMap::new(), source };
        parameters.add_defaults()?;
        parameters.check_support()?;
        Ok(parameters)
    }

    fn add_defaults(&mut self) -> Result<(), SettingError> {
        self.add_variable("service", "PGSERVICE");
        if let Some(name) = self.get("service") {
            let missing = || self.error("service", format!("names \"{name}\", which no service file defines"));
            let (pairs, source) = (files::service(name)?.ok_or_else(missing)?, self.source);
            // As in libpq, the first value of a keyword in a service file wins.
            for (keyword, value) in pairs.into_iter().filter(|(keyword, _)| source.inherits(keyword)) {
                self.values.entry(keyword).or_insert(value);
            }
        }
        for (keyword, variable, _) in KEYWORDS.iter().filter(|(_, variable, _)| !variable.is_empty()) {
            self.add_variable(keyword, variable);
        }
        Ok(())
    }

    fn add_variable(&mut self, keyword: &'static str, variable: &'static str) {
        if let (true, false, Ok(value)) = (self.source.inherits(keyword), self.has(keyword), std::env::var(variable)) {
            self.values.insert(keyword.to_owned(), value);
            self.variables.insert(keyword, variable);
        }
    }

    fn check_support(&self) -> Result<(), SettingError> {
        for (keyword, _, support) in KEYWORDS {
            let Some(value) = self.get(keyword) else { continue };
            let differs = |usual: &[&str]| !usual.iter().any(|usual| usual.eq_ignore_ascii_case(value));
            let name = self.name(keyword);
            match support {
                Support::Only(usual, reason) if differs(usual) => {
                    tracing::warn!("ignoring the unsupported connection parameter {name}: {reason}");
                }
                Support::Refused(usual, reason) if differs(usual) => {
                    return Err(self.error(keyword, format!("cannot be enforced: {reason}")));
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// The value of a parameter. An empty value selects the built-in default.
    pub(super) fn get(&self, keyword: &str) -> Option<&str> {
        self.values.get(keyword).map(String::as_str).filter(|value| !value.is_empty())
    }

    /// Whether a parameter is given, even with an empty value.
    pub(super) fn has(&self, keyword: &str) -> bool {
        self.values.contains_key(keyword)
    }

    /// The timeout of one connection attempt, or `None` for no limit.
    pub(super) fn connect_timeout(&self) -> Option<Duration> {
        let Ok(seconds) = self.get("connect_timeout")?.trim().parse::<i32>() else {
            self.ignore("connect_timeout", "must be a whole number of seconds");
            return None;
        };
        u64::try_from(seconds).ok().filter(|seconds| *seconds > 0).map(Duration::from_secs)
    }

    /// The name of a parameter in messages, with its environment variable if the value came from there.
    pub(super) fn name(&self, keyword: &str) -> String {
        self.variables.get(keyword).map_or_else(|| keyword.to_owned(), |variable| format!("{keyword} ({variable})"))
    }

    pub(super) fn error(&self, keyword: &str, problem: impl Into<String>) -> SettingError {
        SettingError::new(self.name(keyword), problem)
    }

    pub(super) fn ignore(&self, keyword: &str, problem: &str) {
        tracing::warn!("ignoring the connection parameter {}: it {problem}", self.name(keyword));
    }
}

type Values = BTreeMap<String, String>;

/// Builds a map in which the last value of each keyword wins. The values of `options` and `options[name]` are
/// concatenated instead.
fn by_keyword(pairs: Pairs) -> Values {
    let mut values = Values::new();
    for (keyword, value) in pairs {
        let option = match keyword.strip_prefix("options[").and_then(|name| name.strip_suffix(']')) {
            Some(name) => format!("-c {}", format!("{name}={value}").replace('\\', r"\\").replace(' ', r"\ ")),
            None if keyword == "options" => value,
            None => {
                values.insert(keywords::canonical(&keyword).to_owned(), value);
                continue;
            }
        };
        values.entry("options".to_owned()).and_modify(|all| *all = format!("{all} {option}")).or_insert(option);
    }
    values
}
