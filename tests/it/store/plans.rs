//! Cost follows the work at hand, also with plans that were made while the tables were empty.

mod chosen;
mod load;
mod rivals;
mod source;

use regent::config::Config;
use regent::ids::QueueId;
use serde_json::{Value, json};

use crate::harness::{Broker, PATIENCE, Pop, TestBroker, eventually, numbered, without_statistics};

const PARTITIONS: usize = 3_000;

fn read(path: impl AsRef<std::path::Path>) -> String {
    std::fs::read_to_string(std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join(path)).unwrap()
}

/// Whether `plans/accepted.txt` gives a reason for this fault of a statement.
fn accepts(statement: &str, fault: &str) -> bool {
    let text = read("tests/it/store/plans/accepted.txt");
    text.lines().filter(|line| !line.is_empty() && !line.starts_with('#')).any(|line| {
        let [piece, accepted, _reason] = line.split('|').map(str::trim).collect::<Vec<_>>().try_into().unwrap();
        statement.contains(piece) && fault.contains(accepted)
    })
}

/// A broker whose figures are not brought up to date meanwhile: that reads the tables too, the more often the longer a
/// test takes.
async fn quiet(set: impl FnOnce(&mut Config)) -> TestBroker {
    TestBroker::cold(|config| {
        without_statistics(config);
        set(config);
    })
    .await
}

/// PostgreSQL plans once per connection, and statistics that say "empty" live until the next automatic analyze. A plan
/// that reads a table whole was then right; it must not be one that any hot statement can choose.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn plans_of_empty_tables_stay_linear_when_the_tables_have_grown() {
    let broker = quiet(|_| {}).await;
    let tables = ["log_partitions", "log_consumers", "log_segments", "log_txns", "consumer_groups", "queues"];
    for table in tables {
        let quiet = format!("ALTER TABLE queen.{table} SET (autovacuum_enabled = off)");
        sqlx::query(sqlx::AssertSqlSafe(quiet)).execute(&broker.db.pool).await.unwrap();
        sqlx::query(sqlx::AssertSqlSafe(format!("VACUUM ANALYZE queen.{table}")))
            .execute(&broker.db.pool)
            .await
            .unwrap();
    }
    let ids: Vec<usize> = (0..PARTITIONS).collect();
    for chunk in ids.chunks(500) {
        let item = |n: &usize| json!({ "queue": "q", "partition": format!("p{n}"), "payload": n });
        let items: Vec<Value> = chunk.iter().map(item).collect();
        assert!(broker.push(json!(items)).await.iter().all(|result| result.status == "queued"));
    }
    let mut seen = 0;
    while seen < PARTITIONS {
        let popped = broker.pop(&Pop::queue("q").group("g").all().partitions(100).batch(1000)).await;
        assert!(!popped.is_empty(), "{seen} seen");
        seen += popped.messages.len();
        let acks = broker.ack("g", popped.items("completed")).await;
        assert!(acks.iter().all(|result| result.success), "{acks:?}");
    }
    let db = broker.stop_keeping_the_database().await;
    db.disconnect_all().await;
    let read: Vec<(String, i64)> = sqlx::query_as(
        "SELECT indexrelname::text, idx_tup_read FROM pg_stat_user_indexes \
         WHERE schemaname = 'queen' AND relname = ANY ($1) ORDER BY 2 DESC",
    )
    .bind(tables.map(str::to_owned).to_vec())
    .fetch_all(&db.pool)
    .await
    .unwrap();
    // Quadratic is thousands per partition.
    let most = 100 * PARTITIONS as i64;
    assert!(read.iter().all(|(_, rows)| *rows < most), "{read:?}");
    assert!(read.iter().any(|(_, rows)| *rows > PARTITIONS as i64), "nothing was reported: {read:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_statistics_of_a_large_queue_read_its_groups_once() {
    let broker = quiet(|_| {}).await;
    broker.push((0..500).map(|n| json!({ "queue": "q", "partition": format!("p{n}"), "payload": n })).collect()).await;
    assert!(!broker.pop(&Pop::partition("q", "p0").group("g").all()).await.is_empty());
    let db = broker.stop_keeping_the_database().await;
    let group_scans = async || {
        db.disconnect_all().await;
        let sql = "SELECT seq_scan + idx_scan FROM pg_stat_user_tables WHERE relname = 'consumer_groups'";
        sqlx::query_scalar::<_, i64>(sql).fetch_one(&db.pool).await.unwrap()
    };
    let queue = sqlx::query_scalar("SELECT id FROM queen.queues").fetch_one(&db.pool).await.unwrap();
    let (before, store) = (group_scans().await, db.store().await);
    let census = crate::statistics::count(&store, QueueId(queue), 1_000).await;
    assert_eq!((census.survey.partitions, census.backlog.pending), (500, 500));
    store.close().await;
    eventually(PATIENCE, async || group_scans().await > before).await;
    let scans = group_scans().await - before;
    assert!(scans < 250, "{scans} scans for 500 partitions");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn analyze_skips_the_arrays_of_partition_ids() {
    let broker = quiet(|_| {}).await;
    broker.push_ids("q", "p", ["a"]).await;
    broker.db.execute("INSERT INTO queen.leases VALUES (gen_random_uuid(), '{1,2}', now() + interval '1 hour')").await;
    broker.db.execute("ANALYZE queen.leases, queen.log_age_lists").await;
    let sql = "SELECT attname::text FROM pg_stats WHERE tablename IN ('leases', 'log_age_lists') \
               AND schemaname = 'queen' AND attname IN ('id', 'partition_ids')";
    let analyzed: Vec<String> = sqlx::query_scalar(sql).fetch_all(&broker.db.pool).await.unwrap();
    assert_eq!(analyzed, ["id", "id"]);
}

/// Where the young tail of a partition begins is found without walking it, nor what lies before it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_delayed_claim_walks_neither_backlog_nor_young_tail() {
    const HALF: usize = 200;
    const GROUPS: usize = 40;
    let broker = quiet(|config| config.pop.segment_cache_mib_max = 0).await;
    broker.configure("q", json!({ "delayedProcessing": 3_600 })).await;
    let push = async |name: &str| {
        for n in 0..HALF {
            broker.push_ids("q", "p", [format!("{name}{n}")]).await;
        }
    };
    push("old").await;
    broker.db.age(7_200).await;
    push("young").await;
    sqlx::query("SELECT pg_stat_reset()").execute(&broker.db.pool).await.unwrap();
    for n in 0..GROUPS {
        let pop = Pop::queue("q").group(&format!("g{n}")).all().batch(1);
        assert_eq!(broker.pop(&pop).await.ids(), ["old0"]);
        let all = Pop::queue("q").group(&format!("all{n}")).all().batch(1_000);
        if n == 0 {
            assert_eq!(broker.pop(&all).await.messages.len(), HALF, "exactly what is old enough");
        }
    }
    let db = broker.stop_keeping_the_database().await;
    db.disconnect_all().await;
    let read: i64 =
        sqlx::query_scalar("SELECT idx_tup_read FROM pg_stat_user_indexes WHERE indexrelname = 'log_segments_pkey'")
            .fetch_one(&db.pool)
            .await
            .unwrap();
    // Either walk alone would read a half for every claim. The one large pop reads its segments, too.
    assert!(read > 0 && read < (GROUPS * HALF / 4 + 3 * HALF) as i64, "{read} index entries read by {GROUPS} claims");
}

/// Hashes may be kept for much longer than the deduplication window. The first push of a broker reads that, and nothing before it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_window_is_read_without_the_hashes_before_it() {
    const OLD: i64 = 400;
    let broker = quiet(|_| {}).await;
    broker.configure("q", json!({ "completedRetentionSeconds": 1_000_000 })).await;
    for n in 0..OLD {
        broker.push_ids("q", "p", numbered(&format!("old{n}-"), 0..4)).await;
    }
    broker.db.age(7_200).await;
    for id in ["a", "b", "c"] {
        broker.push_ids("q", "p", [id]).await;
    }
    let db = broker.stop_keeping_the_database().await;
    db.disconnect_all().await;
    sqlx::query("SELECT pg_stat_reset()").execute(&db.pool).await.unwrap();
    let broker = Broker::tuned(&db.url, without_statistics).await;
    let item = |id: &str| json!({ "queue": "q", "partition": "p", "transactionId": id, "payload": 1 });
    let told = broker.push(json!([item("a"), item("c"), item("old0-0"), item("d")])).await;
    let told: Vec<(&str, Option<i64>)> = told.iter().map(|told| (told.status.as_str(), told.offset)).collect();
    let end = 4 * OLD;
    let expected = [("duplicate", end), ("duplicate", end + 2), ("queued", end + 3), ("queued", end + 4)];
    assert_eq!(told, expected.map(|(status, offset)| (status, Some(offset))));
    broker.stop().await;
    db.disconnect_all().await;
    let read: i64 =
        sqlx::query_scalar("SELECT idx_tup_read FROM pg_stat_user_indexes WHERE indexrelname = 'log_txns_pkey'")
            .fetch_one(&db.pool)
            .await
            .unwrap();
    assert!(read > 0 && read < OLD / 2, "{read} index entries read for a window of three");
}

/// An open transaction keeps every version of the rows of a partition and its cursor.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn old_versions_of_hot_rows_are_not_walked() {
    const ROUNDS: i64 = 60;
    let broker = quiet(|_| {}).await;
    let round = async |n: i64| {
        broker.push_ids("q", "p", [n.to_string()]).await;
        let popped = broker.pop(&Pop::partition("q", "p").group("g").all()).await;
        let items =
            if n % 2 == 0 { popped.items("completed") } else { vec![popped.messages[0].leaseless("completed")] };
        assert!(broker.ack("g", items).await[0].success);
    };
    // On a free page that an earlier test has left, the newest version does not lie last.
    broker.db.execute("TRUNCATE queen.log_partitions, queen.log_consumers").await;
    round(0).await;
    let mut open = broker.db.pool.begin().await.unwrap();
    sqlx::query("SELECT pg_current_xact_id()").execute(&mut *open).await.unwrap();
    // Some hundred pages of each, and an index entry for each page.
    let churn = "DO $$ DECLARE p tid := (SELECT ctid FROM queen.log_partitions); c tid := (SELECT ctid FROM queen.log_consumers);
        BEGIN SET LOCAL enable_seqscan = off; FOR n IN 1..20000 LOOP
          UPDATE queen.log_partitions SET last_offset = last_offset WHERE ctid = p RETURNING ctid INTO p;
          UPDATE queen.log_consumers SET committed = committed WHERE ctid = c RETURNING ctid INTO c;
        END LOOP; END $$";
    broker.db.execute(churn).await;
    broker.db.execute("SELECT pg_stat_reset()").await;
    for n in 1..=ROUNDS {
        round(n).await;
    }
    open.rollback().await.unwrap();
    let db = broker.stop_keeping_the_database().await;
    db.disconnect_all().await;
    let sql = "SELECT sum(idx_tup_read)::bigint FROM pg_stat_user_indexes WHERE relname IN ('log_partitions', 'log_consumers')";
    let read: i64 = sqlx::query_scalar(sql).fetch_one(&db.pool).await.unwrap();
    // By `=` it is more than a thousand a round.
    assert!(read > ROUNDS && read < 100 * ROUNDS, "{read} index entries read");
}
