//! Waiting and finished partitions cause no statements, and a new message does not queue behind them.

use std::collections::HashSet;
use std::time::Duration;

use serde_json::{Value, json};

use super::{merge, pop, postpone};
use crate::harness::{
    Broker, Database, PATIENCE, Pop, Server, TestBroker, eventually, let_time_pass, number, without_statistics,
};

const PARTITIONS: usize = 2500;
const SETTINGS: &str = "shared_preload_libraries = 'pg_stat_statements'\nmax_connections = 60\nshared_buffers = 64MB\n";
/// Longer than the interval at which release 0.6.0 tried a waiting partition.
const IDLE: Duration = Duration::from_secs(6);

/// How the first message of each of the other customers ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    Completed,
    Postponed,
}

/// The name of each queue, its options, the number of messages in each partition, and their outcome.
fn queues() -> [(&'static str, Value, usize, Outcome); 5] {
    [
        ("ordered", json!({}), 2, Outcome::Postponed),
        ("unordered", json!({ "ordered": false }), 1, Outcome::Postponed),
        ("slots", json!({ "ordered": false, "maxConcurrencyPerPartition": 3 }), 1, Outcome::Completed),
        ("failed-slots", json!({ "ordered": false, "maxConcurrencyPerPartition": 1 }), 1, Outcome::Postponed),
        ("rate", json!({ "ordered": false, "maxRatePerPartition": 0.0001 }), 2, Outcome::Completed),
    ]
}

async fn fill(broker: &Broker, queue: &str, partitions: usize, each: usize, outcome: Outcome) {
    let item = |nth: usize| json!({ "queue": queue, "partition": format!("c{}", nth / each), "payload": 1 });
    let items: Vec<Value> = (0..partitions * each).map(item).collect();
    for items in items.chunks(2000) {
        broker.push_body(json!({ "items": items }).to_string()).await.expect(201);
    }
    let wide = Pop::queue(queue).group("g").all().batch(500).partitions(500).lease(3600).wait_ms(9000);
    let mut seen = HashSet::new();
    while seen.len() < partitions {
        let popped = broker.pop(&wide).await;
        assert!(!popped.is_empty(), "{queue}: only {} partitions were delivered", seen.len());
        seen.extend(popped.messages.iter().map(|message| message.partition.clone()));
        match outcome {
            Outcome::Completed => drop(broker.ack("g", popped.items("completed")).await),
            Outcome::Postponed => postpone(broker, &popped.messages).await,
        }
    }
}

/// Returns the claims and the checks since the last call. The statements are recognised by their text.
async fn take_counts(db: &Database) -> (i64, i64) {
    let sql =
        "SELECT coalesce(sum(calls) FILTER (WHERE query ~ 'take_messages|SET worker_id|lock_cursor_keys'), 0)::bigint,
                   coalesce(sum(calls) FILTER (WHERE query ~ 'ends_with_message'), 0)::bigint
               FROM pg_stat_statements WHERE query !~ 'pg_stat_statements'";
    let counts = sqlx::query_as(sql).fetch_one(&db.pool).await.unwrap();
    db.execute("SELECT pg_stat_statements_reset()").await;
    counts
}

/// Asserts that each queue delivers a new customer's message with a few claims.
async fn assert_prompt(broker: &Broker, db: &Database, after: &str) {
    for (queue, ..) in queues() {
        take_counts(db).await;
        broker.push_ids(queue, after, ["new"]).await;
        let popped = broker.pop(&pop(queue)).await;
        let (claims, _) = take_counts(db).await;
        assert!(popped.ids() == ["new"] && (1..=3).contains(&claims), "{queue}, after {after}: {claims} claims");
        broker.ack("g", popped.items("completed")).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiting_partitions_cost_nothing_and_delay_no_one() {
    let server = tokio::task::spawn_blocking(|| Server::configured(SETTINGS)).await.unwrap();
    let db = Database::of(&server, "waiting").await;
    db.execute("CREATE EXTENSION pg_stat_statements").await;
    let broker = Broker::tuned(&db.url, without_statistics).await;
    // A long run has more partitions, and is idle for a minute.
    let (partitions, idle) =
        if number("REGENT_IT_SECONDS").is_some() { (10_000, 10 * IDLE) } else { (PARTITIONS, IDLE) };
    for (queue, options, each, outcome) in queues() {
        broker.configure(queue, options).await;
        fill(&broker, queue, partitions, each, outcome).await;
    }
    assert_prompt(&broker, &db, "the acks").await;

    let poller = broker.with_timeout(idle + PATIENCE);
    let poll = async |queue: &str| poller.pop(&pop(queue).wait_ms(idle.as_millis() as i64)).await;
    let measure = async {
        broker.wait_until_settled_with(queues().len()).await;
        take_counts(&db).await;
        for (queue, options, ..) in queues() {
            merge(&broker, queue, options).await;
        }
        // Polling would show only after its interval.
        let_time_pass(idle).await;
        take_counts(&db).await
    };
    let (_, counts) = tokio::join!(futures_util::future::join_all(queues().map(|(queue, ..)| poll(queue))), measure);
    assert_eq!(counts, (0, 0), "claims and checks while idle, and after declarations that change nothing");

    for (queue, ..) in queues() {
        merge(&broker, queue, json!({ "maxDeliveries": 9 })).await;
    }
    assert_prompt(&broker, &db, "new options").await;

    broker.stop().await;
    let broker = Broker::tuned(&db.url, without_statistics).await;
    for (queue, ..) in queues() {
        assert!(broker.pop(&pop(queue)).await.is_empty());
    }
    assert_eq!(take_counts(&db).await.0, 0, "claims during the first scans");
    assert_prompt(&broker, &db, "a restart").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_finished_cursor_advances_when_its_last_lease_would_have_ended() {
    let broker = TestBroker::start().await;
    broker.configure("q", json!({ "ordered": false })).await;
    broker.push_ids("q", "p", ["a", "b"]).await;
    let popped = broker.pop(&Pop::queue("q").group("g").all().batch(2).lease(2)).await;
    assert!(broker.ack("g", popped.items("completed")).await.iter().all(|result| result.success));
    eventually(PATIENCE, async || broker.db.cursor("q", "p", "g").await.committed == 1).await;
    assert_eq!(broker.db.cursor("q", "p", "g").await.consumed, 2);
    broker.wait_until_idle_with(0).await;
    assert!(broker.metric("regent_ready_checks_total").await >= 1.0);
}
