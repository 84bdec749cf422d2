//! Erasures of a million messages and a million partitions. The rows are copied in SQL, because pushing them would take
//! longer than erasing them.

use std::cell::Cell;
use std::time::{Duration, Instant};

use super::delete;
use crate::harness::{BrokerProcess, Database, between_attempts, eventually};

const GROWTH_MAX: usize = 32 << 20;

/// Gives every offset of every partition a copy of the one stored segment.
const FILL: &str = "
    WITH places AS (SELECT id, n FROM queen.log_partitions, generate_series((name = 'p')::int, last_offset) n),
    hashes AS (INSERT INTO queen.log_txns (partition_id, base_offset, created_at, hashes)
               SELECT id, n, created_at, hashes FROM places, (SELECT * FROM queen.log_txns LIMIT 1) t)
    INSERT INTO queen.log_segments (partition_id, base_offset, created_at, message_count, payload_bytes, frames)
    SELECT id, n, created_at, 1, payload_bytes, frames FROM places, (SELECT * FROM queen.log_segments LIMIT 1) s";

async fn erase_beside_pushes(enlarge: &'static str, path: &str) {
    let db = Database::migrated().await;
    let process = BrokerProcess::on(&db.url).await;
    let client = process.client();
    client.push_ids("q", "p", ["m"]).await;
    db.execute(enlarge).await;
    db.execute(FILL).await;
    let (memory, started, is_done) = (process.memory_peak(), Instant::now(), Cell::new(false));
    let erasure = async {
        assert!([200, 202].contains(&delete(&client, path).await.status));
        let sql = "SELECT phase = 'done' FROM queen.erasures";
        eventually(Duration::from_secs(1800), async || sqlx::query_scalar(sql).fetch_one(&db.pool).await.unwrap())
            .await;
        is_done.set(true);
    };
    let pushes = async {
        let (mut count, mut slowest) = (0_i64, Duration::ZERO);
        while !is_done.get() {
            let sent = Instant::now();
            client.push_ids("other", "p", [count.to_string()]).await;
            (count, slowest) = (count + 1, slowest.max(sent.elapsed()));
            between_attempts().await;
        }
        (count, slowest)
    };
    let ((), (count, slowest)) = tokio::join!(erasure, pushes);
    // Linux records the peak lazily, so the reported value can fall when pages are reclaimed.
    let growth = process.memory_peak().saturating_sub(memory);
    println!(
        "{path}: {:?}, {} MiB more memory, {count} pushes, the slowest in {slowest:?}",
        started.elapsed(),
        growth >> 20
    );
    let sql = "SELECT messages, (SELECT count(*) FROM queen.log_segments) FROM queen.erasures";
    assert_eq!(sqlx::query_as::<_, (i64, i64)>(sql).fetch_one(&db.pool).await.unwrap(), (1_000_000, count));
    assert!(growth < GROWTH_MAX && count > 10);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; .ci/long runs it"]
async fn a_million_messages_are_erased_in_bounded_memory() {
    erase_beside_pushes("UPDATE queen.log_partitions SET last_offset = 999999", "q/partitions/p").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; .ci/long runs it"]
async fn a_million_partitions_are_emptied_in_bounded_memory() {
    let enlarge = "SELECT set_config('queen.locks_keys', 'on', true);
        INSERT INTO queen.log_partitions (queue_id, name, last_offset) SELECT id, 'p' || n, 0 FROM queen.queues, generate_series(1, 999999) n";
    erase_beside_pushes(enlarge, "q/messages").await;
}
