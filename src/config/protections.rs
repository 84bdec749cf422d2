//! Decides whether authentication is on, and finds the protections that were requested but would have no effect.

use clap::Command;

use super::environment::{self, Environment, Origins};
use super::{AuthenticationConfig, ConfigError, Database, PostgresConfig, unused};

/// The flags of the keys that verify tokens.
const KEYS: [&str; 3] = ["jwt-secret", "jwt-public-key", "jwt-jwks-url"];

/// Prefixes of the flags that restrict access only while authentication is on.
const NEED_TOKENS: [&str; 6] =
    ["jwt-algorithm", "jwt-issuer", "jwt-audience", "jwt-role", "sqs-secret", "console-payloads"];

/// Prefixes of the flags whose variables must not be ignored if they are misspelled.
const PROTECTIVE_FLAGS: [&str; 8] =
    ["jwt-", "tls-", "tenancy-header", "encryption-key", "sqs-secret", "console-payloads", "pg-use-ssl", "pg-ssl-"];

/// After `REGENT_` or `QUEEN_`, these beginnings show that an unknown variable asks for a protection.
const PROTECTIVE_STEMS: [&str; 8] = ["AUTH", "ENCRYPT", "JWKS", "JWT", "PG_SSL", "SSL", "TENANCY", "TLS"];

/// Turns authentication on if a key is given, unless `--jwt-enabled` decides.
pub(super) fn resolve_switch(config: &mut AuthenticationConfig, origins: &Origins) -> Result<(), ConfigError> {
    if origins.contains_key("jwt-enabled") {
        config.is_explicitly_off = !config.jwt_enabled;
        return Ok(());
    }
    // A variable without a prefix may belong to an application that shares the broker's environment.
    let is_ambiguous = |name: &&String| name.starts_with("JWT_");
    let keys: Vec<&String> = KEYS.iter().filter_map(|flag| origins.get(*flag)).collect();
    if let Some(name) = keys.iter().copied().find(is_ambiguous) {
        return Err(ConfigError::AmbiguousKey(name.clone()));
    }
    config.jwt_enabled = !keys.is_empty();
    let restrictions = origins.iter().filter(|(flag, _)| starts_with_any(flag, &NEED_TOKENS));
    match restrictions.map(|(_, name)| name).find(|name| !is_ambiguous(name)) {
        Some(name) if !config.jwt_enabled => Err(ConfigError::NeedsAuthentication(name.clone())),
        _ => Ok(()),
    }
}

/// Rejects an empty variable for a key, such as one that a template has not filled, if it leaves the broker open.
pub(super) fn refuse_empty_key(
    documented: &Command,
    env: &Environment,
    config: &AuthenticationConfig,
) -> Result<(), ConfigError> {
    let keys = documented.get_arguments().filter(|arg| arg.get_long().is_some_and(|flag| KEYS.contains(&flag)));
    match keys.flat_map(environment::names).find(|name| env.has(name)) {
        Some(name) if !config.jwt_enabled && !config.is_explicitly_off => Err(ConfigError::EmptyKey(name)),
        _ => Ok(()),
    }
}

/// Rejects an unknown variable that asks for a protection, such as `REGENT_JWT_SECRET_FILE` or `REGENT_TLS_CRT`.
pub(super) fn refuse_unknown(
    documented: &Command,
    env: &Environment,
    origins: &Origins,
    config: &AuthenticationConfig,
) -> Result<(), ConfigError> {
    let known: Vec<(&str, String)> = documented
        .get_arguments()
        .flat_map(|arg| environment::names(arg).into_iter().map(move |name| (arg.get_long().unwrap_or_default(), name)))
        .collect();
    for name in env.names().filter(|name| known.iter().all(|(_, known)| known != name)) {
        if config.is_explicitly_off && name.to_ascii_uppercase().contains("JWT") {
            continue;
        }
        let without_suffix = name.strip_suffix("_FILE").or(name.strip_suffix("_PATH"));
        let mut protective = known.iter().filter(|(flag, _)| starts_with_any(flag, &PROTECTIVE_FLAGS));
        let meant =
            protective.find(|(_, known)| without_suffix == Some(known.as_str()) || unused::is_typo_of(name, known));
        let stem = name.strip_prefix("REGENT_").or(name.strip_prefix("QUEEN_"));
        let remedy = match meant {
            // An entrypoint script may have copied the file into the real variable.
            Some((flag, _)) if origins.contains_key(*flag) => continue,
            Some((_, meant)) => format!("Set {meant} instead"),
            None if stem.is_some_and(|stem| starts_with_any(stem, &PROTECTIVE_STEMS)) => {
                "Remove it, or use a name from `regent serve --help-all`".to_owned()
            }
            None => continue,
        };
        return Err(ConfigError::UnknownProtection { name: name.to_owned(), remedy });
    }
    Ok(())
}

/// Rejects a misspelled variable for the database's URL, if the broker would otherwise run the embedded database.
pub(super) fn refuse_unknown_database(postgres: &PostgresConfig, env: &Environment) -> Result<(), ConfigError> {
    let names_database = |name: &&str| {
        starts_with_any(name, &["REGENT_DATABASE", "REGENT_DB_UR", "REGENT_PG_UR", "REGENT_POSTGRES"])
            || unused::is_typo_of(name, "REGENT_DATABASE_URL")
    };
    let misspelled = env.names().find(names_database).filter(|_| postgres.database() == Database::Embedded);
    misspelled.map_or(Ok(()), |name| Err(ConfigError::UnknownDatabase(name.to_owned())))
}

fn starts_with_any(text: &str, prefixes: &[&str]) -> bool {
    prefixes.iter().any(|prefix| text.starts_with(prefix))
}
