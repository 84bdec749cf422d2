//! Authenticates and authorizes every request before its handler runs.
//!
//! Each route declares the role that it requires, and whether it accesses one tenant or the whole cell. An unknown path
//! requires `read-write`. Unless the route is public, [`Guard::admit`] verifies the token, checks its role, determines
//! the tenant and applies the tenant's rate limit. A token without the role also passes if it has permissions and the
//! route is open to those, which `http/permits.rs` then checks. Operators can configure paths that need no token.

mod family;
mod keys;
pub mod payloads;
pub mod permissions;
mod published_keys;
pub mod refusal;
mod role_claim;
pub mod session;
mod signatures;
pub mod tenant_id;
pub mod tenants;
pub mod token;
mod token_cache;
mod verifier;

use std::collections::HashMap;
use std::fmt;
use std::ops::Range;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::extract::Request;
use axum::http::{HeaderMap, HeaderValue, Method, header};

use crate::broker::Broker;
use crate::broker::concurrency::detached::Detached;
use crate::broker::error::BrokerError;
use crate::broker::limits::Charge;
use crate::config::{AuthenticationConfig, PayloadReaders};
use crate::http::access::{Access, AccessRule, Permit, Scope};
use crate::http::paths::path_template;
use crate::ids::TenantId;
use crate::supervisor::Supervisor;
use published_keys::PublishedKeys;
use refusal::Refusal;
use tenants::Tenants;
use token::{Binding, Token};
use verifier::Verifier;

/// The range of the random delay for a request that exceeds a tenant's limit. Without a delay, immediate retries would
/// overload the broker. The randomness keeps clients from retrying in step.
pub(super) const LIMITED_WAITS: Range<Duration> = Duration::from_millis(100)..Duration::from_millis(500);

/// Path prefixes of static assets and sign-in pages, which are public although they are not in the route table.
const PUBLIC_PREFIXES: [&str; 3] = ["/assets/", "/favicon", "/auth/"];

/// The metrics expose all tenants' queue names, so this path is public only if tokens carry no tenant claim.
const METRICS_PATH: &str = "/metrics";

/// The access rule for a request that matches no route: it requires the `read-write` role.
const NO_ROUTE: AccessRule = AccessRule {
    method: "",
    path: "",
    access: Access::ReadWrite,
    scope: Scope::Tenant,
    is_page: false,
    charge: Charge::Request,
};
/// The access rule for `/` and the paths under [`PUBLIC_PREFIXES`]: they need no token.
const OPEN: AccessRule = AccessRule { access: Access::Public, ..NO_ROUTE };

/// The tenant and token of a request, stored in the request's extensions. It is absent on public routes, and when both
/// token authentication and multi-tenancy are off.
#[derive(Clone, Debug, Default)]
pub struct RequestIdentity {
    pub tenant: TenantId,
    pub token: Option<Arc<Token>>,
}

/// The reason why a request is rejected or delayed.
#[derive(Debug)]
pub enum AdmissionError {
    /// Authentication or authorization failed.
    Refused(Refusal),
    /// The token has permissions, but only this role allows the request.
    NeedsRole(Access),
    /// The tenant has reached a limit, and the request is rejected.
    Limited(BrokerError),
    /// The tenant has reached a rate limit, but the request is an ack or a lease extension, so it is only delayed.
    Slowed,
}

impl From<Refusal> for AdmissionError {
    fn from(refusal: Refusal) -> AdmissionError {
        AdmissionError::Refused(refusal)
    }
}

/// Authenticates and authorizes requests. It exists only if tokens or tenants are enabled.
pub struct Guard {
    /// `None` if token authentication is disabled.
    verifier: Option<Verifier>,
    tenants: Tenants,
    skip_paths: Vec<String>,
    /// The access rules of all routes, by path template.
    rules: HashMap<&'static str, Vec<AccessRule>>,
    payload_readers: Option<PayloadReaders>,
    clock_skew: f64,
    /// The broker, which knows each tenant's rate limits. Empty until the database has been reached.
    broker: Arc<OnceLock<Broker>>,
}

impl fmt::Debug for Guard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Guard").field("tenants", &self.tenants).finish_non_exhaustive()
    }
}

impl Guard {
    /// Returns `None` if neither tokens nor tenants are enabled.
    pub fn new(
        config: &AuthenticationConfig,
        broker: Arc<OnceLock<Broker>>,
        rules: &[AccessRule],
    ) -> Option<Arc<Guard>> {
        if !config.jwt_enabled && !config.tenancy_header {
            return None;
        }
        if config.tenancy_header {
            tracing::info!("QUEEN_TENANCY_HEADER on, native tenant scoping ENABLED");
        }
        let tenants = Tenants::new(config);
        let is_for_operators = |path: &str| tenants.are_bound() && path.starts_with(METRICS_PATH);
        let skip_paths: Vec<String> =
            config.skip_paths().filter(|path| !is_for_operators(path)).map(str::to_owned).collect();
        if config.jwt_enabled {
            let algorithm = config.jwt_algorithm.as_deref().unwrap_or("those of the keys");
            tracing::info!(algorithm, ?skip_paths, "JWT auth ENABLED");
        }
        let mut by_path: HashMap<&'static str, Vec<AccessRule>> = HashMap::new();
        for rule in rules {
            let access = if is_for_operators(rule.path) { Access::ReadOnly } else { rule.access };
            by_path.entry(rule.path).or_default().push(AccessRule { access, ..*rule });
        }
        let verifier = config.jwt_enabled.then(|| Verifier::new(config));
        Some(Arc::new(Guard {
            verifier,
            tenants,
            skip_paths,
            rules: by_path,
            payload_readers: config.console_payloads,
            clock_skew: config.jwt_clock_skew as f64,
            broker,
        }))
    }

    /// Starts the task that refreshes the identity provider's keys, if a provider is configured.
    pub fn spawn_key_refresh(&self, supervisor: &Supervisor) {
        if let Some(keys) = self.published_keys() {
            keys.spawn_refresh(supervisor);
        }
    }

    /// Whether callers must present a token.
    pub fn authenticates(&self) -> bool {
        self.verifier.is_some()
    }

    /// Checks the token, role and tenant limits of a request, and stores a [`RequestIdentity`] in its extensions.
    ///
    /// If the token's key was not found, the caller can refetch the signing keys with [`Guard::read_keys`]
    /// and try again.
    pub fn admit(&self, request: &mut Request) -> Result<(), AdmissionError> {
        let AccessRule { method, path, access, scope, is_page, charge } = *self.rule(request);
        if access == Access::Public {
            if path.starts_with(METRICS_PATH) {
                self.tenants.resolve(request.headers(), None, scope)?;
            }
            return Ok(());
        }
        let authorization = request.headers().get(header::AUTHORIZATION);
        let cookie = |name| if is_page { session::cookie(request.headers(), name) } else { None };
        let token = match &self.verifier {
            Some(verifier) if !self.skips(request.uri().path()) => {
                let token = match cookie(session::TOKEN).filter(|_| authorization.is_none()) {
                    Some(_) if !session::passes_csrf_check(request) => return Err(Refusal::Forbidden.into()),
                    Some(text) => verifier.verify_text(text)?,
                    None => verifier.verify(authorization)?,
                };
                self.check_route(&token, method, path, access)?;
                Some(token)
            }
            _ => None,
        };
        let mut tenant = self.tenants.resolve(request.headers(), token.as_deref(), scope)?;
        if token.as_ref().is_some_and(|token| token.binding == Some(Binding::All)) {
            tenant = cookie(session::TENANT).and_then(tenant_id::parse).unwrap_or(tenant);
        }
        request.extensions_mut().insert(RequestIdentity { tenant, token });
        let limited =
            self.broker.get().filter(|_| scope == Scope::Tenant).and_then(|broker| broker.limits().of(tenant));
        match limited.map_or(Ok(()), |limited| limited.request(charge)) {
            Err(_) if charge == Charge::Finishing => Err(AdmissionError::Slowed),
            counted => counted.map_err(AdmissionError::Limited),
        }
    }

    fn check_route(&self, token: &Token, method: &str, path: &str, access: Access) -> Result<(), AdmissionError> {
        let has_permissions = !token.permissions.is_empty();
        let is_open = token.roles.allow(access) || has_permissions && Permit::of(method, path).is_some();
        let needed = match (self.withholds(path, token.roles), is_open) {
            (false, true) => return Ok(()),
            (true, _) => access.max(Access::ReadWrite),
            (false, false) => access,
        };
        Err(if has_permissions { AdmissionError::NeedsRole(needed) } else { Refusal::Forbidden.into() })
    }

    /// Counts a refusal for the list of problems. Unknown paths and pages are left out, because scanners and people
    /// who have yet to sign in ask for those.
    pub fn note_refusal(&self, request: &Request, refusal: Refusal) {
        self.note_refusal_on(self.rule(request), refusal);
    }

    pub fn note_refusal_on(&self, rule: &AccessRule, refusal: Refusal) {
        let AccessRule { path, is_page, access, .. } = *rule;
        // Commands try reads that their role may not allow, and continue without them.
        let is_expected = refusal == Refusal::Forbidden && access == Access::ReadOnly;
        let is_about_header = matches!(refusal, Refusal::TenantHeader | Refusal::NoTenancy | Refusal::AllTenants);
        if !(is_page || path.is_empty() || is_expected || is_about_header)
            && let Some(broker) = self.broker.get()
        {
            broker.problems().refused_tokens().record(format!("{refusal}."), path);
        }
    }

    /// The tenant of an SQS request. `key` is its verified access key, or `None` if authentication is off. A key is
    /// always bound to one tenant, which a tenant header must not contradict.
    pub fn tenant_of_key(&self, headers: &HeaderMap, key: Option<&Token>) -> Result<TenantId, Refusal> {
        let source = if key.is_some() { Tenants::ByToken } else { self.tenants };
        let tenant = source.resolve(headers, key, Scope::Tenant)?;
        if self.tenants == Tenants::One && tenant != TenantId::DEFAULT { Err(Refusal::Forbidden) } else { Ok(tenant) }
    }

    /// The token's `exp` claim in Unix seconds, or `i64::MAX` if it has none.
    pub fn expiry_of(&self, token: &Token) -> i64 {
        (token.validity.1 - self.clock_skew) as i64
    }

    /// Whether the caller may act for all tenants.
    pub fn is_operator(&self, identity: &RequestIdentity) -> bool {
        match self.tenants {
            Tenants::One => true,
            Tenants::ByHeader => identity.tenant == TenantId::DEFAULT,
            Tenants::ByToken => identity.token.as_ref().is_some_and(|token| token.binding == Some(Binding::All)),
        }
    }

    pub fn has_tenants(&self) -> bool {
        self.tenants != Tenants::One
    }

    /// Whether a claim in the token determines the tenant.
    pub fn binds_tenants(&self) -> bool {
        self.tenants.are_bound()
    }

    /// Whether a browser is requesting a console page, so that a rejection should be HTML instead of JSON.
    pub fn wants_html(&self, request: &Request) -> bool {
        let accepted = request.headers().get(header::ACCEPT).map(|kinds| kinds.as_bytes()).unwrap_or_default();
        let is_browser = accepted.starts_with(b"text/html") || request.headers().contains_key("x-parts");
        is_browser && self.authenticates() && self.rule(request).is_page
    }

    /// Fetches the identity provider's signing keys again, unless they were just fetched. Returns `false` if no
    /// provider is configured.
    pub async fn read_keys(&self) -> bool {
        let Some(keys) = self.published_keys() else {
            return false;
        };
        // Fetch in a separate task that survives a client disconnect. A cancelled fetch would not count towards the
        // limit on fetches, so clients could flood the identity provider.
        Detached::new(async move { keys.read_on_demand().await }).await.is_ok()
    }

    /// Verifies a token without checking its permissions. Returns `None` if token authentication is disabled.
    pub async fn identify(&self, authorization: Option<&HeaderValue>) -> Result<Option<Arc<Token>>, Refusal> {
        let Some(verifier) = &self.verifier else { return Ok(None) };
        match verifier.verify(authorization) {
            Err(Refusal::UnknownKey | Refusal::KeysUnavailable) if self.read_keys().await => {
                verifier.verify(authorization).map(Some)
            }
            result => result.map(Some),
        }
    }

    fn published_keys(&self) -> Option<Arc<PublishedKeys>> {
        self.verifier.as_ref()?.signatures.keys.published().cloned()
    }

    fn rule(&self, request: &Request) -> &AccessRule {
        let method = if request.method() == Method::HEAD { "GET" } else { request.method().as_str() };
        let path = path_template(request);
        let Some(rules) = path.and_then(|path| self.rules.get(path)) else {
            let path = request.uri().path();
            let is_open = path == "/" || PUBLIC_PREFIXES.iter().any(|prefix| path.starts_with(prefix));
            return if is_open { &OPEN } else { &NO_ROUTE };
        };
        rules.iter().find(|rule| rule.method == method).unwrap_or(&NO_ROUTE)
    }

    /// Whether `path` is configured to need no token. A configured path like `/docs/` also covers all paths below it;
    /// `/` does not.
    fn skips(&self, path: &str) -> bool {
        let is_below = |entry: &str| entry.len() > 1 && entry.ends_with('/') && path.starts_with(entry);
        self.skip_paths.iter().any(|entry| entry == path || is_below(entry))
    }
}

/// Returns the Unix time in whole seconds, the unit of a token's time claims.
fn now() -> f64 {
    let since = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    since.unwrap_or(Duration::ZERO).as_secs() as f64
}
