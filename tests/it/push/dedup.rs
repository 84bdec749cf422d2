//! Exact deduplication inside its window (I9).

use std::collections::{BTreeMap, BTreeSet};

use chrono::Utc;
use futures_util::future::join_all;
use serde_json::{Value, json};
use uuid::{NoContext, Timestamp, Uuid};

use crate::harness::{BrokerProcess, Database, PATIENCE, Pop, PushResult, TestBroker, eventually, numbered};

fn item(partition: &str, id: &str, payload: i64) -> Value {
    json!({ "queue": "q", "partition": partition, "transactionId": id, "payload": payload })
}

fn statuses(results: &[PushResult]) -> Vec<(&str, Option<i64>)> {
    results.iter().map(|r| (r.status.as_str(), r.offset)).collect()
}

/// The duplicate carries the original's id and offset, and writes nothing.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repeated_transaction_id_is_a_duplicate_of_the_original() {
    let broker = TestBroker::start().await;
    broker.push_ids("q", "p", ["before"]).await;
    let original = broker.push(json!([item("p", "same", 1)])).await.remove(0);
    let before = broker.db.row_counts().await;
    let again = broker.push(json!([item("p", "same", 2)])).await.remove(0);
    assert_eq!((again.status.as_str(), again.offset), ("duplicate", Some(1)));
    assert_eq!(again.message_id, original.message_id);
    assert_eq!(again.transaction_id, "same");
    assert_eq!(broker.db.row_counts().await, before, "a duplicate writes nothing");
    let popped = broker.pop(&Pop::queue("q")).await;
    assert_eq!(popped.ids(), ["before", "same"]);
    assert_eq!(popped.messages[1].data, json!(1));
}

/// The scope is one partition of one queue.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_partition_or_queue_is_another_scope() {
    let broker = TestBroker::start().await;
    for (queue, partition) in [("q", "p"), ("q", "p2"), ("q2", "p")] {
        broker.push_ids(queue, partition, ["same"]).await;
    }
    let in_one_body = broker.push(json!([item("x", "t", 0), item("y", "t", 0), item("x", "t", 1)])).await;
    assert_eq!(statuses(&in_one_body), [("queued", Some(0)), ("queued", Some(0)), ("duplicate", Some(0))]);
}

/// Followers inside one request copy their leader.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn duplicates_inside_one_request_follow_the_first() {
    let broker = TestBroker::start().await;
    let results = broker
        .push(json!([item("p", "a", 0), item("p", "b", 1), item("p", "a", 2), item("p", "a", 3), item("p", "c", 4)]))
        .await;
    assert_eq!(
        statuses(&results),
        [("queued", Some(0)), ("queued", Some(1)), ("duplicate", Some(0)), ("duplicate", Some(0)), ("queued", Some(2))]
    );
    assert_eq!(results[2].message_id, results[0].message_id);
    assert_eq!(results[3].message_id, results[0].message_id);
    let popped = broker.pop(&Pop::queue("q")).await;
    assert_eq!(popped.messages.iter().map(|m| m.data.as_i64().unwrap()).collect::<Vec<_>>(), [0, 1, 4]);
}

/// A leader that is itself a duplicate hands on the stored original.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn followers_of_a_duplicate_carry_the_stored_id() {
    let broker = TestBroker::start().await;
    let original = broker.push_ids("q", "p", ["a"]).await.remove(0);
    let results = broker.push(json!([item("p", "a", 1), item("p", "a", 2)])).await;
    assert_eq!(statuses(&results), [("duplicate", Some(0)), ("duplicate", Some(0))]);
    assert!(results.iter().all(|r| r.message_id == original.message_id));
}

/// A duplicate does not stop its neighbours; offsets stay dense (I7).
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_neighbours_of_duplicates_are_stored_densely() {
    let broker = TestBroker::start().await;
    broker.push_ids("q", "p", ["a", "c", "e"]).await;
    let items: Vec<Value> = ["a", "b", "c", "d", "e", "f"].iter().map(|id| item("p", id, 9)).collect();
    let results = broker.push(json!(items)).await;
    assert_eq!(
        statuses(&results),
        [
            ("duplicate", Some(0)),
            ("queued", Some(3)),
            ("duplicate", Some(1)),
            ("queued", Some(4)),
            ("duplicate", Some(2)),
            ("queued", Some(5)),
        ]
    );
    assert_eq!(broker.pop(&Pop::queue("q")).await.ids(), ["a", "c", "e", "b", "d", "f"]);
}

/// With window 0 two requests store twice, but one request still collapses.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn window_zero_stores_again_but_collapses_inside_one_request() {
    let broker = TestBroker::start().await;
    broker.configure("q", json!({ "dedupWindowSeconds": 0 })).await;
    broker.push_ids("q", "p", ["t"]).await;
    broker.push_ids("q", "p", ["t"]).await;
    let results = broker.push(json!([item("p", "t", 1), item("p", "t", 2)])).await;
    assert_eq!(statuses(&results), [("queued", Some(2)), ("duplicate", Some(2))]);
    assert_eq!(broker.pop(&Pop::queue("q")).await.ids(), ["t", "t", "t"]);
}

/// Racing requests at window 0 are never collapsed, whatever flush they share.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn window_zero_never_collapses_across_racing_requests() {
    let broker = TestBroker::start().await;
    broker.configure("q", json!({ "dedupWindowSeconds": 0 })).await;
    let pushes = (0..8).map(|_| {
        let client = broker.clone();
        async move { client.push_ids("q", "p", ["t"]).await }
    });
    let offsets: BTreeSet<_> = join_all(pushes).await.iter().map(|r| r[0].offset).collect();
    assert_eq!(offsets.len(), 8);
}

/// Hashes are stored at window 0 too, and the earliest occurrence inside the window is the original.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_later_window_sees_what_was_pushed_without_one() {
    let broker = TestBroker::start().await;
    broker.configure("q", json!({ "dedupWindowSeconds": 0 })).await;
    let first = broker.push_ids("q", "p", ["t"]).await.remove(0);
    broker.push_ids("q", "p", ["t"]).await;
    broker.configure("q", json!({ "dedupWindowSeconds": 60 })).await;
    let again = broker.push(json!([item("p", "t", 1)])).await.remove(0);
    assert_eq!((again.status.as_str(), again.offset), ("duplicate", Some(0)));
    assert_eq!(again.message_id, first.message_id);
}

/// Measured from the original's commit, and a duplicate does not renew it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_window_runs_from_the_original_and_is_not_renewed() {
    let broker = TestBroker::start().await;
    broker.configure("q", json!({ "dedupWindowSeconds": 100 })).await;
    broker.push_ids("q", "p", ["t"]).await;
    broker.db.age(90).await;
    assert_eq!(statuses(&broker.push(json!([item("p", "t", 1)])).await), [("duplicate", Some(0))]);
    broker.db.age(20).await;
    assert_eq!(statuses(&broker.push(json!([item("p", "t", 2)])).await), [("queued", Some(1))]);
    assert_eq!(statuses(&broker.push(json!([item("p", "t", 3)])).await), [("duplicate", Some(1))]);
}

/// Several matches: the earliest *inside the window* is the original.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_occurrence_outside_the_window_is_not_the_original() {
    let broker = TestBroker::start().await;
    broker.configure("q", json!({ "dedupWindowSeconds": 0 })).await;
    broker.push_ids("q", "p", ["t"]).await;
    broker.db.age(500).await;
    let second = broker.push_ids("q", "p", ["t"]).await.remove(0);
    broker.push_ids("q", "p", ["t"]).await;
    broker.configure("q", json!({ "dedupWindowSeconds": 100 })).await;
    let again = broker.push(json!([item("p", "t", 1)])).await.remove(0);
    assert_eq!((again.status.as_str(), again.offset), ("duplicate", Some(1)));
    assert_eq!(again.message_id, second.message_id);
}

/// A changed window holds for the next push.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_changed_window_takes_effect_at_once() {
    let broker = TestBroker::start().await;
    broker.push_ids("q", "p", ["t"]).await;
    broker.db.age(200).await;
    broker.configure("q", json!({ "dedupWindowSeconds": 100 })).await;
    assert_eq!(statuses(&broker.push(json!([item("p", "t", 1)])).await), [("queued", Some(1))]);
    broker.configure("q", json!({ "dedupWindowSeconds": 300 })).await;
    assert_eq!(statuses(&broker.push(json!([item("p", "t", 2)])).await), [("duplicate", Some(0))]);
    broker.configure("q", json!({ "dedupWindowSeconds": 0 })).await;
    assert_eq!(statuses(&broker.push(json!([item("p", "t", 3)])).await), [("queued", Some(2))]);
}

/// Consumption is irrelevant.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_acked_original_still_matches() {
    let broker = TestBroker::start().await;
    broker.push_ids("q", "p", ["t"]).await;
    let popped = broker.pop(&Pop::queue("q")).await;
    assert!(broker.ack("", popped.items("completed")).await[0].success);
    assert_eq!(statuses(&broker.push(json!([item("p", "t", 1)])).await), [("duplicate", Some(0))]);
    assert!(broker.pop(&Pop::queue("q")).await.is_empty());
}

/// An original whose segment is gone still matches, with the zero id and its offset.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_original_without_its_segment_matches_with_the_zero_id() {
    let broker = TestBroker::start().await;
    broker.push_ids("q", "p", ["t"]).await;
    broker.push_ids("q", "p", ["u"]).await;
    broker.db.execute("DELETE FROM queen.log_segments WHERE base_offset = 0").await;
    broker.db.execute("UPDATE queen.log_partitions SET log_start = 1").await;
    let again = broker.push(json!([item("p", "t", 1)])).await.remove(0);
    assert_eq!((again.status.as_str(), again.offset), ("duplicate", Some(0)));
    assert_eq!(again.message_id, uuid::Uuid::nil().to_string());
}

/// Exactly one of N racing pushes of one key is queued, and all carry one id.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn racing_pushes_of_one_key_queue_it_once() {
    let broker = TestBroker::start().await;
    for round in 0..10 {
        let id = format!("r{round}");
        let pushes = (0..8).map(|n| {
            let (client, body) = (broker.clone(), json!([item("p", &id, n)]));
            async move { client.push(body).await.remove(0) }
        });
        let results = join_all(pushes).await;
        let queued = results.iter().filter(|r| r.status == "queued").count();
        let duplicate = results.iter().filter(|r| r.status == "duplicate").count();
        assert_eq!((queued, duplicate), (1, 7), "{results:?}");
        let ids: BTreeSet<&str> = results.iter().map(|r| r.message_id.as_str()).collect();
        assert_eq!(ids.len(), 1);
        assert!(results.iter().all(|r| r.offset == Some(round)));
    }
}

/// I9, I7: overlapping batches in different orders store each key once, densely, and agree on every id.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn racing_overlapping_batches_store_each_key_once() {
    let broker = TestBroker::start().await;
    let ids = numbered("m", 0..60);
    let pushes = (0..8).map(|n| {
        let mut mine: Vec<Value> = ids.iter().skip(n * 3).take(30).map(|id| item("p", id, 0)).collect();
        if n % 2 == 1 {
            mine.reverse();
        }
        let client = broker.clone();
        async move { client.push(json!(mine)).await }
    });
    let mut by_key: BTreeMap<String, BTreeSet<(String, i64)>> = BTreeMap::new();
    let mut queued = 0;
    for result in join_all(pushes).await.into_iter().flatten() {
        queued += usize::from(result.status == "queued");
        by_key.entry(result.transaction_id).or_default().insert((result.message_id, result.offset.unwrap()));
    }
    assert_eq!((queued, by_key.len()), (51, 51));
    assert!(by_key.values().all(|originals| originals.len() == 1), "one original per key");
    let offsets: BTreeSet<i64> = by_key.values().flatten().map(|(_, offset)| *offset).collect();
    assert_eq!(offsets, (0..51).collect());
    assert_eq!(broker.pop(&Pop::queue("q").batch(1000)).await.messages.len(), 51);
}

/// Deleting a queue forgets its history.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_recreated_queue_has_no_history() {
    let broker = TestBroker::start().await;
    broker.push_ids("q", "p", ["t", "u"]).await;
    broker.delete_queue("q").await;
    let results = broker.push_ids("q", "p", ["t", "u"]).await;
    assert_eq!(results.iter().map(|r| r.offset).collect::<Vec<_>>(), [Some(0), Some(1)]);
}

/// The verdict needs no memory: a restarted broker knows all.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restarted_broker_still_finds_duplicates() {
    let broker = TestBroker::start().await;
    let original = broker.push_ids("q", "p", ["t"]).await.remove(0);
    let broker = broker.restart().await;
    let again = broker.push(json!([item("p", "t", 1)])).await.remove(0);
    assert_eq!((again.status.as_str(), again.message_id), ("duplicate", original.message_id));
}

/// A big batch of duplicates among a long history stays exact.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn duplicates_are_found_across_many_segments() {
    let broker = TestBroker::start().await;
    for chunk in 0..20 {
        broker.push_ids("q", "p", numbered(&format!("c{chunk}-"), 0..50)).await;
    }
    let items: Vec<Value> = (0..20)
        .flat_map(|chunk| [item("p", &format!("c{chunk}-49"), 0), item("p", &format!("new{chunk}"), 0)])
        .collect();
    for (n, pair) in broker.push(json!(items)).await.chunks(2).enumerate() {
        assert_eq!((pair[0].status.as_str(), pair[0].offset), ("duplicate", Some(n as i64 * 50 + 49)));
        assert_eq!((pair[1].status.as_str(), pair[1].offset), ("queued", Some(1000 + n as i64)));
    }
}

/// The partition is locked meanwhile: nobody is to wait for as many reads as there are originals.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_was_sent_one_by_one_is_found_together() {
    const READS: &str = r#"regent_db_statement_seconds_count{statement="reading segments"}"#;
    let db = Database::migrated().await;
    let broker = BrokerProcess::on(&db.url).await;
    let client = broker.client();
    let mut originals = Vec::new();
    for n in 0..100 {
        // One is too large to be read with others.
        let payload = "x".repeat(if n == 50 { 5 << 20 } else { 1 });
        let item = json!({ "queue": "q", "partition": "p", "transactionId": n.to_string(), "payload": payload });
        originals.extend(client.push(json!([item])).await);
    }
    let before = client.metric(READS).await;
    let items: Vec<Value> = (0..100).map(|n| item("p", &n.to_string(), 0)).collect();
    let told = client.push(json!(items)).await;
    assert_eq!(told.len(), originals.len());
    for (told, original) in told.iter().zip(&originals) {
        assert_eq!((told.status.as_str(), told.offset), ("duplicate", original.offset));
        assert_eq!(told.message_id, original.message_id);
    }
    let reads = client.metric(READS).await - before;
    assert!(reads < 10.0, "{reads} reads for 100 originals");
}

/// Ids that say when they were made are remembered for a moment only; a later copy of one is looked for where it must be.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dated_id_is_a_duplicate_however_long_ago_it_was_made() {
    let broker = TestBroker::start().await;
    let now = Utc::now().timestamp().unsigned_abs();
    let made = |seconds_ago: u64| Uuid::new_v7(Timestamp::from_unix(NoContext, now - seconds_ago, 0)).to_string();
    let ids: Vec<String> = [900, 600, 595, 300, 0].map(made).into();
    for id in &ids {
        broker.push_ids("q", "p", [id]).await;
    }
    broker.push_ids("q", "p", ["order-1"]).await;
    let flags = "SELECT array_agg(dated ORDER BY base_offset) FROM queen.log_txns";
    let dated: Vec<bool> = sqlx::query_scalar(flags).fetch_one(&broker.db.pool).await.unwrap();
    assert_eq!(dated, [false, false, false, false, true, false]);
    // As if each had been pushed when it was made.
    for (offset, seconds) in [(0_i64, 900), (1, 600), (2, 595), (3, 300)] {
        for past in [
            "UPDATE queen.log_txns SET created_at = to_timestamp($1), dated = true WHERE base_offset = $2",
            "UPDATE queen.log_segments SET created_at = to_timestamp($1) WHERE base_offset = $2",
        ] {
            let at = now.cast_signed() - seconds;
            sqlx::query(past).bind(at as f64).bind(offset).execute(&broker.db.pool).await.unwrap();
        }
    }
    let second = broker.another().await;
    second.push_ids("q", "p", [made(0)]).await;
    let again = second.push(ids.iter().map(|id| item("p", id, 1)).collect()).await;
    assert_eq!(statuses(&again), (0..5).map(|offset| ("duplicate", Some(offset))).collect::<Vec<_>>());
    let alone = second.push(json!([item("p", &ids[1], 1)])).await;
    assert_eq!(statuses(&alone), [("duplicate", Some(1))]);
    let business = second.push(json!([item("p", "order-1", 1)])).await;
    assert_eq!(statuses(&business), [("duplicate", Some(5))]);
    // Made outside the window, and now.
    second.push_ids("q", "p", [made(4000), made(0)]).await;
}

/// What a relay hands on minutes late is remembered for the window: nothing is read for it again, through however many brokers it comes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_relay_that_is_behind_is_not_looked_for_in_the_past() {
    const READS: &str = r#"regent_dedup_reads_total{kind="earlier"}"#;
    let db = Database::migrated().await;
    let brokers = [BrokerProcess::on(&db.url).await, BrokerProcess::on(&db.url).await];
    let made = Utc::now().timestamp().unsigned_abs() - 300;
    let id = |second: u64| Uuid::new_v7(Timestamp::from_unix(NoContext, made + second, 0)).to_string();
    let ids: Vec<String> = (0..10).map(id).collect();
    for (n, id) in ids.iter().enumerate() {
        brokers[n % 2].client().push_ids("q", "p", [id]).await;
    }
    for broker in &brokers {
        let client = broker.client();
        let again = client.push(ids.iter().map(|id| item("p", id, 1)).collect()).await;
        assert_eq!(statuses(&again), (0..10).map(|offset| ("duplicate", Some(offset))).collect::<Vec<_>>());
        let reads = client.metric(READS).await;
        assert!(reads < 1.0, "{reads} reads");
    }
}

const WINDOW_READS: &str = r#"regent_dedup_reads_total{kind="window"}"#;

/// One MiB holds about 43,000 ids. The second broker loads its cache from PostgreSQL, and so do the transaction workers.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_partition_that_outgrows_the_cache_is_searched_and_not_reloaded() {
    let db = Database::migrated().await;
    let settings = [("QUEEN_DEDUP_CACHE_MB", "1")];
    let brokers = [BrokerProcess::on_with(&db.url, &settings).await, BrokerProcess::on_with(&db.url, &settings).await];
    let ids = numbered("order-", 0..50_000);
    brokers[0].client().push_ids("q", "p", &ids).await;
    for (nth, broker) in brokers.iter().enumerate() {
        let client = broker.client();
        for step in [50_000, 2499] {
            let again = client.push(ids.iter().step_by(step).map(|id| item("p", id, 1)).collect()).await;
            let expected: Vec<_> = (0..50_000).step_by(step).map(|offset| ("duplicate", Some(offset))).collect();
            assert_eq!(statuses(&again), expected);
            client.push_ids("q", "p", [format!("new-{nth}-{step}")]).await;
        }
        assert!(client.metric(WINDOW_READS).await <= 1.0);
        for (id, is_stored) in [(ids[7].clone(), false), (format!("in-transaction-{nth}"), true)] {
            let body = json!({ "operations": [{ "type": "push", "items": [item("p", &id, 1)] }] });
            assert_eq!(client.post_json("/api/v1/transaction", &body).await.json()["success"], is_stored);
        }
    }
}

/// The check for a spooled message reaches further into the past the longer the message has waited.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn draining_the_spool_reads_the_window_once() {
    let first = TestBroker::start().await;
    first.push_ids("q", "p", ["expired"]).await;
    first.db.execute("UPDATE queen.log_txns SET created_at = created_at - interval '1 day'").await;
    first.push_ids("q", "p", ["stored"]).await;
    let broker = BrokerProcess::on(&first.db.url).await;
    let client = broker.client();
    client.post_json("/api/v1/system/maintenance", &json!({ "enabled": true })).await.expect(200);
    for ids in numbered("order-", 0..4000).chunks(500) {
        let items = ids.iter().map(|id| item("p", id, 1)).chain([item("p", "stored", 1)]);
        assert_eq!(client.push(items.collect()).await[0].status, "buffered");
    }
    client.post_json("/api/v1/system/maintenance", &json!({ "enabled": false })).await.expect(200);
    let duplicates = r#"regent_spool_records_total{result="duplicate"}"#;
    eventually(PATIENCE, async || client.metric(duplicates).await >= 8.0).await;
    assert_eq!(client.metric(WINDOW_READS).await, 1.0);
}
