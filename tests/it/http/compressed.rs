//! Request bodies with a `Content-Encoding`.

use std::io::Write;

use flate2::Compression;
use flate2::write::GzEncoder;
use serde_json::json;

use crate::harness::{Pop, Road, TestBroker};

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(bytes).unwrap();
    encoder.finish().unwrap()
}

fn push_of(payload: &str) -> Vec<u8> {
    json!({ "items": [{ "queue": "q", "payload": payload }] }).to_string().into_bytes()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_gzip_body_gives_the_same_result_as_a_plain_one() {
    let broker = TestBroker::start().await;
    let payload: String = (0..30_000).map(|number| format!("{number} ")).collect();
    let plain = push_of(&payload);
    let two_members = [gzip(&plain[..1000]), gzip(&plain[1000..])].concat();
    for (encoding, body) in [
        ("gzip", gzip(&plain)),
        ("identity, X-GZIP", gzip(&plain)),
        ("gzip", two_members),
        ("gzip", plain.clone()),
        ("utf-8", plain.clone()),
    ] {
        let client = broker.with(&[("content-encoding", encoding)]);
        client.push_body(body).await.expect(201);
        let popped = broker.pop(&Pop::queue("q").group("g").all()).await;
        assert_eq!(popped.messages.iter().map(|message| &message.data).collect::<Vec<_>>(), [&json!(payload)]);
        let ack = json!({ "consumerGroup": "g", "acknowledgments": popped.items("completed") });
        let acked = broker
            .with(&[("content-encoding", "gzip")])
            .post("/api/v1/ack/batch", gzip(ack.to_string().as_bytes()))
            .await;
        assert_eq!(acked.expect(200).json()[0]["success"], true);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_damaged_or_oversized_gzip_body_stores_nothing() {
    let broker = TestBroker::tuned(Road::Fused, |config| config.http.body_bytes_max = 100_000).await;
    let client = broker.with(&[("content-encoding", "gzip")]);
    let whole = gzip(&push_of("x"));
    let mut wrong_checksum = whole.clone();
    wrong_checksum[whole.len() - 6] ^= 1;
    let with_garbage = [&whole[..], b"more than a header"].concat();
    for body in
        [whole[..whole.len() - 1].to_vec(), whole[..20].to_vec(), whole[..5].to_vec(), wrong_checksum, with_garbage]
    {
        client.push_body(body).await.expect_refusal(&["gzip"]);
    }
    let bomb = gzip(&push_of(&"x".repeat(100_000)));
    assert!(bomb.len() < 2000);
    assert!(client.push_body(bomb).await.expect(413).text.contains("--body-bytes-max"));
    broker.with(&[("content-encoding", "br")]).push_body(whole).await.expect_refusal(&["Content-Encoding br", "gzip"]);
    broker.get("/api/v1/resources/queues/q").await.expect(404);
}
