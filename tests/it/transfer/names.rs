//! An import of keys and timers into a tenant that is using the same names.

use std::pin::pin;
use std::time::Duration;

use futures_util::future::join;
use regent::broker::transfer::format::extend_checksum;
use serde_json::json;
use sqlx::Executor;
use tokio::time::timeout;

use super::{export, import, keyed, put_key, run};
use crate::harness::{PATIENCE, Road, TestBroker, eventually};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn names_that_the_tenant_deletes_or_writes_meanwhile_keep_one_row() {
    let (source, target) = (keyed().await, TestBroker::tuned(Road::Fused, |config| config.transaction.lanes = 1).await);
    let db = &target.db;
    for key in ["deleted", "expired", "written"] {
        put_key(&source, key, 1).await;
    }
    let timer = json!({"op": "schedule", "queue": "q", "timerKey": "deleted", "delayMs": 9_000_000, "txn": "t", "payload": "MQ=="});
    source.post_json("/api/v1/timers", &json!([timer])).await.expect(200);
    let file = export(&source, &[]).await;
    let (records, _end) = file.trim_end().rsplit_once('\n').unwrap();
    let header = records.lines().next().unwrap();
    let id = target.post("/api/v1/imports", header.to_owned()).await.expect(200).json()["id"].take();
    let path = format!("/api/v1/imports/{}/records?from=0&checksum=0", id.as_str().unwrap());
    target.post(&path, records.to_owned()).await.expect(200);

    db.execute(
        "INSERT INTO queen.deleted_names SELECT nextval('queen.row_ids'), queen.default_tenant(), kind, scope, 'deleted'
         FROM (VALUES ('kv', 'prices'), ('timers', 'q')) names (kind, scope);
         INSERT INTO queen.kv VALUES (queen.default_tenant(), 'prices', 'expired', 1, now(), now(), '0')",
    )
    .await;
    // The import hands over stream queries after keys and timers.
    let mut blocker = db.pool.begin().await.unwrap();
    blocker.execute("LOCK queen.stream_queries IN SHARE MODE").await.unwrap();
    let write_meanwhile = async {
        eventually(PATIENCE, async || db.lock_waits("%DELETE FROM queen.stream_queries%").await == 1).await;
        let mut write = pin!(put_key(&target, "written", 2));
        assert!(timeout(Duration::from_millis(200), &mut write).await.is_err());
        let unrelated = json!({"operations": [{"type": "push", "items": [{"queue": "other", "payload": 1}]}]});
        let done = timeout(PATIENCE, target.post_json("/api/v1/transaction", &unrelated))
            .await
            .expect("the write blocks others");
        assert_eq!(done.expect(200).json()["success"], true);
        blocker.rollback().await.unwrap();
        write.await;
    };
    join(import(&target, &[], &file), write_meanwhile).await;

    let rows = sqlx::query_scalar::<_, String>("SELECT key || '=' || value FROM queen.kv ORDER BY 1");
    assert_eq!(rows.fetch_all(&db.pool).await.unwrap(), ["deleted=1", "expired=1", "written=2"]);
    let read = target.post_json("/api/v1/kv", &json!([{"op": "get", "ns": "prices", "key": "deleted"}])).await;
    assert_eq!(read.expect(200).json()["results"][0]["value"], 1);
    assert_eq!(target.get("/api/v1/timers/q/deleted").await.expect(200).json()["txn"], "t");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_file_of_a_queue_with_timers_of_another_is_refused() {
    let broker = keyed().await;
    broker.configure("q", json!({})).await;
    let timer =
        json!({"op": "schedule", "queue": "q", "timerKey": "k", "delayMs": 9_000_000, "txn": "t", "payload": "MQ=="});
    broker.post_json("/api/v1/timers", &json!([timer])).await.expect(200);
    let file = export(&broker, &["q"]).await;
    let (records, _end) = file.trim_end().rsplit_once('\n').unwrap();
    let foreign = records.lines().last().unwrap().replace(r#""queue":"q""#, r#""queue":"other""#);
    let checksum =
        records.lines().chain([&*foreign]).fold(0, |checksum, line| extend_checksum(checksum, line.as_bytes()));
    let end = json!({"type": "end", "counts": {"queue": 1, "timer": 2}, "checksum": format!("{checksum:016x}")});
    let (_, error) =
        run(&broker, 1, &["import", "--as", "copy"], format!("{records}\n{foreign}\n{end}").as_bytes()).await;
    assert!(error.contains("has timers of several"), "{error}");
}
