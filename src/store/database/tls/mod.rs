//! TLS to PostgreSQL (`docs/internals/decisions/database-tls.md`). This file decides from the settings whether a connection is
//! encrypted, and how strictly the server's certificate is checked. OpenSSL handles every TLS connection, and
//! `relay.rs` forwards its data to and from sqlx.

mod client;
mod error;
mod handshake;
mod relay;

use std::path::PathBuf;

use openssl::ssl::{SslContextBuilder, SslMethod, SslVersion};

use crate::store::database::connection_string::{Address, Host, Parameters, SettingError, Source, in_home};
use client::{Authorities, ClientSettings, Identity, Pem};
pub(super) use error::TlsError;

/// The broker's own TLS variables, such as `PG_USE_SSL`. They apply in addition to the connection string.
#[derive(Clone, Debug, Default)]
pub struct TlsSettings {
    pub required: bool,
    /// A certificate authority to trust in addition to the public ones, as PEM text.
    pub root_cert_pem: Option<String>,
    /// Whether to skip verifying the server's certificate when no certificate authority is configured.
    pub accept_any: bool,
}

/// Whether one connection attempt uses TLS. If a `TlsIfOffered` attempt fails with any TLS error, the next attempt may
/// be in plaintext.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Encryption {
    None,
    TlsIfOffered,
    Tls,
}

/// The values of `sslmode`, from the weakest to the strongest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, strum::EnumString)]
#[strum(serialize_all = "kebab-case", ascii_case_insensitive)]
enum Mode {
    Disable,
    Allow,
    Prefer,
    Require,
    VerifyCa,
    VerifyFull,
}

/// The TLS settings of the connection string and the broker's variables, combined.
pub(super) struct TlsPolicy {
    mode: Mode,
    /// Whether `ssl=true` or `requiressl=1` is set. A connection without TLS then causes a warning.
    expects_tls: bool,
    /// Whether TLS is also used on Unix sockets. It is if `PG_USE_SSL` or `PG_SSL_ROOT_CERT` is set; `sslmode` alone
    /// affects only TCP.
    applies_to_sockets: bool,
    client: ClientSettings,
}

impl TlsPolicy {
    /// Combines the connection string with the broker's TLS variables, and logs the resulting mode. Fails if TLS is
    /// required and a certificate or key file is unusable.
    pub(super) fn new(
        parameters: &Parameters,
        settings: TlsSettings,
        hosts: &[Host],
    ) -> Result<TlsPolicy, SettingError> {
        let stated = stated_mode(parameters)?;
        let mode = settings.raise(stated);
        let are_variables_set = settings.required || settings.root_cert_pem.is_some();
        // Ignore the certificates in `~/.postgresql` if a variable such as `PG_USE_SSL` decides how TLS is used.
        let reads_home = parameters.source == Source::User && mode == stated && settings.root_cert_pem.is_none();
        let authorities = authorities(parameters, mode, settings.root_cert_pem, reads_home);
        let client = ClientSettings {
            revocation_lists: revocation_lists(parameters, authorities.is_some(), reads_home),
            has_seen_revocation_list: Default::default(),
            authorities,
            needs_root_file: mode >= Mode::Require,
            checks_name: mode == Mode::VerifyFull,
            identity: identity(parameters),
            sends_name: parameters.get("sslsni").is_none_or(|value| value.starts_with('1')),
            versions: ["ssl_min_protocol_version", "ssl_max_protocol_version"]
                .map(|keyword| version(parameters, keyword)),
        };
        let expects_tls = expects_tls(parameters, mode);
        let policy = TlsPolicy { mode, expects_tls, applies_to_sockets: are_variables_set, client };
        let uses_tcp = hosts.iter().any(|host| matches!(host.address(), Address::Tcp(_)));
        // libpq would skip the verification, so a mistyped path would accept any server.
        if uses_tcp && matches!(&policy.client.authorities, Some(Authorities::Only(pem)) if !pem.exists()) {
            return Err(parameters.error("sslrootcert", "names a file that does not exist"));
        }
        if mode >= Mode::Require && uses_tcp {
            policy.client.context()?;
        }
        policy.log(uses_tcp, are_variables_set);
        Ok(policy)
    }

    fn log(&self, uses_tcp: bool, are_variables_set: bool) {
        let ssl_trust = match (self.mode, &self.client.authorities) {
            (Mode::Disable | Mode::Allow, _) => "plaintext",
            _ if !uses_tcp && !self.applies_to_sockets => "plaintext",
            (Mode::Prefer, _) => "opportunistic",
            (_, None) => "accept-any",
            (_, Some(Authorities::Public)) => "webpki-roots",
            (_, Some(Authorities::System)) => "system-roots",
            (_, Some(Authorities::Only(_) | Authorities::PublicAnd(_))) => "supplied-ca",
        };
        tracing::info!(ssl_trust, "TLS mode for PostgreSQL connections");
        if ssl_trust == "accept-any" {
            tracing::warn!("the PostgreSQL server's TLS certificate is not verified: any certificate is accepted");
        }
        if ssl_trust == "plaintext" && are_variables_set {
            tracing::warn!(
                "PG_USE_SSL or PG_SSL_ROOT_CERT is set, but the connection to PostgreSQL is still unencrypted"
            );
        }
    }

    /// Returns whether the first attempt to connect to a host uses TLS, and the same for a second attempt, if one is
    /// allowed.
    pub(super) fn attempts(&self, host: &Host) -> (Encryption, Option<Encryption>) {
        if matches!(host.address(), Address::Socket(_)) && !self.applies_to_sockets {
            return (Encryption::None, None);
        }
        match self.mode {
            Mode::Disable => (Encryption::None, None),
            Mode::Allow | Mode::Prefer if self.expects_tls => (Encryption::Tls, Some(Encryption::None)),
            Mode::Allow => (Encryption::None, Some(Encryption::Tls)),
            Mode::Prefer => (Encryption::TlsIfOffered, Some(Encryption::None)),
            Mode::Require | Mode::VerifyCa | Mode::VerifyFull => (Encryption::Tls, None),
        }
    }

    /// Opens a TLS connection to `address`, and relays it through a local Unix socket for sqlx. `log_in` is called with
    /// that socket's directory.
    pub(super) async fn connect<T, F: Future<Output = Result<T, sqlx::Error>>>(
        &self,
        address: &str,
        host: &Host,
        log_in: impl FnOnce(String) -> F,
    ) -> Result<T, sqlx::Error> {
        relay::log_in_through(handshake::connect(&self.client, address, host).await?, host.port, log_in).await
    }
}

impl TlsSettings {
    /// Returns the effective `sslmode`: the one from the connection string, made stricter by variables like
    /// `PG_USE_SSL`.
    fn raise(&self, stated: Mode) -> Mode {
        let has_authority = self.root_cert_pem.is_some();
        match stated {
            Mode::Prefer | Mode::Allow if has_authority => Mode::VerifyFull,
            Mode::Prefer | Mode::Allow if self.required && self.accept_any => Mode::Require,
            Mode::Prefer | Mode::Allow if self.required => Mode::VerifyFull,
            Mode::Require if has_authority => Mode::VerifyCa,
            stated => stated,
        }
    }
}

fn stated_mode(parameters: &Parameters) -> Result<Mode, SettingError> {
    let mode = parameters.get("sslmode").and_then(|name| name.parse::<Mode>().ok());
    if mode.is_none() && parameters.has("sslmode") {
        return Err(parameters.error("sslmode", "must be disable, allow, prefer, require, verify-ca or verify-full"));
    }
    if parameters.get("sslrootcert") != Some("system") || parameters.source == Source::Generated {
        return Ok(mode.unwrap_or(Mode::Prefer));
    }
    // Anyone can get a certificate from a public authority, so `sslrootcert=system` must also verify the host name.
    match mode {
        Some(Mode::Disable) => {
            parameters.ignore("sslrootcert", "has no effect with sslmode=disable");
            return Ok(Mode::Disable);
        }
        None | Some(Mode::VerifyFull) => {}
        Some(_) => parameters.ignore("sslmode", "is too weak for sslrootcert=system, so verify-full is used"),
    }
    Ok(Mode::VerifyFull)
}

/// Whether the connection string sets `ssl=true` or `requiressl=1`. Neither option rejects a server without TLS.
fn expects_tls(parameters: &Parameters, mode: Mode) -> bool {
    let mut expects = false;
    for (keyword, on, off) in [("ssl", "true", "false"), ("requiressl", "1", "0")] {
        match parameters.get(keyword) {
            Some(value) if value == on && mode == Mode::Disable => {
                parameters.ignore(keyword, "is overridden by sslmode=disable");
            }
            Some(value) if value == on => {
                expects = true;
                if mode < Mode::Require {
                    tracing::warn!(
                        "the security requirement {} is NOT ENFORCED if the server offers no TLS; use sslmode=require",
                        parameters.name(keyword)
                    );
                }
            }
            Some(value) if value != off => parameters.ignore(keyword, "has an unknown value; use sslmode"),
            _ => {}
        }
    }
    expects
}

/// The authorities that must have signed the server's certificate, or `None` if any certificate is accepted.
fn authorities(parameters: &Parameters, mode: Mode, variable: Option<String>, reads_home: bool) -> Option<Authorities> {
    let (named, must_verify) = (parameters.get("sslrootcert"), mode >= Mode::VerifyCa);
    if mode == Mode::Disable || (parameters.source == Source::Generated && !must_verify) {
        return None;
    }
    if let Some(pem) = variable {
        if named.is_some() {
            parameters.ignore("sslrootcert", "is overridden by PG_SSL_ROOT_CERT");
        }
        return Some(Authorities::PublicAnd(Pem::Text(pem)));
    }
    match named {
        Some("system") => Some(Authorities::System),
        Some(named) if parameters.source == Source::Generated => Some(Authorities::PublicAnd(Pem::new(named))),
        // A root certificate is used in every mode.
        Some(named) => Some(Authorities::Only(Pem::new(named))),
        None => match home_file(".postgresql/root.crt").filter(|file| reads_home && file.exists()) {
            Some(file) => Some(Authorities::Only(file)),
            None => must_verify.then_some(Authorities::Public),
        },
    }
}

fn home_file(name: &str) -> Option<Pem> {
    in_home(name)?.into_os_string().into_string().ok().map(Pem::File)
}

fn version(parameters: &Parameters, keyword: &str) -> Option<SslVersion> {
    match parameters.get(keyword)?.to_ascii_lowercase().as_str() {
        "tlsv1" => return Some(SslVersion::TLS1),
        "tlsv1.1" => return Some(SslVersion::TLS1_1),
        "tlsv1.2" => return Some(SslVersion::TLS1_2),
        "tlsv1.3" => return Some(SslVersion::TLS1_3),
        _ => parameters.ignore(keyword, "must be TLSv1, TLSv1.1, TLSv1.2 or TLSv1.3"),
    }
    None
}

/// Returns the paths of the certificate revocation lists. A path is included even if it has no list yet, because one
/// may be added later.
fn revocation_lists(parameters: &Parameters, verifies: bool, reads_home: bool) -> Vec<PathBuf> {
    let mut paths = Vec::new();
    for keyword in ["sslcrl", "sslcrldir"] {
        let Some(path) = parameters.get(keyword).map(PathBuf::from) else { continue };
        if !verifies {
            parameters.ignore(keyword, "has no effect unless the certificate is verified");
        } else if !client::has_revocation_list(&path) {
            parameters.ignore(keyword, "leads to no readable revocation list, so revocation is NOT CHECKED");
        }
        paths.push(path);
    }
    if paths.is_empty() && reads_home {
        paths.extend(in_home(".postgresql/root.crl"));
    }
    paths
}

/// The client certificate and its key. As in libpq, there is none if the certificate file does not exist.
fn identity(parameters: &Parameters) -> Option<Identity> {
    if parameters.get("sslcertmode") == Some("disable") {
        return None;
    }
    let file = |keyword, default| {
        let default = home_file(default).filter(|_| parameters.source == Source::User);
        parameters.get(keyword).map(Pem::new).or(default)
    };
    let is_named = parameters.get("sslcert").is_some();
    let Some(certificate) = file("sslcert", ".postgresql/postgresql.crt").filter(Pem::exists) else {
        if is_named {
            parameters.ignore("sslcert", "names a file that does not exist");
        }
        return None;
    };
    let password = parameters.get("sslpassword").unwrap_or_default().to_owned();
    let identity = Identity { certificate, key: file("sslkey", ".postgresql/postgresql.key"), password };
    // If the default client certificate is unusable, only warn. It may have been set up for psql and not be needed.
    if !is_named
        && let Ok(mut context) = SslContextBuilder::new(SslMethod::tls_client())
        && let Err(error) = identity.load(&mut context)
    {
        tracing::warn!("ignoring the client certificate ~/.postgresql/postgresql.crt: {error}");
        return None;
    }
    Some(identity)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn raised(stated: Mode, required: bool, authority: bool, accept_any: bool) -> Mode {
        TlsSettings { required, root_cert_pem: authority.then(String::new), accept_any }.raise(stated)
    }

    #[test]
    fn a_mode_that_allows_plaintext_is_raised_once_tls_is_asked_for() {
        for open in [Mode::Prefer, Mode::Allow] {
            assert_eq!(raised(open, true, false, false), Mode::VerifyFull);
            assert_eq!(raised(open, true, false, true), Mode::Require);
            assert_eq!(raised(open, true, true, true), Mode::VerifyFull);
            assert_eq!(raised(open, false, true, false), Mode::VerifyFull);
            assert_eq!(raised(open, false, false, false), open);
        }
    }

    #[test]
    fn a_definite_mode_is_kept() {
        assert_eq!(raised(Mode::Disable, true, true, false), Mode::Disable);
        assert_eq!(raised(Mode::Require, true, false, false), Mode::Require);
        assert_eq!(raised(Mode::Require, false, true, false), Mode::VerifyCa);
        assert_eq!(raised(Mode::VerifyCa, true, false, true), Mode::VerifyCa);
        assert_eq!(raised(Mode::VerifyFull, false, true, false), Mode::VerifyFull);
    }
}
