//! How a broker ends: what has come to it is answered, what waits is let go, and nothing keeps it.

use std::process::Stdio;
use std::time::Duration;

use futures_util::future::join_all;
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::harness::{
    BrokerProcess, Database, PATIENCE, Pop, Road, TestBroker, eventually, let_time_pass, numbered, open,
};

/// Everything up to the end of the connection.
async fn answer(mut stream: TcpStream) -> String {
    let mut text = String::new();
    tokio::time::timeout(PATIENCE, stream.read_to_string(&mut text)).await.expect("an answer in time").unwrap();
    text.to_ascii_lowercase()
}

/// I8: all of the request is stored, and its answer says so.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_push_that_arrives_while_the_broker_stops_is_stored_whole() {
    let broker = TestBroker::start().await;
    let other = broker.another().await;
    let lanes = numbered("p", 0..9);
    let items = |id: &str| {
        lanes
            .iter()
            .map(|lane| json!({ "queue": "q", "partition": lane, "transactionId": id, "payload": 1 }))
            .collect::<Vec<_>>()
    };
    broker.push(json!(items("before"))).await;
    let body = json!({ "items": items("new") }).to_string();
    let (begin, end) = body.split_at(20);
    let head = format!("POST /api/v1/push HTTP/1.1\r\nHost: r\r\nContent-Length: {}\r\n\r\n{begin}", body.len());
    let mut stream = open(broker.address, head.as_bytes()).await;
    let address = broker.address;
    let stopping = tokio::spawn(broker.stop_keeping_the_database());
    eventually(PATIENCE, async || TcpStream::connect(address).await.is_err()).await;
    stream.write_all(end.as_bytes()).await.unwrap();
    let answer = answer(stream).await;
    assert!(answer.starts_with("http/1.1 201"), "{answer}");
    assert_eq!(answer.matches("\"queued\"").count(), lanes.len(), "{answer}");
    stopping.await.unwrap();
    // On a busy machine its connections may have been late.
    eventually(PATIENCE, async || other.get("/health").await.status == 200).await;
    let stored = other.pop(&Pop::queue("q").group("g").all().partitions(0).batch(100)).await;
    assert_eq!(stored.ids().iter().filter(|id| **id == "new").count(), lanes.len());
}

/// Whatever they wait for, they get the empty answer of a long poll that ended.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiting_pops_end_without_messages_when_the_broker_stops() {
    let broker = TestBroker::start().await;
    broker.push_ids("q", "p", ["m"]).await;
    let conflating = Pop::queue("q").group("c").set("conflation", "true");
    let ways = [
        (Pop::queue("q").group("a"), 204),
        (Pop::partition("q", "p").group("b"), 204),
        (Pop::partition("q", "other").group("b"), 204),
        (Pop::queue("none").group("a"), 204),
        (Pop::discover().set("namespace", "n").group("a"), 204),
        (conflating, 200),
    ];
    let client = || crate::harness::Client::new(broker.address);
    let waiting: Vec<_> = ways
        .into_iter()
        .map(|(pop, status)| {
            let client = client();
            tokio::spawn(async move { (client.pop_reply(&pop.wait_ms(60_000)).await, status) })
        })
        .collect();
    eventually(PATIENCE, async || broker.parked() == waiting.len()).await;
    // Without a database they need not be kept, either.
    let mut lock = broker.db.pool.begin().await.unwrap();
    sqlx::query("LOCK TABLE queen.log_consumers, queen.log_partitions").execute(&mut *lock).await.unwrap();
    let stopping = tokio::spawn(broker.stop_keeping_the_database());
    for (nth, waiting) in waiting.into_iter().enumerate() {
        let (reply, status) = tokio::time::timeout(PATIENCE, waiting).await.expect("an answer in time").unwrap();
        assert_eq!(reply.status, status, "{nth}: {}", reply.text);
        assert!(!reply.text.contains("\"transactionId\""), "{nth}: {}", reply.text);
    }
    lock.rollback().await.unwrap();
    stopping.await.unwrap();
}

/// Their clients believe that they are served.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connections_made_before_the_stop_are_served_and_told_to_close() {
    let broker = TestBroker::start().await;
    let clients = join_all((0..20).map(|_| open(broker.address, b""))).await;
    let mut stopping = Box::pin(broker.stop_keeping_the_database());
    assert!(futures_util::poll!(&mut stopping).is_pending());
    let stopping = tokio::spawn(stopping);
    // The requests come a little later than the stop, as they would over a network.
    let_time_pass(Duration::from_millis(15)).await;
    for mut client in clients {
        client.write_all(b"GET /status HTTP/1.1\r\nHost: r\r\n\r\n").await.unwrap();
        let answer = answer(client).await;
        assert!(answer.starts_with("http/1.1 200") && answer.contains("connection: close"), "{answer:?}");
    }
    stopping.await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_that_never_ends_its_request_does_not_keep_the_broker() {
    let broker = TestBroker::tuned(Road::Fused, |config| config.http.drain_ms_max = 100).await;
    let head = b"POST /api/v1/push HTTP/1.1\r\nHost: r\r\nContent-Length: 99\r\n\r\n{";
    let client = open(broker.address, head).await;
    broker.stop_keeping_the_database().await;
    assert_eq!(answer(client).await, "");
}

/// I15: its messages go to somebody else long before their lease ends.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_of_an_answer_that_the_stop_cuts_come_again() {
    let broker = TestBroker::tuned(Road::Fused, |config| config.http.drain_ms_max = 100).await;
    let other = broker.another().await;
    // More than the system takes in without a reader.
    let payload = "x".repeat(24 << 20);
    broker.push(json!([{ "queue": "q", "partition": "p", "transactionId": "m", "payload": payload }])).await;
    let pop = Pop::queue("q").group("g").all().lease(300);
    let request = format!("GET {} HTTP/1.1\r\nHost: r\r\n\r\n", pop.target());
    let mut client = open(broker.address, request.as_bytes()).await;
    let mut start = [0; 12];
    tokio::time::timeout(PATIENCE, client.read_exact(&mut start)).await.expect("an answer").unwrap();
    assert_eq!(&start, b"HTTP/1.1 200");
    let _db = broker.stop_keeping_the_database().await;
    assert_eq!(other.pop(&pop.wait_ms(30_000)).await.ids(), ["m"]);
}

/// For balancers: they stop asking before nobody answers.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_broker_that_was_told_to_stop_is_not_ready_and_serves_on_for_a_while() {
    let db = Database::migrated().await;
    let mut broker = BrokerProcess::on_with(&db.url, &[("REGENT_STOP_DELAY_MS", "3600000")]).await;
    let client = broker.client();
    broker.ask_to_stop();
    eventually(PATIENCE, async || client.get("/health").await.status == 503).await;
    client.push_ids("q", "p", ["m"]).await;
    let reply = client.get("/status").await.expect(200);
    assert_eq!(reply.headers["connection"], "close");
    broker.ask_to_stop();
    eventually(PATIENCE, async || broker.has_ended()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_second_signal_ends_the_broker_whatever_it_waits_for() {
    let db = Database::migrated().await;
    let mut broker = BrokerProcess::on(&db.url).await;
    broker.client().push_ids("q", "p", ["m"]).await;
    let mut lock = db.pool.begin().await.unwrap();
    sqlx::query("LOCK TABLE queen.log_partitions").execute(&mut *lock).await.unwrap();
    let client = broker.client();
    let body = json!({ "items": [{ "queue": "q", "partition": "p", "payload": 1 }] }).to_string();
    let stuck =
        tokio::spawn(async move { client.try_send(reqwest::Method::POST, "/api/v1/push", Some(body.into())).await });
    eventually(PATIENCE, async || db.lock_waits("%").await > 0).await;
    broker.ask_to_stop();
    eventually(PATIENCE, async || TcpStream::connect(broker.address).await.is_err()).await;
    assert!(!broker.has_ended(), "the push is still under way");
    broker.ask_to_stop();
    eventually(PATIENCE, async || broker.has_ended()).await;
    lock.rollback().await.unwrap();
    assert!(stuck.await.unwrap().is_err());
}

/// Its reader may stand still, and go.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_log_that_nobody_reads_stops_nothing() {
    let db = Database::migrated().await;
    let (reader, writer) = std::io::pipe().unwrap();
    let mut broker = BrokerProcess::talking_to(Stdio::from(writer), &db.url).await;
    let client = broker.client();
    for id in numbered("m", 0..200) {
        client.push_ids("q", "p", [id]).await;
    }
    drop(reader);
    eventually(PATIENCE, async || {
        client.push_ids("q", "q", [uuid::Uuid::new_v4().to_string()]).await;
        client.metric("regent_log_lines_lost_total").await > 0.0
    })
    .await;
    broker.terminate();
}
