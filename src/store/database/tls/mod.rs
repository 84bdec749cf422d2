//! TLS to PostgreSQL (`docs/internals/decisions/failures.md`). This file decides from the settings whether a connection is
//! encrypted, and how strictly the server's certificate is checked. OpenSSL handles every TLS connection, and
//! `relay.rs` forwards its data to and from sqlx.

mod client;
mod error;
mod handshake;
mod relay;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use openssl::ssl::{SslContextBuilder, SslMethod, SslVersion};

use crate::input;
use crate::store::database::connection_string::{Address, Host, Parameters, SettingError, Source, in_home};
use client::{Authorities, ClientSettings, Identity, Pem};
pub(super) use error::TlsError;

const REVOCATION_KEYWORDS: [&str; 2] = ["sslcrl", "sslcrldir"];

/// The broker's own TLS variables, such as `PG_USE_SSL`. They apply in addition to the connection string.
#[derive(Clone, Debug, Default)]
pub struct TlsSettings {
    pub required: bool,
    /// A certificate authority to trust in addition to the public ones, as PEM text.
    pub root_cert_pem: Option<String>,
    /// Whether to skip verifying the server's certificate when no certificate authority is configured.
    pub accept_any: bool,
    /// Whether the user has explicitly asked for the verification of the server's certificate.
    pub must_verify: bool,
}

/// Whether one connection attempt uses TLS.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Encryption {
    None,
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
    /// Whether TLS is also required on Unix sockets, where PostgreSQL never offers it. The broker's variables and
    /// `channel_binding` require it there; `sslmode` affects only TCP.
    applies_to_sockets: bool,
    client: ClientSettings,
}

impl TlsPolicy {
    /// Combines the connection string with the broker's TLS variables, and logs the resulting mode. Fails if a
    /// requirement cannot be met, or if TLS is required and a certificate or key file is unusable.
    pub(super) fn new(
        parameters: &Parameters,
        settings: TlsSettings,
        hosts: &[Host],
    ) -> Result<TlsPolicy, SettingError> {
        let stated = stated_mode(parameters)?;
        let are_variables_set = settings.required || settings.must_verify || settings.root_cert_pem.is_some();
        let mode = match (parameters.source, stated) {
            (Source::User, Mode::Disable) if are_variables_set => {
                let problem =
                    "is disable, but REGENT_PG_USE_SSL or a REGENT_PG_SSL_ variable asks for TLS; remove one of them";
                return Err(parameters.error("sslmode", problem));
            }
            // libpq's variables can make the broker's own stricter, but never weaker.
            (Source::Generated, _) if are_variables_set => settings.raise(Mode::Prefer).max(stated),
            _ => settings.raise(stated),
        };
        // Ignore the certificates in `~/.postgresql` if a variable such as `PG_USE_SSL` decides how TLS is used.
        let reads_home = parameters.source == Source::User && mode == stated && settings.root_cert_pem.is_none();
        let uses_tcp = hosts.iter().any(|host| matches!(host.address(), Address::Tcp(_)));
        let authorities = authorities(parameters, mode, settings.root_cert_pem, reads_home)?;
        let identity = identity(parameters);
        if uses_tcp && mode != Mode::Disable {
            check_named_files(parameters, authorities.is_some())?;
            if identity.is_none() && parameters.get("sslkey").is_some() && !declines_certificate(parameters) {
                return Err(parameters.error("sslkey", "has no certificate; set sslcert"));
            }
        }
        let named_lists: Vec<PathBuf> =
            REVOCATION_KEYWORDS.iter().filter_map(|keyword| parameters.get(keyword)).map(PathBuf::from).collect();
        // The default path counts even if it has no list yet, because one may be added later.
        let default_list = in_home(".postgresql/root.crl").filter(|_| reads_home && named_lists.is_empty());
        let client = ClientSettings {
            has_seen_revocation_list: Arc::new(AtomicBool::new(!named_lists.is_empty())),
            revocation_lists: named_lists.into_iter().chain(default_list).collect(),
            // Anyone can get a certificate from a public authority, so its signature alone proves nothing.
            checks_name: mode == Mode::VerifyFull || matches!(authorities, Some(Authorities::Public)),
            authorities,
            identity,
            sends_name: parameters.get("sslsni").is_none_or(|value| value.starts_with('1')),
            versions: [
                version(parameters, "ssl_min_protocol_version")?,
                version(parameters, "ssl_max_protocol_version")?,
            ],
        };
        let applies_to_sockets = are_variables_set || parameters.get("channel_binding") == Some("require");
        let policy = TlsPolicy { mode, applies_to_sockets, client };
        if mode >= Mode::Require && uses_tcp {
            policy.client.context()?;
        }
        policy.log(uses_tcp);
        Ok(policy)
    }

    fn log(&self, uses_tcp: bool) {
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
    }

    /// Returns whether the first attempt to connect to a host uses TLS, and the same for a second attempt, if one is
    /// allowed.
    pub(super) fn attempts(&self, host: &Host) -> (Encryption, Option<Encryption>) {
        if matches!(host.address(), Address::Socket(_)) && !self.applies_to_sockets {
            return (Encryption::None, None);
        }
        match self.mode {
            Mode::Disable => (Encryption::None, None),
            Mode::Allow => (Encryption::None, Some(Encryption::Tls)),
            Mode::Prefer => (Encryption::Tls, Some(Encryption::None)),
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
            Mode::Prefer | Mode::Allow if has_authority || self.must_verify => Mode::VerifyFull,
            Mode::Prefer | Mode::Allow if self.required && self.accept_any => Mode::Require,
            Mode::Prefer | Mode::Allow if self.required => Mode::VerifyFull,
            Mode::Require if has_authority => Mode::VerifyCa,
            Mode::Require if self.must_verify => Mode::VerifyFull,
            stated => stated,
        }
    }
}

/// Returns the strictest mode that a parameter of the connection string asks for.
fn stated_mode(parameters: &Parameters) -> Result<Mode, SettingError> {
    let named = parameters.get("sslmode").and_then(|name| name.parse::<Mode>().ok());
    if named.is_none() && parameters.has("sslmode") {
        return Err(parameters.error("sslmode", "must be disable, allow, prefer, require, verify-ca or verify-full"));
    }
    // A user who names files for verifying the server does not expect a server without TLS to be accepted.
    let verifies = ["sslrootcert"].iter().chain(&REVOCATION_KEYWORDS).any(|keyword| parameters.get(keyword).is_some());
    let mut mode = named.unwrap_or(if verifies { Mode::Require } else { Mode::Prefer });
    for keyword in ["ssl", "requiressl", "channel_binding", "sslrootcert"] {
        let Some(value) = parameters.get(keyword) else { continue };
        let least = match (keyword, value) {
            // sqlx has no channel binding, but a verified host name also keeps an impostor from relaying the login.
            // Anyone can get a certificate from the system's authorities, so these need a verified host name too.
            ("channel_binding", "require") | ("sslrootcert", "system") => Mode::VerifyFull,
            ("channel_binding", "disable" | "prefer") | ("sslrootcert", _) => continue,
            ("channel_binding", _) => return Err(parameters.error(keyword, "must be disable, prefer or require")),
            _ => match input::boolean(value) {
                Some(true) => Mode::Require,
                Some(false) => continue,
                // asyncpg gives the mode in `ssl`.
                None => value.parse().map_err(|_| parameters.error(keyword, "has an unknown value; use sslmode"))?,
            },
        };
        if mode == Mode::Disable && least >= Mode::Require {
            return Err(parameters.error(keyword, "asks for TLS, but sslmode is disable; remove one of them"));
        }
        mode = mode.max(least);
    }
    Ok(mode)
}

/// Fails for a named file that libpq would skip, because a mistyped path must not turn a check off.
fn check_named_files(parameters: &Parameters, verifies: bool) -> Result<(), SettingError> {
    for keyword in ["sslrootcert", "sslcert", "sslkey"] {
        if parameters.get(keyword).is_some_and(|name| name != "system" && !Pem::new(name).exists()) {
            return Err(parameters.error(keyword, "names a file that does not exist"));
        }
    }
    for keyword in REVOCATION_KEYWORDS {
        let Some(path) = parameters.get(keyword) else { continue };
        if !verifies {
            return Err(parameters.error(keyword, "needs a verified certificate; set sslrootcert"));
        }
        if !client::has_revocation_list(path.as_ref()) {
            return Err(parameters.error(keyword, "leads to no readable revocation list in PEM format"));
        }
    }
    Ok(())
}

/// The authorities that must have signed the server's certificate, or `None` if any certificate is accepted.
fn authorities(
    parameters: &Parameters,
    mode: Mode,
    variable: Option<String>,
    reads_home: bool,
) -> Result<Option<Authorities>, SettingError> {
    let named = parameters.get("sslrootcert");
    if mode == Mode::Disable {
        return Ok(None);
    }
    if let Some(pem) = variable.map(Pem::Text) {
        if named.is_some() {
            return Err(parameters.error("sslrootcert", "conflicts with REGENT_PG_SSL_ROOT_CERT; remove one of them"));
        }
        // Without a check of the host name, a public authority would vouch for any server.
        return Ok(Some(if mode == Mode::VerifyFull { Authorities::PublicAnd(pem) } else { Authorities::Only(pem) }));
    }
    Ok(match named {
        Some("system") => Some(Authorities::System),
        // A root certificate is used in every mode.
        Some(named) => Some(Authorities::Only(Pem::new(named))),
        None => match home_file(".postgresql/root.crt").filter(|file| reads_home && file.exists()) {
            Some(file) => Some(Authorities::Only(file)),
            None => (mode >= Mode::VerifyCa).then_some(Authorities::Public),
        },
    })
}

fn home_file(name: &str) -> Option<Pem> {
    in_home(name)?.into_os_string().into_string().ok().map(Pem::File)
}

fn version(parameters: &Parameters, keyword: &str) -> Result<Option<SslVersion>, SettingError> {
    let Some(name) = parameters.get(keyword) else { return Ok(None) };
    Ok(Some(match name.to_ascii_lowercase().as_str() {
        "tlsv1" => SslVersion::TLS1,
        "tlsv1.1" => SslVersion::TLS1_1,
        "tlsv1.2" => SslVersion::TLS1_2,
        "tlsv1.3" => SslVersion::TLS1_3,
        _ => return Err(parameters.error(keyword, "must be TLSv1, TLSv1.1, TLSv1.2 or TLSv1.3")),
    }))
}

fn declines_certificate(parameters: &Parameters) -> bool {
    parameters.get("sslcertmode") == Some("disable")
}

/// The client certificate and its key, if the certificate exists.
fn identity(parameters: &Parameters) -> Option<Identity> {
    if declines_certificate(parameters) {
        return None;
    }
    let file = |keyword, default| {
        let default = home_file(default).filter(|_| parameters.source == Source::User);
        parameters.get(keyword).map(Pem::new).or(default)
    };
    let is_named = parameters.get("sslcert").is_some();
    let certificate = file("sslcert", ".postgresql/postgresql.crt").filter(Pem::exists)?;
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
        TlsSettings { required, root_cert_pem: authority.then(String::new), accept_any, must_verify: false }
            .raise(stated)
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
