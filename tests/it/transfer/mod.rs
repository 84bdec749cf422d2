//! `regent export`, `regent import`, and the routes that copy a tenant for a move.

mod columns;
mod copies;
mod files;
mod identities;
mod limits;
mod names;
mod refusals;
mod validation;

use std::process::Stdio;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use regent::broker::transfer::format::{Counts, extend_checksum};
use regent::config::{Config, EncryptionKey};
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt;

use crate::harness::{Client, PATIENCE, Pop, Road, TestBroker, eventually, numbered};

const KEY: &str = "1111111111111111111111111111111111111111111111111111111111111111";
const DEFAULT_TENANT: &str = "00000000-0000-0000-0000-000000000001";
/// A payload that is not on one line.
const PRETTY: &str = "{\r\n  \"n\": 1.50\n}";

fn with_key(config: &mut Config, key: &str) {
    config.security.encryption_key = Some(EncryptionKey::parse(key).unwrap());
    config.authentication.tenancy_header = true;
    config.retention.interval_ms = 40;
}

async fn keyed() -> TestBroker {
    TestBroker::tuned(Road::Fused, |config| with_key(config, KEY)).await
}

/// Runs a command that must exit with this code. Returns its standard output and standard error.
pub async fn run(broker: &Client, code: i32, line: &[&str], input: &[u8]) -> (String, String) {
    let mut command = tokio::process::Command::new(env!("CARGO_BIN_EXE_regent"));
    command.args(line).env("REGENT_URL", broker.address.to_string()).kill_on_drop(true);
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut stdin = child.stdin.take().unwrap();
    // A command that refuses its input does not read all of it.
    let (_, output) = tokio::join!(async move { stdin.write_all(input).await }, child.wait_with_output());
    let output = output.unwrap();
    let (out, errors) = (String::from_utf8(output.stdout).unwrap(), String::from_utf8(output.stderr).unwrap());
    assert_eq!(output.status.code(), Some(code), "{line:?}: {errors}");
    (out, errors)
}

pub async fn export(broker: &Client, arguments: &[&str]) -> String {
    run(broker, 0, &[&["export"], arguments].concat(), b"").await.0
}

pub async fn import(broker: &Client, arguments: &[&str], file: &str) -> String {
    run(broker, 0, &[&["import"], arguments].concat(), file.as_bytes()).await.0
}

/// The records of a file, sorted, without what depends on the database or on where segments were split.
pub fn records(file: &str) -> Vec<String> {
    let records = file.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    let records =
        records.filter(|record| !["header", "end", "keyVersions"].contains(&record["type"].as_str().unwrap()));
    let text = |mut record: Value| {
        record["segment"] = Value::Null;
        record.to_string()
    };
    let mut records: Vec<String> = records.map(text).collect();
    records.sort();
    records
}

async fn is_refused(broker: &Client, file: &str, cause: &str) {
    let (_, error) = run(broker, 1, &["import"], file.as_bytes()).await;
    assert!(error.contains(cause), "{cause}: {error}");
}

/// Sets a field in all records of one type, and gives the file a new id and a matching trailer.
fn edited(file: &str, kind: &str, field: &str, value: Value) -> String {
    let (mut text, mut checksum, mut counts) = (String::new(), 0, Counts::new());
    for mut record in file.lines().map(|line| serde_json::from_str::<Value>(line).unwrap()) {
        match record["type"].as_str().unwrap() {
            "header" => record["id"] = json!(uuid::Uuid::new_v4()),
            "end" => break,
            name => *counts.entry(name.to_owned()).or_default() += 1,
        }
        if record["type"] == kind {
            record[field] = value.clone();
        }
        let line = record.to_string();
        checksum = extend_checksum(checksum, line.as_bytes());
        text += &(line + "\n");
    }
    text + &json!({"type": "end", "counts": counts, "checksum": format!("{checksum:016x}")}).to_string()
}

/// Stores a window of the query `sums` for the partition `p` of `sales`, under the key that the published clients use.
/// Returns that key and the state from before.
pub async fn store_window(broker: &Client, total: i64) -> (String, Value) {
    let query = json!({"name": "sums", "source_queue": "sales", "config_hash": "h"});
    let query = broker.post_json("/streams/v1/queries", &query).await.expect(200).json()["query_id"].take();
    broker.push_ids("sales", "p", [total.to_string()]).await;
    let pop = Pop::partition("sales", "p").group(&format!("g{total}")).all().wait_ms(30_000);
    let partition = broker.pop(&pop).await.partition_id;
    let mut request = json!({"query_id": query, "partition_id": partition});
    let state = broker.post_json("/streams/v1/state/get", &request).await.expect(200).json();
    let key = format!("tumb:60\u{1f}0\u{1f}{partition}");
    request["state_ops"] = json!([{"type": "upsert", "key": key, "value": total}]);
    assert_eq!(broker.post_json("/streams/v1/cycle", &request).await.json()["success"], true);
    (key, state["rows"].as_array().unwrap().iter().map(|row| json!([row["key"], row["value"]])).collect())
}

/// Sets a tenant's `limits` or `kv-timers/quotas` as an operator.
pub async fn set_limits(broker: &Client, what: &str, tenant: &str, body: Value) {
    let path = format!("/api/v1/system/{what}/{tenant}");
    broker.try_send(reqwest::Method::PUT, &path, Some(body.to_string().into())).await.unwrap().expect(200);
}

async fn put_key(broker: &Client, key: &str, value: i64) -> i64 {
    let put = json!({"operations": [{"op": "put", "ns": "prices", "key": key, "value": value, "ttlSeconds": 86_400}]});
    broker.post_json("/api/v1/kv", &put).await.expect(200).json()["results"][0]["version"].as_i64().unwrap()
}

/// Gives the default tenant a record of every type that a move carries.
async fn furnish(broker: &TestBroker) {
    let retention = json!({"retentionEnabled": true, "retentionSeconds": 600});
    broker.configure("aged", retention).await;
    broker.push_ids("aged", "gone", ["old"]).await;
    broker.db.age_queue("aged", 900).await;
    eventually(PATIENCE, async || broker.db.log_bounds("aged", "gone").await == Some((1, 0, 0))).await;

    broker.configure("orders", json!({"leaseTime": 77, "namespace": "shop"})).await;
    broker.push_ids("orders", "a", numbered("a", 0..4)).await;
    broker.push_ids("orders", "a", numbered("a", 4..6)).await;
    let item = format!(r#"{{"queue":"orders","partition":"b \"é\"","payload":{PRETTY},"headers":{{"from":"web"}}}}"#);
    broker.push_body(format!(r#"{{"items":[{item}]}}"#)).await.expect(201);
    let billing = Pop::partition("orders", "a").group("billing").all().batch(1);
    for status in ["completed", "dlq", "dlq", "failed"] {
        broker.ack("billing", broker.pop(&billing).await.items(status)).await;
    }
    let letter = broker.get("/api/v1/dlq").await.json()["messages"][0]["id"].take();
    let replay = format!("/api/v1/dlq/{}/replay", letter.as_str().unwrap());
    broker.post_json(&replay, &json!({"onlyFailedGroup": true})).await.expect(200);
    assert!(broker.pop(&Pop::queue("orders").group("recent").set("subscriptionMode", "new")).await.is_empty());
    assert!(broker.pop(&Pop::partition("missing", "p").group("waiting")).await.is_empty());
    assert!(broker.pop(&Pop::discover().set("namespace", "other").group("labelled")).await.is_empty());

    broker.configure("secrets", json!({"encryptionEnabled": true})).await;
    let secret = |id| json!({"queue": "secrets", "transactionId": id, "payload": "confidential"});
    broker.push(json!([secret("s0"), secret("s1")])).await;
    let popped = broker.pop(&Pop::queue("secrets").group("g").all().batch(1)).await;
    broker.ack("g", popped.items("dlq")).await;
    let timer = json!({"op": "schedule", "queue": "secrets", "timerKey": "k", "delayMs": 9_000_000, "txn": "t",
                       "payload": BASE64_STANDARD.encode("\"confidential\"")});
    broker.post_json("/api/v1/timers", &json!({"operations": [timer]})).await.expect(200);
    let query = json!({"name": "sums", "source_queue": "secrets", "config_hash": "h"});
    let query = broker.post_json("/streams/v1/queries", &query).await.expect(200).json()["query_id"].take();
    let cycle = json!({"query_id": query, "partition_id": popped.partition_id,
                       "state_ops": [{"type": "upsert", "key": "k\u{0}", "value": "confidential"}]});
    broker.post_json("/streams/v1/cycle", &cycle).await.expect(200);
    put_key(broker, "eur", 1).await;
    broker.db.execute("INSERT INTO queen.tenant_limits (tenant, queues) VALUES (queen.default_tenant(), 50)").await;
    broker.db.execute("INSERT INTO queen.kv_quota (tenant, max_rows) VALUES (queen.default_tenant(), 50)").await;
}

async fn furnished() -> TestBroker {
    let broker = keyed().await;
    furnish(&broker).await;
    broker
}
