//! Memory is bounded whoever connects: a broker of its own, a crowd that wants much of it, and the bound that
//! `docs/operations.md` names.

use std::time::Duration;

use serde_json::json;
use tokio::net::TcpStream;

use crate::harness::{BrokerProcess, Client, Database, PATIENCE, Pop, eventually, numbered, open};

const MIB: usize = 1 << 20;
const REQUESTS_MIB: usize = 64;
const BODY_MIB: usize = 8;
const CACHE_MIB: usize = 8;
/// Connections of the crowd.
const CROWD: usize = 16;

/// `docs/operations.md`, *Memory*, for these settings.
fn documented() -> usize {
    let connections_mib = CROWD.div_ceil(2);
    let whole = 100 + REQUESTS_MIB.max(8 * BODY_MIB) + 3 * CACHE_MIB + connections_mib;
    whole * MIB * 5 / 4
}

async fn small_broker(db: &Database) -> BrokerProcess {
    let (requests, body, cache) = (REQUESTS_MIB.to_string(), (BODY_MIB * MIB).to_string(), CACHE_MIB.to_string());
    let variables = [
        ("REGENT_REQUEST_MEMORY_MB", requests.as_str()),
        ("QUEEN_MAX_BODY_BYTES", &body),
        ("QUEEN_DEDUP_CACHE_MB", &cache),
        ("REGENT_SEGMENT_CACHE_MB", &cache),
        ("QUEEN_ACK_REGISTRY_MB", &cache),
        // The bound must hold for a crowd that nobody slows.
        ("REGENT_BAD_REQUESTS_MAX", "0"),
    ];
    BrokerProcess::on_with(&db.url, &variables).await
}

/// A push of one message of so many MiB, which PostgreSQL keeps in some kilobytes.
fn push_of(partition: usize, mib: usize) -> String {
    let payload = "a".repeat(mib * MIB);
    format!(r#"{{"items":[{{"queue":"large","partition":"p{partition}","payload":"{payload}"}}]}}"#)
}

/// An array as long as a body may be.
fn long_array(head: &str, element: &str) -> String {
    let mut body = head.to_owned();
    body.push_str(&element.repeat((BODY_MIB * MIB - head.len() - 16) / element.len()));
    body.truncate(body.len() - 1);
    body + "]}"
}

/// Somebody with one message is served.
async fn is_served(client: &Client, nth: usize) {
    let ids = numbered("m", nth..nth + 1);
    client.push_ids("quiet", "p", &ids).await;
    let popped = client.pop(&Pop::queue("quiet").group("g").all()).await;
    assert_eq!(popped.ids(), ids);
    assert!(client.ack("g", popped.items("completed")).await[0].success);
}

/// So far the broker has never had more memory than is documented.
#[track_caller]
fn is_bounded(process: &BrokerProcess, after: &str) {
    let (peak, documented) = (process.memory_peak(), documented());
    assert!(peak < documented, "{after}: {} MiB, documented are {}", peak / MIB, documented / MIB);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hostile_crowd_gets_no_more_memory_than_is_documented() {
    let db = Database::migrated().await;
    let process = small_broker(&db).await;
    let client = process.client();
    pushes_are_given_up(&db, &process).await;
    is_bounded(&process, "pushes whose clients gave up");
    bodies_are_refused(&process).await;
    is_bounded(&process, "bodies that say nothing");
    for partition in 0..2 * CROWD {
        client.push_body(push_of(partition, BODY_MIB - 1)).await.expect(201);
    }
    let popped = client.pop(&Pop::queue("large").group("wide").all().batch(1000).partitions(0)).await;
    assert!(!popped.is_empty());
    is_bounded(&process, "a pop of more than an answer takes");
    let unread = answers_stay_unread(&process).await;
    is_bounded(&process, "answers that nobody reads");
    drop(unread);
    eventually(PATIENCE, async || client.metric("regent_request_memory_bytes").await == 0.0).await;
    client.post_json("/api/v1/configure", &json!({ "queue": "large" })).await.expect(200);
}

fn crowd(process: &BrokerProcess) -> impl Iterator<Item = Client> {
    (0..CROWD).map(|_| Client::new(process.address))
}

/// Whoever hangs up leaves a push behind that waits for a lock.
async fn pushes_are_given_up(db: &Database, process: &BrokerProcess) {
    let mut lock = db.pool.begin().await.unwrap();
    sqlx::query("LOCK TABLE queen.log_partitions IN ACCESS EXCLUSIVE MODE").execute(&mut *lock).await.unwrap();
    let impatient = crowd(process).enumerate().map(|(nth, client)| async move {
        for _ in 0..4 {
            let pushed = client.push_body(push_of(nth, BODY_MIB / 2));
            let _ = tokio::time::timeout(Duration::from_millis(300), pushed).await;
        }
    });
    futures_util::future::join_all(impatient).await;
    lock.rollback().await.unwrap();
}

/// What the refusal or the answer of a body costs, beside the body.
async fn bodies_are_refused(process: &BrokerProcess) {
    let bodies = [
        ("/api/v1/push", long_array(r#"{"items":["#, "0,")),
        ("/api/v1/push", long_array(r#"{"items":["#, r#"{"queue":"q","payload":0},"#)),
        ("/api/v1/ack/batch", long_array(r#"{"acknowledgments":["#, "{},")),
        ("/api/v1/transaction", long_array(r#"{"operations":["#, "{},")),
        ("/api/v1/configure", long_array(r#"{"queue":["#, "0,")),
    ];
    for (path, body) in bodies {
        let replies = crowd(process).take(4).map(|client| {
            let body = body.clone();
            async move { client.post(path, body).await.status }
        });
        for status in futures_util::future::join_all(replies).await {
            assert!((400..500).contains(&status), "{path}: {status}");
        }
    }
}

/// Each as large as one may be; everybody else is served beside them.
async fn answers_stay_unread(process: &BrokerProcess) -> Vec<TcpStream> {
    let client = process.client();
    let mut unread = Vec::new();
    for nth in 0..CROWD {
        let target = Pop::queue("large").group(&format!("g{nth}")).all().batch(1000).partitions(0).target();
        unread.push(open(process.address, format!("GET {target} HTTP/1.1\r\nHost: r\r\n\r\n").as_bytes()).await);
    }
    eventually(PATIENCE, async || {
        client.metric("regent_request_memory_bytes").await > 0.5 * (REQUESTS_MIB * MIB) as f64
    })
    .await;
    for nth in 0..5 {
        is_served(&client, nth).await;
    }
    unread
}
