//! The migration that replaces 13 indexes, on databases in which release 0.7.0 has done none, some or all of that work.

use serde_json::{Value, json};
use sqlx::Executor;

use super::{RELEASE_0_7, database_at, definition, migrate, texts};
use crate::harness::{Broker, BrokerProcess, Database, PATIENCE, Pop, Road, eventually};

const UP_TO_DATE: &str = "The schema is up to date.\n";
const FORGET_MIGRATION: &str = "DELETE FROM queen.migrations WHERE version = 156";
const INVALID: &str = "SELECT indexrelid::regclass::text FROM pg_index WHERE NOT indisvalid ORDER BY 1";

async fn assert_is_like_a_new_database(db: &Database) {
    assert_eq!(definition(db).await, definition(&Database::migrated().await).await);
}

/// Starts a concurrent build or drop, and aborts it while it waits for a writer.
async fn interrupt(db: &Database, statement: &'static str) {
    let mut writer = db.application().await;
    writer.execute("BEGIN; LOCK TABLE queen.deliveries, queen.queues, queen.kv IN ROW EXCLUSIVE MODE").await.unwrap();
    let error = db.application_with(&[("lock_timeout", "200ms")]).await.execute(statement).await.unwrap_err();
    assert!(error.to_string().contains("lock timeout"), "{error}");
    writer.execute("ROLLBACK").await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_database_with_the_old_indexes_gets_the_schema_of_a_new_one() {
    let db = database_at(148).await;
    // With a queue, migration 155 changes the planner settings of four functions.
    db.execute("INSERT INTO queen.queues (name) VALUES ('stored')").await;
    assert_eq!(migrate(&db, &[]).await, UP_TO_DATE);
    assert_is_like_a_new_database(&db).await;
    let unique = "SELECT indexname::text FROM pg_indexes WHERE indexdef LIKE '%UNIQUE%'
        AND tablename IN ('log_partitions', 'log_consumers', 'kv', 'timers')";
    assert_eq!(texts(&db, unique).await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn interrupted_work_of_the_previous_release_is_finished() {
    let db = database_at(RELEASE_0_7).await;
    db.execute("CREATE INDEX log_partitions_by_id ON queen.log_partitions (id) WITH (deduplicate_items = off)").await;
    db.execute("CREATE INDEX stream_shards_by_state ON queen.stream_shards (greatest(state_id), greatest(wire_id))")
        .await;
    interrupt(&db, "CREATE INDEX CONCURRENTLY deliveries_by_due_time ON queen.deliveries (greatest(group_id))").await;
    interrupt(&db, "CREATE INDEX CONCURRENTLY kv_by_key ON queen.kv (tenant, ns, key, row_id)").await;
    interrupt(&db, "DROP INDEX CONCURRENTLY queen.queues_by_task").await;
    assert_eq!(texts(&db, INVALID).await, ["queen.deliveries_by_due_time", "queen.kv_by_key", "queen.queues_by_task"]);
    assert_eq!(migrate(&db, &[]).await, UP_TO_DATE);
    assert_is_like_a_new_database(&db).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn finished_work_needs_no_lock_and_keeps_the_key_of_an_operator() {
    let db = Database::fresh().await;
    db.execute("ALTER TABLE queen.log_partitions ADD PRIMARY KEY (id), REPLICA IDENTITY DEFAULT").await;
    db.execute(FORGET_MIGRATION).await;
    let before = definition(&db).await;
    let mut writer = db.application().await;
    let lock =
        "BEGIN; LOCK TABLE queen.deliveries, queen.dead_letters, queen.queues, queen.stream_shards, queen.trace_names,
        queen.log_partitions, queen.log_consumers, queen.kv, queen.timers IN ROW EXCLUSIVE MODE";
    writer.execute(lock).await.unwrap();
    assert_eq!(migrate(&db, &[]).await, UP_TO_DATE);
    assert_eq!(definition(&db).await, before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lock_timeout_keeps_the_indexes_that_are_built() {
    let db = database_at(RELEASE_0_7).await;
    let mut dump = db.application_with(&[("application_name", "pg_dump")]).await;
    dump.execute("BEGIN; LOCK TABLE queen.deliveries IN ACCESS SHARE MODE").await.unwrap();
    let broker = BrokerProcess::begin_on(&db.url, &[]);
    eventually(3 * PATIENCE, async || broker.log().contains("(pg_dump)")).await;
    let built = "SELECT to_regclass('queen.deliveries_by_due_time')::oid::text";
    let before = texts(&db, built).await;
    dump.execute("COMMIT").await.unwrap();
    let client = broker.client();
    eventually(6 * PATIENCE, async || client.is_healthy().await).await;
    assert_eq!(texts(&db, built).await, before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_migration_waits_while_the_previous_release_is_building() {
    let db = database_at(RELEASE_0_7).await;
    let before = definition(&db).await;
    let mut builder = db.application().await;
    builder.execute("SELECT pg_advisory_lock(hashtext('queen.key_indexes'))").await.unwrap();
    let broker = BrokerProcess::begin_on(&db.url, &[]);
    eventually(3 * PATIENCE, async || broker.log().contains("still replacing indexes")).await;
    assert_eq!(definition(&db).await, before);
    builder.execute("SELECT pg_advisory_unlock_all()").await.unwrap();
    let client = broker.client();
    eventually(6 * PATIENCE, async || client.is_healthy().await).await;
    assert_is_like_a_new_database(&db).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unique_indexes_stay_while_an_object_of_the_user_depends_on_them() {
    let db = database_at(RELEASE_0_7).await;
    db.execute(
        "CREATE VIEW public.names AS SELECT id, name FROM queen.log_partitions GROUP BY id;
         CREATE VIEW public.at AS SELECT committed FROM queen.log_consumers GROUP BY partition_id, group_id;
         CREATE TABLE public.notes (tenant uuid, queue text, key text, FOREIGN KEY (tenant, queue, key) REFERENCES queen.timers);
         CREATE PUBLICATION keys FOR TABLE queen.kv (tenant, ns, key)",
    )
    .await;
    interrupt(&db, "CREATE INDEX CONCURRENTLY kv_by_key ON queen.kv (tenant, ns, key, row_id)").await;
    let printed = migrate(&db, &[]).await;
    assert!(printed.contains("queen.kv, queen.log_consumers, queen.log_partitions, queen.timers remain"), "{printed}");
    assert!(printed.contains(FORGET_MIGRATION), "{printed}");
    let printed: Value = serde_json::from_str(&migrate(&db, &["--json"]).await).unwrap();
    assert_eq!((&printed["migrated"], &printed["indexesReplaced"]), (&json!(true), &json!(false)));
    assert_eq!(texts(&db, INVALID).await, Vec::<String>::new());

    let broker = Broker::start(&db.own_url, Road::Fused).await;
    let traffic = async |partition: &str| {
        broker.push_ids("q", partition, ["m"]).await;
        let popped = broker.pop(&Pop::queue("q").group("g").all()).await;
        assert!(broker.ack("g", popped.items("completed")).await[0].success);
        let count = json!({ "op": "incr", "ns": "n", "key": "k", "delta": 1, "ttlSeconds": 600 });
        let timer = json!({ "op": "schedule", "queue": "t", "timerKey": "k", "delayMs": 600_000, "txn": partition, "payload": "MQ==" });
        let both = json!({ "operations": [], "kv": [count], "timers": [timer] });
        assert_eq!(broker.post_json("/api/v1/transaction", &both).await.expect(200).json()["success"], true);
        broker.post_json("/api/v1/consumer-groups/s/queues/q/seek", &json!({ "toEnd": true })).await.expect(200);
    };
    traffic("first").await;
    traffic("second").await;

    db.execute("DROP VIEW public.names, public.at; DROP TABLE public.notes; DROP PUBLICATION keys").await;
    db.execute(FORGET_MIGRATION).await;
    assert_eq!(migrate(&db, &[]).await, UP_TO_DATE);
    traffic("after").await;
    let stored = "SELECT concat_ws(' ', (SELECT count(*) FROM queen.log_consumers WHERE committed = 0),
        (SELECT value FROM queen.kv), (SELECT txn FROM queen.timers))";
    assert_eq!(texts(&db, stored).await, ["6 3 after"]);
    assert_is_like_a_new_database(&db).await;
    broker.stop().await;
}
