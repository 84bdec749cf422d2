//! Who may do what.

mod audit;
mod claims;
mod console;
mod defaults;
pub(crate) mod foreign;
mod fuzzer;
mod histories;
mod imports;
mod levels;
mod limits;
mod payloads;
mod permissions;
mod permitted_routes;
mod published_keys;
mod start;
mod tenants;
mod throttle;
mod timers;
mod tls;
mod waiting;

use std::time::{SystemTime, UNIX_EPOCH};

use jsonwebtoken::{Algorithm, EncodingKey, Header};
use regent::config::{AuthenticationConfig, Config};
use serde_json::{Value, json};
use tokio::io::{AsyncRead, AsyncReadExt};
use uuid::Uuid;

use crate::harness::{Client, Road, TestBroker};

const SECRET: &str = "of the tests, and longer than thirty-two bytes";
/// These pairs were made for these tests and guard nothing.
const RSA: (&str, &str) = (include_str!("keys/rsa.pem"), include_str!("keys/rsa.pub.pem"));
const ED: (&str, &str) = (include_str!("keys/ed.pem"), include_str!("keys/ed.pub.pem"));
const P256: (&str, &str) = (include_str!("keys/p256.pem"), include_str!("keys/p256.pub.pem"));
const P384: (&str, &str) = (include_str!("keys/p384.pem"), include_str!("keys/p384.pub.pem"));

fn now() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs().cast_signed()
}

/// A token with this signature.
fn signed(algorithm: Algorithm, key: Option<&str>, claims: &Value) -> String {
    let header = Header { kid: key.map(str::to_owned), ..Header::new(algorithm) };
    let key = match algorithm {
        Algorithm::EdDSA => EncodingKey::from_ed_pem(ED.0.as_bytes()).unwrap(),
        Algorithm::ES256 => EncodingKey::from_ec_pem(P256.0.as_bytes()).unwrap(),
        Algorithm::ES384 => EncodingKey::from_ec_pem(P384.0.as_bytes()).unwrap(),
        Algorithm::RS256 | Algorithm::RS384 | Algorithm::RS512 | Algorithm::PS256 => {
            EncodingKey::from_rsa_pem(RSA.0.as_bytes()).unwrap()
        }
        _ => EncodingKey::from_secret(SECRET.as_bytes()).unwrap(),
    };
    jsonwebtoken::encode(&header, claims, &key).unwrap()
}

/// A token with this role, signed with the secret.
fn token_of(sub: &str, role: &str) -> String {
    signed(Algorithm::HS256, None, &json!({ "sub": sub, "role": role }))
}

/// The same client, with a token.
fn with_token(client: &Client, token: &str) -> Client {
    client.with(&[("authorization", &format!("Bearer {token}"))])
}

/// A broker that serves only those who have a token.
async fn guarded(set: impl FnOnce(&mut AuthenticationConfig)) -> TestBroker {
    TestBroker::tuned(Road::Fused, |config| {
        config.authentication.jwt_enabled = true;
        config.authentication.jwt_secret = Some(SECRET.into());
        set(&mut config.authentication);
    })
    .await
}

/// Tenants that call the broker themselves, each with tokens of its own.
fn bind_tenants(config: &mut Config) {
    config.sqs.sqs_secret = Some("a secret for SQS keys, of sufficient length".into());
    config.authentication.jwt_enabled = true;
    config.authentication.jwt_secret = Some(SECRET.into());
    config.authentication.tenancy_header = true;
    // Each has keys and timers, as fast as it likes; `kv::quotas` has the rest.
    let quotas = &mut config.state.quotas;
    (quotas.require_grant, quotas.read_rate, quotas.write_rate, quotas.cell_rate) = (false, Some(0), Some(0), Some(0));
    config.authentication.jwt_tenant_claim = Some("tenant".into());
}

/// A token for such a broker; its user is called as the role.
fn token_in(tenant: impl ToString, role: &str) -> String {
    signed(Algorithm::HS256, None, &json!({ "sub": role, "role": role, "tenant": tenant.to_string() }))
}

/// The admin of a tenant that has nothing yet.
fn newcomer(broker: &Client) -> Client {
    with_token(broker, &token_in(Uuid::new_v4(), "admin"))
}

/// Reads one answer, head and body.
async fn answer(wire: &mut (impl AsyncRead + Unpin)) -> String {
    let mut text = String::new();
    loop {
        if let Some((head, body)) = text.split_once("\r\n\r\n") {
            let length = head
                .to_lowercase()
                .split_once("content-length: ")
                .map_or(0, |(_, rest)| rest.lines().next().unwrap().parse().unwrap());
            if body.len() >= length {
                return text;
            }
        }
        let mut bytes = [0; 4096];
        let read = wire.read(&mut bytes).await.unwrap();
        assert_ne!(read, 0, "the connection ended after {text:?}");
        text.push_str(std::str::from_utf8(&bytes[..read]).unwrap());
    }
}
