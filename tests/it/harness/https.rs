//! A TLS terminator in front of a plain HTTP server, with a certificate that no public authority has signed.

use std::net::SocketAddr;
use std::sync::Arc;

use tempfile::NamedTempFile;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::rustls::crypto::ring;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::{ClientConfig, RootCertStore, ServerConfig};
use tokio_rustls::{TlsAcceptor, TlsConnector};

pub struct Https {
    /// The `https://` form of the URL that it was started with.
    pub url: String,
    certificate: NamedTempFile,
}

impl Https {
    /// Forwards to the server of this `http://` URL until the test ends.
    pub async fn in_front_of(url: &str) -> Https {
        let authority = url.split('/').nth(2).unwrap();
        let upstream: SocketAddr = authority.parse().unwrap();
        let own = rcgen::generate_simple_self_signed(vec!["127.0.0.1".to_owned()]).unwrap();
        let certificate = NamedTempFile::new().unwrap();
        std::fs::write(certificate.path(), own.cert.pem()).unwrap();
        #[allow(deprecated, reason = "the broker uses the same provider")]
        let builder = ServerConfig::builder_with_provider(Arc::new(ring::default_provider()));
        let builder = builder.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
        let key = PrivateKeyDer::Pkcs8(own.signing_key.serialize_der().into());
        let acceptor =
            TlsAcceptor::from(Arc::new(builder.with_single_cert(vec![own.cert.der().clone()], key).unwrap()));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url =
            url.replacen(&format!("http://{authority}"), &format!("https://{}", listener.local_addr().unwrap()), 1);
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                let accepting = acceptor.accept(client);
                tokio::spawn(async move {
                    tokio::io::copy_bidirectional(&mut accepting.await?, &mut TcpStream::connect(upstream).await?).await
                });
            }
        });
        Https { url, certificate }
    }

    /// Sends an HTTP request that has `Connection: close`, and returns the whole response.
    pub async fn exchange(&self, request: &str) -> String {
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_file(self.ca_file()).unwrap()).unwrap();
        #[allow(deprecated, reason = "the broker uses the same provider")]
        let builder = ClientConfig::builder_with_provider(Arc::new(ring::default_provider()));
        let config = builder.with_safe_default_protocol_versions().unwrap().with_root_certificates(roots);
        let socket = TcpStream::connect(self.url.split('/').nth(2).unwrap()).await.unwrap();
        let connector = TlsConnector::from(Arc::new(config.with_no_client_auth()));
        let mut stream = connector.connect("127.0.0.1".try_into().unwrap(), socket).await.unwrap();
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).await.unwrap();
        response
    }

    /// The path of the PEM file that a client must trust.
    pub fn ca_file(&self) -> &str {
        self.certificate.path().to_str().unwrap()
    }
}
