//! The table of all routes, and the route that serves their OpenAPI document.

use std::sync::LazyLock;

use axum::http::header;
use axum::response::{IntoResponse, Response};

use crate::http::admin::{dead_letters, groups, jobs, letter_jobs, maintenance, pauses, queues, state_switches};
use crate::http::inspect::{
    analytics, changed_partitions, fetch, groups as listed_groups, messages, partitions, resources, retention, search,
    status, tail, traces, workload,
};
use crate::http::routes::{ResponseSpec, Route, route};
use crate::http::schema::{ANY, Schema};
use crate::http::server::{brokers, doctor, health, identity, metrics, postgres, resource_use, system};
use crate::http::{ack, console, kv, lease, openapi, pop, push, sqs, streams, timers, transaction};

/// This must be a `static`. Every use of a `const` would compile all handlers again, with all async code that they call.
static ROUTES: &[&[Route]] = &[
    push::ROUTES,
    pop::ROUTES,
    ack::ROUTES,
    transaction::ROUTES,
    kv::ROUTES,
    kv::locks::ROUTES,
    timers::ROUTES,
    streams::ROUTES,
    lease::ROUTES,
    sqs::ROUTES,
    queues::ROUTES,
    groups::ROUTES,
    pauses::ROUTES,
    crate::http::admin::filters::ROUTES,
    jobs::ROUTES,
    dead_letters::ROUTES,
    letter_jobs::ROUTES,
    maintenance::ROUTES,
    crate::http::admin::transfer::files::ROUTES,
    crate::http::admin::transfer::copies::ROUTES,
    state_switches::ROUTES,
    crate::http::admin::audit::ROUTES,
    crate::http::admin::erasure::ROUTES,
    crate::http::admin::limits::ROUTES,
    crate::http::admin::moves::ROUTES,
    crate::http::admin::compaction::ROUTES,
    crate::http::admin::stream_queries::ROUTES,
    resources::ROUTES,
    changed_partitions::ROUTES,
    partitions::ROUTES,
    fetch::ROUTES,
    tail::ROUTES,
    search::ROUTES,
    listed_groups::ROUTES,
    messages::ROUTES,
    traces::ROUTES,
    status::ROUTES,
    analytics::ROUTES,
    retention::ROUTES,
    workload::ROUTES,
    system::ROUTES,
    resource_use::ROUTES,
    postgres::ROUTES,
    health::ROUTES,
    identity::ROUTES,
    metrics::ROUTES,
    brokers::ROUTES,
    doctor::ROUTES,
    OPENAPI,
    console::ROUTES,
    console::sign_in::ROUTES,
    console::audit::ROUTES,
    console::overview::ROUTES,
    console::queues::ROUTES,
    console::state::keys::ROUTES,
    console::state::timers::ROUTES,
    console::streams::ROUTES,
    console::queue::ROUTES,
    console::options_editor::ROUTES,
    console::testing::ROUTES,
    console::deletions::ROUTES,
    console::erasure::ROUTES,
    console::groups::ROUTES,
    console::group::ROUTES,
    console::jobs::ROUTES,
    console::messages::ROUTES,
    console::message::ROUTES,
    console::dead_letters::ROUTES,
    console::brokers::ROUTES,
];

const OPENAPI: &[Route] = &[route!(get "/openapi.json" Public Cell "Get this OpenAPI document" => document)
    .responses(&[ResponseSpec::new("200", "An OpenAPI 3.1 document").of(Schema::Map(&ANY))])];

pub fn all() -> impl Iterator<Item = &'static Route> {
    ROUTES.iter().copied().flatten()
}

/// Whether this path template belongs to a pop route.
pub fn is_pop(path: &str) -> bool {
    all().any(|route| route.path == path && route.is_pop())
}

/// Whether this path template has its own latency histogram and trace spans.
pub fn is_timed(path: &str) -> bool {
    all().any(|route| route.path == path && route.is_timed)
}

/// Whether the first segment of a route's path is a prefix of this one. Gateways often match paths by prefix.
pub fn has_prefix(segment: &str) -> bool {
    let mut firsts = all().filter_map(|route| route.path.split('/').find(|first| !first.is_empty()));
    firsts.any(|first| segment.get(..first.len()).is_some_and(|start| start.eq_ignore_ascii_case(first)))
}

async fn document() -> Response {
    static DOCUMENT: LazyLock<String> = LazyLock::new(|| openapi::describe(all()).to_string());
    ([(header::CONTENT_TYPE, "application/json")], DOCUMENT.as_str()).into_response()
}
