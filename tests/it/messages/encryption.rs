//! Payloads at rest: who can read them, and through whom.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use regent::config::EncryptionKey;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::harness::{Broker, BrokerProcess, Client, Database, PATIENCE, Pop, Road, TestBroker, eventually};
use crate::transfer::{export, run};

pub fn key(digit: &str) -> Option<EncryptionKey> {
    EncryptionKey::parse(&digit.repeat(64)).ok()
}

pub async fn keyed(digit: &str) -> TestBroker {
    TestBroker::tuned(Road::Fused, |config| config.security.encryption_key = key(digit)).await
}

pub async fn merge(client: &Client, queue: &str, options: Value) -> Value {
    client.configure_reply(&json!({ "queue": queue, "mode": "merge", "options": options })).await.expect(200).json()
}

async fn turn_off(client: &Client, queue: &str) {
    let configured = merge(client, queue, json!({ "encryptionEnabled": false })).await;
    assert_eq!(configured["options"]["encryptionEnabled"], false);
}

fn mode(path: &Path) -> u32 {
    std::fs::metadata(path).unwrap().permissions().mode() & 0o777
}

/// Whoever gets hold of an envelope cannot read it by pushing it: that it looks like one says nothing.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_envelope_that_was_pushed_is_a_payload_like_any_other() {
    let db = Database::fresh().await;
    let key = "0123456789abcdef".repeat(4);
    let broker =
        Broker::from_environment([("DATABASE_URL", db.url.as_str()), ("QUEEN_ENCRYPTION_KEY", &key)]).await.unwrap();
    let give_up = async |queue: &str| {
        let popped = broker.pop(&Pop::queue(queue).group("g").all()).await;
        broker.ack_one("g", popped.messages[0].item("dlq")).await;
        popped.messages[0].data.clone()
    };
    broker.configure("secret", json!({ "encryptionEnabled": true })).await;
    broker.push(json!([{ "queue": "secret", "payload": "4111" }])).await;
    assert_eq!(give_up("secret").await, "4111");
    let envelope: Value = serde_json::from_str(&db.dead_letters().await[0].payload).unwrap();
    assert!(envelope["authTag"].is_string());

    // To the queue of the attacker, and to the one that it is from, which does not encrypt any more.
    turn_off(&broker, "secret").await;
    for queue in ["mine", "secret"] {
        broker.push(json!([{ "queue": queue, "transactionId": "stolen", "payload": envelope }])).await;
        assert_eq!(give_up(queue).await, envelope, "popped");
        let listed: Value = broker.get(&format!("/api/v1/messages?queue={queue}")).await.expect(200).json();
        let listed =
            listed["messages"].as_array().unwrap().iter().find(|row| row["transactionId"] == "stolen").unwrap();
        assert_eq!(listed["data"], envelope, "listed");
        let letters: Value = broker.get(&format!("/api/v1/dlq?queue={queue}")).await.expect(200).json();
        assert_eq!(letters["messages"][0]["data"], envelope, "given up");
        let replay = format!("/api/v1/dlq/{}/replay", letters["messages"][0]["id"].as_str().unwrap());
        broker.post_json(&replay, &json!({ "queue": "replayed" })).await.expect(200);
        let replayed = broker.pop(&Pop::queue("replayed").group("g").all()).await;
        assert_eq!(replayed.messages[0].data, envelope, "replayed");
        broker.ack_one("g", replayed.messages[0].item("completed")).await;
    }
}

/// Nor by calling it encrypted in a timer.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_envelope_in_a_timer_is_a_payload_like_any_other() {
    let db = Database::migrated().await;
    let process = BrokerProcess::on_with(&db.url, &[("QUEEN_ENCRYPTION_KEY", &"ab".repeat(32))]).await;
    let client = process.client();
    let schedule = async |payload: &Value, encrypted: bool| {
        let timer = json!({ "op": "schedule", "queue": "q", "timerKey": "k", "txn": "t", "delayMs": 600_000,
                            "payload": payload, "encrypted": encrypted });
        client.post_json("/api/v1/timers", &json!([timer])).await.expect(200);
        let pending = client.get("/api/v1/timers/q/k").await.expect(200).json();
        assert_eq!(pending["encrypted"], true);
        pending["payload"].clone()
    };
    client.configure("q", json!({ "encryptionEnabled": true })).await;
    let stolen = schedule(&json!(STANDARD.encode("4111")), false).await;
    turn_off(&client, "q").await;
    schedule(&stolen, true).await;
    db.execute("UPDATE queen.timers SET fire_at = fire_at - interval '1 hour'").await;
    let envelope: Value = serde_json::from_slice(&STANDARD.decode(stolen.as_str().unwrap()).unwrap()).unwrap();
    assert_eq!(client.pop(&Pop::queue("q").all().wait_ms(20_000)).await.messages[0].data, envelope);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_an_explicit_false_in_merge_mode_turns_encryption_off() {
    let broker = keyed("1").await;
    broker.configure("q", json!({})).await;
    let file = export(&broker, &[]).await;
    broker.configure("q", json!({ "encryptionEnabled": true })).await;
    for (mode, options, is_warned) in [
        ("replace", json!({ "leaseTime": 90 }), false),
        ("replace", json!({ "encryptionEnabled": false }), true),
        ("merge", json!({ "leaseTime": 91 }), false),
        ("merge", json!({ "encryptionEnabled": null }), true),
    ] {
        let reply =
            broker.configure_reply(&json!({ "queue": "q", "mode": mode, "options": options })).await.expect(200);
        assert_eq!(reply.json()["options"]["encryptionEnabled"], true, "{mode} {options}");
        assert_eq!(reply.text.contains("to turn encryption off"), is_warned, "{mode} {options}");
    }
    let refusal = run(&broker, 1, &["import"], file.as_bytes()).await.1;
    assert!(refusal.contains("is encrypted, but the one in the file is not"), "{refusal}");
    let refusal = run(&broker, 1, &["queue", "q", "--set", "encryptionEnabled="], b"").await.1;
    assert!(refusal.contains("true or false"), "{refusal}");
    turn_off(&broker, "q").await;
}

/// What waits in the spool is for the user of the broker, also what an earlier version left there for everybody.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nobody_else_reads_the_spool() {
    let around = TempDir::with_prefix("regent-it-spool-").unwrap();
    let dir = around.path().join("spool");
    let db = Database::fresh().await;
    let environment = [("DATABASE_URL", db.url.as_str()), ("FILE_BUFFER_DIR", dir.to_str().unwrap())];
    let files = || std::fs::read_dir(&dir).unwrap().map(|entry| entry.unwrap().path()).filter(|path| path.is_file());
    let broker = Broker::from_environment(environment).await.unwrap();
    broker.post_json("/api/v1/system/maintenance", &json!({ "enabled": true })).await.expect(200);
    assert_eq!(broker.push(json!([{ "queue": "q", "payload": 1 }])).await[0].status, "buffered");
    assert_eq!(mode(&dir), 0o700);
    assert!(files().all(|file| mode(&file) == 0o600));
    broker.stop().await;

    files().for_each(|file| std::fs::set_permissions(file, Permissions::from_mode(0o644)).unwrap());
    let broker = Broker::from_environment(environment).await.unwrap();
    assert!(files().count() > 1 && files().all(|file| mode(&file) == 0o600));
    broker.post_json("/api/v1/system/maintenance", &json!({ "enabled": false })).await.expect(200);
    eventually(PATIENCE, async || broker.pop(&Pop::queue("q")).await.messages.len() == 1).await;
}
