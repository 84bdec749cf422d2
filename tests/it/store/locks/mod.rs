//! Nobody waits for long, and nobody writes a position that was read before a lock: whoever holds rows locked waits for no other
//! connection, and what takes long goes in steps.

mod mixes;

use serde_json::json;
use sqlx::{Postgres, Transaction};

use crate::harness::{Database, PATIENCE, Pop, TestBroker, eventually, numbered};

const GROUP: &str = "g";

/// Holds the row of a partition locked, as a transaction on a connection that froze would.
async fn freeze(db: &Database, partition: &str) -> Transaction<'static, Postgres> {
    let mut tx = db.pool.begin().await.unwrap();
    let locked = sqlx::query("SELECT 1 FROM queen.log_partitions WHERE name = $1 FOR UPDATE").bind(partition);
    assert_eq!(locked.fetch_all(&mut *tx).await.unwrap().len(), 1);
    tx
}

/// I13, I1: a claim reads a cursor, a seek moves it, the claim locks it: the claim must not put it where it was. Reading the log is
/// made to wait at a gate, so that the seek falls in between.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_seek_between_the_reading_and_the_locking_of_a_claim_stands() {
    let broker = TestBroker::start().await;
    broker.configure("q", json!({ "delayedProcessing": 1 })).await;
    broker.push_ids("q", "p", numbered("m", 0..10)).await;
    broker.db.age(60).await;
    let pop = Pop::partition("q", "p").group(GROUP).all().batch(5).auto_ack();
    eventually(PATIENCE, async || broker.pop(&pop).await.messages.len() == 5).await;
    for sql in [
        "CREATE FUNCTION queen.gate() RETURNS boolean LANGUAGE plpgsql VOLATILE AS \
           $$ BEGIN PERFORM pg_advisory_xact_lock_shared(7); RETURN true; END $$",
        "ALTER TABLE queen.log_segments RENAME TO stored_segments",
        "CREATE VIEW queen.log_segments AS SELECT * FROM queen.stored_segments WHERE queen.gate()",
    ] {
        broker.db.execute(sql).await;
    }
    let mut gate = broker.db.pool.begin().await.unwrap();
    sqlx::query("SELECT pg_advisory_xact_lock(7)").execute(&mut *gate).await.unwrap();
    let claiming = {
        let (client, pop) = ((*broker).clone(), pop.clone());
        tokio::spawn(async move { client.pop(&pop).await })
    };
    eventually(PATIENCE, async || broker.db.lock_waits("%queen.plan_claim%").await == 1).await;
    broker.db.seek(-1).await;
    gate.commit().await.unwrap();
    let mut seen = claiming.await.unwrap().messages;
    eventually(PATIENCE, async || {
        seen.extend(broker.pop(&pop).await.messages);
        seen.last().is_some_and(|message| message.transaction_id == "m9")
    })
    .await;
    let seen: Vec<String> = seen.into_iter().map(|message| message.transaction_id).collect();
    assert_eq!(seen, numbered("m", 0..10), "everything again, from the beginning");
}

/// A deletion waits for no row of the queue. The name is free at once, nothing of the old queue shows in the new
/// one, and the old rows go when they can.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deleted_queue_is_gone_for_everybody_while_its_rows_are_there() {
    let a = TestBroker::start().await;
    let b = a.another().await;
    let empty = a.db.row_counts().await;
    a.push_ids("q", "frozen", numbered("m", 0..3)).await;
    a.push_ids("q", "p", numbered("m", 0..3)).await;
    let dead = a.pop(&Pop::partition("q", "p").group(GROUP).all()).await;
    assert!(a.ack(GROUP, vec![dead.messages[0].item("dlq")]).await[0].dlq);
    let leased = b.pop(&Pop::partition("q", "frozen").group(GROUP).all()).await;
    assert_eq!(leased.messages.len(), 3);
    let frozen = freeze(&a.db, "frozen").await;
    let deleted = tokio::time::timeout(PATIENCE, a.delete_queue("q")).await.expect("an answer");
    assert_eq!(deleted["deleted"], true);
    assert!(a.db.row_counts().await["log_segments"] > 0, "the rows are there still");

    for broker in [&**a, &*b] {
        broker.get("/api/v1/resources/queues/q").await.expect(404);
        assert_eq!(broker.delete_queue("q").await["existed"], false);
        assert!(broker.ack(GROUP, leased.items("completed")).await.iter().all(|result| !result.success));
        assert_eq!(broker.get("/api/v1/dlq").await.expect(200).json()["messages"], json!([]));
    }
    // A pop makes the queue anew.
    for broker in [&**a, &*b] {
        assert!(broker.pop(&Pop::partition("q", "frozen").group(GROUP).all()).await.is_empty());
        assert!(broker.pop(&Pop::queue("q").group(GROUP).all()).await.is_empty());
    }
    for (broker, id) in [(&**a, "m0"), (&*b, "m1")] {
        assert_eq!(broker.push_ids("q", "frozen", [id]).await[0].status, "queued", "no id is remembered");
    }
    let popped = a.pop(&Pop::queue("q").group(GROUP).all().auto_ack()).await;
    assert_eq!(popped.ids(), ["m0", "m1"]);

    frozen.rollback().await.unwrap();
    assert_eq!(a.delete_queue("q").await["deleted"], true);
    eventually(PATIENCE, async || a.db.row_counts().await == empty).await;
}

/// The same of a group: its cursors go when they can, and no pop, on any broker, finds them meanwhile.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deleted_group_begins_anew_while_its_cursors_are_there() {
    let a = TestBroker::start().await;
    let b = a.another().await;
    let pop = Pop::queue("q").group(GROUP).all().auto_ack();
    a.push_ids("q", "p", ["m0"]).await;
    for query in ["", "?deleteMetadata=false"] {
        eventually(PATIENCE, async || b.pop(&pop).await.ids() == ["m0"]).await;
        let mut tx = a.db.pool.begin().await.unwrap();
        sqlx::query("SELECT 1 FROM queen.log_consumers FOR UPDATE").execute(&mut *tx).await.unwrap();
        let target = format!("/api/v1/consumer-groups/{GROUP}{query}");
        let deleting = a.try_send(reqwest::Method::DELETE, &target, None);
        let answer = tokio::time::timeout(PATIENCE, deleting).await.expect("an answer").unwrap().expect(200).json();
        assert_eq!(answer["deletedPartitions"], 1);
        assert_eq!(b.pop(&pop).await.ids(), ["m0"], "{query}: from the beginning");
        tx.rollback().await.unwrap();
        let sql = "SELECT count(*) FROM queen.log_consumers";
        eventually(PATIENCE, async || sqlx::query_scalar::<_, i64>(sql).fetch_one(&a.db.pool).await.unwrap() == 1)
            .await;
        a.try_send(reqwest::Method::DELETE, &format!("/api/v1/consumer-groups/{GROUP}"), None).await.unwrap();
    }
}

/// Nor does anything count what is left of it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deleted_group_owes_nothing_while_its_cursors_are_there() {
    let broker = TestBroker::start().await;
    broker.push_ids("q", "p", numbered("m", 0..3)).await;
    for (group, batch) in [("slow", 1), ("quick", 3)] {
        let popped = broker.pop(&Pop::queue("q").group(group).all().batch(batch).auto_ack()).await;
        assert_eq!(popped.messages.len() as i64, batch);
    }
    let pending = async || {
        let depth = broker.get("/api/v1/resources/queues/q/depth").await.expect(200).json()["pending"].clone();
        let queue = broker.get("/api/v1/resources/queues/q").await.expect(200).json()["totals"]["pending"].clone();
        (depth, queue)
    };
    assert_eq!(pending().await, (json!(2), json!(2)));
    let mut tx = broker.db.pool.begin().await.unwrap();
    sqlx::query("SELECT 1 FROM queen.log_consumers FOR UPDATE").execute(&mut *tx).await.unwrap();
    broker.try_send(reqwest::Method::DELETE, "/api/v1/consumer-groups/slow", None).await.unwrap().expect(200);
    assert_eq!(pending().await, (json!(0), json!(0)));
    tx.rollback().await.unwrap();
}

/// A lock by an outdated address also takes the row's newest version. Locking it again through the old version could deadlock with a
/// waiting writer, if new cursors held the row `FOR KEY SHARE`. No order of requests forces this, so the test repeats them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shared_appends_with_outdated_addresses_do_not_deadlock() {
    const APPEND: &str =
        "SELECT FROM queen.append_shared($1, $2, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL,
        '{}', '{}', '{}', NULL, NULL, NULL)";
    const ADDRESSES: &str =
        "SELECT array_agg(id ORDER BY id), array_agg(ctid::text ORDER BY id) FROM queen.log_partitions";
    let broker = TestBroker::start().await;
    for partition in ["a", "b", "c"] {
        broker.push_ids("q", partition, ["m"]).await;
    }
    let db = broker.stop_keeping_the_database().await;
    let pool = sqlx::postgres::PgPoolOptions::new()
        .max_connections(8)
        .connect_with((*db.pool.connect_options()).clone())
        .await
        .unwrap();
    let work = async |is_writer: bool| {
        for _ in 0..300 {
            let mut tx = pool.begin().await.unwrap();
            let sql = if is_writer {
                let (ids, hints): (Vec<i64>, Vec<String>) =
                    sqlx::query_as(ADDRESSES).fetch_one(&mut *tx).await.unwrap();
                sqlx::query(APPEND).bind(ids).bind(hints).execute(&mut *tx).await.unwrap();
                "UPDATE queen.log_partitions SET last_write_at = now()"
            } else {
                "SELECT pg_sleep(0.002) FROM (SELECT FROM queen.log_partitions ORDER BY id FOR KEY SHARE) p"
            };
            sqlx::query(sql).execute(&mut *tx).await.unwrap();
            tx.commit().await.unwrap();
        }
    };
    futures_util::future::join_all((0..8).map(|nth| work(nth < 6))).await;
}
