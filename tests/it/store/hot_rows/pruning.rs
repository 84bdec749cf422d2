//! Without an open transaction, the updates of a row reuse the space in its page.

use super::number;
use super::old_versions::own_database;
use crate::harness::{Broker, Pop, without_statistics};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_partition_and_its_cursor_stay_in_their_pages_without_vacuum() {
    // A page holds fewer than a hundred versions.
    const ROUNDS: usize = 200;
    let (_server, db) = own_database().await;
    // The statistics find the rows through their indexes, which also prunes the pages.
    let broker = Broker::tuned(&db.url, without_statistics).await;
    for n in 0..ROUNDS {
        broker.push_ids("q", "p", [n.to_string()]).await;
        let popped = broker.pop(&Pop::queue("q").group("g").all()).await;
        assert!(broker.ack("g", popped.items("completed")).await[0].success);
    }
    broker.stop().await;
    let pages = async |table: &str| number(&db, &format!("pg_relation_size('queen.{table}') / 8192")).await;
    assert_eq!((pages("log_partitions").await, pages("log_consumers").await), (1, 1));
}
