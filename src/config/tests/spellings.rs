//! Tests the accepted forms of settings: with units, under their `REGENT_` name, and with the quotes that env files
//! leave in.

use super::*;

#[test]
fn durations_and_sizes_take_units_in_variables_and_flags() {
    let config = env([
        ("QUEEN_STMT_TIMEOUT_MS", "1m30s"),
        ("QUEEN_MAX_BODY_BYTES", "32MB"),
        ("REGENT_FILE_BUFFER_MB", "2 GiB"),
        ("JWT_CLOCK_SKEW", "2m"),
        ("PARTITION_CLEANUP_DAYS", "2w"),
        ("QUEEN_POP_AUTOPILOT_TARGET_AGE_MS", "0.5s"),
    ]);
    assert_eq!((config.postgres.statement_timeout_ms, config.http.body_bytes_max), (90_000, 32 << 20));
    assert_eq!((config.spool.mib_max, config.authentication.jwt_clock_skew), (2_048, 120));
    assert_eq!((config.retention.partition_cleanup_days, config.pop.autopilot.target_age_ms), (14, 500.0));
    assert_eq!(config.report.warnings, [""; 0]);

    let config = load(["--statement-timeout-ms", "45s", "--body-bytes-max=1MiB"], []).unwrap();
    assert_eq!((config.postgres.statement_timeout_ms, config.http.body_bytes_max), (45_000, 1 << 20));
    assert!(refusal(["--stats-interval-ms", "50ms"], []).contains("must be at least 100"));
    assert!(refusal(["--statement-timeout-ms", "64MB"], []).contains("not a unit of time"));
}

#[test]
fn every_setting_is_read_from_regent_plus_its_flag() {
    let command = Config::command();
    for arg in command.get_arguments() {
        let flag = arg.get_long().unwrap();
        let name = format!("REGENT_{}", flag.to_uppercase().replace('-', "_"));
        let value = arg.get_possible_values().first().map_or("1".to_owned(), |word| word.get_name().to_owned());
        let variables = Environment::from([(name.as_str(), value.as_str())]);
        let read = environment::read(&command, &variables, &|other| other.get_id() != arg.get_id()).unwrap();
        assert!(read.arguments[0].to_string_lossy().starts_with(&format!("--{flag}=")), "{name}");
    }
    for prefix in environment::CRITICAL {
        assert!(command.get_arguments().any(|arg| arg.get_long().unwrap().starts_with(prefix)), "{prefix}");
    }
}

#[test]
fn two_variables_of_a_critical_setting_must_agree() {
    let secret = ("JWT_SECRET", "0123456789abcdef0123456789abcdef");
    assert!(env([("REGENT_JWT_ENABLED", "on"), ("JWT_ENABLED", "1"), secret]).authentication.jwt_enabled);
    for (new, old) in [("true", "false"), ("false", "true")] {
        let variables = [("REGENT_JWT_ENABLED", new), ("JWT_ENABLED", old), secret];
        assert!(refusal([], variables).starts_with("REGENT_JWT_ENABLED and JWT_ENABLED are the same setting"));
        assert!(load(["--jwt-enabled"], variables).unwrap().authentication.jwt_enabled, "a flag settles it");
    }
    assert!(!refusal([], [("REGENT_JWT_SECRET", "hunter2"), secret]).contains("hunter2"));
    let config = env([("REGENT_PORT", "7001"), ("PORT", "7000"), ("REGENT_SERVER_ID", "a"), ("HOSTNAME", "b")]);
    assert_eq!((config.http.port, config.server_id.as_str()), (7001, "a"));
    assert_eq!(config.report.warnings, ["REGENT_PORT overrides PORT, which has a different value"]);
    let config = env([("REGENT_PORT", "127.0.0.1:7001"), ("PORT", "7000")]);
    assert_eq!(config.http.port, 7000, "an invalid variable does not hide a valid one");
    assert!(config.report.warnings[0].contains("is invalid, using PORT"));
}

#[test]
fn a_malformed_critical_value_ends_the_boot_and_another_is_reported() {
    for (name, value, cause) in [
        ("JWT_CLOCK_SKEW", "1:30", "colon"),
        ("REGENT_TENANT_QUEUES", "ten", "whole number"),
        ("QUEEN_MAX_BODY_BYTES", "1,024", "comma"),
        ("QUEEN_MAX_BODY_BYTES", "65.536", "thousands"),
        ("QUEEN_MAX_BODY_BYTES", "64.000", "thousands"),
        ("PARTITION_CLEANUP_DAYS", "1y", "no fixed length"),
        ("PG_PORT", "70000", "at most 65535"),
    ] {
        let refusal = refusal([], [(name, value)]);
        assert!(refusal.contains(name) && refusal.contains(cause), "{refusal}");
    }
    let config = env([("STATS_INTERVAL_MS", "5 parsecs")]);
    assert_eq!(config.statistics.stats_interval_ms, 10_000);
    assert!(config.report.warnings[0].contains("\"parsecs\" is not a unit of time"));
}

#[test]
fn what_an_env_file_leaves_around_names_and_values_is_removed() {
    let config = env([
        ("\u{feff}PORT", "\"7000\"\r"),
        ("export QUEEN_LOG_JSON", "'yes' # for the collector"),
        ("DB_POOL_SIZE ", " 30.0"),
        ("DATABASE_URL", "\"postgres://u@h/d\"\r"),
        ("REGENT_DATA_DIR", "'/no/such dir #1'"),
        ("DEFAULT_SUBSCRIPTION_MODE", "All"),
        ("PG_HOST", "\"\""),
    ]);
    assert_eq!((config.http.port, config.log.json, config.postgres.pool_size), (7000, true, 30));
    assert_eq!(config.postgres.database_url, Some("postgres://u@h/d".into()));
    assert_eq!((config.data_dir, config.postgres.pg_host), ("/no/such dir #1".into(), None));
    assert!(config.report.warnings.is_empty(), "{:?}", config.report.warnings);
}

#[test]
fn a_password_or_an_existing_directory_keeps_its_odd_characters() {
    let parent = tempfile::tempdir().unwrap();
    let directory = parent.path().join("data\r");
    std::fs::create_dir(&directory).unwrap();
    let config = env([("PG_PASSWORD", "\"hunter2\""), ("REGENT_DATA_DIR", directory.to_str().unwrap())]);
    assert_eq!((config.postgres.pg_password, config.data_dir), (Some("\"hunter2\"".into()), directory));
    let warnings = config.report.warnings.join("\n");
    assert!(warnings.contains("PG_PASSWORD has quotes") && !warnings.contains("hunter2"), "{warnings}");
}

#[test]
fn a_mistyped_name_gets_a_suggestion_and_variables_of_other_programs_do_not() {
    for (typed, meant) in [
        ("REGENT_STMT_TIMEOUT_MS", "QUEEN_STMT_TIMEOUT_MS"),
        ("REGENT_STATEMENT_TIMEOUT", "REGENT_STATEMENT_TIMEOUT_MS"),
        ("REGNET_POOL_SIZE", "REGENT_POOL_SIZE"),
        ("DATABSE_URL", "DATABASE_URL"),
        ("db_pool_size", "DB_POOL_SIZE"),
    ] {
        let expected = format!("ignoring unknown variables: {typed} (did you mean {meant}?)");
        assert_eq!(env([(typed, "1")]).report.warnings, [expected]);
    }
    let config = env([
        ("PGPASSWORD", "x"),
        ("HOSTTYPE", "x"),
        ("DATABASE_URL_TEST", "x"),
        ("PORT", "7000"),
        ("REGENT_PORT", "tcp://10.0.0.1:6632"),
        ("REGENT_PORT_6632_TCP_PORT", "6632"),
        ("REGENT_SERVICE_HOST", "10.0.0.1"),
    ]);
    assert_eq!((config.http.port, config.report.warnings), (7000, vec![]));
}

#[test]
fn a_limit_per_second_takes_a_rate() {
    let variables = Environment::from([("REGENT_KV_READ_RATE", "600/min")]);
    let quotas = Config::from_parts(["regent", "--kv-write-rate", "7200 per hour"], &variables).unwrap().state.quotas;
    assert_eq!((quotas.read_rate, quotas.write_rate), (Some(10), Some(2)));
    let error = Config::from_parts(["regent", "--kv-write-rate", "30/min"], &variables).unwrap_err();
    assert!(error.to_string().contains("whole number per second"), "{error}");
}
