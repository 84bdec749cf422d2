//! What may befall the spool's files and records on their way to PostgreSQL (I8).

use std::path::{Path, PathBuf};

use regent::config::Config;
use serde_json::json;
use tempfile::TempDir;

use super::{Client, drained, holds, modes, push, push_mode, read, spooling};
use crate::harness::{Broker, PATIENCE, Pop, Road, TestBroker, eventually};

pub(super) async fn ids(client: &Client, partition: &str) -> Vec<String> {
    read(client, partition).await.into_iter().map(|(_, id)| id).collect()
}

pub(super) async fn spooled(client: &Client, partition: &str, ids: &[&str]) {
    let told = push(client, partition, ids).await;
    assert!(told.iter().all(|result| result.status == "buffered"), "{told:?}");
}

/// Files that hold records.
pub(super) fn files(dir: &Path) -> Vec<PathBuf> {
    let mut files: Vec<PathBuf> = std::fs::read_dir(dir).unwrap().flatten().map(|entry| entry.path()).collect();
    files.retain(|path| path.extension().is_some_and(|found| found == "buf" || found == "tmp"));
    files
}

fn keyed(config: &mut Config, key: &str) {
    let keyed = Config::from_parts(["regent"], &[("QUEEN_ENCRYPTION_KEY", key)].into()).unwrap();
    config.security = keyed.security;
}

/// An earlier build named its files after the clock, which may have gone back between two of them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn records_are_stored_in_the_order_of_their_acceptance_whatever_the_clock_said() {
    let dir = TempDir::with_prefix("regent-it-spool-").unwrap();
    let first = TestBroker::start().await;
    let on_dir = |config: &mut Config| config.spool.file_buffer_dir = Some(dir.path().to_owned());
    let broker = first.another_tuned(on_dir).await;
    push_mode(&broker, true).await;
    spooled(&broker, "p", &["a", "b"]).await;
    broker.stop().await;
    let [file] = files(dir.path()).try_into().unwrap();
    std::fs::rename(file, dir.path().join("push-9999999999999-00000001.buf")).unwrap();
    let broker = first.another_tuned(on_dir).await;
    eventually(PATIENCE, async || modes(&broker).await["bufferedMessages"] == 2).await;
    spooled(&broker, "p", &["c"]).await;
    push_mode(&broker, false).await;
    drained(&broker).await;
    assert_eq!(ids(&broker, "p").await, ["a", "b", "c"]);
}

/// A start without the encryption key, and one with another: the records wait for it, the others do not wait for them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn records_wait_for_a_key_that_is_missing_for_a_while() {
    let dir = TempDir::with_prefix("regent-it-spool-").unwrap();
    let with = |key: Option<String>| {
        let dir = dir.path().to_owned();
        move |config: &mut Config| {
            config.spool.file_buffer_dir = Some(dir);
            key.iter().for_each(|key| keyed(config, key));
        }
    };
    let item = |id: &str| json!({ "queue": "secret", "partition": "p", "transactionId": id, "payload": id });
    let broker = TestBroker::tuned(Road::Fused, with(Some("ab".repeat(32)))).await;
    broker.configure("secret", json!({ "encryptionEnabled": true })).await;
    broker.configure("q", json!({})).await;
    push_mode(&broker, true).await;
    assert_eq!(broker.push(json!([item("a"), item("b")])).await[1].status, "buffered");
    spooled(&broker, "open", &["c"]).await;
    let db = broker.stop_keeping_the_database().await;
    for key in [None, Some("cd".repeat(32))] {
        let broker = Broker::tuned(&db.url, with(key)).await;
        push_mode(&broker, false).await;
        eventually(PATIENCE, async || {
            let stats = modes(&broker).await["bufferStats"].clone();
            stats["held"]["partitions"] == 1 || stats["failedFiles"]["count"] != 0
        })
        .await;
        eventually(PATIENCE, async || ids(&broker, "open").await == ["c"]).await;
        // The broker lowers its count only after the commit that made the message visible.
        eventually(PATIENCE, async || modes(&broker).await["bufferedMessages"] == 2).await;
        broker.stop().await;
    }
    let broker = Broker::tuned(&db.url, with(Some("ab".repeat(32)))).await;
    drained(&broker).await;
    let popped = broker.pop(&Pop::queue("secret").batch(10)).await;
    assert_eq!(popped.ids(), ["a", "b"]);
    assert_eq!(popped.messages[0].data, json!("a"));
}

/// The messages of a push succeed or fail together per partition, not per request.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_message_that_cannot_be_spooled_fails_alone() {
    let broker = TestBroker::tuned(Road::Fused, |config| config.spool.mib_max = 1).await;
    broker.configure("secret", json!({ "encryptionEnabled": true })).await;
    push_mode(&broker, true).await;
    let item = |queue: &str, partition: &str, payload: &str| json!({ "queue": queue, "partition": partition, "payload": payload });
    let large = "x".repeat(2 << 20);
    let items = json!({ "items": [item("q", "a", "1"), item("secret", "p", "2"), item("q", "b", &large), item("q", "b", "3"), item("q", "c", "4")] });
    let reply = broker.post_json("/api/v1/push", &items).await.expect(500).json();
    let told: Vec<&str> = reply.as_array().unwrap().iter().map(|result| result["status"].as_str().unwrap()).collect();
    assert_eq!(told, ["buffered", "failed", "failed", "failed", "buffered"]);
    push_mode(&broker, false).await;
    drained(&broker).await;
    let counts = [ids(&broker, "a").await.len(), ids(&broker, "b").await.len(), ids(&broker, "c").await.len()];
    assert_eq!(counts, [1, 0, 1]);
}

/// Somebody clears the directory under a running broker.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn records_whose_files_are_deleted_are_stored_all_the_same() {
    let dir = TempDir::with_prefix("regent-it-spool-").unwrap();
    let broker = spooling(dir.path()).await;
    push_mode(&broker, true).await;
    for id in ["a", "b", "c"] {
        spooled(&broker, "p", &[id]).await;
        files(dir.path()).iter().for_each(|file| std::fs::remove_file(file).unwrap());
    }
    push_mode(&broker, false).await;
    drained(&broker).await;
    assert_eq!(ids(&broker, "p").await, ["a", "b", "c"]);
    assert_eq!(push(&broker, "p", ["d"]).await[0].status, "queued");
}

/// A sector goes bad: what it held is lost, and nothing else; the file is kept.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_damaged_record_takes_no_other_with_it() {
    let dir = TempDir::with_prefix("regent-it-spool-").unwrap();
    let first = TestBroker::start().await;
    let on_dir = |config: &mut Config| config.spool.file_buffer_dir = Some(dir.path().to_owned());
    let broker = first.another_tuned(on_dir).await;
    first.configure("q", json!({})).await;
    push_mode(&broker, true).await;
    spooled(&broker, "p", &["one", "two", "three"]).await;
    broker.stop().await;
    let [file] = files(dir.path()).try_into().unwrap();
    let mut bytes = std::fs::read(&file).unwrap();
    let at = bytes.windows(5).position(|window| window == b"\"two\"").unwrap();
    bytes[at + 1] ^= 1;
    std::fs::write(&file, bytes).unwrap();
    let broker = first.another_tuned(on_dir).await;
    push_mode(&broker, false).await;
    drained(&broker).await;
    assert_eq!(ids(&broker, "p").await, ["one", "three"]);
    eventually(PATIENCE, async || modes(&broker).await["bufferStats"]["failedFiles"]["count"] == 1).await;
}

/// PostgreSQL refuses one record for what is in it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_record_that_is_refused_for_good_is_put_aside_alone() {
    let dir = TempDir::with_prefix("regent-it-spool-").unwrap();
    let broker = spooling(dir.path()).await;
    broker.configure("q", json!({})).await;
    // Of a batch, only the sum shows.
    broker
        .db
        .execute(
            "CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
            IF NEW.payload_bytes > 100000 THEN RAISE EXCEPTION 'no such data' USING ERRCODE = '22000'; END IF;
            RETURN NEW; END $$",
        )
        .await;
    broker
        .db
        .execute("CREATE TRIGGER refuse BEFORE INSERT ON queen.log_segments FOR EACH ROW EXECUTE FUNCTION refuse()")
        .await;
    push_mode(&broker, true).await;
    let payload = |n: usize| if n == 13 { "x".repeat(100_001) } else { n.to_string() };
    let item =
        |n: usize| json!({ "queue": "q", "partition": "p", "transactionId": n.to_string(), "payload": payload(n) });
    broker.push((0..20).map(item).collect()).await;
    push_mode(&broker, false).await;
    drained(&broker).await;
    let expected: Vec<String> = (0..20).filter(|n| *n != 13).map(|n| n.to_string()).collect();
    assert_eq!(ids(&broker, "p").await, expected);
    let aside: Vec<PathBuf> = files(&dir.path().join("failed"));
    assert!(aside.len() == 1 && holds(&std::fs::read(&aside[0]).unwrap(), &"x".repeat(100)), "{aside:?}");
    broker.db.execute("DROP TRIGGER refuse ON queen.log_segments").await;
    broker.db.execute("DROP FUNCTION refuse").await;
}

/// Two brokers were started over one directory, and only one of them goes on.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_a_broker_leaves_in_a_shared_directory_is_stored_by_another() {
    let dir = TempDir::with_prefix("regent-it-spool-").unwrap();
    let first = TestBroker::start().await;
    let on_dir = |config: &mut Config| config.spool.file_buffer_dir = Some(dir.path().to_owned());
    let (one, other) = (first.another_tuned(on_dir).await, first.another_tuned(on_dir).await);
    push_mode(&one, true).await;
    eventually(PATIENCE, async || modes(&other).await["maintenanceMode"] == true).await;
    // To a queue that they do not know: the payload is sealed with a key from beside the spool.
    spooled(&other, "p", &["a", "b"]).await;
    other.stop().await;
    push_mode(&one, false).await;
    eventually(PATIENCE, async || ids(&one, "p").await == ["a", "b"]).await;
}
