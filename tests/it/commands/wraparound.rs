//! Rows that are more than 2^31 transactions old, whose `age(xmin)` is negative.

use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::process::Command;

use serde_json::json;
use sqlx::postgres::PgConnectOptions;
use sqlx::{ConnectOptions, Executor, PgConnection};

use super::answers;
use crate::harness::{BrokerProcess, PATIENCE, Server, eventually};

async fn connect(process: &BrokerProcess, database: Option<&str>) -> PgConnection {
    let options: PgConnectOptions = process.embedded_url().parse().unwrap();
    database.into_iter().fold(options, PgConnectOptions::database).connect().await.unwrap()
}

async fn holds(process: &BrokerProcess, sql: &'static str) -> bool {
    sqlx::query_scalar(sql).fetch_one(&mut connect(process, None).await).await.unwrap()
}

/// Freezes every database, and restarts the server with this next transaction id.
async fn advance(process: &mut BrokerProcess, next: u32) {
    let mut session = connect(process, None).await;
    session.execute("ALTER DATABASE template0 ALLOW_CONNECTIONS true").await.unwrap();
    let directory: String = sqlx::query_scalar("SHOW data_directory").fetch_one(&mut session).await.unwrap();
    let names = sqlx::query_scalar::<_, String>("SELECT datname::text FROM pg_database");
    for name in names.fetch_all(&mut session).await.unwrap() {
        connect(process, Some(&name)).await.execute("VACUUM FREEZE").await.unwrap();
    }
    drop(session);
    process.terminate();
    let owner = std::fs::metadata(&directory).unwrap();
    let mut reset = Command::new(Server::program("pg_resetwal"));
    reset.args(["-x", &next.to_string(), &directory]).uid(owner.uid()).gid(owner.gid()).current_dir("/");
    let output = reset.output().unwrap();
    assert!(output.status.success(), "{output:?}");
    process.restart().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rows_from_before_a_wraparound_are_compacted_and_aged() {
    let mut process = BrokerProcess::start().await;
    for queue in ["spike"; 8].into_iter().chain(["kept"]) {
        let payload: String = (0..30_000).map(|_| format!("{:032x}", rand::random::<u128>())).collect();
        process.client().push(json!([{"queue": queue, "payload": payload}])).await;
    }
    process.client().delete_queue("spike").await;
    eventually(PATIENCE, async || holds(&process, "SELECT count(*) = 1 FROM queen.log_segments").await).await;
    // A multiple of 2^20 starts a new file of the commit log.
    for next in [1_100 << 20, 2_200 << 20] {
        advance(&mut process, next).await;
    }
    assert!(holds(&process, "SELECT age(xmin) < 0 FROM queen.log_segments").await);

    let mark = "INSERT INTO queen.clock_marks (writer, at) VALUES (pg_current_xact_id(), now())";
    connect(&process, None).await.execute(mark).await.unwrap();
    let is_aged = "SELECT queen.aged_from(now() + '1 year', xmin) < now() FROM queen.log_segments";
    assert!(holds(&process, is_aged).await, "a row that is dated in the future would never expire");

    let report = answers(&process.client(), &["compact"]).await;
    assert!(holds(&process, "SELECT age(xmin) >= 0 FROM queen.log_segments").await, "the row was not moved: {report}");
}
