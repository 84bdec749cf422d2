//! A client that sends many bad requests is slowed down; its usual work and everybody else are not.
//!
//! Times are held to lower bounds only. That something was not slowed is told by the counter.

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use serde_json::json;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpSocket;

use super::{SECRET, answer, token_of, with_token};
use crate::harness::{BrokerProcess, Client, Database, PATIENCE, Pop, eventually, open};

const THROTTLED: &str = "regent_http_throttled_total";
const STRICT: (&str, &str) = ("REGENT_BAD_REQUESTS_MAX", "2");
const LISTING: &str = "/api/v1/resources/queues";
const MIB: usize = 1 << 20;

/// Gets a client throttled for the next twenty seconds.
async fn misbehave(client: &Client) {
    let refusals = join_all([(); 3].map(|()| client.push_body("{"))).await;
    assert!(refusals.iter().all(|refusal| refusal.status == 400));
}

fn push_of(bytes: usize) -> String {
    format!(r#"{{"items":[{{"queue":"q","payload":"{}"}}]}}"#, "x".repeat(bytes))
}

/// How many requests were slowed meanwhile.
async fn slowed<T>(process: &BrokerProcess, requests: impl Future<Output = T>) -> f64 {
    let before = process.client().metric(THROTTLED).await;
    requests.await;
    process.client().metric(THROTTLED).await - before
}

async fn takes_at_least<T>(ms: u64, requests: impl Future<Output = T>) -> T {
    let began = Instant::now();
    let answers = requests.await;
    assert!(began.elapsed() >= Duration::from_millis(ms), "{:?}", began.elapsed());
    answers
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_client_is_throttled_by_default() {
    let db = Database::migrated().await;
    let process = BrokerProcess::on_with(&db.url, &[]).await;
    let client = process.client();
    for _ in 0..50 {
        misbehave(&client).await;
    }
    process.client().push_body(push_of(MIB)).await.expect(201);
    client.get(LISTING).await.expect(200);
    assert_eq!(client.metric(THROTTLED).await, 0.0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn refusals_administration_and_large_requests_wait() {
    let db = Database::migrated().await;
    let process = BrokerProcess::on_with(&db.url, &[STRICT]).await;
    let client = process.client();
    misbehave(&client).await;
    takes_at_least(1000, client.push_body("{")).await.expect(400);
    let answers = takes_at_least(1000, join_all((0..11).map(|_| client.get("/api/v1/status/buffers")))).await;
    assert!(answers.iter().all(|reply| reply.status == 200));

    misbehave(&client).await;
    // The bytes of the push delay the first pop, and those of its answer the second.
    takes_at_least(4000, async {
        process.client().push_body(push_of(4 * MIB)).await.expect(201);
        for messages in [1, 0] {
            assert_eq!(process.client().pop(&Pop::queue("q").batch(5000)).await.messages.len(), messages);
        }
    })
    .await;
    assert!(process.log().contains("is throttled"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_application_at_the_same_address_goes_on_as_before() {
    let db = Database::migrated().await;
    let process = BrokerProcess::on_with(&db.url, &[STRICT]).await;
    let client = process.client();
    misbehave(&client).await;
    let usual = async {
        let mut connection = open(client.address, b"").await;
        for body in [10; 10].into_iter().chain([MIB]).map(push_of) {
            let push = format!("POST /api/v1/push HTTP/1.1\r\nHost: r\r\nContent-Length: {}\r\n\r\n{body}", body.len());
            connection.write_all(push.as_bytes()).await.unwrap();
            assert!(answer(&mut connection).await.starts_with("HTTP/1.1 201"));
        }
        assert_eq!(client.pop(&Pop::queue("q").batch(1000)).await.messages.len(), 11);
        let ack = json!({ "transactionId": "t".repeat(200), "partitionId": uuid::Uuid::nil() });
        client.ack("g", vec![ack; 2000]).await;
        client.get("/api/v1/kv/names/key").await;
        client.get("/api/v1/system/maintenance").await.expect(200);
        client.get("/api/v1/nowhere").await.expect(404);
        let chunked = b"POST /api/v1/push HTTP/1.1\r\nHost: r\r\nTransfer-Encoding: chunked\r\n\r\nc\r\n{\"items\":[]}\r\n0\r\n\r\n";
        assert!(answer(&mut open(client.address, chunked).await).await.starts_with("HTTP/1.1 201"));
        // Pops that rest establish their connection, too.
        let mut connection = open(client.address, b"").await;
        for batch in [1; 10].into_iter().chain([5000]) {
            let target = Pop::queue("empty").batch(batch).wait_ms(300).target();
            connection.write_all(format!("GET {target} HTTP/1.1\r\nHost: r\r\n\r\n").as_bytes()).await.unwrap();
            assert!(answer(&mut connection).await.starts_with("HTTP/1.1 204"));
        }
        assert!(client.is_healthy().await);
    };
    assert_eq!(slowed(&process, usual).await, 0.0);
    misbehave(&client).await;
    assert_eq!(slowed(&process, process.client().push_body(push_of(MIB))).await, 1.0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn other_users_and_addresses_are_other_clients() {
    let db = Database::migrated().await;
    let process = BrokerProcess::on_with(&db.url, &[STRICT, ("JWT_ENABLED", "true"), ("JWT_SECRET", SECRET)]).await;
    let token = token_of("bad", "admin");
    let (bad, good) =
        (with_token(&process.client(), &token), with_token(&process.client(), &token_of("good", "admin")));
    misbehave(&bad).await;
    assert_eq!(slowed(&process, bad.get(LISTING)).await, 1.0);
    let others = async {
        good.get(LISTING).await.expect(200);
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.2:0".parse().unwrap()).unwrap();
        let mut elsewhere = socket.connect(bad.address).await.unwrap();
        let request = format!("GET {LISTING} HTTP/1.1\r\nHost: r\r\nAuthorization: Bearer {token}\r\n\r\n");
        elsewhere.write_all(request.as_bytes()).await.unwrap();
        assert!(answer(&mut elsewhere).await.starts_with("HTTP/1.1 200"));
    };
    assert_eq!(slowed(&process, others).await, 0.0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_wait_for_a_turn_ends_in_time_and_when_the_broker_stops() {
    let db = Database::migrated().await;
    let process = BrokerProcess::on_with(&db.url, &[STRICT]).await;
    let client = process.client();
    misbehave(&client).await;
    let crowd = join_all((0..100).map(|_| client.get("/api/v1/pop/queue/q?batch=5000"))).await;
    let refused = crowd.iter().find(|reply| reply.status == 429).expect("some had no turn");
    assert!(refused.text.contains("bad requests") && refused.headers.contains_key("retry-after"));

    misbehave(&client).await;
    let before = client.metric(THROTTLED).await;
    // More than get a turn in time.
    let waiting = join_all((0..150).map(|_| client.get("/api/v1/status/buffers")));
    let stop = async {
        eventually(PATIENCE, async || client.metric(THROTTLED).await >= before + 150.0).await;
        process.ask_to_stop();
    };
    assert!(tokio::join!(waiting, stop).0.iter().all(|reply| reply.status == 200));
}
