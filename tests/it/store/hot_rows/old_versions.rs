//! Work beside an open transaction, counted in index entries.

use std::time::Duration;

use regent::ids::{GroupId, LeaseId, PartitionId, QueueId};
use regent::store::Store;
use regent::store::cursors::acks::extensions::Extension;
use regent::store::messages::partition_pages::Unscanned;
use regent::store::retention::age_lists::Aged;
use regent::store::statistics::sizes::SizeScan;
use serde_json::json;
use sqlx::{AssertSqlSafe, Executor};

use super::{number, open_dump};
use crate::harness::{Broker, Database, PATIENCE, Pop, Road, Server, TestBroker, eventually};

const HOT_INDEXES: &str = "^log_(partitions|consumers)_";

/// Updates every row of a table 11,000 times, which leaves well over a hundred index entries for each.
async fn rewrite(db: &Database, table: &str, column: &str) {
    let sql = format!(
        "DO $$ DECLARE place tid; BEGIN SET LOCAL enable_seqscan = off;
           FOREACH place IN ARRAY ARRAY(SELECT ctid FROM queen.{table}) LOOP FOR n IN 1..11000 LOOP
             UPDATE queen.{table} SET {column} = {column} WHERE ctid = place RETURNING ctid INTO place;
           END LOOP; END LOOP; END $$"
    );
    db.pool.execute(AssertSqlSafe(sql)).await.unwrap();
}

/// A database on a server of its own, for tests that use up transaction ids or count on no other snapshot being open.
pub(super) async fn own_database() -> (Server, Database) {
    let settings = "max_connections = 40\nshared_buffers = 32MB\nautovacuum = off\nautovacuum_naptime = 4s\n";
    let server = tokio::task::spawn_blocking(|| Server::configured(settings)).await.unwrap();
    let db = Database::of(&server, "held").await;
    (server, db)
}

pub(super) async fn age_the_horizon(db: &Database) {
    db.execute("DO $$ BEGIN FOR n IN 1..10000 LOOP PERFORM pg_current_xact_id(); COMMIT; END LOOP; END $$").await;
}

/// Rewrites every partition and cursor many times, and returns a store that has noticed the old versions. A dump must be open.
async fn store_with_old_versions(db: &Database) -> Store {
    rewrite(db, "log_partitions", "last_offset").await;
    rewrite(db, "log_consumers", "committed").await;
    age_the_horizon(db).await;
    db.execute("VACUUM queen.log_partitions").await;
    let store = db.store().await;
    store.read_horizon(None).await.unwrap();
    assert!(store.has_old_versions());
    store
}

/// Ends the other sessions first, except a dump, because a session reports what it has read at the latest when it ends.
pub(super) async fn entries_read(db: &Database, index_pattern: &str) -> i64 {
    let mut session = db.application().await;
    let end = "SELECT pg_terminate_backend(pid, 30000) FROM pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid()
        AND application_name <> 'dump'";
    session.execute(end).await.unwrap();
    let read = sqlx::query_scalar("SELECT sum(idx_tup_read)::bigint FROM pg_stat_user_indexes WHERE indexrelname ~ $1");
    read.bind(index_pattern).fetch_one(&mut session).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn statistics_retention_extensions_and_sql_acks_skip_old_versions() {
    let (_server, db) = own_database().await;
    let broker = Broker::start(&db.url, Road::Fused).await;
    broker.configure("q", json!({ "retentionEnabled": true, "retentionSeconds": 100_000, "leaseTime": 3_600 })).await;
    broker.push_ids("q", "other", ["x"]).await;
    broker.push_ids("q", "p", ["a", "b"]).await;
    let pop = async |group: &str| broker.pop(&Pop::partition("q", "p").group(group).all().batch(2)).await.lease_id;
    // A backward scan reaches the first group only after the second.
    let (lease, _) = (pop("first").await, pop("second").await);
    broker.stop().await;
    let before = entries_read(&db, HOT_INDEXES).await;
    let queue = QueueId(number(&db, "SELECT id FROM queen.queues").await as i32);
    let group = GroupId(number(&db, "SELECT max(id) FROM queen.consumer_groups").await as i32);
    let partition = PartitionId(number(&db, "SELECT max(id) FROM queen.log_partitions").await);
    db.execute(
        "UPDATE queen.log_txns SET created_at = '2000-01-01'; UPDATE queen.log_segments SET created_at = '2000-01-01'",
    )
    .await;
    let _dump = open_dump(&db).await;
    let store = store_with_old_versions(&db).await;
    let census = crate::statistics::count(&store, queue, 0).await;
    assert_eq!((census.survey.partitions, census.backlog.pending, census.backlog.leases), (2, 3, 2));
    assert_eq!(store.count_deliverable(group, &[partition], 10, 0).await.unwrap().0, 0);
    let extension = Extension { lease: LeaseId(lease.parse().unwrap()), seconds: Some(7_200) };
    assert_eq!(store.extend_leases(&[extension]).await.unwrap()[0].renewed, 1);
    for ack in ["SELECT queen.ack($1::text, 'a')", "SELECT queen.ack($1::text)"] {
        sqlx::query(ack).bind(&lease).execute(&db.pool).await.unwrap();
    }
    let segments = crate::retention::steps::step(&db, &store, Aged::Segments, 100).await;
    let hashes = crate::retention::steps::step(&db, &store, Aged::Hashes, 100).await;
    assert_eq!([segments.segments.iter().sum::<i64>(), segments.hash_rows + hashes.hash_rows], [2, 2]);
    store.close().await;
    let read = entries_read(&db, HOT_INDEXES).await - before;
    assert!((20..100).contains(&read), "{read} index entries read");
}

/// Scans in pages of two, which the stores read in turn. Returns the number of partitions read, and the ids of those with messages.
async fn scan_for_unread(stores: &[&Store], queue: QueueId, group: GroupId) -> (u64, Vec<i64>) {
    let (mut unscanned, mut walked, mut pending) = (Unscanned::default(), 0, Vec::new());
    for store in stores.iter().cycle().take(10) {
        let page = store.page_partitions(queue, group, &unscanned, 2, true).await.unwrap();
        walked += page.scanned;
        pending.extend(page.pending.iter().map(|backlog| backlog.partition.0));
        if page.scanned < 2 {
            break;
        }
        unscanned = page.rest;
    }
    pending.sort_unstable();
    (walked, pending)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scans_for_unread_messages_and_for_sizes_skip_old_versions() {
    let (_server, db) = own_database().await;
    let broker = Broker::start(&db.url, Road::Fused).await;
    for partition in ["a", "b", "c", "d", "e"] {
        broker.push_ids("q", partition, ["1", "2"]).await;
    }
    for (partition, batch) in [("b", 2), ("d", 1)] {
        let popped = broker.pop(&Pop::partition("q", partition).group("g").all().batch(batch)).await;
        broker.ack("g", popped.items("completed")).await;
    }
    broker.stop().await;
    let queue = QueueId(number(&db, "SELECT id FROM queen.queues").await as i32);
    let group = GroupId(number(&db, "SELECT id FROM queen.consumer_groups").await as i32);
    let unread = sqlx::query_scalar("SELECT id FROM queen.log_partitions WHERE name <> 'b' ORDER BY id");
    let expected = (5, unread.fetch_all(&db.pool).await.unwrap());
    let before = entries_read(&db, HOT_INDEXES).await;
    let _dump = open_dump(&db).await;
    let skipping = store_with_old_versions(&db).await;
    assert_eq!(scan_for_unread(&[&skipping], queue, group).await, expected);
    let sizes = SizeScan::new(queue).step(&skipping).await.unwrap().unwrap();
    assert_eq!((sizes.segments, sizes.messages), (5, 10));
    skipping.close().await;
    let read = entries_read(&db, HOT_INDEXES).await - before;
    assert!((10..100).contains(&read), "{read} index entries read");

    // A long transaction can begin or end in the middle of a scan.
    let (skipping, plain) = (db.store().await, db.store().await);
    skipping.read_horizon(None).await.unwrap();
    for stores in [[&plain, &plain], [&skipping, &plain], [&plain, &skipping]] {
        assert_eq!(scan_for_unread(&stores, queue, group).await, expected);
    }
    skipping.close().await;
    plain.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn measuring_sizes_skips_the_segments_that_retention_has_deleted() {
    let broker = TestBroker::start().await;
    for id in 0..50 {
        broker.push_ids("q", "p", [id.to_string()]).await;
    }
    let db = broker.stop_keeping_the_database().await;
    let _dump = open_dump(&db).await;
    db.execute("DELETE FROM queen.log_segments WHERE base_offset < 48; UPDATE queen.log_partitions SET log_start = 48")
        .await;
    let before = entries_read(&db, "^log_segments_pkey$").await;
    let queue = QueueId(number(&db, "SELECT id FROM queen.queues").await as i32);
    let store = db.store().await;
    let sizes = SizeScan::new(queue).step(&store).await.unwrap().unwrap();
    assert_eq!((sizes.appended, sizes.evicted, sizes.segments), (50, 48, 2));
    store.close().await;
    let read = entries_read(&db, "^log_segments_pkey$").await - before;
    assert!((2..10).contains(&read), "{read} index entries read");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hot_key_and_a_hot_timer_skip_their_old_versions() {
    const WRITES: i64 = 30;
    let broker = TestBroker::start().await;
    broker.db.execute("TRUNCATE queen.kv, queen.timers").await;
    let write = async |value: i64| {
        let put = json!({ "op": "put", "ns": "n", "key": "k", "value": value, "ttlSeconds": 600 });
        let schedule = json!({ "op": "schedule", "queue": "q", "timerKey": "k", "delayMs": 600_000, "txn": value.to_string(), "payload": "MQ==" });
        broker.post_json("/api/v1/kv", &json!([put])).await.expect(200);
        broker.post_json("/api/v1/timers", &json!([schedule])).await.expect(200);
    };
    write(0).await;
    let _dump = open_dump(&broker.db).await;
    rewrite(&broker.db, "kv", "version").await;
    rewrite(&broker.db, "timers", "attempts").await;
    for value in 1..=WRITES {
        write(value).await;
    }
    assert_eq!(number(&broker.db, "SELECT value FROM queen.kv").await, WRITES);
    assert_eq!(number(&broker.db, "SELECT txn FROM queen.timers").await, WRITES);
    let db = broker.stop_keeping_the_database().await;
    for index in ["^kv_by_key$", "^timers_by_key$"] {
        let read = entries_read(&db, index).await;
        assert!((WRITES..40 * WRITES).contains(&read), "{read} entries of {index} read");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn polls_resume_and_autovacuum_slows_only_while_vacuum_is_held_back() {
    let (_server, db) = own_database().await;
    Broker::start(&db.url, Road::Fused).await.stop().await;
    let store = db.store().await;
    let slowed = "SELECT count(*) FROM pg_file_settings WHERE name = 'autovacuum_naptime' AND setting = '61s'";
    let mut dump = open_dump(&db).await;
    db.execute(
        "INSERT INTO queen.timers (tenant, queue, key, partition, fire_at, deliver_at, created_at, updated_at, message_id, is_zstd,
           is_encrypted, txn, payload)
         SELECT queen.default_tenant(), 'q', n, 'p', at, at, at, at, gen_random_uuid(), false, false, 't', '1'
         FROM generate_series(1, 21000) n, LATERAL (SELECT now() + (n % 2 * 2 - 1) * interval '1 hour' AS at) t;
         DELETE FROM queen.timers",
    )
    .await;
    store.read_horizon(None).await.unwrap();
    assert!(!store.has_old_versions());
    age_the_horizon(&db).await;
    db.execute("VACUUM queen.timers").await;
    let first = store.read_horizon(None).await.unwrap();
    let held = store.read_horizon(Some(&first)).await.unwrap();
    store.pace_autovacuum(&held).await.unwrap();
    assert_eq!((store.has_old_versions(), number(&db, slowed).await), (true, 0), "the server is not the embedded one");
    db.execute("ALTER ROLE ALL SET regent.embedded = on").await;
    let embedded = db.store().await;
    embedded.pace_autovacuum(&first).await.unwrap();
    assert_eq!(number(&db, slowed).await, 0, "the horizon may be advancing");
    embedded.pace_autovacuum(&held).await.unwrap();
    assert_eq!(number(&db, slowed).await, 1);

    let lookback = Some(600.0);
    assert_eq!(store.next_timer(lookback, Duration::from_secs(1)).await.unwrap().ahead_ms, None);
    assert!(store.due_timers(10, 1 << 20, lookback).await.unwrap().is_empty());
    assert_eq!(store.overdue(10, [lookback; 2]).await.unwrap().timers, 0);

    // A change that commits after the snapshot of a poll is found by the next poll, although its transaction is older.
    let push = r#"SELECT queen.push_many('q', NULL, '{1}', NULL, '{"delayMs": 6000000}')"#;
    let mut slow = db.application().await;
    slow.execute(AssertSqlSafe(format!("BEGIN; {push}"))).await.unwrap();
    db.execute(push).await;
    let (_, since) = store.apply_next_staged_timers(None, &mut Default::default()).await.unwrap();
    slow.execute("COMMIT").await.unwrap();
    store.apply_next_staged_timers(Some(&since.unwrap()), &mut Default::default()).await.unwrap();
    assert_eq!(number(&db, "SELECT count(payload) FROM queen.timers").await, 2);

    dump.execute("ROLLBACK").await.unwrap();
    let released = store.read_horizon(Some(&held)).await.unwrap();
    assert!(!store.has_old_versions());
    // Sessions reload the configuration asynchronously.
    eventually(PATIENCE, async || {
        embedded.pace_autovacuum(&released).await.unwrap();
        number(&db, slowed).await == 0
    })
    .await;
    embedded.close().await;
    store.close().await;
    let read = entries_read(&db, "^timers_due$").await;
    assert!(read < 100, "{read} index entries read");
}
