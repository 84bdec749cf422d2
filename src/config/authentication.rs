//! Settings for authentication and multi-tenancy.

use std::net::IpAddr;
use std::path::PathBuf;

use clap::Args;
use hyper::Uri;
use jsonwebtoken::DecodingKey;

use super::secret::Secret;
use super::{ConfigError, boolean};
use crate::outbound::{Client, TlsFiles};

/// The valid values of `--jwt-algorithm`. `auto` accepts all the others.
pub const ALGORITHMS: [&str; 13] = [
    "HS256", "HS384", "HS512", "RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256", "ES384", "EdDSA", "auto",
];

/// A shorter JWT secret is refused, because it could be brute-forced from a single token.
const SECRET_BYTES_MIN: usize = 32;

/// Path prefixes of the routes that read or change tenant data.
const GUARDED: [&str; 4] = ["/api/", "/console/", "/internal/", "/streams/"];

/// The value of `--jwt-audience` that turns the check of the audience off.
const ANY_AUDIENCE: &str = "any";

/// The lowest role that may read application data. No higher role is possible, because `read-write` can pop.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum PayloadReaders {
    ReadOnly,
    ReadWrite,
}

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Authentication")]
pub struct AuthenticationConfig {
    /// Require a valid JSON Web Token (JWT) on requests, and check its role. With false, anyone who can reach the port
    /// has full access. You must set this if a key comes from a variable without the prefix REGENT_, such as JWT_SECRET
    /// [default: true if --jwt-secret, --jwt-public-key or --jwt-jwks-url is set]
    #[arg(long, env = "JWT_ENABLED", value_name = "BOOL", default_value = "false", hide_default_value = true,
          num_args = 0..=1, default_missing_value = "true", action = clap::ArgAction::Set, value_parser = boolean)]
    pub jwt_enabled: bool,

    /// Whether the user has set `--jwt-enabled` to false, which allows other machines to connect without a token.
    #[arg(skip)]
    pub is_explicitly_off: bool,

    /// Signature algorithm that tokens must use: HS256, HS384, HS512, RS256, RS384, RS512, PS256, PS384, PS512, ES256,
    /// ES384, EdDSA, or "auto" for any of them. RS256 also accepts RS384 and RS512 [default: HS256, and the algorithms of
    /// --jwt-public-key or the keys at --jwt-jwks-url]
    #[arg(long, env = "JWT_ALGORITHM", value_name = "NAME")]
    pub jwt_algorithm: Option<String>,

    /// Shared secret that verifies HS256, HS384 and HS512 tokens. It needs at least 32 bytes. The text is used as written,
    /// without base64 decoding
    #[arg(long, env = "JWT_SECRET", value_name = "TEXT")]
    pub jwt_secret: Option<Secret>,

    /// Public key that verifies RSA, ECDSA or EdDSA tokens. Give the PEM text itself, not a path; "\n" is read as a
    /// line break
    #[arg(long, env = "JWT_PUBLIC_KEY", value_name = "PEM")]
    pub jwt_public_key: Option<String>,

    /// URL of an identity provider's public keys (JWKS). They verify RSA, ECDSA and EdDSA tokens if --jwt-public-key
    /// is not set
    #[arg(long, env = "JWT_JWKS_URL", value_name = "URL")]
    pub jwt_jwks_url: Option<String>,

    /// Allow a --jwt-jwks-url with plain HTTP on another machine. An attacker on that network could then forge tokens
    #[arg(long, env = "REGENT_JWT_JWKS_ALLOW_HTTP", value_name = "BOOL", default_value = "false",
          num_args = 0..=1, default_missing_value = "true", action = clap::ArgAction::Set, value_parser = boolean)]
    pub jwt_jwks_allow_http: bool,

    /// Interval between downloads of the keys at --jwt-jwks-url, in seconds. A token with an unknown key id triggers an
    /// earlier download
    #[arg(long, env = "JWT_JWKS_REFRESH_INTERVAL", value_name = "S", default_value_t = 3_600)]
    pub jwt_jwks_refresh_interval: u64,

    /// Timeout for downloading the keys at --jwt-jwks-url, in milliseconds
    #[arg(long, env = "JWT_JWKS_TIMEOUT_MS", value_name = "MS", default_value_t = 5_000)]
    pub jwt_jwks_timeout_ms: u64,

    /// PEM file with certificate authorities to trust for --jwt-jwks-url and the trace collector, in addition to the
    /// public ones and those of the system. It does not apply to PostgreSQL
    #[arg(long, env = "REGENT_CA_FILE", value_name = "FILE")]
    pub ca_file: Option<PathBuf>,

    /// Accept only tokens whose issuer (the iss claim) has this value [default: any issuer]
    #[arg(long, env = "JWT_ISSUER", value_name = "TEXT")]
    pub jwt_issuer: Option<String>,

    /// Accept only tokens whose audience (the aud claim) includes this value. It is required with --jwt-public-key or
    /// --jwt-jwks-url. The value "any" turns the check off, for a provider that sends no audience
    #[arg(long, env = "JWT_AUDIENCE", value_name = "TEXT")]
    pub jwt_audience: Option<String>,

    /// Clock difference to tolerate when checking whether a token has expired or is not yet valid, in seconds
    #[arg(long, env = "JWT_CLOCK_SKEW", value_name = "S", default_value_t = 30)]
    pub jwt_clock_skew: u64,

    /// Name of the token claim that holds a single role. A claim named scope or scp can hold several roles, separated by
    /// spaces
    #[arg(long, env = "JWT_ROLES_CLAIM", value_name = "CLAIM", default_value = "role")]
    pub jwt_roles_claim: String,

    /// Name of the token claim that holds an array of roles. Use dots for a nested claim, as in realm_access.roles
    #[arg(long, env = "JWT_ROLES_ARRAY_CLAIM", value_name = "CLAIM", default_value = "roles")]
    pub jwt_roles_array_claim: String,

    /// Role name in tokens that grants full access, including deleting queues and consumer groups
    #[arg(long, env = "JWT_ROLE_ADMIN", value_name = "ROLE", default_value = "admin")]
    pub jwt_role_admin: String,

    /// Role name in tokens that allows pushing, popping, acknowledging, configuring queues and viewing data
    #[arg(long, env = "JWT_ROLE_READ_WRITE", value_name = "ROLE", default_value = "read-write")]
    pub jwt_role_read_write: String,

    /// Role name in tokens that allows viewing data, but not pushing or popping
    #[arg(long, env = "JWT_ROLE_READ_ONLY", value_name = "ROLE", default_value = "read-only")]
    pub jwt_role_read_only: String,

    /// Role name in tokens for producers: it allows pushing, but not popping or viewing data
    #[arg(long, env = "JWT_ROLE_WRITE_ONLY", value_name = "ROLE", default_value = "write-only")]
    pub jwt_role_write_only: String,

    /// URL paths that need no token, separated by commas. A path that ends in a slash also covers every path below it.
    /// The exception is "/", which covers only the root page
    #[arg(
        long,
        env = "JWT_SKIP_PATHS",
        value_name = "PATHS",
        default_value = "/health,/metrics/prometheus,/metrics,/"
    )]
    pub jwt_skip_paths: String,

    /// Name of the token claim that says which tenant the token belongs to. The claim holds a tenant UUID, or * for
    /// access to all tenants and to broker administration. Requires authentication and --tenancy-header
    #[arg(long, env = "REGENT_JWT_TENANT_CLAIM", value_name = "CLAIM")]
    pub jwt_tenant_claim: Option<String>,

    /// Enable multi-tenancy: the x-queen-tenant header selects the tenant of each request. Requires either
    /// --trusted-proxy or --jwt-tenant-claim, so that clients cannot choose another tenant
    #[arg(long, env = "QUEEN_TENANCY_HEADER", value_name = "BOOL", default_value = "false",
          num_args = 0..=1, default_missing_value = "true", action = clap::ArgAction::Set, value_parser = boolean)]
    pub tenancy_header: bool,

    /// Confirm that a gateway in front of the broker sets the x-queen-tenant header and prevents clients from setting
    /// it. The broker then trusts that header
    #[arg(long, env = "QUEEN_KV_TRUSTED_PROXY", value_name = "BOOL", default_value = "false",
          num_args = 0..=1, default_missing_value = "true", action = clap::ArgAction::Set, value_parser = boolean)]
    pub trusted_proxy: bool,

    /// Lowest role that can read payloads, key values and other application data, in the web console and through the
    /// HTTP API. No higher role is possible, because read-write can pop messages [default: read-only can read them through
    /// the API, but the console shows them from read-write on]
    #[arg(long, env = "REGENT_CONSOLE_PAYLOADS", value_name = "ROLE")]
    pub console_payloads: Option<PayloadReaders>,

    /// Number of audit log entries to keep for each tenant. Older entries are deleted
    #[arg(long, env = "REGENT_AUDIT_ENTRIES_MAX", value_name = "N", default_value_t = 100_000)]
    pub audit_entries_max: u32,
}

impl AuthenticationConfig {
    /// The public key as PEM text with real line breaks.
    fn public_key_pem(&self) -> Option<String> {
        self.jwt_public_key.as_ref().map(|pem| pem.replace("\\n", "\n"))
    }

    /// The public key, parsed as RSA, ECDSA and Ed25519. It is valid as at most one of them.
    pub fn public_keys(&self) -> Option<[Option<DecodingKey>; 3]> {
        let pem = self.public_key_pem()?;
        let readers = [DecodingKey::from_rsa_pem, DecodingKey::from_ec_pem, DecodingKey::from_ed_pem];
        Some(readers.map(|read| read(pem.as_bytes()).ok()))
    }

    /// The audience that tokens must have, or `None` if any is accepted.
    pub fn audience(&self) -> Option<&str> {
        self.jwt_audience.as_deref().filter(|audience| *audience != ANY_AUDIENCE)
    }

    /// The URL paths that need no token.
    pub fn skip_paths(&self) -> impl Iterator<Item = &str> {
        self.jwt_skip_paths.split(',').map(str::trim).filter(|path| !path.is_empty())
    }

    /// Returns warnings about settings that look insecure, but do not stop the broker from starting.
    pub(super) fn warnings(&self) -> Vec<String> {
        let open = self.skip_paths().filter(|path| self.jwt_enabled && is_guarded(path));
        open.map(|path| format!("REGENT_JWT_SKIP_PATHS allows requests to {path} without a token")).collect()
    }

    /// Rejects incomplete or contradictory settings, so that a broker that should restrict access never starts
    /// unprotected.
    pub(super) fn validate(&self) -> Result<(), ConfigError> {
        let refuse = |flag, value: &str, why: &str| Err(ConfigError::invalid(flag, value, why));
        if self.jwt_enabled {
            self.validate_keys()?;
        }
        if let Some(path) = &self.ca_file
            && let Err(error) = Client::new("https://", &TlsFiles { authorities: vec![path.clone()], identity: None })
        {
            return refuse("ca-file", &path.to_string_lossy(), &error.to_string());
        }
        let Some(claim) = &self.jwt_tenant_claim else {
            if self.tenancy_header && !self.trusted_proxy {
                let why = "requires either REGENT_JWT_TENANT_CLAIM, or REGENT_TRUSTED_PROXY=true to confirm that a gateway \
                           sets x-queen-tenant. Otherwise any client could choose any tenant";
                return refuse("tenancy-header", "true", why);
            }
            return Ok(());
        };
        if !self.jwt_enabled || !self.tenancy_header {
            return refuse(
                "jwt-tenant-claim",
                claim,
                "requires REGENT_JWT_ENABLED=true and REGENT_TENANCY_HEADER=true",
            );
        }
        if let Some(path) = self.skip_paths().find(|path| is_guarded(path)) {
            return refuse(
                "jwt-skip-paths",
                path,
                "this path would be open to everybody, which breaks the tenant isolation of --jwt-tenant-claim",
            );
        }
        Ok(())
    }

    fn validate_keys(&self) -> Result<(), ConfigError> {
        let name = self.jwt_algorithm.as_deref().unwrap_or("HS256");
        let refuse = |flag, value: &str, why: &str| Err(ConfigError::invalid(flag, value, why));
        if !ALGORITHMS.contains(&name) {
            return refuse("jwt-algorithm", name, &format!("must be one of {}", ALGORITHMS.join(", ")));
        }
        if self.jwt_secret.as_ref().is_some_and(|secret| secret.expose().contains("-----BEGIN")) {
            return refuse(
                "jwt-secret",
                "...",
                "contains a PEM key. With a public key as the secret, everybody could sign tokens; use --jwt-public-key",
            );
        }
        if let Some(bytes @ ..SECRET_BYTES_MIN) = self.jwt_secret.as_ref().map(|secret| secret.expose().trim().len()) {
            let why = format!(
                "a secret under {SECRET_BYTES_MIN} bytes can be guessed from a single token. Generate one with: \
                 openssl rand -hex 32"
            );
            return refuse("jwt-secret", if bytes == 0 { "empty" } else { "too short" }, &why);
        }
        if self.public_keys().is_some_and(|keys| keys.iter().all(Option::is_none)) {
            return refuse(
                "jwt-public-key",
                "...",
                "must be an RSA, ECDSA or Ed25519 public key as PEM text, not a path",
            );
        }
        if let Some(url) = &self.jwt_jwks_url {
            let address = url.strip_prefix("https://").or_else(|| url.strip_prefix("http://"));
            if address.is_none_or(|address| address.is_empty() || address.contains('@')) || url.parse::<Uri>().is_err()
            {
                return refuse("jwt-jwks-url", "...", "must be an http:// or https:// URL without a password");
            }
            if url.starts_with("http://") && !is_loopback(url) && !self.jwt_jwks_allow_http {
                let why = "an attacker on the network could replace the keys and forge tokens. Use https://, or set \
                           REGENT_JWT_JWKS_ALLOW_HTTP=true on a network that you trust";
                return refuse("jwt-jwks-url", "plain HTTP", why);
            }
        }
        let has_public = self.jwt_public_key.is_some() || self.jwt_jwks_url.is_some();
        let is_symmetric = name.starts_with("HS") || name == "auto";
        if is_symmetric && !has_public && self.jwt_secret.is_none() {
            return refuse(
                "jwt-algorithm",
                name,
                "REGENT_JWT_ENABLED requires REGENT_JWT_SECRET, REGENT_JWT_PUBLIC_KEY or REGENT_JWT_JWKS_URL",
            );
        }
        if !is_symmetric && !has_public {
            return refuse(
                "jwt-algorithm",
                name,
                "this algorithm requires REGENT_JWT_PUBLIC_KEY or REGENT_JWT_JWKS_URL",
            );
        }
        let uses_only_secret = self.jwt_algorithm.as_ref().is_some_and(|name| name.starts_with("HS"));
        if has_public && !uses_only_secret && self.jwt_audience.is_none() {
            return refuse(
                "jwt-audience",
                "not set",
                "an identity provider signs the tokens of other services with the same keys. Set REGENT_JWT_AUDIENCE \
                 to the aud claim of this broker's tokens, or to \"any\" if they have none",
            );
        }
        Ok(())
    }
}

fn is_loopback(url: &str) -> bool {
    let is_local = |host: &str| {
        let address = host.trim_matches(['[', ']']).parse::<IpAddr>();
        host.eq_ignore_ascii_case("localhost") || address.is_ok_and(|address| address.to_canonical().is_loopback())
    };
    url.parse::<Uri>().is_ok_and(|uri| uri.host().is_some_and(is_local))
}

fn is_guarded(path: &str) -> bool {
    GUARDED.iter().any(|guarded| path.starts_with(guarded))
}
