//! Starting on the database of an earlier release, and beside its brokers.

mod functions;
mod indexes;
mod older_brokers;

use std::process::Stdio;

use sqlx::migrate::Migrator;
use tokio::process::Command;

use crate::harness::{Database, empty_database};

/// The schema version of release 0.8.0.
const PREVIOUS: i64 = 165;
const RELEASE_0_7: i64 = 155;

/// A database with this schema version, in which no index has been replaced in the background.
async fn database_at(version: i64) -> Database {
    let db = empty_database().await;
    let mut migrator = Migrator::with_migrations(sqlx::sqlx_macros::migrate!("./migrations").iter().cloned().collect());
    // The first release kept its history in sqlx's default table.
    if version > 20 {
        migrator.create_schema("queen");
        migrator.dangerous_set_table_name("queen.migrations");
    }
    migrator.run_to(version, &db.pool).await.unwrap();
    db
}

async fn texts(db: &Database, sql: &'static str) -> Vec<String> {
    sqlx::query_scalar(sql).fetch_all(&db.pool).await.unwrap()
}

/// The schema's tables, indexes, triggers and functions.
async fn definition(db: &Database) -> Vec<String> {
    let sql = "SELECT part FROM pg_class c, LATERAL (
          SELECT pg_get_indexdef(indexrelid) || ' ' || indisvalid FROM pg_index WHERE indrelid = c.oid
          UNION ALL SELECT pg_get_triggerdef(oid) FROM pg_trigger WHERE tgrelid = c.oid AND NOT tgisinternal
          UNION ALL SELECT c.relname || ' ' || c.relreplident::text) parts (part)
        WHERE c.relnamespace = 'queen'::regnamespace AND c.relkind = 'r'
        UNION ALL SELECT concat(oid::regprocedure, ' ', md5(prosrc), proconfig) FROM pg_proc WHERE pronamespace = 'queen'::regnamespace
        ORDER BY 1";
    texts(db, sql).await
}

fn migrate_command(db: &Database) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_regent"));
    command.args(["migrate", "--database-url", &db.own_url]);
    command.stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    command
}

/// Runs `regent migrate`, which must succeed, and returns what it prints.
async fn migrate(db: &Database, flags: &[&str]) -> String {
    let output = migrate_command(db).args(flags).output().await.unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scan_marks_survive_unless_a_seek_of_release_0_4_may_have_cancelled_them() {
    for (seeks, marks) in [(0, "1"), (1, "0")] {
        let db = database_at(RELEASE_0_7).await;
        db.execute(
            "INSERT INTO queen.scan_marks (group_id, basis, horizon, pending, partitions, full_scan_at) VALUES (1, '', 0, '{}', 0, now())",
        )
        .await;
        let seek = "INSERT INTO queen.older_seeks (writer) SELECT pg_current_xact_id() FROM generate_series(1, $1)";
        sqlx::query(seek).bind(seeks).execute(&db.pool).await.unwrap();
        migrate(&db, &[]).await;
        assert_eq!(texts(&db, "SELECT count(*)::text FROM queen.scan_marks").await, [marks]);
    }
}

/// An erasure would not find such an error, which can quote the payload.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn errors_that_older_releases_left_behind_a_cursor_are_cleared() {
    let db = database_at(PREVIOUS).await;
    db.execute(
        "INSERT INTO queen.log_consumers (partition_id, group_id, committed, last_error)
         SELECT n, 1, 5, queen.pack_error(n, false, 'secret') FROM generate_series(4, 6) n",
    )
    .await;
    migrate(&db, &[]).await;
    assert_eq!(
        texts(&db, "SELECT partition_id::text FROM queen.log_consumers WHERE last_error IS NOT NULL").await,
        ["6"]
    );
}
