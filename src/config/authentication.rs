//! Who may call: tokens, and whose queues they mean.

use clap::Args;

use super::secret::Secret;
use super::{ConfigError, boolean};

/// What `--jwt-algorithm` may be; `auto` accepts all the others.
pub const ALGORITHMS: [&str; 8] = ["HS256", "HS384", "HS512", "RS256", "RS384", "RS512", "EdDSA", "auto"];

/// A shorter secret can be guessed from one token.
const SECRET_BYTES_MIN: usize = 32;

/// Routes that show or change what belongs to somebody.
const GUARDED: [&str; 4] = ["/api/", "/console/", "/internal/", "/streams/"];

/// To whom the console shows what applications store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
#[allow(missing_docs)]
pub enum PayloadReaders {
    ReadOnly,
    ReadWrite,
    Admin,
    Nobody,
}

/// Tokens and tenants.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Authentication")]
pub struct AuthenticationConfig {
    /// Serve only requests with a valid token (JWT), each route for the roles that may call it
    #[arg(long, env = "JWT_ENABLED", value_name = "BOOL", default_value = "false",
          num_args = 0..=1, default_missing_value = "true", action = clap::ArgAction::Set, value_parser = boolean)]
    pub jwt_enabled: bool,

    /// How tokens may be signed: HS256, HS384, HS512, RS256 (all three RS), RS384, RS512, EdDSA, or auto for any of them
    #[arg(long, env = "JWT_ALGORITHM", value_name = "NAME", default_value = "HS256")]
    pub jwt_algorithm: String,

    /// Secret of HS tokens, taken as it is written
    #[arg(long, env = "JWT_SECRET", value_name = "TEXT")]
    pub jwt_secret: Option<Secret>,

    /// Public key of RS or EdDSA tokens: PEM text, not a path ("\n" may stand for a line break)
    #[arg(long, env = "JWT_PUBLIC_KEY", value_name = "PEM")]
    pub jwt_public_key: Option<String>,

    /// Where an identity provider publishes its keys (JWKS); used for RS and EdDSA tokens without --jwt-public-key
    #[arg(long, env = "JWT_JWKS_URL", value_name = "URL")]
    pub jwt_jwks_url: Option<String>,

    /// How often those keys are read again, in seconds; for a new one at once
    #[arg(long, env = "JWT_JWKS_REFRESH_INTERVAL", value_name = "S", default_value_t = 3_600)]
    pub jwt_jwks_refresh_interval: u64,

    /// How long reading them may take, in milliseconds
    #[arg(long, env = "JWT_JWKS_TIMEOUT_MS", value_name = "MS", default_value_t = 5_000)]
    pub jwt_jwks_timeout_ms: u64,

    /// Issuer (iss) that tokens must name; without it any
    #[arg(long, env = "JWT_ISSUER", value_name = "TEXT")]
    pub jwt_issuer: Option<String>,

    /// Audience (aud) that tokens must name; without it any
    #[arg(long, env = "JWT_AUDIENCE", value_name = "TEXT")]
    pub jwt_audience: Option<String>,

    /// How far the clocks of the issuer and of this machine may differ, in seconds
    #[arg(long, env = "JWT_CLOCK_SKEW", value_name = "S", default_value_t = 30)]
    pub jwt_clock_skew: u64,

    /// Claim that holds one role
    #[arg(long, env = "JWT_ROLES_CLAIM", value_name = "CLAIM", default_value = "role")]
    pub jwt_roles_claim: String,

    /// Claim that holds a list of roles
    #[arg(long, env = "JWT_ROLES_ARRAY_CLAIM", value_name = "CLAIM", default_value = "roles")]
    pub jwt_roles_array_claim: String,

    /// Role that may do everything
    #[arg(long, env = "JWT_ROLE_ADMIN", value_name = "ROLE", default_value = "admin")]
    pub jwt_role_admin: String,

    /// Role that may push, pop, acknowledge, configure and look
    #[arg(long, env = "JWT_ROLE_READ_WRITE", value_name = "ROLE", default_value = "read-write")]
    pub jwt_role_read_write: String,

    /// Role that may only look; it cannot pop
    #[arg(long, env = "JWT_ROLE_READ_ONLY", value_name = "ROLE", default_value = "read-only")]
    pub jwt_role_read_only: String,

    /// Role that may only push
    #[arg(long, env = "JWT_ROLE_WRITE_ONLY", value_name = "ROLE", default_value = "write-only")]
    pub jwt_role_write_only: String,

    /// Paths served without a token, separated by commas; one that ends in / stands for all below it
    #[arg(
        long,
        env = "JWT_SKIP_PATHS",
        value_name = "PATHS",
        default_value = "/health,/metrics/prometheus,/metrics,/"
    )]
    pub jwt_skip_paths: String,

    /// Claim that binds a token to its tenant (a UUID, or * for all tenants and the broker itself): separates tenants without a
    /// gateway in front. Needs --jwt-enabled and --tenancy-header
    #[arg(long, env = "REGENT_JWT_TENANT_CLAIM", value_name = "CLAIM")]
    pub jwt_tenant_claim: Option<String>,

    /// Separate tenants: the header x-queen-tenant says whose queues a request means
    #[arg(long, env = "QUEEN_TENANCY_HEADER", value_name = "BOOL", default_value = "false",
          num_args = 0..=1, default_missing_value = "true", action = clap::ArgAction::Set, value_parser = boolean)]
    pub tenancy_header: bool,

    /// Confirm that a gateway in front sets x-queen-tenant and lets no client do so
    #[arg(long, env = "QUEEN_KV_TRUSTED_PROXY", value_name = "BOOL", default_value = "false",
          num_args = 0..=1, default_missing_value = "true", action = clap::ArgAction::Set, value_parser = boolean)]
    pub trusted_proxy: bool,

    /// The weakest role to which the console shows payloads and values, where tokens are asked for
    #[arg(long, env = "REGENT_CONSOLE_PAYLOADS", value_name = "ROLE", default_value = "read-write")]
    pub console_payloads: PayloadReaders,

    /// Entries of the audit trail that are kept for each tenant, the newest
    #[arg(long, env = "REGENT_AUDIT_ENTRIES_MAX", value_name = "N", default_value_t = 100_000)]
    pub audit_entries_max: u32,
}

impl AuthenticationConfig {
    /// The public key as PEM text with real line breaks.
    pub fn public_key_pem(&self) -> Option<String> {
        self.jwt_public_key.as_ref().map(|pem| pem.replace("\\n", "\n"))
    }

    /// The paths that need no token.
    pub fn skip_paths(&self) -> impl Iterator<Item = &str> {
        self.jwt_skip_paths.split(',').map(str::trim).filter(|path| !path.is_empty())
    }

    /// What looks like a mistake and is served all the same.
    pub(super) fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        let mut warn = |text: &str| warnings.push(text.to_owned());
        let has_keys = self.jwt_secret.is_some() || self.jwt_public_key.is_some() || self.jwt_jwks_url.is_some();
        if !self.jwt_enabled {
            if has_keys {
                warn("keys for tokens are set, but JWT_ENABLED is not: whoever reaches the port may do everything");
            }
            return warnings;
        }
        if self.jwt_secret.as_ref().is_some_and(|secret| secret.expose().len() < SECRET_BYTES_MIN) {
            warn("JWT_SECRET has fewer than 32 bytes: it can be guessed from one token");
        }
        if self.jwt_jwks_url.as_ref().is_some_and(|url| url.starts_with("http://")) {
            warn("JWT_JWKS_URL is plain http: who is on the way can forge keys, and with them tokens");
        }
        for path in self.skip_paths().filter(|path| is_guarded(path)) {
            warn(&format!("JWT_SKIP_PATHS lets everybody call {path}"));
        }
        warnings
    }

    /// A broker that was told to keep somebody out must not serve everybody instead.
    pub(super) fn validate(&self) -> Result<(), ConfigError> {
        let refuse = |flag, value: &str, why: &str| Err(ConfigError::invalid(flag, value, why));
        if self.jwt_enabled {
            self.validate_keys()?;
        }
        let Some(claim) = &self.jwt_tenant_claim else {
            if self.tenancy_header && !self.trusted_proxy {
                let why = "needs QUEEN_KV_TRUSTED_PROXY=true, which says that a gateway sets x-queen-tenant and lets no client do \
                           so, or REGENT_JWT_TENANT_CLAIM: otherwise every client could name any tenant";
                return refuse("tenancy-header", "true", why);
            }
            return Ok(());
        };
        if !self.jwt_enabled || !self.tenancy_header {
            return refuse("jwt-tenant-claim", claim, "needs JWT_ENABLED=true and QUEEN_TENANCY_HEADER=true");
        }
        if let Some(path) = self.skip_paths().find(|path| is_guarded(path)) {
            return refuse(
                "jwt-skip-paths",
                path,
                "would be open to everybody, while --jwt-tenant-claim separates tenants",
            );
        }
        Ok(())
    }

    fn validate_keys(&self) -> Result<(), ConfigError> {
        let name = self.jwt_algorithm.as_str();
        let refuse = |flag, value: &str, why: &str| Err(ConfigError::invalid(flag, value, why));
        if !ALGORITHMS.contains(&name) {
            return refuse("jwt-algorithm", name, &format!("must be one of {}", ALGORITHMS.join(", ")));
        }
        if self.jwt_secret.as_ref().is_some_and(|secret| secret.expose().contains("-----BEGIN")) {
            return refuse(
                "jwt-secret",
                "...",
                "holds a PEM key; with a public one as secret everybody could sign tokens",
            );
        }
        if let Some(url) = &self.jwt_jwks_url {
            let address = url.strip_prefix("https://").or_else(|| url.strip_prefix("http://"));
            if address.is_none_or(|address| address.is_empty() || address.contains('@')) {
                return refuse("jwt-jwks-url", "...", "must be an http:// or https:// URL without a password");
            }
        }
        let has_public = self.jwt_public_key.is_some() || self.jwt_jwks_url.is_some();
        let is_symmetric = name.starts_with("HS") || name == "auto";
        if is_symmetric && !has_public && self.jwt_secret.is_none() {
            return refuse("jwt-algorithm", name, "JWT_ENABLED needs JWT_SECRET, JWT_PUBLIC_KEY or JWT_JWKS_URL");
        }
        if !is_symmetric && !has_public {
            return refuse("jwt-algorithm", name, "JWT_ENABLED needs JWT_PUBLIC_KEY or JWT_JWKS_URL with it");
        }
        Ok(())
    }
}

fn is_guarded(path: &str) -> bool {
    GUARDED.iter().any(|guarded| path.starts_with(guarded))
}
