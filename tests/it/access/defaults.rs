//! What a broker does that nobody has secured.

use serde_json::json;
use tokio::io::AsyncWriteExt;

use super::{answer, bind_tenants};
use crate::harness::{Pop, TestBroker, open};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_broker_that_others_can_reach_without_a_token_says_so() {
    let local = TestBroker::start().await;
    assert!(local.address.ip().is_loopback() && local.get("/health").await.json()["warning"].is_null());
    for asks in [false, true] {
        let broker = local
            .another_tuned(|config| {
                config.http.host = "0.0.0.0".into();
                config.authentication.is_explicitly_off = !asks;
                if asks {
                    bind_tenants(config);
                }
            })
            .await;
        let health = broker.at((local.address.ip(), broker.address.port()).into()).get("/health").await.json();
        assert_eq!(health["warning"].is_null(), asks, "{health}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_a_key_nothing_is_stored_in_a_queue_that_encrypts() {
    let broker = TestBroker::start().await;
    broker.configure("q", json!({ "encryptionEnabled": true })).await;
    assert_eq!(broker.push(json!([{ "queue": "q", "payload": 1 }])).await[0].status, "failed");
    assert!(broker.pop(&Pop::queue("q").all()).await.is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_connection_outlives_a_thousand_empty_polls() {
    let broker = TestBroker::start().await;
    let mut wire = open(broker.address, b"").await;
    for _ in 0..1_000 {
        wire.write_all(b"GET /api/v1/pop/queue/q HTTP/1.1\r\nHost: regent\r\n\r\n").await.unwrap();
        assert!(answer(&mut wire).await.starts_with("HTTP/1.1 204"));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_year_that_the_database_does_not_take_is_a_bad_request() {
    let broker = TestBroker::start().await;
    broker.get("/api/v1/analytics/queue-lag?from=-9999-01-01T00:00:00Z").await.expect_refusal(&["from"]);
}
