//! What this broker has learned of leases and delays, and what has overtaken it: nobody waits for the end of something that is
//! over already.

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::json;
use sqlx::PgPool;

use crate::harness::{BrokerProcess, Cut, PATIENCE, Pop, Road, TestBroker, eventually, eventually_some};

const HOUR: i64 = 3600;

fn any() -> Pop {
    Pop::queue("q").group("g").all().batch(1).lease(HOUR)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_ack_whose_answer_was_lost_frees_the_rest_of_its_partition() {
    let (broker, proxy) = TestBroker::behind_a_proxy(Road::Fused).await;
    broker.push_ids("q", "p", ["first", "second"]).await;
    let popped = broker.pop(&any()).await;
    proxy.arm(Cut::After, uuid::Uuid::parse_str(&popped.lease_id).unwrap().as_bytes());
    broker.ack("g", popped.items("completed")).await;
    assert!(!proxy.is_armed(), "the ack met the cut");
    let next = eventually_some(PATIENCE, async || Some(broker.pop(&any()).await).filter(|next| !next.is_empty())).await;
    assert_eq!(next.ids(), ["second"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_delay_that_is_lifted_while_a_claim_is_under_way_holds_nothing_back() {
    let broker = TestBroker::start().await;
    broker.configure("q", json!({ "delayedProcessing": HOUR })).await;
    assert!(broker.pop(&any()).await.is_empty());
    broker.push_ids("q", "p", ["m"]).await;
    let mut lock = broker.db.pool.begin().await.unwrap();
    sqlx::query("LOCK TABLE queen.log_consumers IN EXCLUSIVE MODE").execute(&mut *lock).await.unwrap();
    let claims = tokio::spawn({
        let client = (*broker).clone();
        async move { client.pop(&any()).await }
    });
    let waits = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'";
    let blocked = async || sqlx::query_scalar::<_, i64>(waits).fetch_one(&broker.db.pool).await.unwrap() > 0;
    eventually(PATIENCE, blocked).await;
    broker.configure("q", json!({})).await;
    lock.rollback().await.unwrap();
    let mut got = claims.await.unwrap();
    if got.is_empty() {
        got = eventually_some(PATIENCE, async || Some(broker.pop(&any()).await).filter(|got| !got.is_empty())).await;
    }
    assert_eq!(got.ids(), ["m"]);
}

/// A claim commits asynchronously: a crash right after it takes it back.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_claim_that_a_crash_of_postgres_has_undone_holds_nothing_back() {
    const TRIES: usize = 8;
    let broker = BrokerProcess::start().await;
    let client = broker.client();
    // A busy machine takes longer to a crash than PostgreSQL usually does to write such a commit. And while it forces every file to
    // disk after the crash, a heartbeat fails.
    let settings =
        ["ALTER SYSTEM SET wal_writer_delay = '10s'", "ALTER SYSTEM SET fsync = off", "SELECT pg_reload_conf()"];
    let database = PgPool::connect(&broker.embedded_url()).await.unwrap();
    for setting in settings {
        sqlx::query(setting).execute(&database).await.unwrap();
    }
    for nth in 0..TRIES {
        let queue = format!("q{nth}");
        let pop = Pop::queue(&queue).group("g").all().lease(HOUR);
        let item = json!({ "queue": queue, "partition": "p", "transactionId": "m", "payload": 1 });
        let body = json!({ "items": [item] }).to_string();
        eventually(PATIENCE, async || {
            let answer = client.push_body(body.clone()).await.text;
            answer.contains("queued") || answer.contains("duplicate")
        })
        .await;
        let victim = PgPool::connect(&broker.embedded_url()).await.unwrap();
        let process: i32 = sqlx::query_scalar("SELECT pg_backend_pid()").fetch_one(&victim).await.unwrap();
        // Between two heartbeats, as most crashes are: one that fails would have everything looked at again.
        let seen = async || {
            let seen = sqlx::query_scalar("SELECT max(last_seen)::text FROM queen.brokers").fetch_one(&victim).await;
            seen.unwrap_or_else(|error| panic!("{error}"))
        };
        let before: Option<String> = seen().await;
        eventually(PATIENCE, async || seen().await != before).await;
        assert_eq!(client.pop(&pop).await.ids(), ["m"]);
        // PostgreSQL ends all others, too, and recovers.
        kill(Pid::from_raw(process), Signal::SIGKILL).unwrap();
        let is_leased = eventually_some(PATIENCE * 3, async || {
            let database = PgPool::connect(&broker.embedded_url()).await.ok()?;
            let leases = "SELECT count(*) FROM queen.log_consumers c JOIN queen.log_partitions p ON p.id = c.partition_id \
                          JOIN queen.queues q ON q.id = p.queue_id WHERE q.name = $1 AND c.worker_id IS NOT NULL";
            Some(sqlx::query_scalar::<_, i64>(leases).bind(&queue).fetch_one(&database).await.ok()? > 0)
        })
        .await;
        if is_leased {
            // It was on disk already.
            continue;
        }
        eventually(PATIENCE, async || client.pop_reply(&pop).await.status == 200).await;
        return;
    }
    panic!("no claim was lost in {TRIES} crashes");
}
