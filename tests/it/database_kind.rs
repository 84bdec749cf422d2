//! A broker never confirms pushes into another database because of a missing, empty or foreign variable.

use std::path::Path;
use std::process::Stdio;

use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Command;

use crate::harness::{BrokerProcess, Database, empty_database};

/// Starts a broker on `data_dir` and stops it again. Returns its log if it ends without serving.
async fn start(data_dir: &Path, variables: &[(&str, &str)]) -> Result<(), String> {
    let mut command = Command::new(env!("CARGO_BIN_EXE_regent"));
    command.args(["--port", "0", "--pool-size", "6", "--data-dir"]).arg(data_dir);
    command.env_clear().envs(std::env::vars().filter(|(name, _)| name == "PATH" || name == "PG_BIN_DIR"));
    command.envs(variables.iter().copied()).env("RUST_LOG", "error");
    let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
    let line = BufReader::new(child.stdout.take().unwrap()).lines().next_line().await.unwrap();
    let serves = line.is_some_and(|line| line.starts_with("regent serves"));
    if serves {
        let pid = nix::unistd::Pid::from_raw(child.id().unwrap().cast_signed());
        nix::sys::signal::kill(pid, nix::sys::signal::SIGTERM).unwrap();
    }
    let log = String::from_utf8(child.wait_with_output().await.unwrap().stderr).unwrap();
    if serves { Ok(()) } else { Err(log) }
}

async fn assert_refused(data_dir: &Path, variables: &[(&str, &str)], words: &str) {
    let log = start(data_dir, variables).await.unwrap_err();
    assert!(log.contains(words), "{variables:?}: {log}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_broker_with_an_external_database_starts_no_embedded_one() {
    let (db, dir) = (Database::migrated().await, tempfile::tempdir().unwrap());
    let (url, dir) = (db.url.as_str(), dir.path());
    assert_refused(dir, &[("DATABASE_URL", "")], "is empty").await;
    assert_refused(dir, &[("REGENT_DATABASE_URL", " "), ("DATABASE_URL", url)], "is empty").await;
    assert_refused(dir, &[("REGENT_DATABASE_URL", ""), ("PG_HOST", dir.to_str().unwrap())], "is empty").await;
    assert_refused(dir, &[("REGENT_DATABASE_URI", url)], "REGENT_DATABASE_URI is not a setting").await;
    start(dir, &[("REGENT_DATABASE_URL", url), ("DATABASE_URL", "mysql://of/the/application")]).await.unwrap();
    assert_refused(dir, &[("REGENT_SWITCH_DATABASE", "external")], "belongs to an external database").await;
    // A directory of release 0.8.0 has no record.
    std::fs::remove_file(dir.join("database.kind")).unwrap();
    assert_refused(dir, &[], "belongs to an external database").await;
    assert!(!dir.join("postgres").exists());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_embedded_broker_leaves_its_database_only_when_it_is_told_to() {
    let (db, mut first) = (empty_database().await, BrokerProcess::start().await);
    first.terminate();
    let (url, dir) = (("DATABASE_URL", db.url.as_str()), &first.data_dir());
    assert_refused(dir, &[url], "belongs to the embedded database").await;
    std::fs::remove_file(dir.join("database.kind")).unwrap();
    assert_refused(dir, &[url], "belongs to the embedded database").await;
    let mut session = <sqlx::PgConnection as sqlx::Connection>::connect(&db.url).await.unwrap();
    let is_untouched = sqlx::query_scalar::<_, bool>("SELECT to_regnamespace('queen') IS NULL");
    assert!(is_untouched.fetch_one(&mut session).await.unwrap());

    let db = Database::migrated().await;
    let url = ("DATABASE_URL", db.url.as_str());
    start(dir, &[url, ("REGENT_SWITCH_DATABASE", "external")]).await.unwrap();
    assert_refused(dir, &[], "belongs to an external database").await;
    // Under release 0.8.0, a broker could leave its embedded database without a record.
    std::fs::remove_file(dir.join("database.kind")).unwrap();
    start(dir, &[url]).await.unwrap();
    start(dir, &[("REGENT_SWITCH_DATABASE", "embedded")]).await.unwrap();
    assert_refused(dir, &[url], "belongs to the embedded database").await;
}
