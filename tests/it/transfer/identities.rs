//! The ids and names that an imported copy must keep, and those that it must not share with its original.

use serde_json::{Value, json};

use super::{edited, export, import, is_refused, keyed, put_key, store_window};
use crate::harness::{Client, PATIENCE, Pop, eventually};

async fn schedule(broker: &Client, queue: &str, key: &str, mut timer: Value) {
    (timer["op"], timer["queue"], timer["timerKey"]) = (json!("schedule"), json!(queue), json!(key));
    timer["payload"] = json!("MQ==");
    broker.post_json("/api/v1/timers", &json!([timer])).await.expect(200);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn state_keys_get_the_new_id_of_their_partition() {
    let source = keyed().await;
    let (original, _) = store_window(&source, 30).await;
    let file = export(&source, &[]).await;
    let older = edited(&file, "header", "version", json!(1));
    for file in [edited(&older, "streamState", "key", json!(original)), file] {
        let target = keyed().await;
        // Test databases are copies of one template, so their first partitions have the same id.
        target.push_ids("other", "p", ["1"]).await;
        import(&target, &[], &file).await;
        let (key, state) = store_window(&target, 42).await;
        assert_ne!(key, original);
        assert_eq!(state, json!([[key, 30]]));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn copied_timers_get_their_own_ids_in_the_same_order() {
    let broker = keyed().await;
    for key in 10..30 {
        schedule(&broker, "q", &key.to_string(), json!({"delayMs": 9_000_000, "txn": "t"})).await;
    }
    // Messages that are pushed from SQL with one due time have ids that differ only near their end.
    broker
        .db
        .execute("UPDATE queen.timers SET message_id = ('01a2ca30-3079-72c8-86ef-fdeb40' || key || '0000')::uuid")
        .await;
    let file = export(&broker, &["q"]).await;
    import(&broker, &["--as", "copy"], &file).await;
    let other = "0b8a4b0e-6a53-4f3e-9a53-5f9d1b3c2a10";
    super::set_limits(&broker, "kv-timers/quotas", other, json!({})).await;
    import(&broker, &["--tenant", other], &file).await;
    let sql = "SELECT count(DISTINCT message_id), bool_and(key::int = 9 + nth) \
         FROM (SELECT *, rank() OVER (PARTITION BY tenant, queue ORDER BY message_id) AS nth FROM queen.timers) t";
    assert_eq!(sqlx::query_as::<_, (i64, bool)>(sql).fetch_one(&broker.db.pool).await.unwrap(), (60, true));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_renamed_copy_does_not_feed_the_consumers_of_the_original() {
    let broker = keyed().await;
    broker.push_ids("shop.orders", "p", ["1"]).await;
    let file = export(&broker, &["shop.orders"]).await;
    let pop = Pop::discover().set("namespace", "shop").group("billing").all();
    eventually(PATIENCE, async || !broker.pop(&pop).await.is_empty()).await;
    broker.configure("prepared", json!({"namespace": "audit"})).await;
    for (name, namespace) in [("scratch.copy", ""), ("shop.orders.copy", ""), ("prepared", "audit")] {
        import(&broker, &["--as", name], &file).await;
        let sql = "SELECT namespace || task, (SELECT count(*) FROM queen.consumer_groups WHERE queue_id = q.id) \
             FROM queen.queues q WHERE name = $1";
        let found: (String, i64) = sqlx::query_as(sql).bind(name).fetch_one(&broker.db.pool).await.unwrap();
        assert_eq!(found, (namespace.to_owned(), 0), "{name}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn timers_and_keys_that_were_declared_on_both_sides_are_no_conflict() {
    let (source, target) = (keyed().await, keyed().await);
    put_key(&source, "eur", 0).await;
    let mut versions = Vec::new();
    for broker in [&source, &target] {
        broker.configure("secret", json!({"encryptionEnabled": true})).await;
        for queue in ["plain", "secret"] {
            schedule(broker, queue, "yearly", json!({"repeat": {"cron": "30 6 1 7 *"}, "txn": "t"})).await;
            schedule(broker, queue, "once", json!({"delayMs": 9_000_000, "txn": uuid::Uuid::new_v4()})).await;
        }
        versions.push(put_key(broker, "eur", 1).await);
    }
    let file = export(&source, &["--decrypt"]).await;
    let later = json!("2100-01-01T00:00:00Z");
    for (field, value) in [("payload", json!(2)), ("transactionId", json!("other")), ("deliverAt", later)] {
        is_refused(&target, &edited(&file, "timer", field, value), "already exists").await;
    }
    import(&target, &[], &file).await;
    let sql = "SELECT count(*), (SELECT version FROM queen.kv) FROM queen.timers WHERE tenant = queen.default_tenant()";
    assert_eq!(sqlx::query_as::<_, (i64, i64)>(sql).fetch_one(&target.db.pool).await.unwrap(), (4, versions[0]));
}
