//! Pushes to a partition that several brokers write.

use futures_util::future::join_all;
use serde_json::{Value, json};
use uuid::Uuid;

use super::lost_responses::{assert_stored_by_the_cut_session, record_writers};
use crate::harness::{Broker, Cut, Database, GUARDED_PUSH, PATIENCE, Pop, Proxy, Road, eventually, numbered};

/// The offset of the first message after [`in_turn`].
const START: i64 = 6;
const PAYLOAD: &str = "a pushed payload";

/// Two brokers that have written to one partition in turn. The first uses the proxy, and the second wrote last.
async fn in_turn(options: Value) -> (Database, Proxy, Broker, Broker) {
    let db = Database::migrated().await;
    let proxy = Proxy::to(&db).await;
    let broker = Broker::start(&proxy.url, Road::Fused).await;
    let other = Broker::start(&db.url, Road::Fused).await;
    broker.configure("q", options).await;
    db.synchronize(&[&broker, &other]).await;
    for n in 0..START / 2 {
        broker.push_ids("q", "p", [format!("own{n}")]).await;
        other.push_ids("q", "p", [format!("other{n}")]).await;
    }
    (db, proxy, broker, other)
}

fn items(ids: &[impl AsRef<str>]) -> Value {
    ids.iter()
        .map(|id| json!({ "queue": "q", "partition": "p", "transactionId": id.as_ref(), "payload": PAYLOAD }))
        .collect()
}

fn without_id() -> Value {
    json!([{ "queue": "q", "partition": "p", "payload": PAYLOAD }])
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_push_takes_one_statement_whoever_wrote_last() {
    for options in [json!({}), json!({ "dedupWindowSeconds": 0 }), json!({ "ordered": false })] {
        let (_db, proxy, broker, other) = in_turn(options).await;
        let (before, mut next) = (proxy.message_statements(), START);
        for own in [items(&["a"]), without_id(), items(&numbered("b", 0..40)), items(&[Uuid::now_v7().to_string()])] {
            let mut results = broker.push(own).await;
            results.extend(other.push(without_id()).await);
            for result in results {
                assert_eq!((result.status.as_str(), result.offset), ("queued", Some(next)));
                next += 1;
            }
        }
        assert_eq!(proxy.message_statements() - before, 4);
        let pop = |group: &str| Pop::partition("q", "p").group(group).all().batch(100);
        assert_eq!(broker.pop(&pop("g")).await.ids(), other.pop(&pop("h")).await.ids(), "the caches agree");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_push_caches_the_ids_that_it_has_passed() {
    let (_db, _proxy, broker, other) = in_turn(json!({})).await;
    let ids = ["a".to_owned(), Uuid::now_v7().to_string(), "b".to_owned()];
    for id in &ids {
        other.push(items(&[id])).await;
    }
    broker.push(items(&["own"])).await;
    for (offset, id) in (START..).zip(ids.iter().map(String::as_str).chain(["own"])) {
        let result = broker.push(items(&[id])).await.remove(0);
        assert_eq!((result.status.as_str(), result.offset), ("duplicate", Some(offset)));
    }
}

/// Both statements start before either can commit, so only a read after the lock can find the duplicate.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_id_that_reaches_two_brokers_at_once_is_stored_once() {
    let (db, _proxy, broker, other) = in_turn(json!({})).await;
    for count in [0, 40] {
        let batch = |name: &str| items(&[numbered(name, 0..count), vec![format!("same{count}")]].concat());
        let mut holder = db.pool.begin().await.unwrap();
        sqlx::query("SELECT FROM queen.log_partitions FOR UPDATE").execute(&mut *holder).await.unwrap();
        let (mut one, mut two, ()) = tokio::join!(broker.push(batch("a")), other.push(batch("b")), async {
            eventually(PATIENCE, async || db.lock_waits("%queen.append_shared%").await == 2).await;
            holder.rollback().await.unwrap();
        });
        let (one, two) = (one.pop().unwrap(), two.pop().unwrap());
        assert_eq!(one.offset, two.offset);
        assert_ne!(one.status, two.status);
    }
    assert_eq!(db.last_offset("q", "p").await, Some(START + 81));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_producers_on_two_brokers_store_each_id_once() {
    let (db, _proxy, broker, other) = in_turn(json!({})).await;
    let producer = async |nth: usize| {
        for round in 0..20 {
            let id = format!("{nth}-{round}");
            let is_same = (nth + round).is_multiple_of(4);
            let second = if is_same { id.clone() } else { format!("{id}b") };
            let (one, two) = (items(&[id]), items(&[second]));
            let (one, two) = tokio::join!(broker.push(one), other.push(two));
            assert_eq!(one[0].offset == two[0].offset, is_same);
        }
    };
    join_all((0..3).map(producer)).await;
    assert_eq!(db.last_offset("q", "p").await, Some(START + 3 * 35 - 1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_response_or_a_late_statement_stores_nothing_twice_without_deduplication() {
    let (db, proxy, broker, other) = in_turn(json!({ "dedupWindowSeconds": 0 })).await;
    record_writers(&db).await;
    let cases = [
        (Cut::After, items(&["a"])),
        (Cut::After, without_id()),
        (Cut::Late, items(&["b"])),
        (Cut::Late, without_id()),
    ];
    for (offset, (cut, item)) in (START..).step_by(2).zip(cases) {
        // A message with a later id and time would make the retry replace a generated id.
        if cut == Cut::Late {
            let ahead = "UPDATE queen.log_partitions SET last_write_at = greatest(last_write_at, now() + interval '1 minute'), \
                         last_id = '7fffffff-0000-7000-8000-000000000000'";
            db.execute(ahead).await;
        }
        proxy.arm(cut, GUARDED_PUSH);
        let result = broker.push(item).await.remove(0);
        assert!(!proxy.is_armed(), "the push met the cut");
        assert!(result.offset == Some(offset) || result.status == "buffered", "{result:?}");
        eventually(PATIENCE, async || db.last_offset("q", "p").await == Some(offset)).await;
        if cut == Cut::Late {
            db.execute("UPDATE queen.log_partitions SET last_id = '00000000-0000-7000-8000-000000000000'").await;
            proxy.deliver_late().await;
        } else {
            assert_stored_by_the_cut_session(&db, offset).await;
        }
        assert_eq!(other.push(without_id()).await[0].offset, Some(offset + 1), "{cut:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_spool_finds_a_shifted_message_by_its_hash_or_its_segment() {
    let hashes =
        "WITH gone AS (DELETE FROM queen.log_txns) UPDATE queen.log_partitions SET txns_start = last_offset + 1";
    let segments =
        "WITH gone AS (DELETE FROM queen.log_segments) UPDATE queen.log_partitions SET log_start = last_offset + 1";
    for (retention, item) in [(hashes, without_id()), (segments, without_id()), (segments, items(&["a"]))] {
        let (db, proxy, broker, _other) = in_turn(json!({ "dedupWindowSeconds": 0 })).await;
        let mut holder = db.pool.begin().await.unwrap();
        sqlx::query("SELECT FROM queen.log_partitions FOR UPDATE").execute(&mut *holder).await.unwrap();
        let (results, ()) = tokio::join!(broker.push(item), async {
            eventually(PATIENCE, async || db.lock_waits("%queen.append_shared%").await == 1).await;
            proxy.go_down();
        });
        assert_eq!(results[0].status, "buffered");
        holder.rollback().await.unwrap();
        eventually(PATIENCE, async || db.last_offset("q", "p").await == Some(START)).await;
        db.execute(retention).await;
        proxy.come_back();
        broker.push(items(&["last"])).await;
        let pop = Pop::partition("q", "p").group("g").all().batch(100).set("autoAck", "true");
        eventually(PATIENCE, async || broker.pop(&pop).await.ids().contains(&"last")).await;
        assert_eq!(db.last_offset("q", "p").await, Some(START + 1));
    }
}

/// The changes are made in the database, so the broker hears nothing of them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_guard_notices_other_histories_deleted_hashes_and_changed_options() {
    let (db, proxy, broker, other) = in_turn(json!({})).await;
    for change in [
        "UPDATE queen.log_txns SET created_at = created_at - interval '1 microsecond'",
        "WITH gone AS (DELETE FROM queen.log_txns) UPDATE queen.log_partitions SET txns_start = last_offset + 1",
        "UPDATE queen.queues SET dedup_window_seconds = 77",
    ] {
        db.execute(change).await;
        let before = proxy.guarded_pushes();
        assert_eq!(broker.push(without_id()).await[0].status, "queued");
        assert_eq!(proxy.guarded_pushes() - before, 2, "{change}");
        other.push(without_id()).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_emptied_partition_is_registered_for_retention_again() {
    let (db, _proxy, broker, _other) = in_turn(json!({})).await;
    let emptied = "WITH l AS (DELETE FROM queen.log_age_lists WHERE kind = 0), s AS (DELETE FROM queen.log_segments) \
                   UPDATE queen.log_partitions SET log_start = last_offset + 1";
    db.execute(emptied).await;
    broker.push(without_id()).await;
    let listed = sqlx::query_scalar::<_, bool>("SELECT EXISTS (SELECT FROM queen.log_age_lists WHERE kind = 0)");
    assert!(listed.fetch_one(&db.pool).await.unwrap());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shifted_messages_are_handed_over_and_acked_on_the_other_broker() {
    let (db, _proxy, broker, other) = in_turn(json!({})).await;
    let pop = Pop::queue("q").group("g").all().batch(100).wait_ms(PATIENCE.as_millis() as i64);
    let is_handed_over =
        "SELECT EXISTS (SELECT FROM queen.log_consumers c JOIN queen.log_segments s ON s.xmin = c.xmin)";
    // A claim that a notification has started can come before the hand-over.
    for round in 0..20 {
        let earlier = broker.pop(&pop).await;
        broker.ack("g", earlier.items("completed")).await;
        let ids = numbered(&format!("{round}-"), 0..2);
        let (popped, _) = tokio::join!(broker.pop(&pop), async {
            eventually(PATIENCE, async || broker.parked() == 1).await;
            broker.push(items(&ids)).await
        });
        assert_eq!(popped.ids(), ids);
        let is_done: bool = sqlx::query_scalar(is_handed_over).fetch_one(&db.pool).await.unwrap();
        assert!(other.ack("g", popped.items("completed")).await.iter().all(|result| result.success));
        if is_done {
            return;
        }
        other.push(without_id()).await;
    }
    panic!("nothing was handed over");
}
