//! The role and the scope that a route requires of its callers.

use crate::broker::limits::Charge;

/// The role that a route requires when authentication is enabled.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, strum::IntoStaticStr)]
#[strum(serialize_all = "kebab-case", const_into_str)]
pub enum Access {
    /// Requires no token.
    Public,
    /// Allows each of the four roles.
    AnyRole,
    /// Allows the roles `read-only`, `read-write` and `admin`.
    ReadOnly,
    /// Allows the roles `write-only`, `read-write` and `admin`.
    WriteOnly,
    /// Allows the roles `read-write` and `admin`.
    ReadWrite,
    Admin,
}

/// The data that a route can access.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case", const_into_str)]
pub enum Scope {
    /// Only the data of the caller's tenant.
    Tenant,
    /// The whole installation.
    Cell,
}

/// Who may call one route. The fields are copied from the route table for modules that cannot import it.
#[derive(Clone, Copy, Debug)]
pub struct AccessRule {
    pub method: &'static str,
    /// The path template of the route.
    pub path: &'static str,
    pub access: Access,
    pub scope: Scope,
    /// Whether the route is a page of the web console. Only those accept the session cookie.
    pub is_page: bool,
    /// How a request counts against its tenant's limits.
    pub charge: Charge,
}

impl AccessRule {
    /// Whether this route serves `address`, which is relative to `/console/` and may have a query string.
    pub fn serves_console_address(&self, address: &str) -> bool {
        self.path.strip_prefix("/console/") == address.split('?').next()
    }
}
