//! Clients that hang: no wait for them is without end, and none keeps others out (`src/http/connection`).

use futures_util::future::join_all;
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::harness::{BrokerProcess, Database, PATIENCE, Pop, Road, TestBroker, eventually, eventually_some, open};

/// Longer than a busy machine lets the test itself wait.
const SOON: u64 = 2_000;

/// What the client gets until the broker closes the connection.
async fn until_closed(stream: &mut TcpStream) -> String {
    let mut bytes = Vec::new();
    let read = tokio::time::timeout(PATIENCE, stream.read_to_end(&mut bytes)).await.expect("the broker closes it");
    assert!(read.is_ok() || bytes.is_empty(), "{read:?}");
    String::from_utf8(bytes).unwrap()
}

/// Whoever never sends a request, or not the whole of one, loses the connection; so does who sends no other.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn silent_connections_end() {
    let broker = TestBroker::tuned(Road::Fused, |config| {
        config.http.client_timeout_ms = SOON;
        config.http.idle_timeout_ms = SOON;
    })
    .await;
    let address = broker.address;
    let cases = [
        ("", ""),
        ("GET /status HTTP/1.1\r\nHo", ""),
        ("POST /api/v1/push HTTP/1.1\r\nHost: r\r\nContent-Length: 100\r\n\r\n{\"items\"", "HTTP/1.1 429"),
        ("GET /status HTTP/1.1\r\nHost: r\r\n\r\n", "HTTP/1.1 200"),
    ];
    let ended = cases.map(|(sent, _)| async move { until_closed(&mut open(address, sent.as_bytes()).await).await });
    for ((sent, begins), answer) in cases.iter().zip(join_all(ended).await) {
        assert!(answer.starts_with(begins) && answer.is_empty() == begins.is_empty(), "{sent:?}: {answer:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_byte_now_and_then_keeps_no_body_alive() {
    let db = Database::migrated().await;
    let process = BrokerProcess::on_with(&db.url, &[("REGENT_CLIENT_TIMEOUT_MS", &SOON.to_string())]).await;
    let head = b"POST /api/v1/push HTTP/1.1\r\nHost: r\r\nContent-Length: 60000\r\n\r\n";
    let mut stream = open(process.address, head).await;
    eventually(2 * PATIENCE, async || stream.write_all(b" ").await.is_err()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_head_ends_at_64_kib() {
    let db = Database::migrated().await;
    let process = BrokerProcess::on(&db.url).await;
    for (bytes, begins) in [(60_000, b"HTTP/1.1 200"), (140_000, b"HTTP/1.1 431")] {
        let mut stream = open(process.address, b"GET /status HTTP/1.1\r\nHost: r\r\n").await;
        // The broker need not wait for the end.
        let _ = stream.write_all(format!("Padding: {}\r\n\r\n", "x".repeat(bytes)).as_bytes()).await;
        let mut start = [0; 12];
        stream.read_exact(&mut start).await.unwrap();
        assert_eq!(&start, begins);
    }
}

/// With more clients than files, a newcomer is served and the spool can make its file.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_leave_files_to_the_database_and_the_spool() {
    let db = Database::migrated().await;
    let variables = [(BrokerProcess::OPEN_FILES, "200"), ("REGENT_CLIENT_TIMEOUT_MS", "600000")];
    let process = BrokerProcess::on_with(&db.url, &variables).await;
    let mut silent = Vec::new();
    for _ in 0..220 {
        silent.push(open(process.address, b"").await);
    }
    let client = process.client();
    let served = async {
        client.push_ids("q", "p", ["stored"]).await;
        client.post_json("/api/v1/system/maintenance", &json!({ "enabled": true })).await.expect(200);
        assert_eq!(client.push(json!([{ "queue": "q", "payload": 1 }])).await[0].status, "buffered");
    };
    tokio::time::timeout(2 * PATIENCE, served).await.expect("a newcomer gets a place");
}

/// The client of a pop that waits owes nothing: it may be silent for as long as it asked for.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_waiting_pop_outlives_every_patience() {
    let broker = TestBroker::tuned(Road::Fused, |config| {
        config.http.client_timeout_ms = SOON;
        config.http.idle_timeout_ms = SOON;
    })
    .await;
    let target = Pop::queue("q").auto_ack().wait_ms(2 * SOON as i64).target();
    let mut stream = open(broker.address, format!("GET {target} HTTP/1.1\r\nHost: r\r\n\r\n").as_bytes()).await;
    let answer = until_closed(&mut stream).await;
    assert!(answer.starts_with("HTTP/1.1 204"), "{answer}");
}

/// A newcomer that finds no place gets that of a client that never asked for anything; who has asked stays.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn silent_clients_make_room_for_newcomers() {
    let broker = TestBroker::tuned(Road::Fused, |config| config.http.connections_max = 8).await;
    let mut regular = open(broker.address, b"GET /status HTTP/1.1\r\nHost: r\r\n\r\n").await;
    let mut some = [0; 12];
    regular.read_exact(&mut some).await.unwrap();
    assert_eq!(&some, b"HTTP/1.1 200");
    let mut silent = Vec::new();
    for _ in 0..30 {
        silent.push(open(broker.address, b"").await);
    }
    broker.push_ids("q", "p", ["a"]).await;
    assert_eq!(until_closed(&mut silent[0]).await, "");
    regular.write_all(b"GET /health HTTP/1.1\r\nHost: r\r\nConnection: close\r\n\r\n").await.unwrap();
    let answers = until_closed(&mut regular).await;
    assert!(answers.contains("HTTP/1.1 200") && answers.contains("healthy"), "{answers}");
}

/// I15: an answer that nobody reads is given up, and its messages go to somebody else long before their lease ends.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_of_an_unread_answer_come_again() {
    let broker = TestBroker::tuned(Road::Fused, |config| config.http.client_timeout_ms = SOON).await;
    let pop = Pop::queue("q").group("g").all().lease(300);
    let request = |pop: Pop| format!("GET {} HTTP/1.1\r\nHost: r\r\n\r\n", pop.target());
    let mut waiting = open(broker.address, request(pop.clone().wait_ms(60_000)).as_bytes()).await;
    eventually(PATIENCE, async || broker.parked() == 1).await;
    // More than the system takes in without a reader.
    let payload = "x".repeat(24 << 20);
    broker.push(json!([{ "queue": "q", "partition": "p", "transactionId": "m", "payload": payload }])).await;
    reads_no_further(&mut waiting).await;
    comes_again(&broker, &pop).await;
    let mut asking = open(broker.address, request(pop.clone()).as_bytes()).await;
    reads_no_further(&mut asking).await;
    comes_again(&broker, &pop).await;
}

/// Has seen that its answer begins.
async fn reads_no_further(stream: &mut TcpStream) {
    let mut start = [0; 12];
    tokio::time::timeout(PATIENCE, stream.read_exact(&mut start)).await.expect("an answer").unwrap();
    assert_eq!(&start, b"HTTP/1.1 200");
}

async fn comes_again(broker: &TestBroker, pop: &Pop) {
    let popped =
        eventually_some(PATIENCE, async || Some(broker.pop(pop).await).filter(|popped| !popped.is_empty())).await;
    broker.ack("g", popped.items("retry")).await;
}
