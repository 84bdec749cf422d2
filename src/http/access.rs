//! The role and the scope that a route requires of its callers, and the routes that permissions open.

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

impl Access {
    /// The role to which a refusal refers its caller.
    pub fn role(self) -> &'static str {
        if self == Access::AnyRole { Access::ReadWrite.into_str() } else { self.into_str() }
    }
}

/// How a token that lacks a route's role can use it by its permissions. `permits.rs` has the checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Permit {
    /// It needs `consume` for the queue and the group in the path.
    Consume,
    /// It needs `manage` for the queue in the path, or else in the parameter `queue`. Without either, it needs `manage:*`.
    Inspect,
    /// The handler must check the request. Holds the permissions that it can ask for.
    ByHandler(&'static [&'static str]),
}

const PUSH: Permit = Permit::ByHandler(&["push"]);
const CONSUME: Permit = Permit::ByHandler(&["consume"]);

/// The routes that permissions open. All others need a role.
pub const PERMITS: &[(&str, &str, Permit)] = &[
    ("POST", "/api/v1/push", PUSH),
    ("POST", "/api/v1/timers", PUSH),
    ("GET", "/api/v1/pop/queue/{queue}", CONSUME),
    ("GET", "/api/v1/pop/queue/{queue}/partition/{partition}", CONSUME),
    ("POST", "/api/v1/ack", CONSUME),
    ("POST", "/api/v1/ack/batch", CONSUME),
    ("POST", "/api/v1/lease/{lease}/extend", CONSUME),
    ("POST", "/api/v1/consumer-groups/{group}/queues/{queue}/partitions/{partition}/pause", Permit::Consume),
    ("PUT", "/api/v1/consumer-groups/{group}/queues/{queue}/filter", Permit::Consume),
    ("POST", "/api/v1/transaction", Permit::ByHandler(&["push", "consume"])),
    ("POST", "/api/v1/configure", Permit::ByHandler(&["manage"])),
    ("GET", "/api/v1/consumer-groups", Permit::Inspect),
    ("GET", "/api/v1/consumer-groups/{group}", Permit::Inspect),
    ("GET", "/api/v1/consumer-groups/{group}/queues/{queue}/jobs", Permit::Inspect),
    ("GET", "/api/v1/dlq", Permit::Inspect),
    ("GET", "/api/v1/dlq/causes", Permit::Inspect),
    ("GET", "/api/v1/messages", Permit::Inspect),
    ("GET", "/api/v1/messages/search", Permit::Inspect),
    ("GET", "/api/v1/resources/partitions", Permit::Inspect),
    ("GET", "/api/v1/resources/queues/{queue}", Permit::Inspect),
    ("GET", "/api/v1/resources/queues/{queue}/depth", Permit::Inspect),
    ("GET", "/api/v1/resources/queues/{queue}/partitions/{partition}/messages/{transaction}", Permit::Inspect),
    ("GET", "/api/v1/status/queues", Permit::Inspect),
    ("GET", "/api/v1/status/queues/{queue}", Permit::Inspect),
    ("GET", "/api/v1/tail", Permit::Inspect),
    ("GET", "/api/v1/timers/{queue}", Permit::Inspect),
    ("GET", "/api/v1/timers/{queue}/{*timer}", Permit::Inspect),
];

impl Permit {
    pub fn of(method: &str, path: &str) -> Option<Permit> {
        PERMITS.iter().find(|open| open.1 == path && open.0 == method).map(|open| open.2)
    }

    /// The kinds of permission that open the route.
    pub fn actions(self) -> &'static [&'static str] {
        match self {
            Permit::Consume => &["consume"],
            Permit::Inspect => &["manage"],
            Permit::ByHandler(actions) => actions,
        }
    }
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
