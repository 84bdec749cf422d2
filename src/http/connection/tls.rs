//! The listener's TLS certificates. They are reloaded when their files change, which affects only new connections.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use thiserror::Error;
use tokio::io::{self, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::crypto::ring;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::server::{VerifierBuilderError, WebPkiClientVerifier};
use tokio_rustls::rustls::{self, RootCertStore, ServerConfig};
use tokio_rustls::server::TlsStream;

use crate::config::TlsConfig;
use crate::input::pem::explain_missing;
use crate::supervisor::Supervisor;

const RELOAD_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Debug, Error)]
pub enum TlsError {
    #[error("{0}: {1}")]
    File(String, #[source] io::Error),
    #[error("the {flag} file {problem}")]
    Pem { flag: &'static str, problem: String },
    #[error("the key in --tls-key does not match the first certificate in --tls-cert")]
    Mismatch,
    /// The certificate or the key is invalid.
    #[error("{0}")]
    Unusable(#[from] rustls::Error),
    #[error("invalid client CA certificates: {0}")]
    Authorities(#[from] VerifierBuilderError),
}

#[derive(Debug)]
pub struct Tls {
    files: TlsConfig,
    loaded: ArcSwap<Loaded>,
}

struct Loaded {
    texts: PemFiles,
    config: Arc<ServerConfig>,
}

impl std::fmt::Debug for Loaded {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // The file contents are omitted because they include the private key.
        f.debug_struct("Loaded").finish_non_exhaustive()
    }
}

/// The contents of the certificate, private key and client CA files, in that order.
type PemFiles = [Option<Vec<u8>>; 3];

impl Tls {
    /// Loads the certificate files. Returns `None` if no certificate is configured.
    pub async fn load(files: &TlsConfig) -> Result<Option<Arc<Tls>>, TlsError> {
        if files.certificate.is_none() {
            return Ok(None);
        }
        let texts = read(files).await?;
        let config = Arc::new(server_config(&texts, files.http1_only)?);
        let loaded = ArcSwap::from_pointee(Loaded { texts, config });
        Ok(Some(Arc::new(Tls { files: files.clone(), loaded })))
    }

    /// Starts the task that reloads changed certificate files.
    pub fn spawn_reload(self: &Arc<Tls>, supervisor: &Supervisor) {
        supervisor.repeat("reload_certificates", RELOAD_INTERVAL, self, |tls| async move { tls.reload().await });
    }

    /// Performs the handshake with the current certificate. The caller must limit how long it waits.
    pub async fn accept(&self, stream: TcpStream) -> io::Result<TlsStream<TcpStream>> {
        let mut first = [0_u8];
        stream.peek(&mut first).await?;
        // An HTTP method starts with a capital letter, and a TLS record never does.
        if first[0].is_ascii_uppercase() {
            reject_plain_http(stream).await?;
            return Err(io::Error::other("the client sent plain HTTP"));
        }
        let acceptor = TlsAcceptor::from(self.loaded.load().config.clone());
        acceptor.accept(stream).await
    }

    /// Loads the files if they have changed. A certificate may be written before its key, so a mismatch is retried at
    /// the next interval.
    async fn reload(&self) -> Result<(), TlsError> {
        let texts = read(&self.files).await?;
        if texts != self.loaded.load().texts {
            let config = Arc::new(server_config(&texts, self.files.http1_only)?);
            self.loaded.store(Arc::new(Loaded { texts, config }));
            tracing::info!("reloaded the TLS certificate; new connections will use it");
        }
        Ok(())
    }
}

/// Responds in plain HTTP, because the client would report a TLS alert only as a malformed response.
async fn reject_plain_http(mut stream: TcpStream) -> io::Result<()> {
    let body = r#"{"error":"this broker requires TLS; use https:// instead of http://"}"#;
    let head = "HTTP/1.1 400 Bad Request\r\ncontent-type: application/json\r\nconnection: close";
    let response = format!("{head}\r\ncontent-length: {}\r\n\r\n{body}", body.len());
    stream.write_all(response.as_bytes()).await?;
    stream.shutdown().await?;
    // Closing with unread input would reset the connection, and the client could lose the response.
    io::copy(&mut stream, &mut io::sink()).await.map(drop)
}

async fn read(files: &TlsConfig) -> Result<PemFiles, TlsError> {
    let TlsConfig { certificate, private_key, client_authorities, .. } = files;
    Ok([
        text(certificate.as_deref()).await?,
        text(private_key.as_deref()).await?,
        text(client_authorities.as_deref()).await?,
    ])
}

async fn text(file: Option<&Path>) -> Result<Option<Vec<u8>>, TlsError> {
    let Some(path) = file else { return Ok(None) };
    let failed = |error| TlsError::File(path.display().to_string(), error);
    let bytes = tokio::fs::read(path).await.map_err(failed)?;
    // Windows tools save PEM files with a byte order mark, or as UTF-16.
    let text = crate::input::text::decode(&bytes).map(|text| text.into_owned().into_bytes());
    Ok(Some(text.unwrap_or(bytes)))
}

fn server_config([certificate, key, authorities]: &PemFiles, http1_only: bool) -> Result<ServerConfig, TlsError> {
    #[allow(deprecated, reason = "ring lacks post-quantum key exchange, but builds much faster than aws-lc")]
    let provider = Arc::new(ring::default_provider());
    let builder = ServerConfig::builder_with_provider(provider.clone()).with_safe_default_protocol_versions()?;
    let builder = match authorities {
        None => builder.with_no_client_auth(),
        Some(text) => {
            let mut roots = RootCertStore::empty();
            for authority in certificates("--tls-client-ca", text)? {
                roots.add(authority)?;
            }
            builder
                .with_client_cert_verifier(WebPkiClientVerifier::builder_with_provider(roots.into(), provider).build()?)
        }
    };
    let chain = certificates("--tls-cert", certificate.as_deref().unwrap_or_default())?;
    let key = key.as_deref().unwrap_or_default();
    let key = PrivateKeyDer::from_pem_slice(key)
        .map_err(|_| TlsError::Pem { flag: "--tls-key", problem: explain_missing(key, "private key") })?;
    let mut config = builder.with_single_cert(chain, key).map_err(|error| match error {
        rustls::Error::InconsistentKeys(_) => TlsError::Mismatch,
        other => TlsError::Unusable(other),
    })?;
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    if !http1_only {
        config.alpn_protocols.insert(0, super::http2::ALPN.to_vec());
    }
    Ok(config)
}

fn certificates(flag: &'static str, text: &[u8]) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let all = CertificateDer::pem_slice_iter(text).collect::<Result<Vec<_>, _>>().ok();
    all.filter(|all| !all.is_empty())
        .ok_or_else(|| TlsError::Pem { flag, problem: explain_missing(text, "certificate") })
}
