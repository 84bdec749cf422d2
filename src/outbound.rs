//! The HTTP client for all calls to other services: the identity provider, the trace collector, and the broker that the
//! command line calls.
//!
//! It trusts the public certificate authorities, those of the system (or of `SSL_CERT_FILE` and `SSL_CERT_DIR`), and
//! those in the configured files. It does not follow redirects.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Full, LengthLimitError, Limited};
use hyper::body::Incoming;
use hyper::header::{HeaderValue, USER_AGENT};
use hyper::{Request, Response};
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use thiserror::Error;
use tokio_rustls::rustls::crypto::ring;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::{self, ClientConfig, RootCertStore};

use crate::input::{pem, text};

/// The largest response body that [`Client::fetch`] reads.
const BODY_BYTES_MAX: usize = 1024 * 1024;

/// The PEM files that a client uses for TLS.
#[derive(Clone, Debug, Default)]
pub struct TlsFiles {
    /// Additional certificate authorities.
    pub authorities: Vec<PathBuf>,
    /// The client's certificate chain and its key.
    pub identity: Option<(PathBuf, PathBuf)>,
}

#[derive(Debug, Error)]
pub enum SetupError {
    #[error("cannot read {}: {}", .0.display(), .1)]
    File(PathBuf, std::io::Error),
    #[error("{} {}", .0.display(), .1)]
    Pem(PathBuf, String),
    #[error("unusable certificate or key: {0}")]
    Tls(#[from] rustls::Error),
}

#[derive(Debug, Error)]
pub enum FetchError {
    #[error("the request timed out")]
    Timeout,
    /// The connection failed. The text lists all causes, because the outermost one names only the step that failed.
    #[error("{0}")]
    Connection(String),
    #[error("the response is larger than 1 MiB")]
    TooLarge,
}

/// Clones share the connections.
#[derive(Clone, Debug)]
pub struct Client(legacy::Client<HttpsConnector<HttpConnector>, Full<Bytes>>);

impl Client {
    /// Creates a client for the server of `url`. For an `http://` URL, no certificates are read.
    pub fn new(url: &str, files: &TlsFiles) -> Result<Client, SetupError> {
        let (mut roots, mut identity) = (RootCertStore::empty(), None);
        if !url.starts_with("http://") {
            roots.add_parsable_certificates(webpki_root_certs::TLS_SERVER_ROOT_CERTS.iter().cloned());
            let system = rustls_native_certs::load_native_certs();
            for error in &system.errors {
                tracing::warn!(%error, "could not read some of the system's certificate authorities");
            }
            roots.add_parsable_certificates(system.certs);
            for path in &files.authorities {
                certificates(path)?.into_iter().try_for_each(|authority| roots.add(authority))?;
            }
            identity = files.identity.as_ref();
        }
        #[allow(deprecated, reason = "ring lacks post-quantum key exchange, but builds much faster than aws-lc")]
        let provider = Arc::new(ring::default_provider());
        let builder = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
        let builder = builder.with_root_certificates(roots);
        let config = match identity {
            Some((chain, key)) => {
                let key = read_pem(key, "private key", |bytes| PrivateKeyDer::from_pem_slice(bytes).ok())?;
                builder.with_client_auth_cert(certificates(chain)?, key)?
            }
            None => builder.with_no_client_auth(),
        };
        let connector = HttpsConnectorBuilder::new().with_tls_config(config).https_or_http().enable_http1().build();
        Ok(Client(legacy::Client::builder(TokioExecutor::new()).build(connector)))
    }

    /// Sends a request, and returns when the head of the response has arrived. The caller must limit how long it waits.
    pub async fn send(&self, mut request: Request<Bytes>) -> Result<Response<Incoming>, legacy::Error> {
        // Web application firewalls reject requests without this header.
        let agent = HeaderValue::from_static(concat!("regent/", env!("CARGO_PKG_VERSION")));
        request.headers_mut().entry(USER_AGENT).or_insert(agent);
        self.0.request(request.map(Full::new)).await
    }

    /// Sends a request and reads the whole response, both within `timeout`.
    pub async fn fetch(&self, request: Request<Bytes>, timeout: Duration) -> Result<Response<Bytes>, FetchError> {
        let exchange = async {
            let (head, body) = self.send(request).await.map_err(|error| with_causes(&error))?.into_parts();
            match Limited::new(body, BODY_BYTES_MAX).collect().await {
                Ok(body) => Ok(Response::from_parts(head, body.to_bytes())),
                Err(error) if error.is::<LengthLimitError>() => Err(FetchError::TooLarge),
                Err(error) => Err(with_causes(&*error)),
            }
        };
        tokio::time::timeout(timeout, exchange).await.unwrap_or(Err(FetchError::Timeout))
    }
}

/// Reads a PEM file, which must contain at least one certificate.
fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, SetupError> {
    read_pem(path, "certificate", |bytes| {
        CertificateDer::pem_slice_iter(bytes).collect::<Result<Vec<_>, _>>().ok().filter(|all| !all.is_empty())
    })
}

fn read_pem<T>(path: &Path, wanted: &str, parse: impl Fn(&[u8]) -> Option<T>) -> Result<T, SetupError> {
    let bytes = std::fs::read(path).map_err(|error| SetupError::File(path.to_owned(), error))?;
    let decoded = text::decode(&bytes).map(|text| text.into_owned().into_bytes());
    let bytes = decoded.unwrap_or(bytes);
    parse(&bytes).ok_or_else(|| SetupError::Pem(path.to_owned(), pem::explain_missing(&bytes, wanted)))
}

fn with_causes(error: &(dyn std::error::Error + 'static)) -> FetchError {
    let causes: Vec<String> =
        std::iter::successors(Some(error), |cause| cause.source()).map(ToString::to_string).collect();
    FetchError::Connection(causes.join(": "))
}
