//! Refuses every name that a deleting route does not declare. Ignoring a misspelled `dryRun` or filter would delete or skip data that the
//! caller meant to keep.

use axum::body::Body;
use axum::extract::{FromRequest, Request};
use axum::http::header;

use super::body::CommandBody;
use super::drain::drain_body;
use super::extract::{Query, object};
use crate::http::error::ApiResult;
use crate::http::names::{Place, check_declared};
use crate::http::routes::{Deletion, Route};
use crate::http::state::AppState;

/// Whether a request needs [`check`].
pub fn applies(route: &Route, request: &Request) -> bool {
    route.can_delete() && (request.uri().query().is_some() || has_plain_body(route))
}

/// Checks the query and the body. Returns the request for the handler.
pub async fn check(route: &Route, mut request: Request, state: &AppState) -> ApiResult<Request> {
    if let Err(error) = check_query(route, request.uri().query()) {
        drain_body(request.body_mut()).await;
        return Err(error);
    }
    if !has_plain_body(route) {
        return Ok(request);
    }
    let (mut parts, body) = request.into_parts();
    let body = CommandBody::from_request(Request::from_parts(parts.clone(), body), state).await?;
    let schema = route.body.map(|(schema, _)| schema);
    // Without a schema, no handler would notice a body that is not JSON, such as that of `curl -d dryRun=true`.
    if schema.is_none() && body.trim_ascii() != b"null" {
        object(&body)?;
    }
    check_declared(&body, schema)?;
    parts.headers.remove(header::CONTENT_ENCODING);
    Ok(Request::from_parts(parts, Body::from(body.bytes)))
}

/// Whether the body is JSON whose names do not depend on its content.
fn has_plain_body(route: &Route) -> bool {
    !route.is_page && route.deletion != Deletion::ByContent
}

fn check_query(route: &Route, raw: Option<&str>) -> ApiResult<()> {
    let query = Query::parse(raw)?;
    let declared: Vec<&str> = route.query.iter().copied().flatten().map(|parameter| parameter.name).collect();
    for name in query.names() {
        // Every route can honour `dryRun=false`.
        if name == "dryRun" && query.boolean(name)? == Some(false) {
            continue;
        }
        if declared.is_empty() && route.body.is_some() {
            return Err(Place::Query.refuse(name, Some("the body")).into());
        }
        Place::Query.check_among(name, &declared)?;
    }
    Ok(())
}
