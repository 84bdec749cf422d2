//! Memory is bounded whoever connects: a broker of its own, a crowd that wants much of it, and the bound that
//! `docs/operate/tuning.md` names.

mod every_route;
mod listings;
mod stored;
mod uploads;

use std::time::Duration;

use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::harness::{BrokerProcess, Client, Database, PATIENCE, Pop, comes_true, eventually, numbered, open};

const MIB: usize = 1 << 20;
const REQUESTS_MIB: usize = 64;
const BODY_MIB: usize = 8;
const CACHE_MIB: usize = 8;
/// Connections of the crowd.
const CROWD: usize = 16;
const USED: &str = "regent_request_memory_bytes";
/// No time-out helps.
const PATIENT: (&str, &str) = ("REGENT_CLIENT_TIMEOUT_MS", "600000");

/// `docs/operate/tuning.md`, for these settings.
fn documented() -> usize {
    let connections_mib = CROWD.div_ceil(2);
    let whole = 100 + REQUESTS_MIB.max(8 * BODY_MIB) + 3 * CACHE_MIB + connections_mib;
    whole * MIB * 5 / 4
}

async fn small_broker(db: &Database, more: &[(&str, &str)]) -> BrokerProcess {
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
    BrokerProcess::on_with(&db.url, &[&variables, more].concat()).await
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
    let process = small_broker(&db, &[]).await;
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
    eventually(PATIENCE, async || client.metric(USED).await == 0.0).await;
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
    eventually(PATIENCE, async || client.metric(USED).await > 0.5 * (REQUESTS_MIB * MIB) as f64).await;
    for nth in 0..5 {
        is_served(&client, nth).await;
    }
    unread
}

/// Announces a body, and sends only so much of it.
async fn stops_sending(process: &BrokerProcess, path: &str, announced: usize, sent: usize) -> TcpStream {
    let head = format!("POST {path} HTTP/1.1\r\nHost: r\r\nContent-Length: {announced}\r\n\r\n");
    let mut stream = open(process.address, head.as_bytes()).await;
    // It may be refused meanwhile.
    let _ = stream.write_all(&vec![b' '; sent]).await;
    stream
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_body_that_does_not_come_holds_no_more_than_has_come() {
    let db = Database::migrated().await;
    let process = small_broker(&db, &[PATIENT]).await;
    let client = process.client();
    let mut stopped = vec![stops_sending(&process, "/api/v1/push", BODY_MIB * MIB, 300 << 10).await];
    for nth in 0..2 * CROWD {
        stopped.push(stops_sending(&process, "/api/v1/ack/batch", 60_000, nth % 2).await);
        stopped.push(stops_sending(&process, "/api/v1/configure", 13_000, nth % 2).await);
    }
    eventually(PATIENCE, async || (300e3..1e6).contains(&client.metric(USED).await)).await;
    is_served(&client, 0).await;
    client.push_body(push_of(0, BODY_MIB - 1)).await.expect(201);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_inflight_metrics_tell_pushes_from_acks() {
    let db = Database::migrated().await;
    let process = small_broker(&db, &[PATIENT]).await;
    let client = process.client();
    let kib = async |name: &str| client.metric(&format!("regent_{name}")).await as usize >> 10;
    let held = async || (kib("push_inflight_bytes").await, kib("ack_inflight_bytes").await);
    assert_eq!(kib("push_inflight_bytes_max").await, (REQUESTS_MIB << 10) * 7 / 8);
    assert_eq!(kib("ack_inflight_bytes_max").await, REQUESTS_MIB << 10);
    let push = stops_sending(&process, "/api/v1/push", 100_000, 60_000).await;
    eventually(PATIENCE, async || held().await == (64, 0)).await;
    let ack = stops_sending(&process, "/api/v1/ack/batch", 100_000, 30_000).await;
    eventually(PATIENCE, async || held().await == (64, 32)).await;
    drop((push, ack));
    eventually(PATIENCE, async || held().await == (0, 0)).await;
}

/// When not even a small request gets memory, whoever has taken next to nothing of an answer is cut; who has taken much is not.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_slow_reader_gives_way_when_memory_is_used_up() {
    let db = Database::migrated().await;
    let process = small_broker(&db, &[PATIENT]).await;
    let client = process.client();
    client.push_body(push_of(0, BODY_MIB - 1)).await.expect(201);
    let once = Pop::queue("large").auto_ack().target();
    let mut reader = begins_to_read(&process, &format!("GET {once}"), "").await;
    // Answers that wait for no memory, of which one finds the socket full.
    let mut slow = open(process.address, &b"GET /openapi.json HTTP/1.1\r\nHost: r\r\n\r\n".repeat(200)).await;
    let uploads = (0..400).map(async |_| {
        loop {
            let _ = stops_sending(&process, "/api/v1/push", 170_000, 169_999).await.read(&mut [0]).await;
        }
    });
    tokio::select! {
        _ = futures_util::future::join_all(uploads) => {}
        () = eventually(3 * PATIENCE, async || slow.write_all(b"\r\n").await.is_err()) => {}
    }
    reader.read_exact(&mut vec![0; (BODY_MIB - 1) * MIB]).await.expect("the whole answer");
}

/// Sends a request, and reads of its answer only that it is one.
async fn begins_to_read(process: &BrokerProcess, line: &str, body: &str) -> TcpStream {
    let request = format!("{line} HTTP/1.1\r\nHost: r\r\nContent-Length: {}\r\n\r\n{body}", body.len());
    let (mut stream, mut start) = (open(process.address, request.as_bytes()).await, [0; 12]);
    stream.read_exact(&mut start).await.unwrap();
    assert_eq!(&start, b"HTTP/1.1 200", "{line}");
    stream
}

/// Short requests for answers of many megabytes: more than a socket takes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_long_answer_holds_memory_until_it_is_read() {
    let db = Database::migrated().await;
    let process = BrokerProcess::on_with(&db.url, &[PATIENT]).await;
    let client = process.client();
    let store = async |path: &str, body: serde_json::Value| {
        assert!(client.post_json(path, &body).await.status < 300, "{path}");
    };
    // Six times as long in JSON.
    let name = "\u{1}".repeat(1000);
    for part in 0..4 {
        let put = |nth| {
            json!({ "op": "put", "ns": "queen-locks", "key": format!("l#{}", 50 * part + nth), "forever": true,
                    "value": { "owner": "x".repeat(60_000) } })
        };
        store("/api/v1/kv", (0..50).map(put).collect()).await;
        let timer = |nth| {
            json!({ "op": "schedule", "queue": "q", "timerKey": format!("{part}-{nth}"), "partition": name, "txn": name,
                    "delayMs": 600_000, "payload": "MQ==" })
        };
        store("/api/v1/timers", (0..250).map(timer).collect()).await;
        store("/api/v1/push", json!({ "items": vec![json!({ "queue": "q", "partition": name, "payload": 1 }); 500] }))
            .await;
    }
    let check = |nth| json!({ "op": "check", "ns": "queen-locks", "key": format!("l#{nth}"), "expect": 0 });
    let checks = (0..200).map(check).collect::<serde_json::Value>().to_string();
    let mut unpaid = Vec::new();
    for (line, body) in [
        ("POST /api/v1/kv", checks.as_str()),
        ("GET /api/v1/timers/q?limit=1000", ""),
        ("GET /api/v1/tail?queue=q&from=2020-01-01T00:00:00Z", ""),
    ] {
        let unread = begins_to_read(&process, line, body).await;
        if !comes_true(PATIENCE, async || client.metric(USED).await > 12e6).await {
            unpaid.push(line);
        }
        drop(unread);
        eventually(PATIENCE, async || client.metric(USED).await == 0.0).await;
    }
    // An owner that no lock can have is none.
    let holders = client.post_json("/api/v1/locks", &json!([{ "op": "get", "name": "l" }])).await.expect(200);
    unpaid.extend((holders.text.len() > MIB).then_some("locks"));
    assert_eq!(unpaid, [""; 0]);
}
