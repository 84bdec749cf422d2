//! Determines the tenant of a request.
//!
//! The tenant comes either from a header that a trusted gateway sets, or from a claim in the token. In the second case,
//! a token without the claim is rejected, and a tenant header must match the claim. Only an operator's token (claim
//! `*`) may choose any tenant or call the routes that affect the whole cell. Behind a gateway, those routes are for requests
//! that name no tenant.

use axum::http::HeaderMap;

use super::refusal::Refusal;
use super::tenant_id::parse;
use super::token::{Binding, Token};
use crate::config::AuthenticationConfig;
use crate::http::access::Scope;
use crate::ids::TenantId;

pub const TENANT_HEADER: &str = "x-queen-tenant";

/// The source of a request's tenant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tenants {
    /// Tenancy is disabled, and all requests use the default tenant.
    One,
    /// The tenant header, which a trusted gateway sets.
    ByHeader,
    /// A claim in the token.
    ByToken,
}

impl Tenants {
    pub fn new(config: &AuthenticationConfig) -> Tenants {
        match (config.tenancy_header, &config.jwt_tenant_claim) {
            (false, _) => Tenants::One,
            (true, None) => Tenants::ByHeader,
            (true, Some(_)) => Tenants::ByToken,
        }
    }

    /// Whether a claim in the token determines the tenant.
    pub fn are_bound(self) -> bool {
        self == Tenants::ByToken
    }

    /// Returns a request's tenant. Fails if the tenant header is invalid or the token does not allow the access.
    pub fn resolve(self, headers: &HeaderMap, token: Option<&Token>, scope: Scope) -> Result<TenantId, Refusal> {
        let named = named(headers)?;
        if named.is_some_and(|named| named != TenantId::DEFAULT) {
            match (self, scope) {
                // Serving the request would put several tenants' messages into the same queues.
                (Tenants::One, _) => return Err(Refusal::NoTenancy),
                (Tenants::ByHeader, Scope::Cell) => return Err(Refusal::AllTenants),
                _ => {}
            }
        }
        // Trust the header if a gateway sets it. A request without a token may also pass if its route accesses no
        // tenant's data.
        if self != Tenants::ByToken || token.is_none() && scope == Scope::Cell {
            return Ok(named.unwrap_or_default());
        }
        match token.ok_or(Refusal::Missing)?.binding {
            Some(Binding::All) => Ok(named.unwrap_or_default()),
            Some(Binding::One(own)) if scope == Scope::Tenant && named.is_none_or(|named| named == own) => Ok(own),
            _ => Err(Refusal::Forbidden),
        }
    }
}

/// Parses the tenant header. A blank header counts as absent.
fn named(headers: &HeaderMap) -> Result<Option<TenantId>, Refusal> {
    let mut values = headers.get_all(TENANT_HEADER).iter();
    let (first, second) = (values.next(), values.next());
    let Some(value) = first else { return Ok(None) };
    let text = value.to_str().map_err(|_| Refusal::TenantHeader)?;
    if second.is_some() {
        // With two headers, the gateway's value cannot be distinguished from one that the client added.
        return Err(Refusal::TenantHeader);
    }
    if text.trim().is_empty() {
        return Ok(None);
    }
    parse(text).map(Some).ok_or(Refusal::TenantHeader)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::authentication::token::Roles;

    const ONE: &str = "0b8a4b0e-6a53-4f3e-9a53-5f9d1b3c2a10";
    const TWO: &str = "0b8a4b0e-6a53-4f3e-9a53-5f9d1b3c2a11";

    fn headers(values: &[&str]) -> HeaderMap {
        let mut headers = HeaderMap::new();
        for value in values {
            headers.append(TENANT_HEADER, value.parse().unwrap());
        }
        headers
    }

    fn token(binding: Option<Binding>) -> Token {
        Token {
            sub: None,
            roles: Roles::default(),
            permissions: Default::default(),
            binding,
            validity: (f64::NEG_INFINITY, f64::INFINITY),
        }
    }

    #[test]
    fn the_header_names_a_tenant_or_nobody_or_is_refused() {
        let resolve = |values: &[&str]| Tenants::ByHeader.resolve(&headers(values), None, Scope::Tenant);
        for blank in [&[][..], &[""], &["  "]] {
            assert_eq!(resolve(blank), Ok(TenantId::DEFAULT), "{blank:?}");
        }
        assert_eq!(resolve(&[ONE]), Ok(parse(ONE).unwrap()));
        assert_eq!(resolve(&[&ONE.to_uppercase()]), resolve(&[ONE]));
        for wrong in ["x", &ONE.replace('-', ""), &format!("{{{ONE}}}"), &format!("{ONE} "), &ONE.replace('0', "g")] {
            assert_eq!(resolve(&[wrong]), Err(Refusal::TenantHeader), "{wrong}");
        }
        assert_eq!(resolve(&[ONE, TWO]), Err(Refusal::TenantHeader), "a client's beside the gateway's");
    }

    #[test]
    fn a_token_speaks_for_its_tenant_and_for_nobody_else() {
        let resolve =
            |binding, values: &[&str], scope| Tenants::ByToken.resolve(&headers(values), Some(&token(binding)), scope);
        let one = Some(Binding::One(parse(ONE).unwrap()));
        assert_eq!(resolve(one, &[], Scope::Tenant), Ok(parse(ONE).unwrap()));
        assert_eq!(resolve(one, &[ONE], Scope::Tenant), Ok(parse(ONE).unwrap()));
        assert_eq!(resolve(one, &[TWO], Scope::Tenant), Err(Refusal::Forbidden));
        assert_eq!(resolve(one, &[], Scope::Cell), Err(Refusal::Forbidden), "the broker is nobody's");
        assert_eq!(resolve(None, &[ONE], Scope::Tenant), Err(Refusal::Forbidden), "a token that is bound to nobody");
        assert_eq!(resolve(Some(Binding::All), &[TWO], Scope::Cell), Ok(parse(TWO).unwrap()));
    }
}
