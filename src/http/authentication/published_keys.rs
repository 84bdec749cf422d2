//! The public keys of an identity provider (JWKS, RFC 7517). They are fetched at startup, periodically, and when a
//! token names an unknown key.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use axum::http::{HeaderValue, Request, StatusCode, Uri, header};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use jsonwebtoken::{Algorithm, DecodingKey};
use serde::Deserialize;
use serde_json::Value;
use thiserror::Error;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};

use super::family::Family;
use super::refusal::Refusal;
use crate::config::AuthenticationConfig;
use crate::outbound::{Client, FetchError, TlsFiles};
use crate::supervisor::Supervisor;

/// The minimum interval between fetches caused by unknown key ids, which any client can send.
const DEMAND_EVERY: Duration = Duration::from_secs(5);

pub struct PublishedKeys {
    url: Uri,
    client: Client,
    fetch_timeout: Duration,
    refresh_every: Duration,
    known: ArcSwap<KeySet>,
    /// Whether the provider may have keys that the broker could not fetch, so that an unknown key id proves nothing.
    is_incomplete: AtomicBool,
    /// When a token with an unknown key id last caused a fetch. The lock is held during every fetch, so concurrent
    /// requests share one.
    last_demand: Mutex<Option<Instant>>,
}

#[derive(Default)]
struct KeySet {
    /// The number of successful fetches of the keys so far.
    generation: u64,
    keys: Vec<PublishedKey>,
}

struct PublishedKey {
    id: Option<String>,
    family: Family,
    /// The key's `alg` field, if it names a known algorithm.
    algorithm: Option<Algorithm>,
    key: DecodingKey,
}

impl PublishedKey {
    /// Whether this key may verify a token signed with `algorithm`. The hash size is ignored: an RS256 key also
    /// verifies RS384 and RS512.
    fn verifies(&self, algorithm: Algorithm) -> bool {
        let is_pss = |algorithm| matches!(algorithm, Algorithm::PS256 | Algorithm::PS384 | Algorithm::PS512);
        self.family == Family::of(algorithm) && self.algorithm.is_none_or(|own| is_pss(own) == is_pss(algorithm))
    }
}

#[derive(Deserialize)]
struct Document {
    keys: Vec<Value>,
}

#[derive(Debug, Error)]
pub enum ReadError {
    #[error(transparent)]
    Fetch(#[from] FetchError),
    /// The status was not 200. Redirects are not followed.
    #[error("the server returned {0}")]
    Status(StatusCode),
    #[error("the response is not a JWKS document: {0}")]
    Json(#[from] serde_json::Error),
}

impl PublishedKeys {
    /// Returns `None` if `url` or the CA file is invalid.
    pub fn new(url: &str, config: &AuthenticationConfig) -> Option<PublishedKeys> {
        let files = TlsFiles { authorities: config.ca_file.iter().cloned().collect(), identity: None };
        let client =
            Client::new(url, &files).inspect_err(|error| tracing::error!(%error, "REGENT_CA_FILE is invalid")).ok()?;
        let url =
            url.parse::<Uri>().inspect_err(|error| tracing::error!(%error, "JWT_JWKS_URL is not a valid URL")).ok()?;
        Some(PublishedKeys {
            url,
            client,
            fetch_timeout: Duration::from_millis(config.jwt_jwks_timeout_ms),
            refresh_every: Duration::from_secs(config.jwt_jwks_refresh_interval),
            known: ArcSwap::default(),
            is_incomplete: AtomicBool::new(true),
            last_demand: Mutex::new(None),
        })
    }

    /// Starts the task that fetches the keys now and then periodically.
    pub fn spawn_refresh(self: Arc<Self>, supervisor: &Supervisor) {
        supervisor.run("read_token_keys", &self, |keys, stop| async move {
            while stop.run_until_cancelled(keys.read()).await.is_some() {
                stop.run_until_cancelled(sleep(keys.refresh_every)).await;
            }
            Ok::<(), ReadError>(())
        });
    }

    /// Fetches the keys because a token names an unknown one, unless they were just fetched.
    pub async fn read_on_demand(&self) {
        let age = self.generation();
        let mut last_demand = self.last_demand.lock().await;
        let has_waited = self.generation() != age;
        if !has_waited && last_demand.is_none_or(|at| at.elapsed() >= DEMAND_EVERY) {
            self.replace().await;
            *last_demand = Some(Instant::now());
        }
    }

    async fn read(&self) {
        let _alone = self.last_demand.lock().await;
        self.replace().await;
    }

    /// Fetches and stores the keys. On failure, the previous keys stay in use. A document without keys is no failure,
    /// because that is how a provider withdraws its last key.
    async fn replace(&self) {
        match self.fetch().await {
            Ok(keys) => {
                if keys.is_empty() {
                    tracing::warn!("the JWKS contains no RSA, P-256, P-384 or Ed25519 signing key");
                } else {
                    tracing::info!(keys = keys.len(), "JWKS pre-fetch OK");
                }
                let generation = self.generation() + 1;
                self.known.store(Arc::new(KeySet { generation, keys }));
                self.is_incomplete.store(false, Ordering::Release);
            }
            Err(error) => {
                tracing::warn!(%error, "JWKS pre-fetch failed (will retry on demand)");
                // A document that is too large is the provider's real response, not an outage.
                let is_outage = !matches!(error, ReadError::Fetch(FetchError::TooLarge));
                self.is_incomplete.fetch_or(is_outage, Ordering::AcqRel);
            }
        }
    }

    async fn fetch(&self) -> Result<Vec<PublishedKey>, ReadError> {
        let mut request = Request::new(Bytes::new());
        *request.uri_mut() = self.url.clone();
        // Fetches are rare, and a firewall may have dropped an idle connection by the next one.
        request.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
        let response = self.client.fetch(request, self.fetch_timeout).await?;
        if response.status() != StatusCode::OK {
            return Err(ReadError::Status(response.status()));
        }
        let document: Document = serde_json::from_slice(response.body())?;
        let mut keys = Vec::new();
        for entry in document.keys.iter().filter(|entry| is_for_signatures(entry)) {
            match parse_key(entry) {
                Some(key) => keys.push(key),
                None => {
                    tracing::warn!(kid = %entry["kid"], "ignoring a JWKS key that is malformed or of an unsupported type")
                }
            }
        }
        Ok(keys)
    }

    /// Returns a number that increases with every successful fetch.
    pub fn generation(&self) -> u64 {
        self.known.load().generation
    }

    /// Finds the key with this id. For a token without a key id, it returns the first key that fits the algorithm.
    pub fn find(&self, algorithm: Algorithm, id: Option<&str>) -> Result<DecodingKey, Refusal> {
        let known = self.known.load();
        let mut fitting = known.keys.iter().filter(|key| key.verifies(algorithm));
        match fitting.find(|key| id.is_none() || key.id.as_deref() == id) {
            Some(key) => Ok(key.key.clone()),
            None if self.is_incomplete.load(Ordering::Acquire) => Err(Refusal::KeysUnavailable),
            None => Err(Refusal::UnknownKey),
        }
    }
}

/// Whether a JWKS entry may verify signatures. Each of `use`, `key_ops` and `alg` can mark a key for encryption.
/// Some providers publish an empty `key_ops`, which restricts nothing.
fn is_for_signatures(entry: &Value) -> bool {
    let encrypts = |algorithm: &str| ["RSA1_5", "RSA-OAEP", "ECDH-"].iter().any(|prefix| algorithm.starts_with(prefix));
    entry["use"].as_str().is_none_or(|purpose| purpose == "sig")
        && entry["key_ops"]
            .as_array()
            .is_none_or(|all| all.is_empty() || all.iter().any(|one| one == "verify" || one == "sign"))
        && !entry["alg"].as_str().is_some_and(encrypts)
}

/// Parses a JWKS entry. Returns `None` if it is malformed, or of an unsupported type.
fn parse_key(entry: &Value) -> Option<PublishedKey> {
    let text = |name: &str| entry[name].as_str();
    // The standard requires unpadded base64url, but some providers publish padding or the other base64 alphabet.
    let number = |name: &str| Some(text(name)?.trim_end_matches('=').replace('+', "-").replace('/', "_"));
    let coordinate = |name: &str, bytes: usize| {
        number(name).filter(|encoded| URL_SAFE_NO_PAD.decode(encoded).is_ok_and(|decoded| decoded.len() == bytes))
    };
    let algorithm = text("alg").and_then(|name| name.parse().ok());
    let (family, key) = match text("kty")? {
        "RSA" => (Family::Rsa, DecodingKey::from_rsa_components(&number("n")?, &number("e")?)),
        "OKP" if text("crv") == Some("Ed25519") => (Family::Ed, DecodingKey::from_ed_components(&coordinate("x", 32)?)),
        "EC" => {
            let (family, bytes) = match text("crv")? {
                "P-256" => (Family::P256, 32),
                "P-384" => (Family::P384, 48),
                _ => return None,
            };
            (family, DecodingKey::from_ec_components(&coordinate("x", bytes)?, &coordinate("y", bytes)?))
        }
        _ => return None,
    };
    Some(PublishedKey { id: text("kid").map(str::to_owned), family, algorithm, key: key.ok()? })
}
