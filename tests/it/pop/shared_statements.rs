//! Concurrent pops share every statement: the partition lookup, the limit checks, the claim, both reads, and the automatic ack.

use futures_util::future::{join, join_all};
use serde_json::json;

use crate::harness::{BrokerProcess, Client, Database, PATIENCE, Pop, eventually};

const POPS: usize = 64;
const STATEMENTS: [&str; 6] =
    ["group limits", "finding a partition", "seeding cursors", "claiming", "reading segments", "ack flush"];

async fn counts(client: &Client) -> Vec<f64> {
    let names = STATEMENTS.map(|name| format!(r#"regent_db_statement_seconds_count{{statement="{name}"}}"#));
    join_all(names.iter().map(|name| client.metric(name))).await
}

/// Starts all pops while their first statement is blocked, and checks the number of statements of each kind.
async fn assert_shared(db: &Database, client: &Client, pops: &[Pop]) -> Vec<String> {
    let before = counts(client).await;
    let mut lock = db.pool.begin().await.unwrap();
    sqlx::query("LOCK TABLE queen.log_partitions").execute(&mut *lock).await.unwrap();
    let unlock = async {
        eventually(PATIENCE, async || client.metric("regent_pop_claiming").await == POPS as f64).await;
        lock.rollback().await.unwrap();
    };
    let (popped, ()) = join(join_all(pops.iter().map(|pop| client.pop(pop))), unlock).await;
    for ((name, before), after) in STATEMENTS.iter().zip(before).zip(counts(client).await) {
        assert!(after - before <= POPS as f64 / 2.0, "{name}: {} for {}", after - before, pops[0].target());
    }
    popped.iter().map(|popped| popped.messages[0].partition.clone()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_pop_has_a_statement_of_its_own() {
    let db = Database::fresh().await;
    let settings = [("REGENT_POP_WORKERS", "1"), ("QUEEN_ACK_FUSION_SHARDS", "1"), ("REGENT_SEGMENT_CACHE_MB", "0")];
    let process = BrokerProcess::on_with(&db.url, &settings).await;
    let client = process.client();
    let partitions: Vec<String> = (0..POPS).map(|n| format!("p{n}")).collect();
    for (name, ordered, limit) in [("a", true, 0), ("b", false, 0), ("c", true, 1000), ("d", false, 1000)] {
        for way in ["queue", "label", "named"] {
            let queue = &format!("{name}-{way}");
            let options = json!({ "ordered": ordered, "namespace": queue, "maxConcurrency": limit, "maxMessagesPerSecond": limit });
            client.configure(queue, options).await;
            let pops = partitions.iter().map(|partition| match way {
                "queue" => Pop::queue(queue),
                "label" => Pop::discover().set("namespace", queue),
                _ => Pop::partition(queue, partition),
            });
            let pops: Vec<Pop> = pops.map(|pop| pop.group(way).all().batch(1).auto_ack().wait_ms(20_000)).collect();
            // The segments are too large for a pop's first read.
            let item = |partition| json!({ "queue": queue, "partition": partition, "payload": "x".repeat(18_000) });
            // The first wave creates the cursors. Each wave has its own messages, because a late pop could otherwise take a
            // partition's second message, and leave one pop of the next wave nothing to claim.
            for _ in 0..2 {
                client.push(partitions.iter().map(item).collect()).await;
                let served = assert_shared(&db, &client, &pops).await;
                assert!(way != "named" || served == partitions, "{served:?}");
            }
        }
    }
}
