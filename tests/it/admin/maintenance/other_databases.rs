//! A spool stays on the configured disk, and reaches only the database for which its pushes were confirmed.

use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;

use regent::config::Config;
use serde_json::Value;
use tempfile::TempDir;

use super::faults::{files, ids, spooled};
use super::{drained, modes, push, push_mode};
use crate::harness::{Broker, Client, Database, PATIENCE, Proxy, TestBroker, eventually, eventually_some};

fn on(dir: &Path) -> impl Fn(&mut Config) {
    move |config| {
        config.spool.file_buffer_dir = Some(dir.to_owned());
        config.postgres.pool_checkout_timeout_ms = 2000;
    }
}

/// The tests' databases are copies of one template, and so count as restores of each other.
async fn unrelated_database() -> Database {
    let db = Database::migrated().await;
    db.execute("UPDATE queen.meta SET id_tag = id_tag # 1").await;
    db
}

async fn leave_spool(first: &TestBroker, dir: &Path) {
    let broker = first.another_tuned(on(dir)).await;
    first.configure("q", serde_json::json!({})).await;
    push_mode(&broker, true).await;
    spooled(&broker, "p", &["a", "b"]).await;
    broker.stop().await;
    push_mode(first, false).await;
}

async fn foreign_problem(client: &Client) -> Option<Value> {
    let report = client.get("/api/v1/system/doctor").await.expect(200).json();
    let mut problems = report["findings"].as_array().unwrap().iter().map(|finding| &finding["problem"]);
    problems.find(|problem| problem["kind"] == "spool_stranded").cloned()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_broker_without_a_usable_spool_does_not_start() {
    let (db, file) = (Database::migrated().await, tempfile::NamedTempFile::new().unwrap());
    let dir = format!("{}/spool", file.path().display());
    let started = Broker::from_environment([("DATABASE_URL", db.url.as_str()), ("FILE_BUFFER_DIR", &dir)]).await;
    let error = started.err().unwrap();
    assert!(error.contains(&dir) && error.contains("--file-buffer-dir"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_spool_that_an_older_release_left_in_the_temporary_directory_is_drained() {
    let (first, dir) = (TestBroker::start().await, TempDir::new().unwrap());
    let hash = xxhash_rust::xxh3::xxh3_64(dir.path().as_os_str().as_encoded_bytes());
    let temporary = std::env::temp_dir().join(format!("regent-spool-{}-{hash:016x}", nix::unistd::geteuid()));
    std::fs::DirBuilder::new().mode(0o700).create(&temporary).unwrap();
    leave_spool(&first, &temporary).await;
    let broker = first.another_tuned(on(dir.path())).await;
    eventually(PATIENCE, async || files(&temporary).is_empty()).await;
    assert_eq!(ids(&broker, "p").await, ["a", "b"]);
    std::fs::remove_dir_all(temporary).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_spool_waits_for_its_database_beside_the_spool_of_another() {
    let (first, other, dir) = (TestBroker::start().await, unrelated_database().await, TempDir::new().unwrap());
    leave_spool(&first, dir.path()).await;

    let mistaken = Broker::tuned(&other.url, on(dir.path())).await;
    assert_eq!(push(&mistaken, "p", ["direct"]).await[0].status, "queued");
    push_mode(&mistaken, true).await;
    spooled(&mistaken, "p", &["own"]).await;
    push_mode(&mistaken, false).await;
    drained(&mistaken).await;
    assert_eq!(ids(&mistaken, "p").await, ["direct", "own"]);
    mistaken.stop().await;

    let broker = first.another_tuned(on(dir.path())).await;
    drained(&broker).await;
    assert_eq!(ids(&broker, "p").await, ["a", "b"]);
    let sql = "SELECT count(*) FROM queen.spools WHERE pending > 0";
    let stranded = async || sqlx::query_scalar::<_, i64>(sql).fetch_one(&first.db.pool).await.unwrap();
    eventually(3 * PATIENCE, async || stranded().await == 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_foreign_spool_is_reported_until_the_operator_adopts_it() {
    let (first, other, dir) = (TestBroker::start().await, unrelated_database().await, TempDir::new().unwrap());
    leave_spool(&first, dir.path()).await;
    let broker = Broker::tuned(&other.url, on(dir.path())).await;
    let problem = eventually_some(3 * PATIENCE, async || foreign_problem(&broker).await).await;
    assert!(problem["found"].as_str().unwrap().contains("2 spooled messages"), "{problem}");
    let remedy = problem["remedy"].as_str().unwrap();
    let id = remedy.split_once("--file-buffer-adopt ").unwrap().1.trim_end_matches('.').to_owned();
    broker.stop().await;

    let broker = Broker::tuned(&other.url, |config| {
        on(dir.path())(config);
        config.spool.file_buffer_adopt = Some(id);
    })
    .await;
    drained(&broker).await;
    assert_eq!(ids(&broker, "p").await, ["a", "b"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_broker_that_starts_during_an_outage_remembers_its_database() {
    for has_had_contact in [true, false] {
        let (db, other, dir) = (Database::migrated().await, unrelated_database().await, TempDir::new().unwrap());
        let proxy = Proxy::to(&db).await;
        if has_had_contact {
            Broker::tuned(&proxy.url, on(dir.path())).await.stop().await;
        }
        proxy.go_down();
        let broker = Broker::tuned(&proxy.url, on(dir.path())).await;
        spooled(&broker, "p", &["a"]).await;
        broker.stop().await;

        let mut broker = Broker::tuned(&other.url, on(dir.path())).await;
        if has_had_contact {
            assert_eq!(modes(&broker).await["bufferedMessages"], 0);
            broker.stop().await;
            broker = Broker::tuned(&db.url, on(dir.path())).await;
        }
        drained(&broker).await;
        assert_eq!(ids(&broker, "p").await, ["a"]);
    }
}
