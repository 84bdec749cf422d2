//! A URL with several hosts follows a failover, even if the former primary keeps running.

use serde_json::json;
use sqlx::{Connection, Executor, PgConnection};

use super::stand::show;
use crate::harness::{Broker, PATIENCE, Pop, Road, Server, eventually};

async fn holds(session: &mut PgConnection, condition: &'static str) -> bool {
    sqlx::query_scalar(condition).fetch_one(session).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_connection_and_cache_moves_to_the_new_primary() {
    let start = || {
        let first = Server::configured("wal_level = replica\nmax_wal_senders = 4\nshared_buffers = 16MB\n");
        let second = first.standby();
        (first, second)
    };
    let (first, second) = tokio::task::spawn_blocking(start).await.unwrap();
    let mut former = PgConnection::connect(&first.url("postgres")).await.unwrap();
    let mut promoted = PgConnection::connect(&second.url("postgres")).await.unwrap();
    // The standby is listed first, so the migrations must skip it.
    let hosts = [show(&second, "unix_socket_directories").await, show(&first, "unix_socket_directories").await];
    let port = show(&first, "port").await;
    let url =
        format!("postgres://postgres@/postgres?host={}&port={port}&target_session_attrs=read-write", hosts.join(","));
    let broker = Broker::start(&url, Road::Fused).await;
    let listens = "SELECT EXISTS (SELECT FROM pg_stat_activity WHERE query LIKE 'LISTEN%' AND state = 'idle')";
    eventually(PATIENCE, async || holds(&mut former, listens).await).await;
    broker.push_ids("q", "p", ["replicated"]).await;
    // A synchronous commit writes out the log, so the position that follows includes the push.
    let position: String =
        sqlx::query_scalar("SELECT pg_current_wal_lsn()::text").fetch_one(&mut former).await.unwrap();
    eventually(3 * PATIENCE, async || {
        let has_replayed = sqlx::query_scalar("SELECT pg_last_wal_replay_lsn() >= $1::pg_lsn").bind(&position);
        has_replayed.fetch_one(&mut promoted).await.unwrap()
    })
    .await;

    assert!(holds(&mut promoted, "SELECT pg_promote()").await);
    // The broker caches this message at an offset that the new primary gives to another one.
    broker.push_ids("q", "p", ["lost"]).await;
    former.execute("ALTER SYSTEM SET default_transaction_read_only = on").await.unwrap();
    former.execute("SELECT pg_reload_conf()").await.unwrap();
    eventually(3 * PATIENCE, async || holds(&mut promoted, listens).await).await;

    broker.push(json!([{ "queue": "q", "partition": "p", "transactionId": "pushed", "payload": 1 }])).await;
    eventually(3 * PATIENCE, async || holds(&mut promoted, "SELECT count(*) = 2 FROM queen.log_txns").await).await;
    promoted.execute("SELECT queen.push('q', 'p', '1', transaction_id => 'from SQL')").await.unwrap();
    let mut delivered = Vec::new();
    eventually(3 * PATIENCE, async || {
        let popped = broker.pop(&Pop::queue("q").batch(10).auto_ack()).await;
        delivered.extend(popped.ids().into_iter().map(str::to_owned));
        delivered.len() >= 3
    })
    .await;
    assert_eq!(delivered, ["replicated", "pushed", "from SQL"]);
    broker.stop().await;
}
