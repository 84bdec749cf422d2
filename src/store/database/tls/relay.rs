//! Runs TLS on behalf of sqlx, which accepts neither a socket nor a certificate verifier from its caller.
//!
//! The relay opens the TLS connection, and then copies bytes between it and a Unix socket to which sqlx connects. That socket
//! accepts one connection, and only from this process. The relay ends as soon as either side closes.

use std::io::{self, ErrorKind};
use std::path::PathBuf;
use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::FutureExt;
use sqlx::Error;
use tokio::io::{AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader, Interest};
use tokio::net::unix::ReadHalf;
use tokio::net::{TcpStream, UnixListener, UnixStream};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::rustls::{self, CertificateError};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::{TlsError, TlsPolicy};
use crate::store::database::connection_string::Host;

/// The message that asks PostgreSQL for TLS: its length, and the request code.
const SSL_REQUEST: [u8; 8] = [0, 0, 0, 8, 0x04, 0xd2, 0x16, 0x2f];
const BUFFER_BYTES: usize = 64 << 10;
/// How often a relay that cannot write to the server checks whether the broker has given the connection up.
const STALL_CHECK_EVERY: Duration = Duration::from_secs(1);
const HAS_ABSTRACT_SOCKETS: bool = cfg!(target_os = "linux");

/// A relay that waits for sqlx to connect. Once sqlx has connected, the relay outlives this value.
pub(in crate::store::database) struct Relay {
    directory: PathBuf,
    tls_failure: Arc<OnceLock<String>>,
    _stops_waiting: DropGuard,
}

impl Relay {
    /// Opens a TLS connection to the host at this address.
    pub(in crate::store::database) async fn start(
        policy: &TlsPolicy,
        address: &str,
        host: &Host,
    ) -> Result<Relay, Error> {
        let server = handshake(policy, address, host).await?;
        let (stop, name) = (CancellationToken::new(), format!("regent-{:016x}", rand::random::<u64>()));
        let directory = if HAS_ABSTRACT_SOCKETS { format!("\0{name}").into() } else { std::env::temp_dir().join(name) };
        if !HAS_ABSTRACT_SOCKETS {
            std::fs::create_dir(&directory)?;
        }
        let relay = Relay { directory, tls_failure: Arc::default(), _stops_waiting: stop.clone().drop_guard() };
        let listener = UnixListener::bind(relay.directory.join(format!(".s.PGSQL.{}", host.port)))?;
        let tls_failure = relay.tls_failure.clone();
        tokio::spawn(async move {
            let Some(Ok(mut driver)) = stop.run_until_cancelled(accept_own(listener)).await else { return };
            // The failure is stored before `driver` is closed, so that `explain` finds it.
            if let Err(error) = copy(&mut driver, server).await
                && let Some(failure) = tls_problem(&error)
            {
                tls_failure.get_or_init(|| failure);
            }
        });
        Ok(relay)
    }

    /// The socket directory to give to sqlx.
    pub(in crate::store::database) fn directory(&self) -> PathBuf {
        self.directory.clone()
    }

    /// The real cause of an error that sqlx got. In TLS 1.3, a server rejects a client certificate after the handshake.
    pub(in crate::store::database) fn explain(&self, error: Error) -> Error {
        match (&error, self.tls_failure.get()) {
            (Error::Io(_), Some(failure)) => TlsError::Handshake(failure.clone()).into(),
            _ => error,
        }
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        if !HAS_ABSTRACT_SOCKETS && let Err(error) = std::fs::remove_dir_all(&self.directory) {
            tracing::debug!(%error, "could not remove the socket directory of a TLS relay");
        }
    }
}

async fn handshake(policy: &TlsPolicy, address: &str, host: &Host) -> Result<TlsStream<TcpStream>, Error> {
    let mut socket = TcpStream::connect((address, host.port)).await?;
    socket.set_nodelay(true)?;
    socket.write_all(&SSL_REQUEST).await?;
    match socket.read_u8().await? {
        b'S' => {}
        b'N' => return Err(TlsError::NotOffered.into()),
        b'E' => return Err(io::Error::new(ErrorKind::ConnectionRefused, "the server could not start a session").into()),
        _ => return Err(Error::Configuration("the server at this port is not PostgreSQL".into())),
    }
    let (client, name) = (policy.client.clone(), host.name.clone());
    let config = tokio::task::spawn_blocking(move || client.config(&name)).await.map_err(io::Error::other)?;
    let connector = TlsConnector::from(Arc::new(config.map_err(TlsError::from)?));
    // rustls only sends this name to the server. The verifier has its own copy.
    let name = ServerName::try_from(host.name.clone()).unwrap_or(socket.peer_addr()?.ip().into());
    connector.connect(name, socket).await.map_err(|error| match tls_problem(&error) {
        Some(problem) => TlsError::Handshake(problem).into(),
        None => Error::Io(error),
    })
}

/// What went wrong in TLS itself, or `None` if the network failed.
fn tls_problem(error: &io::Error) -> Option<String> {
    Some(match error.get_ref()?.downcast_ref::<rustls::Error>()? {
        rustls::Error::InvalidCertificate(problem) => {
            let problem = match problem {
                CertificateError::UnknownIssuer | CertificateError::BadSignature => {
                    "is not signed by a trusted authority (see sslrootcert)".to_owned()
                }
                CertificateError::NotValidForName => "does not match the host name (see sslmode)".to_owned(),
                CertificateError::Expired => "has expired or is not valid yet".to_owned(),
                CertificateError::Revoked => "is revoked (see sslcrl)".to_owned(),
                CertificateError::UnknownRevocationStatus => {
                    "has no current revocation list from its issuer (see sslcrl)".to_owned()
                }
                other => format!("is invalid: {other}"),
            };
            format!("the server's certificate {problem}")
        }
        rustls::Error::AlertReceived(alert) => {
            format!("the server rejected the client certificate (see sslcert) or the TLS version: {alert:?}")
        }
        other => other.to_string(),
    })
}

async fn accept_own(listener: UnixListener) -> io::Result<UnixStream> {
    loop {
        let (stream, _) = listener.accept().await?;
        let process = stream.peer_cred().ok().and_then(|peer| peer.pid()).and_then(|id| u32::try_from(id).ok());
        if process == Some(std::process::id()) {
            return Ok(stream);
        }
    }
}

/// Copies in both directions until one side closes.
async fn copy(driver: &mut UnixStream, server: TlsStream<TcpStream>) -> io::Result<()> {
    let (from_driver, mut to_driver) = driver.split();
    let (from_server, to_server) = tokio::io::split(server);
    let mut from_server = BufReader::with_capacity(BUFFER_BYTES, from_server);
    tokio::select! {
        // A server that closes the connection says why first, and the driver must get that message.
        biased;
        copied = tokio::io::copy_buf(&mut from_server, &mut to_driver) => copied.map(drop),
        sent = send(from_driver, to_server) => sent,
    }
}

async fn send(mut driver: ReadHalf<'_>, mut server: impl AsyncWrite + Unpin) -> io::Result<()> {
    let mut buffer = vec![0; BUFFER_BYTES];
    loop {
        let length = driver.read(&mut buffer).await?;
        if length == 0 {
            // Tells the server that the close is deliberate, but does not wait for one that has stopped reading.
            return server.shutdown().now_or_never().unwrap_or(Ok(()));
        }
        let mut writing = pin!(async {
            server.write_all(&buffer[..length]).await?;
            server.flush().await
        });
        loop {
            if let Ok(written) = tokio::time::timeout(STALL_CHECK_EVERY, &mut writing).await {
                break written?;
            }
            let state = driver.ready(Interest::READABLE).now_or_never().transpose()?;
            if state.is_some_and(|state| state.is_read_closed()) {
                return Ok(());
            }
        }
    }
}
