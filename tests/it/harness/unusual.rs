//! A database that was set up for another application: unusual defaults, a publication, and no superuser for the broker.
//!
//! With `REGENT_IT_UNUSUAL_DATABASE=1`, every test that uses the shared server runs on such a database.

/// The role of the brokers in such a run.
pub const BROKER_ROLE: &str = "regent_it_broker";
/// The superuser with which the tests inspect and change rows in such a run.
pub const TEST_ROLE: &str = "regent_it_tests";

/// Defaults under which the SQL functions must work in an application's session.
pub const APPLICATION_DEFAULTS: &[(&str, &str)] = &[
    ("standard_conforming_strings", "off"),
    ("escape_string_warning", "off"),
    ("backslash_quote", "off"),
    ("array_nulls", "off"),
    ("transform_null_equals", "on"),
    ("row_security", "off"),
    ("check_function_bodies", "off"),
    ("plpgsql.extra_errors", "all"),
    ("DateStyle", "German, DMY"),
    ("IntervalStyle", "sql_standard"),
    ("TimeZone", "Pacific/Chatham"),
    ("bytea_output", "escape"),
    ("extra_float_digits", "-15"),
    ("quote_all_identifiers", "on"),
];

/// Further defaults of the broker's role.
const BROKER_DEFAULTS: &[(&str, &str)] = &[
    ("default_transaction_isolation", "serializable"),
    ("default_transaction_deferrable", "on"),
    ("search_path", "application"),
    ("client_encoding", "LATIN1"),
    ("client_min_messages", "error"),
    ("exit_on_error", "on"),
    ("synchronous_commit", "off"),
    ("lock_timeout", "1ms"),
    ("idle_in_transaction_session_timeout", "1ms"),
    // These three also apply before the broker has changed them, so they must leave time for that on a busy machine.
    ("statement_timeout", "5s"),
    ("idle_session_timeout", "5s"),
    ("transaction_timeout", "5s"),
    ("plan_cache_mode", "force_custom_plan"),
    ("jit", "on"),
    ("enable_indexscan", "off"),
    ("enable_indexonlyscan", "off"),
    ("enable_tidscan", "off"),
    ("enable_nestloop", "off"),
    ("enable_sort", "off"),
    ("enable_incremental_sort", "off"),
    ("enable_hashagg", "off"),
    ("enable_material", "off"),
    ("enable_memoize", "off"),
    ("from_collapse_limit", "1"),
    ("join_collapse_limit", "1"),
];

/// Whether this run uses the unusual database.
pub fn is_on() -> bool {
    std::env::var("REGENT_IT_UNUSUAL_DATABASE").is_ok_and(|value| !["", "0"].contains(&value.as_str()))
}

/// SQL that creates a login role without privileges and with every unusual default that the server knows.
pub fn create_role(role: &str) -> String {
    let defaults = APPLICATION_DEFAULTS.iter().chain(BROKER_DEFAULTS).map(|(name, value)| {
        format!("IF current_setting('{name}', true) IS NOT NULL THEN ALTER ROLE {role} SET {name} = '{value}'; END IF;")
    });
    format!("DO $$ BEGIN CREATE ROLE {role} LOGIN PASSWORD '{role}'; {} END $$", defaults.collect::<String>())
}

/// The URL with another role, whose password is its name.
pub fn url_as(url: &str, role: &str) -> String {
    let (scheme, rest) = url.split_once("://").expect("a URL");
    format!("{scheme}://{role}:{role}@{}", rest.split_once('@').map_or(rest, |(_, address)| address))
}
