//! Opens a TLS connection to PostgreSQL. As in libpq, OpenSSL verifies the certificate chain during the handshake, and
//! the host name is compared afterwards.

use std::io::{self, ErrorKind};
use std::net::IpAddr;
use std::pin::Pin;

use openssl::nid::Nid;
use openssl::ssl::{Ssl, SslVerifyMode};
use openssl::x509::{X509Ref, X509VerifyResult};
use sqlx::Error;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_openssl::SslStream;

use super::client::ClientSettings;
use super::error::TlsError;
use crate::store::database::connection_string::{Host, SettingError};

/// The message that asks PostgreSQL for TLS: its length, and the request code.
const SSL_REQUEST: [u8; 8] = [0, 0, 0, 8, 0x04, 0xd2, 0x16, 0x2f];

/// Opens a TLS connection and verifies the server.
pub(super) async fn connect(
    settings: &ClientSettings,
    address: &str,
    host: &Host,
) -> Result<SslStream<TcpStream>, Error> {
    let socket = request_tls(address, host.port).await?;
    let (own, name) = (settings.clone(), host.name.clone());
    let session = tokio::task::spawn_blocking(move || session(&own, &name)).await.map_err(io::Error::other)?;
    let mut stream = SslStream::new(session.map_err(TlsError::from)?, socket).map_err(io::Error::other)?;
    if let Err(error) = Pin::new(&mut stream).connect().await {
        // OpenSSL reports a verification result even if verification is off, so check that it is on.
        let verdict = stream.ssl().verify_result();
        if stream.ssl().verify_mode().contains(SslVerifyMode::PEER) && verdict != X509VerifyResult::OK {
            return Err(TlsError::of_certificate(verdict).into());
        }
        return Err(match TlsError::of_protocol(&error) {
            Some(failure) => failure.into(),
            None => error.into_io_error().unwrap_or_else(|_| ErrorKind::UnexpectedEof.into()).into(),
        });
    }
    if settings.checks_name && !stream.ssl().peer_certificate().is_some_and(|leaf| is_for_host(&leaf, &host.name)) {
        let problem = "the server's certificate does not match the host name (see sslmode)";
        return Err(TlsError::Handshake(problem.to_owned()).into());
    }
    Ok(stream)
}

async fn request_tls(address: &str, port: u16) -> Result<TcpStream, Error> {
    let mut socket = TcpStream::connect((address, port)).await?;
    // With Nagle's algorithm, the last TLS record of a large statement would wait 40 ms for a delayed ACK.
    socket.set_nodelay(true)?;
    socket.write_all(&SSL_REQUEST).await?;
    match socket.read_u8().await? {
        b'S' => Ok(socket),
        b'N' => Err(TlsError::NotOffered.into()),
        b'E' => Err(io::Error::new(ErrorKind::ConnectionRefused, "the server could not start a session").into()),
        _ => Err(Error::Configuration("the server at this port is not PostgreSQL".into())),
    }
}

fn session(settings: &ClientSettings, host: &str) -> Result<Ssl, SettingError> {
    let mut session = Ssl::new(&settings.context()?.build())?;
    // SNI allows neither IP addresses nor a final dot (RFC 6066).
    if settings.sends_name && host.parse::<IpAddr>().is_err() && !host.contains(':') {
        session.set_hostname(host.trim_end_matches('.'))?;
    }
    Ok(session)
}

/// Whether the certificate is valid for `host`, by libpq's rules. The common name is compared only if the certificate
/// has no subject alternative name of the host's type (DNS name or IP address).
fn is_for_host(leaf: &X509Ref, host: &str) -> bool {
    let alternatives: Vec<_> = leaf.subject_alt_names().into_iter().flatten().collect();
    let names: Vec<&[u8]> = alternatives.iter().filter_map(|name| name.dnsname().map(str::as_bytes)).collect();
    let addresses: Vec<&[u8]> = alternatives.iter().filter_map(|name| name.ipaddress()).collect();
    let address = host.parse().ok().map(|address| match address {
        IpAddr::V4(address) => address.octets().to_vec(),
        IpAddr::V6(address) => address.octets().to_vec(),
    });
    let has_same_type = if address.is_some() { !addresses.is_empty() } else { !names.is_empty() };
    let common_name = leaf.subject_name().entries_by_nid(Nid::COMMONNAME).next().filter(|_| !has_same_type);
    let mut patterns = names.into_iter().chain(common_name.map(|entry| entry.data().as_slice()));
    address.is_some_and(|address| addresses.contains(&address.as_slice()))
        || patterns.any(|pattern| matches_name(pattern, host) || matches_name(pattern, host.trim_end_matches('.')))
}

/// Whether a name from a certificate matches the host name. A leading `*` matches exactly one DNS label.
fn matches_name(pattern: &[u8], host: &str) -> bool {
    match (pattern.strip_prefix(b"*."), host.split_once('.')) {
        (Some(domain @ [_, ..]), Some((label, rest))) => {
            !label.is_empty() && domain.eq_ignore_ascii_case(rest.as_bytes())
        }
        _ => pattern.eq_ignore_ascii_case(host.as_bytes()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_tls_connection_has_nagles_algorithm_turned_off() {
        let server = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (socket, _server_side) =
            tokio::join!(request_tls("127.0.0.1", server.local_addr().unwrap().port()), async {
                let (mut client, _) = server.accept().await.unwrap();
                client.write_u8(b'S').await.unwrap();
                client
            });
        assert!(socket.unwrap().nodelay().unwrap());
    }
}
