//! Refuses `dryRun`, `before` and filters on a deleting route that does not support them. Ignoring one would delete data
//! that the caller meant to keep.

use axum::extract::{FromRequest, Request};
use serde_json::Value;

use super::body::CommandBody;
use super::drain::drain_body;
use super::extract::Query;
use crate::http::error::{ApiError, ApiResult};
use crate::http::fields::{LAST_WINS, fields};
use crate::http::json::refuse_safeguards;
use crate::http::routes::{Method, Route};
use crate::http::state::AppState;

/// The parameters with which listings and bulk actions narrow their results.
const FILTERS: [&str; 23] = [
    "queue",
    "queueName",
    "partition",
    "partitionName",
    "partitionId",
    "consumerGroup",
    "group",
    "namespace",
    "task",
    "state",
    "transactionId",
    "id",
    "offset",
    "limit",
    "text",
    "cause",
    "causes",
    "ids",
    "ns",
    "status",
    "since",
    "from",
    "to",
];
/// The routes below these paths act on what those listings show.
const FILTERED_PATHS: [&str; 4] = ["/api/v1/consumer-groups", "/api/v1/dlq", "/api/v1/messages", "/api/v1/resources"];

fields! {
    struct Fields, check = LAST_WINS;
    dry_run: "dryRun", before: "before",
}

/// Whether a request needs [`check`].
pub fn applies(route: &Route, request: &Request) -> bool {
    route.can_delete() && (request.uri().query().is_some() || ignores_body(route))
}

/// Checks the query, and a body that the handler would not read. Returns the request for the handler.
pub async fn check(route: &Route, mut request: Request, state: &AppState) -> ApiResult<Request> {
    if let Err(error) = check_query(route, request.uri().query()) {
        drain_body(request.body_mut()).await;
        return Err(error);
    }
    if !ignores_body(route) {
        return Ok(request);
    }
    let (parts, body) = request.into_parts();
    let body = CommandBody::from_request(Request::from_parts(parts.clone(), body), state).await?;
    check_body(&body)?;
    check_unread_filters(route, parts.uri.query(), &body)?;
    Ok(Request::from_parts(parts, axum::body::Body::empty()))
}

/// Checks the top-level fields of a body. A body that is not a JSON object passes.
pub fn check_body(body: &[u8]) -> ApiResult<()> {
    let fields: Fields<'_> = serde_json::from_slice(body).unwrap_or_default();
    refuse_safeguards(fields.dry_run.0, fields.before.0).map_err(ApiError::BadRequest)
}

/// Like [`check_body`], for a route that supports `dryRun`.
pub fn check_before(body: &[u8]) -> ApiResult<()> {
    let fields: Fields<'_> = serde_json::from_slice(body).unwrap_or_default();
    refuse_safeguards(None, fields.before.0).map_err(ApiError::BadRequest)
}

fn ignores_body(route: &Route) -> bool {
    route.body.is_none() && (route.method == Method::Delete || route.is_marked_deleting)
}

fn check_query(route: &Route, raw: Option<&str>) -> ApiResult<()> {
    let query = Query::parse(raw)?;
    let is_declared = |name: &str| route.query.iter().copied().flatten().any(|parameter| parameter.name == name);
    if query.boolean("dryRun")?.unwrap_or(query.given("dryRun")) && !is_declared("dryRun") {
        return Err(unsupported("query parameter dryRun"));
    }
    if query.given("before") && !is_declared("before") {
        return Err(unsupported("query parameter before"));
    }
    ignored_filter(route, |name| query.given(name) && !is_declared(name))
        .map_or(Ok(()), |name| Err(unsupported(&format!("query parameter {name}"))))
}

/// Refuses a filter in a body that the handler does not read, unless the query has it too.
fn check_unread_filters(route: &Route, raw: Option<&str>, body: &[u8]) -> ApiResult<()> {
    let query = Query::parse(raw)?;
    let fields: Value = serde_json::from_slice(body).unwrap_or_default();
    ignored_filter(route, |name| !fields[name].is_null() && !query.given(name))
        .map_or(Ok(()), |name| Err(unsupported(&format!("body field {name}"))))
}

/// Returns the first filter that `is_unread` accepts, unless it repeats a part of the path.
fn ignored_filter(route: &Route, is_unread: impl Fn(&str) -> bool) -> Option<&'static str> {
    let is_in_path = |name: &str| {
        let part = if name == "consumerGroup" { "group" } else { name.trim_end_matches("Name").trim_end_matches("Id") };
        route.path.contains(&format!("{{{part}}}"))
    };
    let is_filtered = FILTERED_PATHS.iter().any(|path| route.path.starts_with(path));
    FILTERS.into_iter().find(|name| is_filtered && is_unread(name) && !is_in_path(name))
}

fn unsupported(what: &str) -> ApiError {
    ApiError::BadRequest(format!("this route does not support the {what}; nothing was changed"))
}
