//! Which files with a correct checksum a broker may import.

use serde_json::json;

use super::{edited, export, furnished, import, is_refused, keyed};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_import_refuses_what_the_api_refuses() {
    let (source, target) = (furnished().await, keyed().await);
    let file = export(&source, &["--decrypt"]).await;
    let (long, not_json) = (json!("x".repeat(1100)), json!("ew=="));
    for (kind, field, value, cause) in [
        ("queue", "retentionSinkHold", json!("a b"), "retentionSinkHold must match"),
        ("queue", "retryBackoff", json!(101), "retryBackoff must be"),
        ("queue", "minPopWaitTime", json!(60_001), "minPopWaitTime is out of range"),
        ("queue", "maxStoredBytes", json!(-1), "maxStoredBytes must be"),
        ("queue", "groupExpirySeconds", json!(-1), "groupExpirySeconds must not"),
        ("partition", "partition", long.clone(), "partition is longer"),
        ("group", "group", long.clone(), "group is longer"),
        ("cursor", "retries", json!(-1), "retries must not be negative"),
        ("cursor", "expiredLeaseEnds", json!([null]), "the type cursor has an invalid value"),
        ("message", "payloadBase64", not_json.clone(), "must be JSON"),
        ("message", "headers", json!({"a": 1}), "headers.a must be a string"),
        ("deadLetter", "headers", json!("{"), "headers must be an object"),
        ("timer", "repeat", json!(r#"{"cron":"often"}"#), "cron"),
        ("timer", "key", long, "key must have"),
        ("timer", "zstd", json!(true), "payload: "),
        ("key", "namespace", json!("Prices"), "the namespace must match"),
        ("key", "payloadBase64", not_json, "must be JSON"),
        ("streamState", "bytes", json!(1), "bytes is less"),
    ] {
        is_refused(&target, &edited(&file, kind, field, value), cause).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_delayed_push_to_the_queue_with_the_empty_name_can_be_restored() {
    let (source, target) = (keyed().await, keyed().await);
    let push = json!({"items": [{"queue": "", "payload": 1, "delayMs": 9_000_000}]});
    source.post_json("/api/v1/push", &push).await.expect(201);
    import(&target, &[], &export(&source, &[]).await).await;
    assert!(export(&target, &[]).await.contains(r#""type":"timer""#));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_storage_options_survive_an_export() {
    let (source, target) = (keyed().await, keyed().await);
    let options = json!({"maxStoredBytes": "5GB", "deadLetterRetentionSeconds": 700, "groupExpirySeconds": 900});
    source.configure("q", options).await;
    let file = export(&source, &[]).await;
    assert!(file.lines().next().unwrap().contains(r#""version":2"#), "{file}");
    import(&target, &[], &file).await;
    let sql = "SELECT max_stored_bytes, dead_letter_retention_seconds, group_expiry_seconds FROM queen.queues";
    let stored: (i64, i32, i32) = sqlx::query_as(sql).fetch_one(&target.db.pool).await.unwrap();
    assert_eq!(stored, (5 << 30, 700, 900));
}
