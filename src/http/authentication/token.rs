//! Validates and reads the claims of a token whose signature has been verified.

use std::time::Duration;

use serde_json::{Map, Value};

use super::now;
use super::permissions::Permissions;
use super::refusal::Refusal;
use super::role_claim::{self, Shape};
use crate::config::AuthenticationConfig;
use crate::http::access::Access;
use crate::ids::{NAME_BYTES_MAX, TenantId};

/// A verified token.
#[derive(Debug)]
pub struct Token {
    /// The `sub` claim, which is stored with every message pushed with this token.
    pub sub: Option<Box<str>>,
    pub roles: Roles,
    /// What the token may do beyond its roles.
    pub permissions: Permissions,
    /// The tenants that the token may access. `None` if no tenant claim is configured or the token lacks a valid one.
    pub binding: Option<Binding>,
    /// The start and end of the token's validity in Unix seconds, widened by the allowed clock skew.
    pub validity: (f64, f64),
}

impl Token {
    /// Returns the time until the token expires.
    pub fn time_left(&self) -> Duration {
        Duration::try_from_secs_f64((self.validity.1 - now()).max(0.0)).unwrap_or(Duration::MAX)
    }
}

/// The roles of a token. They are not a hierarchy: neither `write-only` nor `read-only` includes the other.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Roles {
    pub admin: bool,
    pub read_write: bool,
    pub read_only: bool,
    pub write_only: bool,
}

/// The tenants that a token may access.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Binding {
    One(TenantId),
    /// An operator's token, which may access every tenant.
    All,
}

impl Roles {
    /// Whether these roles satisfy the access level of a route.
    pub fn allow(self, access: Access) -> bool {
        let Roles { admin, read_write, read_only, write_only } = self;
        match access {
            Access::Public => true,
            Access::AnyRole => read_only || write_only || read_write || admin,
            Access::ReadOnly => read_only || read_write || admin,
            Access::WriteOnly => write_only || read_write || admin,
            Access::ReadWrite => read_write || admin,
            Access::Admin => admin,
        }
    }

    /// Returns the protocol's names for these roles, the most privileged first.
    pub fn names(self) -> Vec<&'static str> {
        let held = [self.admin, self.read_write, self.read_only, self.write_only];
        let names = ["admin", "read-write", "read-only", "write-only"];
        held.into_iter().zip(names).filter(|(held, _)| *held).map(|(_, name)| name).collect()
    }
}

/// The configured rules for validating and reading claims.
#[derive(Clone, Debug)]
pub struct Claims {
    issuer: Option<String>,
    audience: Option<String>,
    skew: f64,
    role_claim: String,
    roles_claim: String,
    /// The configured values of the role claim that grant admin, read-write, read-only and write-only, in that order.
    role_names: [String; 4],
    tenant_claim: Option<String>,
}

impl Claims {
    pub fn new(config: &AuthenticationConfig) -> Claims {
        Claims {
            issuer: config.jwt_issuer.clone(),
            audience: config.audience().map(str::to_owned),
            skew: config.jwt_clock_skew as f64,
            role_claim: config.jwt_roles_claim.clone(),
            roles_claim: config.jwt_roles_array_claim.clone(),
            role_names: [
                config.jwt_role_admin.clone(),
                config.jwt_role_read_write.clone(),
                config.jwt_role_read_only.clone(),
                config.jwt_role_write_only.clone(),
            ],
            tenant_claim: config.jwt_tenant_claim.clone(),
        }
    }

    /// Validates the claims of a correctly signed token. The error identifies the first invalid claim.
    pub fn read(&self, claims: &Map<String, Value>, now: f64) -> Result<Token, Refusal> {
        let expires = seconds(claims, "exp", Refusal::Expired)?.map_or(f64::INFINITY, |at| at + self.skew);
        let begins = seconds(claims, "nbf", Refusal::NotYetValid)?.map_or(f64::NEG_INFINITY, |at| at - self.skew);
        let issued = seconds(claims, "iat", Refusal::FromTheFuture)?.map_or(f64::NEG_INFINITY, |at| at - self.skew);
        if now > expires {
            return Err(Refusal::Expired);
        }
        if now < begins {
            return Err(Refusal::NotYetValid);
        }
        if now < issued {
            return Err(Refusal::FromTheFuture);
        }
        let claim_matches = |claim: &str, wanted: &str| match claims.get(claim) {
            Some(Value::String(text)) => text == wanted,
            Some(Value::Array(texts)) if claim == "aud" => texts.iter().any(|text| text == wanted),
            _ => false,
        };
        if self.issuer.as_ref().is_some_and(|issuer| !claim_matches("iss", issuer)) {
            return Err(Refusal::Issuer);
        }
        if self.audience.as_ref().is_some_and(|audience| !claim_matches("aud", audience)) {
            return Err(Refusal::Audience);
        }
        let sub = claims.get("sub").and_then(Value::as_str).filter(|sub| !sub.is_empty());
        // The subject is stored with every message, and PostgreSQL text cannot contain NUL.
        if sub.is_some_and(|sub| sub.len() > NAME_BYTES_MAX || sub.contains('\0')) {
            return Err(Refusal::Malformed);
        }
        let (roles, permissions) = self.rights(claims)?;
        let needs_subject = !permissions.is_empty() && !roles.allow(Access::WriteOnly);
        Ok(Token {
            sub: sub.map(Box::<str>::from).or_else(|| needs_subject.then(|| permissions.subject())),
            roles,
            permissions,
            binding: self.tenant_claim.as_ref().and_then(|claim| binding(role_claim::find(claims, claim)?.as_str()?)),
            validity: (begins.max(issued), expires),
        })
    }

    fn rights(&self, claims: &Map<String, Value>) -> Result<(Roles, Permissions), Refusal> {
        let mut held = role_claim::roles(claims, &self.role_claim, Shape::One);
        held.extend(role_claim::roles(claims, &self.roles_claim, Shape::Array));
        // Drop empty roles (from an empty claim or a double space in a scope). They would match a role name that is
        // configured as "".
        held.retain(|role| !role.is_empty());
        let [admin, read_write, read_only, write_only] =
            self.role_names.each_ref().map(|name| held.contains(&name.as_str()));
        let roles = Roles { admin, read_write, read_only, write_only };
        if roles.allow(Access::ReadWrite) {
            return Ok((roles, Permissions::default()));
        }
        // A role's configured name may look like a permission.
        held.retain(|text| self.role_names.iter().all(|name| name.as_str() != *text));
        match Permissions::among(held.into_iter()) {
            None if !roles.allow(Access::AnyRole) => Err(Refusal::TooManyPermissions),
            permissions => Ok((roles, permissions.unwrap_or_default())),
        }
    }
}

/// Reads an optional claim that holds a Unix time. Returns the error `refusal` if the claim is not a number.
fn seconds(claims: &Map<String, Value>, claim: &str, refusal: Refusal) -> Result<Option<f64>, Refusal> {
    claims.get(claim).map(|value| value.as_f64().ok_or(refusal)).transpose()
}

fn binding(text: &str) -> Option<Binding> {
    if text == "*" { Some(Binding::All) } else { super::tenant_id::parse(text).map(Binding::One) }
}
