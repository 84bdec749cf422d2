//! How a route is declared. `http/table.rs` lists all routes.
//!
//! A route is declared once, next to its handler: its method and path, the access that it requires, and the schemas of its request and
//! responses. The router, `/openapi.json` and the per-route metrics are generated from that declaration.
//!
//! Every route except a console page needs a successful response in [`Route::returns`] or [`Route::responses`]. The
//! document adds the errors that any route can return.

pub(super) mod message_schemas;
pub mod parameters;
pub(super) mod queue_schemas;

use axum::extract::Request;
use axum::response::Response;
use axum::routing::MethodFilter;
use futures_util::future::BoxFuture;

use super::access::{Access, AccessRule, Scope};
use super::schema::Schema;
use super::state::AppState;
use crate::broker::limits::Charge;
use parameters::Parameter;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, strum::IntoStaticStr)]
#[strum(serialize_all = "UPPERCASE", const_into_str)]
pub enum Method {
    Get,
    Post,
    Put,
    Delete,
}

/// Whether a route is marked as one that can delete, skip or hold back data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Deletion {
    Unmarked,
    ByRequest,
    ByContent,
}

/// One possible response of a route, as the OpenAPI document describes it.
#[derive(Clone, Copy, Debug)]
pub struct ResponseSpec {
    pub status: &'static str,
    pub meaning: &'static str,
    /// The schema of the body. If it is `None`, a success has no body and an error has the route's error body.
    pub body: Option<Schema>,
    pub content_type: &'static str,
}

impl ResponseSpec {
    pub const fn new(status: &'static str, meaning: &'static str) -> ResponseSpec {
        ResponseSpec { status, meaning, body: None, content_type: "application/json" }
    }

    pub const fn of(self, body: Schema) -> ResponseSpec {
        ResponseSpec { body: Some(body), ..self }
    }

    pub const fn typed(self, content_type: &'static str) -> ResponseSpec {
        ResponseSpec { content_type, ..self }
    }
}

/// The 404 response for an unknown name or id.
pub const ABSENT: ResponseSpec = ResponseSpec::new("404", "Not found. `error` names the missing resource");

/// The declaration of an endpoint, which is one method on one path. Create it with [`route!`].
#[derive(Clone, Copy, Debug)]
pub struct Route {
    pub method: Method,
    /// The path template. `{name}` matches one segment, and `{*name}` the rest of the path.
    pub path: &'static str,
    pub access: Access,
    pub scope: Scope,
    /// A one-line description for the OpenAPI document and the audit trail.
    pub summary: &'static str,
    /// The query parameters, in groups that routes can share.
    pub query: &'static [&'static [Parameter]],
    /// The schema of the request body, and whether the body is required.
    pub body: Option<(Schema, bool)>,
    /// The schema of the `200` response, unless the list of responses describes it.
    pub success: Option<Schema>,
    /// The route's responses, apart from the errors that any route can return.
    pub responses: &'static [ResponseSpec],
    /// The schema of the route's errors, if they have more fields than usual.
    pub error_body: Option<Schema>,
    /// Whether the route has its own latency histogram and its requests are traced.
    pub is_timed: bool,
    /// Whether applications call the route in normal operation. A throttled client's calls to other routes are slowed
    /// down.
    pub is_routine: bool,
    /// Whether the route belongs to the console. `/openapi.json` omits such routes.
    pub is_page: bool,
    /// Whether requests are always written to the audit trail. By default, only administrative changes are.
    pub asks_for_audit: bool,
    pub deletion: Deletion,
    /// How a request counts against its tenant's limits.
    pub charge: Charge,
    /// The module and name of the handler, for the test that compares the parameters it reads with the documented ones.
    pub handled_by: (&'static str, &'static str),
    pub handler: Handler,
}

/// A handler with its extractors, behind a function pointer. All routes share this type, so that they fit in one table.
#[derive(Clone, Copy, Debug)]
pub struct Handler(pub fn(Request, AppState) -> BoxFuture<'static, Response>);

impl Route {
    pub const fn query(self, query: &'static [&'static [Parameter]]) -> Route {
        Route { query, ..self }
    }

    pub const fn body(self, schema: Schema) -> Route {
        Route { body: Some((schema, true)), ..self }
    }

    pub const fn optional_body(self, schema: Schema) -> Route {
        Route { body: Some((schema, false)), ..self }
    }

    /// Declares the body of the `200` response.
    pub const fn returns(self, schema: Schema) -> Route {
        Route { success: Some(schema), ..self }
    }

    /// Declares the body of error responses. It must include the fields of [`super::error::ERROR`].
    pub const fn errors(self, schema: Schema) -> Route {
        Route { error_body: Some(schema), ..self }
    }

    pub const fn responses(self, answers: &'static [ResponseSpec]) -> Route {
        Route { responses: answers, ..self }
    }

    /// Marks the route as a console page or page fragment.
    pub const fn page(self) -> Route {
        Route { is_page: true, ..self }
    }

    /// Marks the route as one that applications call in normal operation, so throttling slows only its large requests.
    pub const fn routine(self) -> Route {
        Route { is_routine: true, ..self }
    }

    /// Gives the route its own latency histogram and trace spans. Implies [`Route::routine`].
    pub const fn timed(self) -> Route {
        Route { is_timed: true, ..self }.routine()
    }

    /// Records the route's requests in the audit trail, with its summary as the action.
    pub const fn audited(self) -> Route {
        Route { asks_for_audit: true, ..self }
    }

    /// Marks a route that can delete, skip or hold back data although its method is not `DELETE`.
    pub const fn deletes(self) -> Route {
        Route { deletion: Deletion::ByRequest, ..self }
    }

    /// Marks a route that deletes only if its body has certain operations or options. Its decoder must check the names in the body.
    pub const fn deletes_by_content(self) -> Route {
        Route { deletion: Deletion::ByContent, ..self }
    }

    pub const fn charged(self, charge: Charge) -> Route {
        Route { charge, ..self }
    }

    pub fn access_rule(&self) -> AccessRule {
        let Route { method, path, access, scope, is_page, charge, .. } = *self;
        AccessRule { method: method.into_str(), path, access, scope, is_page, charge }
    }

    /// Whether requests go to the audit trail: admin-only changes, console actions and routes marked `audited` do.
    pub fn is_audited(&self) -> bool {
        let is_action = self.is_page && self.access > Access::ReadOnly;
        self.asks_for_audit || self.method != Method::Get && (self.access == Access::Admin || is_action)
    }

    /// Whether the route must refuse the names that it does not declare. Every `DELETE` and every console action counts.
    pub fn can_delete(&self) -> bool {
        self.deletion != Deletion::Unmarked
            || self.method == Method::Delete
            || self.is_page && self.method == Method::Post
    }

    /// Whether the route only reads stored data, so that a request can still be rejected after its handler has run.
    pub(super) fn is_read_only(&self) -> bool {
        self.access == Access::ReadOnly || self.access == Access::Admin && self.method == Method::Get
    }

    /// Whether the route is a pop, which is the only kind of GET that changes state.
    pub(super) fn is_pop(&self) -> bool {
        self.method == Method::Get && self.access == Access::ReadWrite
    }
}

/// Declares a [`Route`], as in `route!(get "/path" Access Scope "summary" => handler)`.
macro_rules! route {
    ($verb:ident $path:literal $access:ident $scope:ident $summary:literal => $handler:ident) => {
        $crate::http::routes::Route {
            method: $crate::http::routes::method!($verb),
            path: $path,
            access: $crate::http::access::Access::$access,
            scope: $crate::http::access::Scope::$scope,
            summary: $summary,
            query: &[],
            body: None,
            success: None,
            responses: &[],
            error_body: None,
            is_timed: false,
            is_routine: false,
            is_page: false,
            asks_for_audit: false,
            deletion: $crate::http::routes::Deletion::Unmarked,
            charge: $crate::broker::limits::Charge::Request,
            handled_by: (module_path!(), stringify!($handler)),
            handler: $crate::http::routes::Handler(|request, state| {
                axum::handler::Handler::call($handler, request, state)
            }),
        }
    };
}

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

pub(crate) use {method, route};

impl Method {
    pub(super) fn filter(self) -> MethodFilter {
        match self {
            Method::Get => MethodFilter::GET,
            Method::Post => MethodFilter::POST,
            Method::Put => MethodFilter::PUT,
            Method::Delete => MethodFilter::DELETE,
        }
    }
}
