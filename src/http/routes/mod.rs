//! How a route is declared, and the routes of the core. `table.rs` lists the others.
//!
//! A route is declared once, beside its handler: method, path, who may call it, what it may see, what it reads and answers. The
//! router, `/openapi.json` and the metrics by route are made from that.

pub mod parameters;
pub mod shapes;

use std::sync::OnceLock;

use axum::Router;
use axum::extract::Request;
use axum::middleware::from_fn_with_state;
use axum::response::Response;
use axum::routing::{MethodFilter, on};
use futures_util::future::BoxFuture;
use serde_json::Value;

use super::authentication::Guard;
use super::authentication::refusal::Refusal;
use super::error::no_such_route;
use super::request::answer::charge;
use super::request::audited::audit;
use super::state::AppState;
use super::{ack, kv, lease, pop, push, timers, transaction};
use crate::broker::limits::Charge;
use parameters::Parameter;

/// The routes of this crate, by module. A `const` would compile their handlers in every crate that uses it.
pub static CORE: &[&[Route]] = &[
    push::ROUTES,
    pop::ROUTES,
    ack::ROUTES,
    transaction::ROUTES,
    kv::ROUTES,
    kv::locks::ROUTES,
    timers::ROUTES,
    super::streams::ROUTES,
    lease::ROUTES,
];

/// What the outer crate adds to the HTTP layer.
#[derive(Debug)]
pub struct Additions {
    /// Its routes, by module.
    pub routes: &'static [&'static [Route]],
    /// Renders the sign-in form in place of a console page that was refused.
    pub sign_in: fn(&Guard, Refusal, &Request) -> Response,
}

/// Set before the first broker of the process starts.
pub static ADDITIONS: OnceLock<Additions> = OnceLock::new();

/// Every route.
pub fn all() -> impl Iterator<Item = &'static Route> {
    let added = ADDITIONS.get().map(|additions| additions.routes).unwrap_or_default();
    CORE.iter().chain(added).copied().flatten()
}

/// Methods that the protocol uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[allow(missing_docs)]
pub enum Method {
    Get,
    Post,
    Put,
    Delete,
}

/// Who may call a route once authentication is on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Access {
    /// Anyone, before any token is looked at.
    Public,
    /// Roles `read-only`, `read-write`, `admin`.
    ReadOnly,
    /// Roles `write-only`, `read-write`, `admin`.
    WriteOnly,
    /// Roles `read-write`, `admin`.
    ReadWrite,
    /// Role `admin`.
    Admin,
}

/// What a route may see.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Scope {
    /// What belongs to the caller's tenant.
    Tenant,
    /// The whole installation.
    Cell,
}

/// A JSON schema, made when the document is.
type Shape = fn() -> Value;

/// One answer of a route.
#[derive(Clone, Copy, Debug)]
pub struct Answer {
    /// Status, or a class of them such as `4XX`.
    pub status: &'static str,
    /// What it means.
    pub meaning: &'static str,
    /// Its body, where the document says more than "JSON".
    pub shape: Option<Shape>,
}

impl Answer {
    /// One without a described body.
    pub const fn new(status: &'static str, meaning: &'static str) -> Answer {
        Answer { status, meaning, shape: None }
    }

    /// With this body.
    pub const fn of(mut self, shape: Shape) -> Answer {
        self.shape = Some(shape);
        self
    }
}

/// A request that no handler would take.
pub const BAD: Answer = Answer::new("400", "The request is invalid and nothing was changed. `error` gives the reason");
/// A body past the limit.
pub const TOO_LARGE: Answer = Answer::new("413", "The body is larger than `QUEEN_MAX_BODY_BYTES`");
/// A broker that has more to do than it may hold.
pub const OVERLOADED: Answer = Answer::new(
    "429",
    "The broker is overloaded, a rate limit was reached, or the body did not arrive in time. Nothing was changed; retry after `Retry-After` seconds",
);
/// An unknown name or id.
pub const ABSENT: Answer = Answer::new("404", "Not found. `error` names the missing resource");
/// No database.
pub const AWAY: Answer = Answer::new("503", "The database is unavailable; retry after `Retry-After` seconds");

/// One method of one path.
#[derive(Clone, Copy, Debug)]
pub struct Route {
    /// Method.
    pub method: Method,
    /// Path as the router takes it: `{name}` is one segment, `{*name}` the rest.
    pub path: &'static str,
    /// Who may call it.
    pub access: Access,
    /// What it may see.
    pub scope: Scope,
    /// One line for readers.
    pub summary: &'static str,
    /// What it reads from the query string, in groups.
    pub query: &'static [&'static [Parameter]],
    /// Its body, and whether it must be there.
    pub body: Option<(Shape, bool)>,
    /// What it answers; empty: what any route does.
    pub answers: &'static [Answer],
    /// Whether its latency is a histogram of its own and its requests are traced.
    pub is_timed: bool,
    /// Whether programs call it all the time. Any other is administration, for which a throttled client waits.
    pub is_routine: bool,
    /// Whether it answers a page for people: `/openapi.json` leaves it out.
    pub is_page: bool,
    /// Whether it is in the audit trail although its level does not put it there.
    pub asks_for_audit: bool,
    /// How it counts against the limits of a tenant.
    pub charge: Charge,
    /// Module and name of the handler, for the test that compares what it reads with what is documented.
    pub handled_by: (&'static str, &'static str),
    /// The handler.
    pub handler: Handler,
}

/// A handler with its extractors, behind a function pointer. All routes share this one type, so axum's routing code is compiled once
/// instead of once per route.
#[derive(Clone, Copy, Debug)]
pub struct Handler(pub fn(Request, AppState) -> BoxFuture<'static, Response>);

impl axum::handler::Handler<(), AppState> for Handler {
    type Future = BoxFuture<'static, Response>;

    fn call(self, request: Request, state: AppState) -> Self::Future {
        self.0(request, state)
    }
}

impl Route {
    /// With these query parameters.
    pub const fn query(mut self, query: &'static [&'static [Parameter]]) -> Route {
        self.query = query;
        self
    }

    /// With a body that must be there.
    pub const fn body(mut self, shape: Shape) -> Route {
        self.body = Some((shape, true));
        self
    }

    /// With a body that may be left out.
    pub const fn optional_body(mut self, shape: Shape) -> Route {
        self.body = Some((shape, false));
        self
    }

    /// With these answers.
    pub const fn answers(mut self, answers: &'static [Answer]) -> Route {
        self.answers = answers;
        self
    }

    /// A page for people, or a part of one.
    pub const fn page(mut self) -> Route {
        self.is_page = true;
        self
    }

    /// Called by programs all the time.
    pub const fn routine(mut self) -> Route {
        self.is_routine = true;
        self
    }

    /// Routine, and with a latency of its own.
    pub const fn timed(mut self) -> Route {
        self.is_timed = true;
        self.routine()
    }

    /// In the audit trail, under its summary.
    pub const fn audited(mut self) -> Route {
        self.asks_for_audit = true;
        self
    }

    /// As something else than an ordinary request.
    pub const fn charged(mut self, charge: Charge) -> Route {
        self.charge = charge;
        self
    }

    /// Whether its requests are recorded: whatever only admins may change, every action of the console, and what asks for it.
    pub fn is_audited(&self) -> bool {
        let is_action = self.is_page && self.access > Access::ReadOnly;
        self.asks_for_audit || self.method != Method::Get && (self.access == Access::Admin || is_action)
    }

    /// Whether it shows what clients have stored and changes nothing, so that it can still be refused when its answer is made.
    fn only_looks(&self) -> bool {
        self.access == Access::ReadOnly || self.access == Access::Admin && self.method == Method::Get
    }

    /// Whether it is a GET that changes something.
    fn is_pop(&self) -> bool {
        self.method == Method::Get && self.access == Access::ReadWrite
    }
}

/// `route!(get "/path" Access Scope "summary" => handler)`.
#[macro_export]
macro_rules! route {
    ($verb:ident $path:literal $access:ident $scope:ident $summary:literal => $handler:ident) => {
        $crate::http::routes::Route {
            method: $crate::http::routes::method!($verb),
            path: $path,
            access: $crate::http::routes::Access::$access,
            scope: $crate::http::routes::Scope::$scope,
            summary: $summary,
            query: &[],
            body: None,
            answers: &[],
            is_timed: false,
            is_routine: false,
            is_page: false,
            asks_for_audit: false,
            charge: $crate::broker::limits::Charge::Request,
            handled_by: (module_path!(), stringify!($handler)),
            handler: $crate::http::routes::Handler(|request, state| {
                axum::handler::Handler::call($handler, request, state)
            }),
        }
    };
}

/// The [`Method`] of a verb, for [`route!`].
#[macro_export]
macro_rules! method {
    (get) => {
        $crate::http::routes::Method::Get
    };
    (post) => {
        $crate::http::routes::Method::Post
    };
    (put) => {
        $crate::http::routes::Method::Put
    };
    (delete) => {
        $crate::http::routes::Method::Delete
    };
}

pub use crate::{method, route};

impl Method {
    /// As on the request line.
    pub fn name(self) -> &'static str {
        match self {
            Method::Get => "GET",
            Method::Post => "POST",
            Method::Put => "PUT",
            Method::Delete => "DELETE",
        }
    }

    fn filter(self) -> MethodFilter {
        match self {
            Method::Get => MethodFilter::GET,
            Method::Post => MethodFilter::POST,
            Method::Put => MethodFilter::PUT,
            Method::Delete => MethodFilter::DELETE,
        }
    }
}

impl Access {
    /// The level's name in documents and tokens.
    pub fn name(self) -> &'static str {
        match self {
            Access::Public => "public",
            Access::ReadOnly => "read-only",
            Access::WriteOnly => "write-only",
            Access::ReadWrite => "read-write",
            Access::Admin => "admin",
        }
    }
}

impl Scope {
    /// The scope's name in documents.
    pub fn name(self) -> &'static str {
        match self {
            Scope::Tenant => "tenant",
            Scope::Cell => "cell",
        }
    }
}

/// All routes with their handlers.
pub fn router(state: &AppState) -> Router<AppState> {
    all().fold(Router::new(), |router, route| {
        let mut handler = on(route.method.filter(), route.handler);
        if route.only_looks() {
            handler = handler.route_layer(from_fn_with_state(state.clone(), charge));
        }
        if route.is_audited() {
            handler = handler.route_layer(from_fn_with_state((state.clone(), route), audit));
        }
        // HEAD must not claim.
        router.route(route.path, if route.is_pop() { handler.head(no_such_route) } else { handler })
    })
}

/// Whether a GET of this path template pops.
pub fn is_pop(path: &str) -> bool {
    all().any(|route| route.path == path && route.is_pop())
}

/// Whether requests to this path template are timed and traced by themselves.
pub fn is_timed(path: &str) -> bool {
    all().any(|route| route.path == path && route.is_timed)
}
