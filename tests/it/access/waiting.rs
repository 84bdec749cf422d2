//! Pops that wait, and who waits: on connections that a gateway shares, and longer than a token holds.

use std::time::{Duration, Instant};

use jsonwebtoken::Algorithm::HS256;
use serde_json::json;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;

use super::{answer, guarded, now, signed, token_of, with_token};
use crate::harness::{PATIENCE, Pop, eventually, let_time_pass};

/// Sends a pop on a connection that stays open.
async fn ask(wire: &mut TcpStream, user: &str, pop: &Pop) {
    let (target, token) = (pop.target(), token_of(user, "read-write"));
    let request = format!("GET {target} HTTP/1.1\r\nHost: regent\r\nAuthorization: Bearer {token}\r\n\r\n");
    wire.write_all(request.as_bytes()).await.unwrap();
}

/// A pop that rests without its request is answered to who asked, and to nobody else on the connection.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_waiting_pop_is_answered_to_its_user() {
    let broker = guarded(|_| {}).await;
    let mut wire = TcpStream::connect(broker.address).await.unwrap();
    ask(&mut wire, "alice", &Pop::queue("of-alice").auto_ack().wait_ms(10_000)).await;
    eventually(PATIENCE, async || broker.parked() == 1).await;
    // The pop is detached from its request after `rest_after_ms`, which is one millisecond here.
    let_time_pass(Duration::from_millis(100)).await;
    with_token(&broker, &token_of("alice", "write-only")).push_ids("of-alice", "p", ["for-alice"]).await;
    let told = answer(&mut wire).await;
    assert!(told.starts_with("HTTP/1.1 200") && told.contains("for-alice"), "{told}");
    ask(&mut wire, "bob", &Pop::queue("of-bob").auto_ack()).await;
    let told = answer(&mut wire).await;
    assert!(told.starts_with("HTTP/1.1 204"), "{told}");
}

/// Nobody waits for longer than they may ask.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pop_is_answered_when_its_token_expires() {
    let broker = guarded(|config| config.jwt_clock_skew = 0).await;
    let token = signed(HS256, None, &json!({ "role": "read-write", "exp": now() + 2 }));
    let (client, started) = (with_token(&broker, &token), Instant::now());
    let pop = Pop::queue("q").wait_ms(30_000);
    assert_eq!(client.pop_reply(&pop).await.status, 204);
    assert!(started.elapsed() < Duration::from_secs(10), "{:?}", started.elapsed());
    eventually(PATIENCE, async || client.pop_reply(&Pop::queue("q")).await.status == 401).await;
}
