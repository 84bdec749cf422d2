//! Imports and what belongs to the operator: limits, quotas, and the counter of key versions that all tenants share.

use serde_json::json;

use super::{
    DEFAULT_TENANT, edited, export, furnished, import, is_refused, keyed, put_key, run, set_limits, store_window,
};
use crate::harness::{Road, TestBroker, numbered};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_tenant_behind_a_gateway_imports_no_limits() {
    const TENANT: &str = "6a1f7c52-5d0c-4a53-8f0e-0c7c0f6f1a01";
    let source = keyed().await;
    source.push_ids("q", "p", ["m"]).await;
    set_limits(&source, "limits", DEFAULT_TENANT, json!({"storedBytes": 1_000_000})).await;
    let file = export(&source, &[]).await;
    let target = TestBroker::tuned(Road::Fused, |config| config.authentication.tenancy_header = true).await;
    assert!(file.contains("1000000"), "{file}");
    import(&target, &["--tenant", TENANT], &file).await;
    assert!(!target.get("/api/v1/system/limits").await.expect(200).text.contains("1000000"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_is_not_refused_by_its_own_limits() {
    let source = keyed().await;
    source.push_ids("q", "p", numbered("m", 0..60)).await;
    put_key(&source, "eur", 1).await;
    set_limits(&source, "limits", DEFAULT_TENANT, json!({"storedBytes": 20})).await;
    set_limits(&source, "kv-timers/quotas", DEFAULT_TENANT, json!({"maxRows": 0})).await;
    let file = export(&source, &[]).await;
    let target = TestBroker::tuned(Road::Fused, |config| {
        config.authentication.tenancy_header = true;
        config.limits.tenant_stored_bytes = Some(10);
        config.http.body_bytes_max = 8192;
    })
    .await;
    import(&target, &[], &file).await;
    assert_eq!(target.get("/api/v1/system/limits").await.json()["tenants"][DEFAULT_TENANT]["storedBytes"], 20);
    source.delete_queue("q").await;
    import(&source, &[], &file).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_limits_of_the_target_cover_stream_state_and_due_times() {
    let (source, target) = (furnished().await, keyed().await);
    store_window(&source, 1).await;
    let file = export(&source, &[]).await;
    set_limits(&target, "limits", DEFAULT_TENANT, json!({"storedBytes": 100_000})).await;
    is_refused(&target, &edited(&file, "streamState", "bytes", json!(60_000)), "stored bytes").await;
    set_limits(&target, "kv-timers/quotas", DEFAULT_TENANT, json!({"maxHorizonSeconds": 60})).await;
    is_refused(&target, &file, "seconds until its last timer").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn key_versions_keep_rising_and_no_file_makes_other_exports_unusable() {
    let (source, shared, target) = (keyed().await, keyed().await, keyed().await);
    put_key(&source, "eur", 1).await;
    let file = export(&source, &[]).await;
    let high = edited(&export(&target, &[]).await, "keyVersions", "last", json!(999_999_999_999_999_i64));
    let as_tenant = ["import", "--tenant", "0b8a4b0e-6a53-4f3e-9a53-5f9d1b3c2a10"];
    assert!(run(&shared, 1, &as_tenant, high.as_bytes()).await.1.contains("only an operator"));
    import(&shared, &[], &high).await;
    let version = put_key(&shared, "usd", 1).await;
    import(&source, &[], &export(&shared, &[]).await).await;
    assert!(put_key(&source, "usd", 2).await > version);

    for (kind, field) in [("key", "version"), ("keyVersions", "last")] {
        is_refused(&target, &edited(&file, kind, field, json!(1_i64 << 53)), "is too high").await;
    }
    import(&target, &[], &edited(&file, "key", "version", json!(7_000_000_000_i64))).await;
    assert!((7_000_000_001..8_000_000_000).contains(&put_key(&target, "eur", 2).await));
}
