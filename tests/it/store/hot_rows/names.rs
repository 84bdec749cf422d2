//! Keys, locks, timers and stream state: one row per name, and a cost that does not grow with the old versions of deleted names.

use std::pin::pin;
use std::time::Duration;

use futures_util::future::{join, join_all};
use serde_json::{Value, json};
use sqlx::{AssertSqlSafe, Executor};
use tokio::time::timeout;

use super::old_versions::{age_the_horizon, entries_read, own_database};
use super::{number, open_dump};
use crate::harness::{Broker, Client, Database, PATIENCE, Pop, Road, TestBroker, eventually};

/// Leaves 4,000 deleted versions of each name that the test uses, and as many deleted keys in its shard.
const DELETED_VERSIONS: &str = "BEGIN; SET LOCAL queen.locks_names = on;
    INSERT INTO queen.kv SELECT queen.default_tenant(), ns, key, 0, NULL, now(), '0'
    FROM (VALUES ('n', 'k'), ('queen-locks', 'lock#0'), ('queen-locks', 'semaphore#0')) names (ns, key), generate_series(1, 4000);
    INSERT INTO queen.timers (tenant, queue, key, partition, fire_at, deliver_at, created_at, updated_at, message_id, is_zstd,
      is_encrypted, txn, payload)
    SELECT queen.default_tenant(), 'timed', 'k', 'p', now(), now(), now(), now(), gen_random_uuid(), false, false, 't', '1'
    FROM generate_series(1, 4000);
    INSERT INTO queen.stream_state (partition_id, state_id, generation, key, updated_at, bytes, is_encrypted, value)
    SELECT partition_id, state_id, generation, n, now(), 0, false, '0' FROM queen.stream_shards, generate_series(1, 4000) n;
    INSERT INTO queen.stream_shards (partition_id, state_id, wire_id, keys, bytes, updated_at, row_id)
    SELECT partition_id, state_id, wire_id, 0, 0, now(), 0 FROM queen.stream_shards, generate_series(1, 4000);
    DELETE FROM queen.kv; DELETE FROM queen.timers; DELETE FROM queen.stream_state WHERE bytes = 0;
    DELETE FROM queen.stream_shards WHERE keys = 0; UPDATE queen.stream_shards SET changes = 4000; COMMIT";

/// Sends one operation to `/api/v1/{route}` and returns its result.
async fn run(client: &Client, route: &str, operation: Value) -> Value {
    client.post_json(&format!("/api/v1/{route}"), &json!([operation])).await.expect(200).json()["results"][0].take()
}

fn put(key: &str, value: i64) -> Value {
    json!({ "op": "put", "ns": "n", "key": key, "value": value, "ttlSeconds": 600 })
}

fn schedule(key: &str, delay_ms: i64) -> Value {
    json!({ "op": "schedule", "queue": "timed", "timerKey": key, "delayMs": delay_ms, "txn": uuid::Uuid::new_v4(), "payload": "MQ==" })
}

async fn held_back_broker(db: &Database) -> Broker {
    let broker = Broker::start(&db.url, Road::Fused).await;
    assert!(broker.notices_old_versions().await);
    broker
}

async fn entries_read_of(db: &Database, indexes: [&str; 4]) -> Vec<i64> {
    let mut read = Vec::new();
    for index in indexes {
        read.push(entries_read(db, index).await);
    }
    read
}

async fn stream(client: &Client, shard: &Value, route: &str, operations: Value) -> Value {
    let mut body = shard.clone();
    if !operations.is_null() {
        body["state_ops"] = operations;
    }
    let done = client.post_json(&format!("/streams/v1/{route}"), &body).await.expect(200).json();
    assert_eq!(done["success"], true, "{done}");
    done
}

/// Creates, reads and deletes each name once. The shard holds the key `kept` before and after.
async fn create_and_delete(client: &Client, db: &Database, shard: &Value, round: i64) {
    let get = json!({ "op": "get", "ns": "n", "key": "k" });
    assert_eq!(run(client, "kv", get.clone()).await["found"], false);
    run(client, "kv", put("k", round)).await;
    assert_eq!(run(client, "kv", get).await["value"], round);
    run(client, "kv", json!({ "op": "delete", "ns": "n", "key": "k" })).await;

    for (name, limit) in [("lock", 1), ("semaphore", 3)] {
        let acquire = json!({ "op": "acquire", "name": name, "owner": "o", "limit": limit, "ttlSeconds": 600 });
        let permit = run(client, "locks", acquire.clone()).await;
        assert_eq!((&permit["slot"], &run(client, "locks", acquire).await["token"]), (&json!(0), &permit["token"]));
        let release = json!({ "op": "release", "name": name, "slot": 0, "token": permit["token"] });
        assert_eq!(run(client, "locks", release).await["released"], true);
    }

    assert_eq!(run(client, "timers", schedule("k", 600_000)).await["status"], "scheduled");
    assert_eq!(
        run(client, "timers", json!({ "op": "cancel", "queue": "timed", "timerKey": "k" })).await["status"],
        "cancelled"
    );
    assert_eq!(run(client, "timers", schedule("k", 0)).await["status"], "scheduled");
    eventually(PATIENCE, async || db.last_offset("timed", "Default").await == Some(round)).await;

    let upsert = |key: &str| json!({ "type": "upsert", "key": key, "value": round });
    stream(client, shard, "cycle", json!([upsert("window")])).await;
    let state = stream(client, shard, "state/get", Value::Null).await;
    let keys: Vec<&Value> = state["rows"].as_array().unwrap().iter().map(|row| &row["key"]).collect();
    assert_eq!(keys, ["kept", "window"]);
    stream(client, shard, "cycle", json!([{ "type": "delete", "key": "window" }, { "type": "delete", "key": "kept" }]))
        .await;
    stream(client, shard, "cycle", json!([upsert("kept")])).await;
}

/// An insert without the name's lock draws its id first, and then waits for the purge of the expired row.
async fn a_key_whose_id_was_drawn_before_a_purge_is_found(client: &Client, db: &Database) {
    run(client, "kv", put("late", 1)).await;
    let id = number(db, "SELECT nextval('queen.row_ids')").await;
    db.execute("UPDATE queen.kv SET expires_at = now() WHERE key = 'late'").await;
    eventually(PATIENCE, async || number(db, "SELECT count(*) FROM queen.deleted_names WHERE key = 'late'").await == 1)
        .await;
    let insert =
        format!("INSERT INTO queen.kv VALUES (queen.default_tenant(), 'n', 'late', 1, NULL, now(), '2', {id})");
    db.pool.execute(AssertSqlSafe(insert)).await.unwrap();
    assert_eq!(run(client, "kv", json!({ "op": "get", "ns": "n", "key": "late" })).await["value"], 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn names_that_are_deleted_and_created_again_skip_their_old_versions() {
    const INDEXES: [&str; 4] = ["kv_by_key", "timers_by_key", "stream_state_pkey", "stream_shards_by_key"];
    let (_server, db) = own_database().await;
    let broker = Broker::start(&db.url, Road::Fused).await;
    broker.push_ids("in", "p", ["a"]).await;
    let query = json!({ "name": "sums", "source_queue": "in", "config_hash": "h" });
    let query = stream(&broker, &query, "queries", Value::Null).await["query_id"].take();
    let partition = broker.pop(&Pop::queue("in").group("g").all()).await.partition_id;
    let shard = json!({ "query_id": query, "partition_id": partition });
    stream(&broker, &shard, "cycle", json!([{ "type": "upsert", "key": "kept", "value": 0 }])).await;
    broker.stop().await;
    let mut dump = open_dump(&db).await;
    db.execute(DELETED_VERSIONS).await;
    age_the_horizon(&db).await;
    db.execute("VACUUM queen.kv, queen.timers, queen.stream_state, queen.stream_shards").await;

    let broker = held_back_broker(&db).await;
    let generation = "SELECT generation FROM queen.stream_state";
    let first_generation = number(&db, generation).await;
    stream(&broker, &shard, "cycle", json!([{ "type": "delete", "key": "other" }])).await;
    assert!(number(&db, generation).await > first_generation);
    create_and_delete(&broker, &db, &shard, 0).await;
    a_key_whose_id_was_drawn_before_a_purge_is_found(&broker, &db).await;
    broker.stop().await;
    let before = entries_read_of(&db, INDEXES).await;
    let broker = held_back_broker(&db).await;
    for round in 1..=5 {
        create_and_delete(&broker, &db, &shard, round).await;
    }
    broker.stop().await;
    let after = entries_read_of(&db, INDEXES).await;
    for (index, (before, after)) in INDEXES.iter().zip(before.into_iter().zip(after)) {
        assert!((5..1000).contains(&(after - before)), "{} entries of {index} read", after - before);
    }

    dump.execute("ROLLBACK").await.unwrap();
    let broker = Broker::start(&db.url, Road::Fused).await;
    eventually(3 * PATIENCE, async || number(&db, "SELECT count(*) FROM queen.deleted_names").await == 0).await;
    create_and_delete(&broker, &db, &shard, 6).await;
    broker.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_creation_leaves_one_row_per_name() {
    let a = TestBroker::start().await;
    let (b, db) = (a.another().await, &a.db);
    let create = async |broker: &Client| {
        for n in 0..20 {
            let key = format!("k{n}");
            run(broker, "kv", json!({ "op": "incr", "ns": "n", "key": key, "delta": 1, "ttlSeconds": 600 })).await;
            run(broker, "timers", schedule(&key, 600_000)).await;
        }
    };
    join_all([create(&a), create(&b), create(&a), create(&b)]).await;
    assert_eq!(number(db, "SELECT count(*) FROM queen.kv WHERE value = '4'").await, 20);
    assert_eq!(number(db, "SELECT count(*) FROM queen.timers").await, 20);
    for duplicate in [
        "INSERT INTO queen.kv SELECT * FROM queen.kv LIMIT 1",
        "INSERT INTO queen.timers SELECT * FROM queen.timers LIMIT 1",
    ] {
        let error = db.pool.execute(duplicate).await.unwrap_err();
        assert!(error.as_database_error().unwrap().is_unique_violation(), "{duplicate}: {error}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_key_that_another_session_is_writing_keeps_one_row() {
    let broker = TestBroker::start().await;
    let db = &broker.db;
    let mut inserting = db.pool.begin().await.unwrap();
    inserting
        .execute("INSERT INTO queen.kv VALUES (queen.default_tenant(), 'n', 'k', 0, NULL, now(), '0')")
        .await
        .unwrap();
    let mut write = pin!(run(&broker, "kv", put("k", 1)));
    assert!(timeout(Duration::from_millis(200), &mut write).await.is_err());
    inserting.commit().await.unwrap();
    write.await;
    assert_eq!(number(db, "SELECT value FROM queen.kv").await, 1);
    for (value, change) in [(2, "UPDATE queen.kv SET value = '0'"), (3, "DELETE FROM queen.kv")] {
        let mut other = db.pool.begin().await.unwrap();
        other.execute(change).await.unwrap();
        let commit = async {
            eventually(PATIENCE, async || db.lock_waits("WITH given AS %queen.kv%").await == 1).await;
            other.commit().await.unwrap();
        };
        join(run(&broker, "kv", put("k", value)), commit).await;
        assert_eq!(number(db, "SELECT value FROM queen.kv").await, value, "{change}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_timer_that_another_session_changes_while_it_fires_is_delivered_once() {
    let broker = TestBroker::start().await;
    let db = &broker.db;
    run(&broker, "timers", schedule("k", 600_000)).await;
    let mut other = db.pool.begin().await.unwrap();
    other.execute("SELECT FROM queen.timers FOR KEY SHARE").await.unwrap();
    db.execute("UPDATE queen.timers SET fire_at = now()").await;
    eventually(PATIENCE, async || db.lock_waits("WITH free AS %queen.timers%").await == 1).await;
    other.execute("UPDATE queen.timers SET fire_at = now() + interval '1 hour'").await.unwrap();
    other.commit().await.unwrap();
    eventually(PATIENCE, async || number(db, "SELECT count(*) FROM queen.timers").await == 0).await;
    assert_eq!(db.last_offset("timed", "Default").await, Some(0));
}
