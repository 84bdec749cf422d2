//! One partition per queue and name, and one cursor per partition and group.

use futures_util::future::{join, join_all};
use serde_json::{Value, json};
use sqlx::{AssertSqlSafe, Executor};

use super::number;
use crate::harness::{Broker, Client, Database, PATIENCE, Pop, Road, Server, TestBroker, eventually};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_creation_leaves_one_row_per_key() {
    let a = TestBroker::start().await;
    let (b, db) = (a.another().await, &a.db);
    let create = async |broker: &Client, tag: &str| {
        let mut popped = 0;
        for round in 0..8 {
            let item = |n| json!({ "queue": "q", "partition": format!("p{round}-{n}"), "payload": tag });
            let results = broker.push((0..20).map(item).collect::<Value>()).await;
            assert!(results.iter().all(|result| result.status == "queued"), "{results:?}");
            let pop = Pop::queue("q").group("popping").all().partitions(20).batch(100);
            let end = json!({ "toEnd": true });
            let seek = broker.post_json("/api/v1/consumer-groups/seeking/queues/q/seek", &end);
            let (batch, sought) = join(broker.pop(&pop), seek).await;
            sought.expect(200);
            popped += batch.messages.len() as i64;
        }
        popped
    };
    let popped: i64 = join_all([create(&a, "a"), create(&b, "b")]).await.into_iter().sum();
    assert_eq!(number(db, "SELECT count(*) FROM queen.log_partitions").await, 160);
    let duplicates = "SELECT count(*) - count(DISTINCT (partition_id, group_id)) FROM queen.log_consumers";
    assert_eq!(number(db, duplicates).await, 0);
    assert_eq!(number(db, "SELECT sum(batch_end - committed) FROM queen.log_consumers").await, popped);
    assert_eq!(number(db, "SELECT count(*) FROM queen.key_locks").await, 0);

    for duplicate in [
        "INSERT INTO queen.log_partitions (queue_id, name) SELECT queue_id, name FROM queen.log_partitions LIMIT 1",
        "INSERT INTO queen.log_partitions (id, queue_id, name) OVERRIDING SYSTEM VALUE
         SELECT id, queue_id, 'other' FROM queen.log_partitions LIMIT 1",
        "INSERT INTO queen.log_consumers SELECT * FROM queen.log_consumers LIMIT 1",
        "SELECT queen.lock_partition_keys('{1}', '{other}', ARRAY[min(id)], min(id), max(id)) FROM queen.log_partitions",
    ] {
        let error = db.pool.execute(duplicate).await.unwrap_err();
        assert!(error.as_database_error().unwrap().is_unique_violation(), "{duplicate}: {error}");
    }
}

/// The other transaction commits after the broker's statement has taken its snapshot.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cursor_that_is_created_meanwhile_is_used() {
    let broker = TestBroker::start().await;
    let (db, pop) = (&broker.db, Pop::queue("q").group("g").all().batch(10));
    broker.push_ids("q", "first", ["x"]).await;
    assert_eq!(broker.pop(&pop).await.ids(), ["x"]);
    for partition in ["popped", "sought"] {
        broker.push_ids("q", partition, ["a", "b", "c"]).await;
        let mut other = db.application().await;
        let insert = format!(
            "BEGIN; INSERT INTO queen.log_consumers (partition_id, group_id, committed)
             SELECT p.id, g.id, 0 FROM queen.log_partitions p, queen.consumer_groups g WHERE p.name = '{partition}'"
        );
        other.execute(AssertSqlSafe(insert)).await.unwrap();
        let commit = async {
            let waiting = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND wait_event = 'transactionid'";
            eventually(PATIENCE, async || number(db, waiting).await > 0).await;
            other.execute("COMMIT").await.unwrap();
        };
        let request = async {
            if partition == "popped" {
                assert_eq!(broker.pop(&Pop::queue("q").group("g").batch(10).wait_ms(10_000)).await.ids(), ["b", "c"]);
            } else {
                broker
                    .post_json("/api/v1/consumer-groups/g/queues/q/seek", &json!({ "toEnd": true }))
                    .await
                    .expect(200);
            }
        };
        join(request, commit).await;
    }
    let cursors = "SELECT committed FROM queen.log_consumers ORDER BY partition_id";
    assert_eq!(sqlx::query_scalar::<_, i64>(cursors).fetch_all(&db.pool).await.unwrap(), [0, 2, 2]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_logical_subscriber_follows_partitions_and_cursors() {
    let settings = "wal_level = logical\nmax_wal_senders = 4\nmax_connections = 60\nshared_buffers = 16MB\n\
                    wal_retrieve_retry_interval = 100ms\nwal_writer_delay = 10ms\n";
    let server = tokio::task::spawn_blocking(|| Server::configured(settings)).await.unwrap();
    let (source, copy) = (Database::of(&server, "source").await, Database::of(&server, "copy").await);
    Broker::start(&copy.url, Road::Fused).await.stop().await;
    let broker = Broker::start(&source.url, Road::Fused).await;
    source.execute("CREATE PUBLICATION everything FOR ALL TABLES").await;
    // The broker has written its own bookkeeping to the copy, which would conflict with that of the source.
    copy.execute(
        "DO $$ DECLARE name text; BEGIN FOR name IN SELECT tablename FROM pg_tables WHERE schemaname = 'queen' LOOP
           EXECUTE format('DELETE FROM queen.%I', name); END LOOP; END $$",
    )
    .await;
    source.execute("SELECT pg_create_logical_replication_slot('copy', 'pgoutput')").await;
    let subscribe = format!(
        "CREATE SUBSCRIPTION copy CONNECTION '{}' PUBLICATION everything WITH (create_slot = false, copy_data = false)",
        source.url
    );
    copy.pool.execute(AssertSqlSafe(subscribe)).await.unwrap();

    for queue in ["kept", "deleted"] {
        for id in ["a", "b"] {
            broker.push_ids(queue, "p", [id]).await;
        }
        let pop = Pop::queue(queue).group("g").all().batch(1);
        assert!(broker.ack("g", broker.pop(&pop).await.items("completed")).await[0].success);
        assert_eq!(broker.pop(&pop).await.ids(), ["b"]);
    }
    broker.delete_queue("deleted").await;
    let rows = async |db: &Database| -> Vec<String> {
        let sql =
            "SELECT p::text FROM queen.log_partitions p UNION ALL SELECT c::text FROM queen.log_consumers c ORDER BY 1";
        sqlx::query_scalar(sql).fetch_all(&db.pool).await.unwrap()
    };
    eventually(3 * PATIENCE, async || {
        let expected = rows(&source).await;
        expected.len() == 2 && rows(&copy).await == expected
    })
    .await;
    broker.stop().await;
}
