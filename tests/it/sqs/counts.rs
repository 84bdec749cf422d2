//! The message counts of a queue that has had many message groups.

use serde_json::json;

use super::client::{Protocol, Sqs, text};
use crate::harness::{Broker, Database, Pop, Server, numbered, without_statistics};

const GROUPS: usize = 1_000;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_count_skips_finished_groups_and_finds_every_change() {
    let server = tokio::task::block_in_place(|| Server::configured("shared_preload_libraries = pg_stat_statements\n"));
    let db = Database::of(&server, "counts").await;
    db.execute("CREATE EXTENSION pg_stat_statements").await;
    let broker = Broker::tuned(&db.url, without_statistics).await;
    let sqs = Sqs::new(broker.address, Protocol::Json);
    let expect_counts = async |counts| assert_eq!(sqs.counts("q").await, Ok(counts));
    sqs.create("q", json!({})).await.unwrap();
    let groups = numbered("g", 0..GROUPS);
    broker.push(groups.iter().map(|group| json!({ "queue": "q", "partition": group, "payload": 1 })).collect()).await;
    expect_counts([GROUPS, 0, 0]).await;
    let (all, mut finished) = (Pop::queue("q").partitions(0).batch(GROUPS as i64).auto_ack().wait_ms(20_000), 0);
    while finished < GROUPS {
        let popped = broker.pop(&all).await;
        assert!(!popped.is_empty(), "only {finished} messages arrived");
        finished += popped.messages.len();
    }
    expect_counts([0, 0, 0]).await;

    db.execute("SELECT pg_stat_statements_reset()").await;
    broker.push_ids("q", "g7", ["later"]).await;
    broker.push_ids("q", "new", ["later"]).await;
    expect_counts([2, 0, 0]).await;
    let pages = "SELECT sum((shared_blks_hit + shared_blks_read) / calls)::bigint FROM pg_stat_statements \
                 WHERE query ~ 'AS hidden|WITH since_mark' AND query !~ 'pg_stat_statements'";
    let pages: i64 = sqlx::query_scalar(pages).fetch_one(&db.pool).await.unwrap();
    assert!(pages < GROUPS as i64, "a count reads {pages} pages");

    // Neither a receive nor a delete writes the partition.
    let received = sqs.receive("q", json!({ "MaxNumberOfMessages": 1, "WaitTimeSeconds": 20 })).await.unwrap();
    expect_counts([1, 1, 0]).await;
    sqs.delete("q", text(&received[0]["ReceiptHandle"])).await.unwrap();
    expect_counts([1, 0, 0]).await;
    let seek = "/api/v1/consumer-groups/__QUEUE_MODE__/queues/q/partitions/g8/seek";
    broker.post_json(seek, &json!({ "offset": 0 })).await.expect(200);
    expect_counts([2, 0, 0]).await;
}
