//! Files that are imported.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::{KEY, PRETTY, edited, export, furnished, import, keyed, put_key, records, run, set_limits, with_key};
use crate::harness::{PATIENCE, Pop, Road, TestBroker, eventually, numbered};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_tenant_arrives_whole_and_keeps_working() {
    let (source, target) = (furnished().await, keyed().await);
    source.db.execute("SELECT setval('queen.kv_versions', 5000000000)").await;
    let file = export(&source, &[]).await;
    let type_of = |line| serde_json::from_str::<Value>(line).unwrap()["type"].as_str().unwrap().to_owned();
    let types: BTreeSet<String> = file.lines().map(type_of).collect();
    assert_eq!(types.len(), 19, "every type but `staged`: {types:?}");
    assert!(!file.contains("confidential"));
    assert!(import(&target, &[], &file).await.contains("Imported 10 messages"));
    assert_eq!(records(&export(&target, &[]).await), records(&file));
    assert!(import(&target, &[], &file).await.contains("already imported"));

    let billing = target.pop(&Pop::partition("orders", "a").group("billing").batch(3)).await;
    assert_eq!(billing.ids(), ["a3", "a4", "a5"]);
    assert!(target.ack("billing", billing.items("completed")).await.iter().all(|ack| ack.success));
    assert!(target.pop_reply(&Pop::partition("orders", "b \"é\"").group("other").all()).await.text.contains(PRETTY));
    let secret = target.pop(&Pop::queue("secrets").group("g")).await;
    assert_eq!(secret.messages[0].data, "confidential");
    // Retention would postpone the hash of a leased message, if it reached the hash before the message.
    assert!(target.ack("g", secret.items("completed")).await.iter().all(|ack| ack.success));
    let again =
        |queue, partition, id| json!({"queue": queue, "partition": partition, "transactionId": id, "payload": 1});
    let pushed = target
        .push(json!([again("orders", "a", "a0"), again("aged", "gone", "old"), again("orders", "a", "new")]))
        .await;
    assert_eq!(
        pushed.iter().map(|result| result.status.as_str()).collect::<Vec<_>>(),
        ["duplicate", "duplicate", "queued"]
    );
    assert_eq!(target.pop(&Pop::queue("orders").group("recent").batch(9).wait_ms(10_000)).await.ids(), ["new"]);
    assert!(put_key(&target, "eur", 2).await > 5_000_000_000);

    target.configure("secrets", json!({"retentionEnabled": true, "retentionSeconds": 600})).await;
    target.db.age_queue("secrets", 90_000).await;
    let left = "SELECT count(*) FROM queen.log_partitions WHERE name = 'Default' AND least(log_start, txns_start) <= last_offset";
    eventually(PATIENCE, async || sqlx::query_scalar::<_, i64>(left).fetch_one(&target.db.pool).await.unwrap() == 0)
        .await;
    let audit = target.get("/api/v1/audit").await.text;
    assert_eq!((audit.matches("/api/v1/imports").count(), audit.matches("/api/v1/export").count()), (1, 1), "{audit}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn encrypted_payloads_follow_another_name_tenant_or_key() {
    const TENANT: &str = "0b8a4b0e-6a53-4f3e-9a53-5f9d1b3c2a10";
    let source = furnished().await;
    let stranger = TestBroker::tuned(Road::Fused, |config| with_key(config, &KEY.replace('1', "2"))).await;
    import(&source, &["--as", "copy"], &export(&source, &["secrets"]).await).await;
    // Imports that run concurrently must not take each other's dead letters.
    let secrets = export(&source, &["secrets", "--decrypt"]).await;
    tokio::join!(import(&stranger, &["--as", "one"], &secrets), import(&stranger, &["--as", "two"], &secrets));
    assert_eq!(stranger.get("/api/v1/dlq").await.json()["messages"].as_array().unwrap().len(), 2);
    assert_eq!(source.pop(&Pop::queue("copy").group("g")).await.messages[0].data, "confidential");
    let file = export(&source, &[]).await;
    for broker in [&source, &stranger] {
        set_limits(broker, "kv-timers/quotas", TENANT, json!({})).await;
    }
    let refusal = run(&source, 1, &["import", "--tenant", TENANT], file.as_bytes()).await.1;
    assert!(refusal.contains("encrypted for another tenant"), "{refusal}");
    import(&source, &["--tenant", TENANT], &export(&source, &["--decrypt"]).await).await;
    // Behind a gateway, the default tenant is the operator, who may import another tenant's ciphertext.
    let operator = keyed().await;
    import(&operator, &[], &export(&source, &["--tenant", TENANT]).await).await;
    // A message, a dead letter with its message, and a timer in each of two queues, and the stream state.
    assert_eq!(export(&operator, &["--decrypt"]).await.matches("confidential").count(), 9);
    let plain = export(&source, &["--decrypt", "--tenant", TENANT]).await;

    assert!(run(&stranger, 1, &["import"], file.as_bytes()).await.1.contains("REGENT_ENCRYPTION_KEY"));
    import(&stranger, &["--tenant", TENANT], &plain).await;
    assert!(!export(&stranger, &["--tenant", TENANT]).await.contains("confidential"));
    assert_eq!(records(&export(&stranger, &["--decrypt", "--tenant", TENANT]).await), records(&plain));

    // A copy for another tenant has ids of its own, so that the original can still move to this database.
    let letter = source.get("/api/v1/dlq?queue=orders").await.json()["messages"][0]["id"].take();
    let orders = export(&source, &["orders"]).await;
    let third = ["--tenant", "0b8a4b0e-6a53-4f3e-9a53-5f9d1b3c2a11"];
    set_limits(&stranger, "kv-timers/quotas", third[1], json!({})).await;
    import(&stranger, &third, &orders).await;
    let id = letter.as_str().unwrap();
    assert!(orders.contains(id) && !export(&stranger, &third).await.contains(id));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_position_that_rests_on_a_snapshot_and_staged_rows_are_carried() {
    let (source, target) = (keyed().await, keyed().await);
    source.push_ids("q", "p", ["before"]).await;
    assert!(source.pop(&Pop::partition("q", "other").group("g").set("subscriptionMode", "new")).await.is_empty());
    source.push_ids("q", "p", ["in flight"]).await;
    // As if the second push had taken its time before the registration, and had committed after it.
    source.db.execute("UPDATE queen.consumer_groups SET subscribed_at = clock_timestamp()").await;
    // The messages of a repeating timer have longer transaction ids than a push allows.
    let timer = json!({"op": "schedule", "queue": "q", "partition": "timed", "timerKey": "k", "delayMs": 0,
                       "txn": "t".repeat(1024), "payload": "MQ==", "repeat": {"everySeconds": 86_400}});
    source.post_json("/api/v1/timers", &json!({"operations": [timer]})).await.expect(200);
    eventually(PATIENCE, async || source.db.last_offset("q", "timed").await == Some(0)).await;
    source.post_json("/api/v1/system/maintenance", &json!({"enabled": true})).await.expect(200);
    source.db.execute("SELECT queen.push('q', 'p', '2', 'staged')").await;
    let file = export(&source, &["q", "--ignore-spools"]).await;
    assert!(file.contains(r#"{"type":"staged""#), "{file}");
    import(&target, &[], &file).await;
    eventually(PATIENCE, async || target.db.last_offset("q", "p").await == Some(2)).await;
    assert_eq!(target.pop(&Pop::partition("q", "p").group("g").batch(9)).await.ids(), ["in flight", "staged"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_interrupted_import_continues_and_wakes_the_consumer_of_an_empty_queue() {
    let source = TestBroker::start().await;
    let target = TestBroker::tuned(Road::Fused, |config| config.http.body_bytes_max = 8192).await;
    source.configure_reply(&json!({"queue": "q", "namespace": "shop"})).await.expect(200);
    source.push_ids("q", "p", numbered("m", 0..60)).await;
    source
        .push(json!([{"queue": "q", "partition": "p", "transactionId": "large", "payload": "é".repeat(20_000)}]))
        .await;
    let file = export(&source, &["q"]).await;
    let lines: Vec<&str> = file.lines().collect();
    let id = target.post("/api/v1/imports", lines[0].to_owned()).await.expect(200).json()["id"].take();
    let path = format!("/api/v1/imports/{}/records?from=0&checksum=0", id.as_str().unwrap());
    assert_eq!(target.post(&path, lines[..20].join("\n")).await.expect(200).json()["lines"], 20);
    assert_eq!(target.get("/api/v1/resources/queues").await.json()["queues"], json!([]));

    target.configure("q", json!({})).await;
    let pop = Pop::queue("q").group("waiting").batch(100).wait_ms(60_000);
    let imports = async {
        eventually(PATIENCE, async || target.parked() == 1).await;
        tokio::join!(import(&target, &[], &file), import(&target, &[], &file))
    };
    let (popped, _) = tokio::join!(target.pop(&pop), imports);
    assert_eq!(popped.ids(), [numbered("m", 0..60), vec!["large".to_owned()]].concat());
    assert_eq!(popped.messages[60].data, "é".repeat(20_000));

    target.delete_queue("q").await;
    let pop = Pop::discover().set("namespace", "shop").group("labelled").batch(100).wait_ms(60_000);
    let again = async {
        eventually(PATIENCE, async || target.parked() == 1).await;
        assert!(import(&target, &[], &file).await.contains("Imported 61 messages"));
    };
    assert_eq!(tokio::join!(target.pop(&pop), again).0.messages.len(), 61);
}

/// Never write this file again: it stands for the backups that users have.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_file_of_format_version_1_is_read() {
    let broker = keyed().await;
    let file = include_str!("version-1.jsonl");
    assert!(import(&broker, &[], file).await.contains("Imported 10 messages"));
    assert_eq!(broker.pop(&Pop::partition("orders", "a").group("billing").batch(3)).await.ids(), ["a3", "a4", "a5"]);
    assert_eq!(broker.pop(&Pop::queue("secrets").group("g")).await.messages[0].data, "confidential");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_file_with_only_timers_is_imported_once_until_its_queue_is_deleted() {
    let (source, target) = (keyed().await, keyed().await);
    let timer = json!({"op": "schedule", "queue": "later", "timerKey": "k", "delayMs": 9_000_000, "txn": "t", "payload": "MQ=="});
    source.post_json("/api/v1/timers", &json!([timer])).await.expect(200);
    for scope in [&["later"][..], &[]] {
        let due = |file: &str, field| edited(file, "timer", field, json!("2020-01-01T00:00:00Z"));
        let file = due(&due(&export(&source, scope).await, "deliverAt"), "fireAt");
        for _ in 0..2 {
            assert!(import(&target, &[], &file).await.starts_with("Imported"), "{scope:?}");
            assert!(import(&target, &[], &file).await.contains("already imported"), "{scope:?}");
            let pop = Pop::queue("later").group("g").all();
            eventually(PATIENCE, async || target.pop(&pop).await.ids() == ["t"]).await;
            assert!(import(&target, &[], &file).await.contains("already imported"), "{scope:?}");
            target.delete_queue("later").await;
        }
    }
}
