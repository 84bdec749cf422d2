//! Files with a correct checksum whose records no request could have created.

use serde_json::json;

use super::{edited, export, furnished, is_refused, keyed};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_import_refuses_what_the_api_refuses() {
    let (source, target) = (furnished().await, keyed().await);
    let file = export(&source, &["--decrypt"]).await;
    let (long, not_json) = (json!("x".repeat(1100)), json!("ew=="));
    for (kind, field, value, cause) in [
        ("queue", "retentionSinkHold", json!("a b"), "retentionSinkHold must match"),
        ("queue", "retryBackoff", json!(101), "retryBackoff must be"),
        ("queue", "minPopWaitTime", json!(60_001), "minPopWaitTime is out of range"),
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
