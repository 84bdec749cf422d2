//! Keys of an identity provider: a small one, which counts who asks.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Instant;

use axum::http::{HeaderMap, StatusCode};
use axum::routing::get;
use axum::{Json, Router};
use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE, URL_SAFE_NO_PAD};
use futures_util::future::join_all;
use jsonwebtoken::Algorithm::{ES256, ES384, EdDSA, HS256, PS256, RS256};
use serde_json::{Value, json};

use super::{guarded, signed, with_token};
use crate::harness::{BrokerProcess, Database, Https, PATIENCE, TestBroker, eventually};

const LISTING: &str = "/api/v1/resources/queues";

struct Provider {
    url: String,
    published: Arc<Mutex<Value>>,
    asked: Arc<AtomicUsize>,
}

impl Provider {
    async fn start() -> Provider {
        let published: Value = serde_json::from_str(include_str!("keys/published.json")).unwrap();
        let (published, asked) = (Arc::new(Mutex::new(published)), Arc::new(AtomicUsize::new(0)));
        let (told, count) = (published.clone(), asked.clone());
        let answer = move |headers: HeaderMap| {
            count.fetch_add(1, Ordering::Relaxed);
            // As the firewalls in front of many providers do.
            let status = if headers.contains_key("user-agent") { StatusCode::OK } else { StatusCode::FORBIDDEN };
            std::future::ready((status, Json(told.lock().unwrap().clone())))
        };
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/keys", listener.local_addr().unwrap());
        tokio::spawn(axum::serve(listener, Router::new().route("/keys", get(answer))).into_future());
        Provider { url, published, asked }
    }

    fn asked(&self) -> usize {
        self.asked.load(Ordering::Relaxed)
    }

    /// A broker that has read the keys once.
    async fn broker(&self) -> TestBroker {
        let broker = guarded(|config| {
            config.jwt_secret = None;
            config.jwt_jwks_url = Some(self.url.clone());
        })
        .await;
        eventually(PATIENCE, async || self.asked() == 1).await;
        broker
    }
}

async fn status(broker: &TestBroker, algorithm: jsonwebtoken::Algorithm, key: Option<&str>) -> u16 {
    let token = signed(algorithm, key, &json!({ "role": "admin" }));
    with_token(broker, &token).get(LISTING).await.status
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_key_is_read_at_once_and_unknown_ones_ask_once() {
    let provider = Provider::start().await;
    let broker = provider.broker().await;
    // Without a name the first key for such signatures: not the one for encryption.
    for (algorithm, key) in [(RS256, Some("rsa")), (EdDSA, Some("ed")), (RS256, None), (EdDSA, None), (RS256, Some(""))]
    {
        assert_eq!(status(&broker, algorithm, key).await, 200, "{key:?}");
    }
    assert_eq!(provider.asked(), 1);

    // Signing blocks this task. Between requests, that would leave their connections silent until the broker closes them.
    let strangers: Vec<_> = (0..100)
        .map(|nth| with_token(&broker, &signed(EdDSA, Some(&format!("unknown{nth}")), &json!({ "role": "admin" }))))
        .collect();
    let started = Instant::now();
    provider.published.lock().unwrap()["keys"][2]["kid"] = json!("next");
    assert_eq!(status(&broker, RS256, Some("next")).await, 200);
    assert_eq!(provider.asked(), 2);
    assert_eq!(status(&broker, RS256, Some("rsa")).await, 401, "its key is gone, though the token was known");

    let replies = join_all(strangers.iter().map(|client| client.get(LISTING))).await;
    assert!(replies.iter().all(|reply| reply.status == 401));
    let asked_max = 2 + started.elapsed().as_secs() as usize / 5;
    assert!(provider.asked() <= asked_max, "once in five seconds, not {} times", provider.asked());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_a_setting_the_published_keys_decide_the_algorithms() {
    let provider = Provider::start().await;
    let broker = provider.broker().await;
    for (algorithm, key, expected) in [
        (ES256, Some("p256"), 200),
        (ES384, Some("p384"), 200),
        (PS256, Some("pss"), 200),
        (ES256, None, 200),
        (PS256, None, 200),
        (ES256, Some("p384"), 401),
        (ES256, Some("ec"), 401),
        (PS256, Some("rsa"), 401),
        (RS256, Some("pss"), 401),
        (HS256, Some("rsa"), 401),
    ] {
        assert_eq!(status(&broker, algorithm, key).await, expected, "{algorithm:?} with {key:?}");
    }
    let restricted = guarded(|config| {
        config.jwt_algorithm = Some("RS256".into());
        config.jwt_jwks_url = Some(provider.url.clone());
    })
    .await;
    assert_eq!(status(&restricted, RS256, Some("rsa")).await, 200);
    assert_eq!(status(&restricted, ES256, Some("p256")).await, 401);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_provider_can_withdraw_its_last_key() {
    let provider = Provider::start().await;
    let broker = provider.broker().await;
    assert_eq!(status(&broker, RS256, Some("rsa")).await, 200);
    let original = std::mem::replace(&mut *provider.published.lock().unwrap(), json!({ "keys": [] }));
    // An unknown key id causes a download.
    assert_eq!(status(&broker, RS256, Some("unknown")).await, 401);
    assert_eq!(status(&broker, RS256, Some("rsa")).await, 401);
    *provider.published.lock().unwrap() = original;
    eventually(3 * PATIENCE, async || status(&broker, RS256, Some("rsa")).await == 200).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn padded_keys_verify_and_keys_for_encryption_do_not() {
    let provider = Provider::start().await;
    let original = provider.published.lock().unwrap()["keys"].take();
    let bytes = |value: &Value| URL_SAFE_NO_PAD.decode(value.as_str().unwrap()).unwrap();
    let modulus = bytes(&original[2]["n"]);
    let cases = [
        ("n", json!(URL_SAFE.encode(&modulus)), 200),
        ("n", json!(STANDARD.encode(&modulus)), 200),
        ("n", json!(URL_SAFE_NO_PAD.encode([&[0], &modulus[..]].concat())), 200),
        ("key_ops", json!(["verify"]), 200),
        ("key_ops", json!([]), 200),
        ("key_ops", json!(["encrypt", "wrapKey"]), 401),
        ("alg", json!("RSA-OAEP-256"), 401),
        ("alg", json!("RSA1_5"), 401),
        ("use", json!("enc"), 401),
    ];
    let mut keys = vec![original[3].clone(), json!({ "kty": "RSA", "kid": "damaged", "n": "?", "e": "AQAB" })];
    keys[0]["x"] = json!(URL_SAFE.encode(bytes(&original[3]["x"])));
    for (nth, (field, value, _)) in cases.iter().enumerate() {
        let mut key = json!({ "kty": "RSA", "kid": nth.to_string(), "n": original[2]["n"], "e": "AQAB" });
        key[field] = value.clone();
        keys.push(key);
    }
    provider.published.lock().unwrap()["keys"] = json!(keys);

    let db = Database::migrated().await;
    let variables = [("REGENT_JWT_JWKS_URL", provider.url.as_str()), ("REGENT_JWT_AUDIENCE", "any")];
    let broker = BrokerProcess::on_with(&db.url, &variables).await;
    let status = async |algorithm, key: &str| {
        let token = signed(algorithm, Some(key), &json!({ "role": "admin" }));
        with_token(&broker.client(), &token).get(LISTING).await.status
    };
    assert_eq!(status(EdDSA, "ed").await, 200);
    for (nth, (field, value, expected)) in cases.iter().enumerate() {
        assert_eq!(status(RS256, &nth.to_string()).await, *expected, "{field}: {value}");
    }
    let names_the_key = |line: &str| line.contains("ignoring a JWKS key") && line.contains("damaged");
    eventually(PATIENCE, async || broker.log().lines().any(names_the_key)).await;
}

/// An unreachable provider keeps no broker from starting; what it published before stays in force.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_provider_that_is_away_or_talks_nonsense_opens_nothing() {
    let provider = Provider::start().await;
    let broker = provider.broker().await;
    *provider.published.lock().unwrap() = json!({ "keys": [], "filler": "x".repeat(2 << 20) });
    assert_eq!(status(&broker, RS256, Some("unknown")).await, 401);
    assert_eq!((status(&broker, RS256, Some("rsa")).await, provider.asked()), (200, 2));

    let alone = guarded(|config| {
        config.jwt_algorithm = Some("RS256".into());
        config.jwt_jwks_url = Some("http://127.0.0.1:9/keys".into());
    })
    .await;
    let token = signed(RS256, Some("rsa"), &json!({ "role": "admin" }));
    for target in [LISTING, "/auth/me"] {
        let reply = with_token(&alone, &token).get(target).await.expect(503);
        assert_eq!(reply.json(), json!({ "error": "Token keys unavailable" }));
        assert!(reply.headers.contains_key("retry-after"));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_provider_with_a_private_authority_is_trusted_once_that_is_configured() {
    let (provider, db) = (Provider::start().await, Database::migrated().await);
    let https = Https::in_front_of(&provider.url).await;
    let token = signed(RS256, Some("rsa"), &json!({ "role": "admin" }));
    for (variable, expected) in [("UNRELATED", 503), ("REGENT_CA_FILE", 200), ("SSL_CERT_FILE", 200)] {
        let variables =
            [("REGENT_JWT_JWKS_URL", https.url.as_str()), ("REGENT_JWT_AUDIENCE", "any"), (variable, https.ca_file())];
        let broker = BrokerProcess::on_with(&db.url, &variables).await;
        assert_eq!(with_token(&broker.client(), &token).get(LISTING).await.status, expected, "{variable}");
        if expected == 503 {
            eventually(PATIENCE, async || broker.log().contains("invalid peer certificate")).await;
        }
    }
}

/// A reading that ended with its client would not count as one, and anybody could have the provider asked without end.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reading_goes_on_when_its_client_hangs_up() {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    let provider = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let broker = guarded(|config| {
        config.jwt_algorithm = Some("RS256".into());
        config.jwt_jwks_url = Some(format!("http://{}/keys", provider.local_addr().unwrap()));
        config.jwt_jwks_timeout_ms = 60_000;
    })
    .await;
    drop(provider.accept().await.unwrap());
    let token = signed(RS256, Some("rsa"), &json!({ "role": "admin" }));
    let request = format!("GET {LISTING} HTTP/1.1\r\nHost: regent\r\nAuthorization: {token}\r\n\r\n");
    let mut client = crate::harness::open(broker.address, request.as_bytes()).await;
    let (mut reading, _) = provider.accept().await.unwrap();
    drop(provider);
    reading.read_u8().await.unwrap();
    client.shutdown().await.unwrap();
    assert!(client.read_u8().await.is_err(), "the broker has noticed");
    let keys = include_str!("keys/published.json");
    reading
        .write_all(format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{keys}", keys.len()).as_bytes())
        .await
        .unwrap();
    assert_eq!(status(&broker, RS256, Some("rsa")).await, 200);
}
