//! Cleanup shares its statements among partitions and queues, and has no fixed rate.

use std::time::Duration;

use regent::ids::QueueId;
use regent::store::Store;
use regent::store::retention::age_lists::Aged;
use regent::store::retention::steps::{Slice, Step};
use serde_json::json;

use super::{history, segments, starts_at};
use crate::harness::{Broker, Database, PATIENCE, Pop, TestBroker, eventually};

/// A database without a running broker, in which each partition has `rows` expired segments.
async fn expired(queues: &[&str], partitions: usize, rows: usize) -> Database {
    let broker = TestBroker::start().await;
    for queue in queues {
        broker.configure(queue, json!({ "retentionEnabled": true, "retentionSeconds": 1_000 })).await;
        for _ in 0..rows {
            let item = |n| json!({ "queue": queue, "partition": format!("p{n}"), "payload": 0 });
            broker.push((0..partitions).map(item).collect()).await;
        }
    }
    let db = broker.stop_keeping_the_database().await;
    db.age(10_000).await;
    db
}

/// Runs a step over all lists, whether or not they are due, and ends it after its first slice.
pub async fn step(db: &Database, store: &Store, what: Aged, rows_max: u32) -> Slice {
    let sql = "SELECT *, cardinality(partition_ids) AS partitions FROM queen.log_age_lists WHERE kind = $1 ORDER BY id";
    let step = Step::new(sqlx::query_as(sql).bind(what as i16).fetch_all(&db.pool).await.unwrap());
    let slice = store.delete_slice(what, &step.partitions, rows_max, true).await.unwrap();
    let mut unvisited = slice.skipped.clone();
    unvisited.extend(step.partitions[slice.reached..].iter().map(|(_, partition)| partition.0));
    store.finish_step(what, &step, &unvisited).await.unwrap();
    slice
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_transaction_cleans_hundreds_of_partitions_of_several_queues() {
    let db = expired(&["a", "b", "c", "d"], 60, 3).await;
    let broker = Broker::tuned(&db.url, |config| config.retention.interval_ms = 40).await;
    eventually(PATIENCE, async || db.row_counts().await["log_txns"] == 0).await;
    // The purge of hashes was the last to write the partitions.
    let sql = "SELECT count(DISTINCT xmin::text), sum(messages)::bigint, (SELECT count(DISTINCT xmin::text) FROM queen.log_partitions) \
               FROM queen.retention_history";
    assert_eq!(sqlx::query_as::<_, (i64, i64, i64)>(sql).fetch_one(&db.pool).await.unwrap(), (1, 720, 1));
    broker.stop().await;
}

/// With one step per cycle, this would take two and a half minutes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn steps_repeat_while_there_is_a_backlog() {
    let db = expired(&["q"], 1, 150).await;
    let broker =
        Broker::tuned(&db.url, |config| (config.retention.interval_ms, config.retention.batch_size) = (5_000, 1)).await;
    starts_at(&db, "p0", 150).await;
    assert_eq!(history(&db).await.len(), 150);
    broker.stop().await;
}

/// Each step takes at least 50 ms. A slow machine can only lengthen the gaps between the steps.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_step_of_a_new_backlog_is_followed_by_a_longer_rest() {
    let db = expired(&["q"], 1, 5).await;
    db.execute(
        "CREATE FUNCTION public.slow() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN PERFORM pg_sleep(0.05); RETURN OLD; END $$;
         CREATE TRIGGER slow BEFORE DELETE ON queen.log_segments FOR EACH ROW EXECUTE FUNCTION public.slow()",
    )
    .await;
    let broker = Broker::tuned(&db.url, |config| config.retention.batch_size = 1).await;
    starts_at(&db, "p0", 5).await;
    let rests = "SELECT count(*) FROM (SELECT at - lag(at) OVER (ORDER BY at) AS gap FROM queen.retention_history) h \
                 WHERE gap >= interval '190 ms'";
    assert_eq!(sqlx::query_scalar::<_, i64>(rests).fetch_one(&db.pool).await.unwrap(), 4);
    broker.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_step_stops_at_its_limit_and_counts_a_partition_that_is_listed_twice_once() {
    let db = expired(&["q"], 10, 3).await;
    db.add_age_lists("SELECT kind, queue_id, oldest_at, partition_ids FROM queen.log_age_lists").await;
    let store = db.store().await;
    // The first slices are too small for a partition, and for a third one. No hash has left its deduplication window.
    db.execute("UPDATE queen.queues SET dedup_window_seconds = 20000").await;
    for what in [Aged::Segments, Aged::Hashes] {
        for (rows_max, expected) in [(2, (2, 1, 1)), (6, (6, 2, 0)), (1_000, (22, 8, 0))] {
            let slice = step(&db, &store, what, rows_max).await;
            let relisted: i32 = slice.list_sizes.iter().sum();
            assert_eq!((slice.segments[1] + slice.hash_rows, slice.reached, relisted), expected, "{what:?}");
        }
        db.execute("UPDATE queen.queues SET dedup_window_seconds = 1").await;
    }
    let rows = db.row_counts().await;
    assert_eq!([rows["log_segments"], rows["log_txns"], rows["log_age_lists"]], [0; 3]);
    store.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_step_names_the_partitions_that_lost_unfinished_messages() {
    let broker = TestBroker::start().await;
    broker.configure("q", json!({ "retentionEnabled": true, "retentionSeconds": 1_000 })).await;
    for partition in ["finished", "unfinished"] {
        broker.push_ids("q", partition, ["m"]).await;
    }
    broker.pop(&Pop::partition("q", "finished").group("g").all().auto_ack()).await;
    let db = broker.stop_keeping_the_database().await;
    db.age(10_000).await;
    let sql = "SELECT queue_id, id FROM queen.log_partitions WHERE name = 'unfinished'";
    let expected: Vec<(i32, i64)> = sqlx::query_as(sql).fetch_all(&db.pool).await.unwrap();
    let store = db.store().await;
    let segments = step(&db, &store, Aged::Segments, 10).await;
    assert_eq!(segments.unread().map(|(queue, partition)| (queue.0, partition.0)).collect::<Vec<_>>(), expected);
    assert_eq!(step(&db, &store, Aged::Hashes, 10).await.unread().count(), 0);
    store.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_step_deletes_few_large_segments() {
    let db = expired(&["q"], 3, 1).await;
    db.execute("UPDATE queen.log_segments SET frames = repeat('x', 3000000)::bytea").await;
    let store = db.store().await;
    assert_eq!(step(&db, &store, Aged::Segments, 1_000).await.segments, [0, 2, 0]);
    assert_eq!(step(&db, &store, Aged::Segments, 1_000).await.segments, [0, 1, 0]);
    store.close().await;
}

/// The lock is released only once a step waits for it. Meanwhile the holder moves the old segment, as a compaction does,
/// and appends a new one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_step_waits_for_a_busy_partition_and_sees_what_changed_meanwhile() {
    let db = expired(&["q"], 1, 1).await;
    let store = db.store().await;
    let mut holder = db.pool.begin().await.unwrap();
    let change = "UPDATE queen.log_partitions SET last_offset = 1, last_write_at = now();
        WITH gone AS (DELETE FROM queen.log_segments RETURNING *) INSERT INTO queen.log_segments TABLE gone;
        INSERT INTO queen.log_segments SELECT partition_id, 1, now(), writer, 1, payload_bytes, frames FROM queen.log_segments";
    sqlx::raw_sql(change).execute(&mut *holder).await.unwrap();
    let release = async {
        eventually(PATIENCE, async || db.lock_waits("WITH visits%").await > 0).await;
        holder.commit().await.unwrap();
    };
    let delete = eventually(PATIENCE, async || step(&db, &store, Aged::Segments, 10).await.skipped.is_empty());
    tokio::join!(release, delete);
    assert_eq!(segments(&db).await, [1]);
    db.age(10_000).await;
    assert_eq!(step(&db, &store, Aged::Segments, 10).await.segments, [0, 1, 0]);
    store.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_check_of_empty_partitions_does_not_lock_those_in_use() {
    let db = expired(&["q"], 5, 1).await;
    db.execute("INSERT INTO queen.empty_partitions SELECT id, '-infinity' FROM queen.log_partitions").await;
    let lockers = async || -> Vec<String> {
        sqlx::query_scalar("SELECT xmax::text FROM queen.log_partitions ORDER BY id").fetch_all(&db.pool).await.unwrap()
    };
    let (before, store) = (lockers().await, db.store().await);
    assert_eq!(store.remove_empty_partitions(PATIENCE, 100).await.unwrap(), (5, Vec::new()));
    assert_eq!(lockers().await, before);
    store.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_statement_deletes_the_dead_letters_of_several_queues() {
    let broker = TestBroker::start().await;
    for queue in ["a", "b", "c"] {
        broker.configure(queue, json!({ "deadLetterRetentionSeconds": 1_000 })).await;
        broker.push_ids(queue, "p", ["m"]).await;
        broker.ack("g", broker.pop(&Pop::queue(queue).group("g").all()).await.items("dlq")).await;
    }
    let db = broker.stop_keeping_the_database().await;
    db.execute("UPDATE queen.dead_letters SET failed_at = now() - interval '1 day'").await;
    let store = db.store().await;
    let queues = store.queues_with_old_letters().await.unwrap();
    assert_eq!(store.delete_old_letters(&queues, 2).await.unwrap().len(), 2);
    assert_eq!(store.delete_old_letters(&queues, 2).await.unwrap(), [queues[2]]);
    store.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_purge_deletes_all_ended_leases_but_keeps_those_that_a_cursor_needs() {
    let broker = TestBroker::start().await;
    for partition in ["suspect", "renewed", "long", "abandoned"] {
        broker.push_ids("q", partition, ["m"]).await;
        assert_eq!(broker.pop(&Pop::queue("q").group("g").all().partitions(1)).await.partition, partition);
    }
    let db = broker.stop_keeping_the_database().await;
    // The ages are in minutes. A cursor names the leases that have a partition.
    db.execute(
        "WITH l AS (
           SELECT (lpad(to_hex((extract(epoch FROM now()) * 1000)::bigint - age * 60000), 12, '0') || '78008000000000000000')::uuid AS id,
             coalesce(p.id, 0) AS partition_id, v.name, size, now() - make_interval(mins => expired) AS expires_at
           FROM (VALUES ('suspect', 1, 11, 6), ('renewed', 2, 70, 6), ('', 1, 12, 6), ('', 2, 13, 6), ('', 2, 14, -46),
               ('long', 2, 300, 70), ('abandoned', 2, 301, 70))
             AS v (name, size, age, expired) LEFT JOIN queen.log_partitions p ON p.name = v.name),
         held AS (UPDATE queen.log_consumers c SET worker_id = l.id,
           lease_expires_at = CASE l.name WHEN 'long' THEN now() + interval '1 hour' ELSE l.expires_at END FROM l WHERE c.partition_id = l.partition_id)
         INSERT INTO queen.leases SELECT id, array_fill(partition_id, ARRAY[size]), expires_at FROM l",
    )
    .await;
    db.execute(
        "INSERT INTO queen.suspect_leases SELECT n, 0, gen_random_uuid(), 0, false, false FROM generate_series(1, 5) n",
    )
    .await;
    let store = db.store().await;
    store.purge_leases(2).await.unwrap();
    let sql = "SELECT coalesce(name, '') FROM queen.leases LEFT JOIN queen.log_partitions p ON p.id = partition_ids[1] ORDER BY 1";
    assert_eq!(sqlx::query_scalar::<_, String>(sql).fetch_all(&db.pool).await.unwrap(), ["long", "renewed", "suspect"]);
    assert_eq!(db.row_counts().await["suspect_leases"], 0);
    store.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unread_partitions_of_a_very_wide_queue_are_checked_less_often() {
    let broker = TestBroker::start().await;
    for queue in ["narrow", "wide"] {
        broker.configure(queue, json!({ "retentionEnabled": true, "completedRetentionSeconds": 60 })).await;
        broker.push_ids(queue, "p", ["m"]).await;
        broker.pop(&Pop::queue(queue).group("stopped").all()).await;
    }
    broker.post("/api/v1/stats/refresh", "").await.expect(200);
    let db = broker.stop_keeping_the_database().await;
    db.age(30 * 86_400).await;
    db.execute("UPDATE queen.stats SET partitions = 10000000 FROM queen.queues WHERE id = queue_id AND name = 'wide'")
        .await;
    let store = db.store().await;
    assert_eq!(step(&db, &store, Aged::Segments, 100).await.list_sizes, [1, 1]);
    store.close().await;
    let hours = "SELECT round(date_part('epoch', oldest_at - now()) / 3600)::int FROM queen.log_age_lists WHERE kind = 0 ORDER BY queue_id";
    assert_eq!(sqlx::query_scalar::<_, i32>(hours).fetch_all(&db.pool).await.unwrap(), [1, 10]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_step_begins_in_its_oldest_list_and_wraps_around() {
    let db = Database::migrated().await;
    let lists = "SELECT 1 AS queue_id, now() AS oldest_at, 1::bigint AS id, 2 AS partitions, ids AS partition_ids \
        FROM (VALUES ('{7,2}'::bigint[]), ('{9,2}'), ('{5,8}')) v (ids)";
    let step = Step::new(sqlx::query_as(lists).fetch_all(&db.pool).await.unwrap());
    assert_eq!(step.partitions.iter().map(|(_, partition)| partition.0).collect::<Vec<_>>(), [7, 8, 9, 2, 5]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_busy_queue_gathers_its_next_step_unless_it_must_be_prompt() {
    let db = expired(&["evicting", "full", "narrow", "wide"], 1, 1).await;
    db.execute(
        "UPDATE queen.queues SET max_wait_time_seconds = 1000 WHERE name = 'evicting';
         UPDATE queen.queues SET max_stored_bytes = 1 WHERE name = 'full'",
    )
    .await;
    let named = async |name: &str| {
        let id = sqlx::query_scalar("SELECT id FROM queen.queues WHERE name = $1").bind(name).fetch_one(&db.pool).await;
        QueueId(id.unwrap())
    };
    let gathering = [named("evicting").await, named("full").await, named("wide").await];
    let (store, day) = (db.store().await, Duration::from_secs(86_400));
    let due = store.queues_to_sweep(Aged::Segments, 10).await.unwrap();
    store.reschedule_queues(Aged::Segments, &due, day, (&gathering, day)).await.unwrap();
    let due = store.queues_to_sweep(Aged::Segments, 10).await.unwrap();
    store.close().await;
    assert_eq!(due.len(), 3);
    assert!(due.iter().all(|due| due.queue != gathering[2]));
}

/// A step takes a third of the partitions, and the lists are ordered so that the first takes every third id.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_steps_of_a_wide_backlog_visit_neighbouring_partitions() {
    let db = expired(&["q"], 6_000, 1).await;
    db.execute("UPDATE queen.queues SET dedup_window_seconds = 20000").await;
    db.list_segments_by_hand(
        "SELECT queue_id, now() - make_interval(secs => 9000 - id % 3 * 100 - id % 20), array_agg(id) \
         FROM queen.log_partitions GROUP BY 1, 2",
    )
    .await;
    let broker =
        Broker::tuned(&db.url, |config| (config.retention.interval_ms, config.retention.batch_size) = (40, 200)).await;
    eventually(PATIENCE * 6, async || db.row_counts().await["log_segments"] == 0).await;
    broker.stop().await;
    let in_dense_slices = "SELECT coalesce(sum(partitions), 0)::bigint FROM (SELECT count(*) AS partitions \
        FROM queen.log_partitions GROUP BY xmin::text HAVING max(id) - min(id) < 2 * count(*)) s";
    let dense: i64 = sqlx::query_scalar(in_dense_slices).fetch_one(&db.pool).await.unwrap();
    assert!(dense >= 3_000, "{dense}");
}
