//! TLS on the listener.

use std::path::Path;
use std::sync::Arc;

use axum::body::Body;
use axum::http::Request;
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use regent::config::TlsConfig;
use serde_json::json;
use tempfile::TempDir;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::crypto::ring;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio_rustls::rustls::{ClientConfig, RootCertStore};

use super::answer;
use crate::harness::{PATIENCE, Pop, Road, TestBroker, Tls, eventually};
use crate::store::tls::Authority;

/// Writes a new certificate where the broker looks for it.
fn certify(directory: &Path, authority: &Authority) {
    let Tls { certificate_pem, key_pem, .. } = authority.certify_localhost();
    std::fs::write(directory.join("key"), key_pem).unwrap();
    std::fs::write(directory.join("certificate"), certificate_pem).unwrap();
}

async fn broker(directory: &Path, clients: Option<&Authority>) -> TestBroker {
    let client_authorities = clients.map(|authority| {
        std::fs::write(directory.join("clients"), &authority.pem).unwrap();
        directory.join("clients")
    });
    let (certificate, private_key) = (Some(directory.join("certificate")), Some(directory.join("key")));
    TestBroker::tuned(Road::Fused, |config| {
        config.tls = TlsConfig { certificate, private_key, client_authorities, http1_only: false };
    })
    .await
}

/// A connection that trusts `authority`, perhaps with a certificate of its own.
async fn connect(
    broker: &TestBroker,
    authority: &Authority,
    own: Option<&Tls>,
) -> std::io::Result<TlsStream<TcpStream>> {
    connect_offering(broker.address, authority, own, &[]).await
}

async fn connect_offering(
    address: std::net::SocketAddr,
    authority: &Authority,
    own: Option<&Tls>,
    protocols: &[&str],
) -> std::io::Result<TlsStream<TcpStream>> {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(authority.pem.as_bytes()).unwrap()).unwrap();
    #[allow(deprecated, reason = "ring lacks post-quantum key exchange, but builds much faster than aws-lc")]
    let config = ClientConfig::builder_with_provider(Arc::new(ring::default_provider()));
    let config = config.with_safe_default_protocol_versions().unwrap().with_root_certificates(roots);
    let mut config = match own {
        None => config.with_no_client_auth(),
        Some(own) => {
            let certificate = CertificateDer::from_pem_slice(own.certificate_pem.as_bytes()).unwrap();
            let key = PrivateKeyDer::from_pem_slice(own.key_pem.as_bytes()).unwrap();
            config.with_client_auth_cert(vec![certificate], key).unwrap()
        }
    };
    config.alpn_protocols = protocols.iter().map(|name| name.as_bytes().to_vec()).collect();
    let stream = TcpStream::connect(address).await?;
    TlsConnector::from(Arc::new(config)).connect(ServerName::try_from("localhost").unwrap(), stream).await
}

async fn send(wire: &mut TlsStream<TcpStream>, request: &str, body: &str) -> std::io::Result<()> {
    let head = format!("{request} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {}\r\n\r\n", body.len());
    wire.write_all(format!("{head}{body}").as_bytes()).await?;
    wire.flush().await
}

/// One answer after the other on one connection, whether or not the pop in between rests without its request.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_and_waiting_pops_go_over_tls() {
    let (directory, authority) = (TempDir::new().unwrap(), Authority::new());
    certify(directory.path(), &authority);
    let broker = broker(directory.path(), None).await;
    let [mut waiting, mut pushing] =
        [connect(&broker, &authority, None).await.unwrap(), connect(&broker, &authority, None).await.unwrap()];
    for round in 0..3 {
        let pop = format!("GET {}", Pop::queue("q").auto_ack().all().wait_ms(20_000).target());
        send(&mut waiting, &pop, "").await.unwrap();
        eventually(PATIENCE, async || broker.parked() == 1).await;
        // More than a session buffers.
        let payload = format!("{round}{}", "x".repeat(300_000));
        let items = json!({ "items": [{ "queue": "q", "payload": payload }] }).to_string();
        send(&mut pushing, "POST /api/v1/push", &items).await.unwrap();
        assert!(answer(&mut pushing).await.starts_with("HTTP/1.1 201"));
        let told = answer(&mut waiting).await;
        assert!(told.starts_with("HTTP/1.1 200") && told.contains(&payload), "{}", &told[..200.min(told.len())]);
        send(&mut waiting, "GET /health", "").await.unwrap();
        assert!(answer(&mut waiting).await.starts_with("HTTP/1.1 200"));
    }
    assert!(!broker.is_healthy().await, "plain HTTP is not served");
    let plain = reqwest::get(format!("http://{}/health", broker.address)).await.unwrap();
    assert_eq!(plain.status(), 400);
    assert!(plain.text().await.unwrap().contains("use https://"));
}

#[tokio::test]
async fn an_unusable_certificate_or_key_is_refused_with_its_cause() {
    let (directory, authority) = (TempDir::new().unwrap(), Authority::new());
    let [certificate, private_key] = ["certificate", "key"].map(|name| Some(directory.path().join(name)));
    let files = TlsConfig { certificate, private_key, ..TlsConfig::default() };
    let other = authority.certify_localhost();
    for (file, content, cause) in [
        ("certificate", "", "--tls-cert file contains no valid PEM certificate: it is empty"),
        ("key", "", "--tls-key file contains no valid PEM private key: it is empty"),
        ("key", other.certificate_pem.as_str(), "type CERTIFICATE"),
        ("key", other.key_pem.as_str(), "does not match"),
    ] {
        certify(directory.path(), &authority);
        std::fs::write(directory.path().join(file), content).unwrap();
        let error = regent::http::connection::tls::Tls::load(&files).await.unwrap_err().to_string();
        assert!(error.contains(cause), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_certificate_is_taken_without_cutting_anybody() {
    let (directory, authority) = (TempDir::new().unwrap(), Authority::new());
    certify(directory.path(), &authority);
    let broker = broker(directory.path(), None).await;
    let shown = |wire: &TlsStream<TcpStream>| wire.get_ref().1.peer_certificates().unwrap()[0].to_vec();
    let mut before = connect(&broker, &authority, None).await.unwrap();
    // Half of a pair changes nothing.
    std::fs::write(directory.path().join("certificate"), authority.certify_localhost().certificate_pem).unwrap();
    certify(directory.path(), &authority);
    eventually(PATIENCE, async || shown(&connect(&broker, &authority, None).await.unwrap()) != shown(&before)).await;
    send(&mut before, "GET /health", "").await.unwrap();
    assert!(answer(&mut before).await.starts_with("HTTP/1.1 200"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_clients_with_a_certificate_are_served_where_that_is_asked_for() {
    let (directory, authority, of_clients) = (TempDir::new().unwrap(), Authority::new(), Authority::new());
    certify(directory.path(), &authority);
    let broker = broker(directory.path(), Some(&of_clients)).await;
    let (member, stranger) = (of_clients.certify_localhost(), authority.certify_localhost());
    for (own, is_served) in [(None, false), (Some(&stranger), false), (Some(&member), true)] {
        // The client learns of its refusal when it reads.
        let asked = async {
            let mut wire = connect(&broker, &authority, own).await?;
            send(&mut wire, "GET /health", "").await?;
            tokio::io::AsyncReadExt::read_u8(&mut wire).await
        };
        assert_eq!(asked.await.is_ok(), is_served);
    }
}

/// A client of HTTP/2 that takes so many bytes of an answer before it is read.
async fn multiplexed(address: std::net::SocketAddr, authority: &Authority, window: u32) -> http2::SendRequest<Body> {
    let wire = connect_offering(address, authority, None, &["h2", "http/1.1"]).await.unwrap();
    assert_eq!(wire.get_ref().1.alpn_protocol(), Some(&b"h2"[..]));
    let mut builder = http2::Builder::new(TokioExecutor::new());
    let (client, connection) = builder.initial_stream_window_size(window).handshake(TokioIo::new(wire)).await.unwrap();
    tokio::spawn(connection);
    client
}

fn get(host: &str, target: &str) -> Request<Body> {
    Request::get(format!("https://{host}{target}")).body(Body::empty()).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pops_wait_beside_pushes_on_one_connection_of_http2() {
    let (directory, authority) = (TempDir::new().unwrap(), Authority::new());
    certify(directory.path(), &authority);
    let broker = broker(directory.path(), None).await;
    let mut client = multiplexed(broker.address, &authority, 65_535).await;
    let [served, cancelled, last] =
        ["q", "r", "s"].map(|queue| client.send_request(get("localhost", &Pop::queue(queue).wait_ms(60_000).target())));
    eventually(PATIENCE, async || broker.parked() == 3).await;
    let payload = "x".repeat(1_500_000);
    let items = json!({ "items": [{ "queue": "q", "payload": payload }] }).to_string();
    let push = Request::post("https://localhost/api/v1/push").body(items.into()).unwrap();
    assert_eq!(client.send_request(push).await.unwrap().status(), 201);
    let told = axum::body::to_bytes(Body::new(served.await.unwrap().into_body()), usize::MAX).await.unwrap();
    assert!(serde_json::from_slice::<serde_json::Value>(&told).unwrap()["messages"][0]["data"] == payload);
    drop(cancelled);
    eventually(PATIENCE, async || broker.parked() == 1).await;
    assert_eq!(client.send_request(get("evil.example", "/api/v1/dlq")).await.unwrap().status(), 403);
    broker.stop_keeping_the_database().await;
    assert_eq!(last.await.unwrap().status(), 204, "a stopping broker answers first");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_of_http2_that_takes_no_answer_is_cut() {
    let (directory, authority) = (TempDir::new().unwrap(), Authority::new());
    certify(directory.path(), &authority);
    let broker = TestBroker::tuned(Road::Fused, |config| {
        config.tls.certificate = Some(directory.path().join("certificate"));
        config.tls.private_key = Some(directory.path().join("key"));
        config.http.client_timeout_ms = 3_000;
    })
    .await;
    let stalls = async |window| {
        let mut client = multiplexed(broker.address, &authority, window).await;
        let _unread = client.send_request(get("localhost", "/status")).await.unwrap();
        eventually(2 * PATIENCE, async || client.is_closed()).await;
    };
    tokio::join!(stalls(0), stalls(1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_heads_of_requests_over_http2_are_bounded() {
    let (directory, authority) = (TempDir::new().unwrap(), Authority::new());
    certify(directory.path(), &authority);
    let broker = TestBroker::tuned(Road::Fused, |config| {
        config.tls.certificate = Some(directory.path().join("certificate"));
        config.tls.private_key = Some(directory.path().join("key"));
        config.limits.request_mib_max = 8;
    })
    .await;
    let mut client = multiplexed(broker.address, &authority, 65_535).await;
    let pops = (0..40).map(|_| {
        let mut pop = get("localhost", &Pop::queue("q").wait_ms(30_000).target());
        pop.headers_mut().insert("padding", "x".repeat(50_000).parse().unwrap());
        Box::pin(client.send_request(pop))
    });
    let (refused, _, mut waiting) = futures_util::future::select_all(pops).await;
    assert_eq!(refused.unwrap().status(), 429);

    // Whoever takes all that is left shuts out no other connection.
    let pops = (0..200).map(|_| client.send_request(get("localhost", &Pop::queue("q").wait_ms(30_000).target())));
    let (refused, _, more) = futures_util::future::select_all(pops.map(Box::pin)).await;
    assert_eq!(refused.unwrap().status(), 429);
    waiting.extend(more);
    let mut other = multiplexed(broker.address, &authority, 65_535).await;
    let padded = format!("/health?{}", "x".repeat(1000));
    assert_eq!(other.send_request(get("localhost", &padded)).await.unwrap().status(), 200);
}

/// A body that waited unread would take the window of the connection from the acks beside it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_long_body_of_a_throttled_client_does_not_wait_over_http2() {
    let (directory, authority) = (TempDir::new().unwrap(), Authority::new());
    certify(directory.path(), &authority);
    let broker = TestBroker::tuned(Road::Fused, |config| {
        config.tls.certificate = Some(directory.path().join("certificate"));
        config.tls.private_key = Some(directory.path().join("key"));
        config.http.bad_requests_max = 1;
    })
    .await;
    let mut client = multiplexed(broker.address, &authority, 65_535).await;
    let push = |body: &str| Request::post("https://localhost/api/v1/push").body(body.to_owned().into()).unwrap();
    for _ in 0..2 {
        assert_eq!(client.send_request(push("{")).await.unwrap().status(), 400);
    }
    let items = json!({ "items": [{ "queue": "q", "payload": "x".repeat(270_000) }] }).to_string();
    let answers = futures_util::future::join_all([(); 6].map(|()| client.send_request(push(&items)))).await;
    let statuses: Vec<u16> = answers.into_iter().map(|answer| answer.unwrap().status().as_u16()).collect();
    assert!(statuses.contains(&201) && statuses.contains(&429), "{statuses:?}");
}
