//! The broker applies the functions and triggers of `src/store` itself, whenever their checksum has changed.

use std::path::{Path, PathBuf};

use regex::Regex;

use super::{PREVIOUS, database_at, definition, migrate, migrate_command, texts};
use crate::harness::{Broker, Database, empty_database};
use crate::store::foreign::new_role;

/// What a build with other source files would leave.
const OTHER_BUILD: &str = "COMMENT ON TABLE queen.migrations IS 'functions of another build';
    CREATE OR REPLACE FUNCTION queen.interface_version() RETURNS int LANGUAGE sql IMMUTABLE AS 'SELECT 7'";
const VERSION: &str = "SELECT queen.interface_version()::text";
const WRITERS: &str = "SELECT DISTINCT xmin::text FROM pg_proc WHERE pronamespace = 'queen'::regnamespace ORDER BY 1";

async fn migrated() -> Database {
    let db = empty_database().await;
    migrate(&db, &[]).await;
    db
}

fn sources() -> String {
    let mut paths: Vec<PathBuf> = vec![Path::new(env!("CARGO_MANIFEST_DIR")).join("src/store")];
    let mut text = String::new();
    while let Some(path) = paths.pop() {
        if path.is_dir() {
            paths.extend(path.read_dir().unwrap().map(|entry| entry.unwrap().path()));
        } else if path.parent().unwrap().ends_with("functions") {
            text += &std::fs::read_to_string(path).unwrap();
        }
    }
    text
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changed_functions_and_triggers_are_replaced_once() {
    let db = migrated().await;
    let fresh = definition(&db).await;
    db.execute(OTHER_BUILD).await;
    db.execute(
        "DROP FUNCTION queen.is_auto_ack_lease, queen.renew_acked_lease CASCADE;
         CREATE OR REPLACE TRIGGER fence_new AFTER INSERT ON queen.queues FOR EACH ROW EXECUTE FUNCTION queen.fence_queue()",
    )
    .await;
    let start = || Broker::from_environment([("DATABASE_URL", db.url.as_str())]);
    for broker in futures_util::future::join_all([start(), start()]).await {
        broker.unwrap().stop().await;
    }
    assert_eq!(definition(&db).await, fresh);

    let writers = texts(&db, WRITERS).await;
    migrate(&db, &[]).await;
    assert_eq!(texts(&db, WRITERS).await, writers);
}

/// This fails if the source of a trigger is not spelt as `pg_get_triggerdef` prints it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unchanged_triggers_are_left_alone_so_that_no_table_is_locked() {
    let db = migrated().await;
    let triggers = "SELECT concat(oid, ' ', xmin, ' ', pg_get_triggerdef(oid, true)) FROM pg_trigger ORDER BY 1";
    let before = texts(&db, triggers).await;
    db.execute(OTHER_BUILD).await;
    migrate(&db, &[]).await;
    assert_eq!(texts(&db, VERSION).await, ["1"]);
    assert_eq!(texts(&db, triggers).await, before);
}

/// A function or trigger whose source is deleted needs a `DROP` in a migration.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_function_and_trigger_has_one_source_and_every_function_its_privileges() {
    let (db, sources) = (migrated().await, sources());
    let defined = |pattern: &str| {
        let mut names: Vec<String> =
            Regex::new(pattern).unwrap().captures_iter(&sources).map(|found| found[1].to_owned()).collect();
        names.sort();
        names
    };
    let functions = "SELECT proname::text FROM pg_proc WHERE pronamespace = 'queen'::regnamespace ORDER BY proname";
    assert_eq!(texts(&db, functions).await, defined(r"(?m)^CREATE OR REPLACE \w+ queen\.(\w+)"));
    assert_eq!(
        texts(&db, functions).await,
        defined(r"(?m)^(?:GRANT EXECUTE|REVOKE ALL) ON \w+ queen\.(\w+).* PUBLIC;")
    );
    let triggers = "SELECT tgname::text FROM pg_trigger WHERE NOT tgisinternal AND tgname <> 'reject_duplicate_keys' ORDER BY tgname";
    assert_eq!(texts(&db, triggers).await, defined(r"(?m)^CREATE (?:CONSTRAINT )?TRIGGER (\w+)"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_older_build_leaves_the_functions_of_a_newer_one() {
    let db = migrated().await;
    db.execute(OTHER_BUILD).await;
    db.execute("INSERT INTO queen.migrations VALUES (100000, 'of a newer release', now(), true, '', 0)").await;
    let output = migrate_command(&db).output().await.unwrap();
    assert!(!output.status.success() && String::from_utf8_lossy(&output.stderr).contains("100000"), "{output:?}");
    assert_eq!(texts(&db, VERSION).await, ["7"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_function_that_cannot_be_replaced_is_named_and_no_other_changes() {
    let db = migrated().await;
    db.execute(OTHER_BUILD).await;
    db.execute(
        "DROP FUNCTION queen.timer_limits; CREATE FUNCTION queen.timer_limits() RETURNS int LANGUAGE sql RETURN 1",
    )
    .await;
    let before = definition(&db).await;
    let output = migrate_command(&db).output().await.unwrap();
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(error.contains("functions/push_checks.sql:") && error.contains("cannot change return type"), "{error}");
    assert_eq!(definition(&db).await, before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_broker_with_a_restricted_role_asks_for_the_command() {
    let with_other_functions = migrated().await;
    with_other_functions.execute(OTHER_BUILD).await;
    for db in [with_other_functions, database_at(PREVIOUS).await] {
        let (role, url) = new_role(&db).await;
        let grants =
            format!("GRANT USAGE ON SCHEMA queen TO {role}; GRANT SELECT ON ALL TABLES IN SCHEMA queen TO {role}");
        sqlx::raw_sql(sqlx::AssertSqlSafe(grants)).execute(&db.pool).await.unwrap();
        for applies in ["true", "false"] {
            let started =
                Broker::from_environment([("DATABASE_URL", url.as_str()), ("REGENT_APPLY_SCHEMA", applies)]).await;
            let refusal = started.map(|_| ()).unwrap_err();
            assert!(refusal.contains("run `regent migrate`"), "{refusal}");
        }
    }
}
