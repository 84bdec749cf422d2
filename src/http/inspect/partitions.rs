//! `GET /api/v1/resources/partitions`.

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use serde_json::json;

use crate::http::error::ApiError;
use crate::http::json;
use crate::http::request::answer::json_bytes;
use crate::http::request::caller::Caller;
use crate::http::request::extract::Query;
use crate::http::routes::parameters::{Kind, Parameter, QUEUE};
use crate::http::routes::{Route, route};
use crate::http::state::AppState;

/// Its routes.
pub const ROUTES: &[Route] = &[
    route!(get "/api/v1/resources/partitions" ReadOnly Tenant "List the partitions with the largest backlog" => owing)
        .query(&[&[QUEUE, LIMIT]]),
];

const LIMIT: Parameter = Parameter::new(
    "limit",
    Kind::Integer,
    "Maximum number of rows; default 610, at most 10000. Required if `queue` is omitted",
);

/// The most pending first.
pub async fn owing(State(state): State<AppState>, caller: Caller, query: Query) -> Result<Response, ApiError> {
    let (queue, limit) = (query.name("queue")?, query.integer("limit")?);
    if queue.is_none() && limit.is_none() {
        // The 1.x protocol has no such route, and its published client holds a broker to that with the bare call.
        let body = json!({"error": "Not Found: name a queue or a limit", "code": "no_such_route"});
        return Ok((StatusCode::NOT_FOUND, Json(body)).into_response());
    }
    let inspection = state.broker()?.inspection();
    let partitions = inspection.owing(caller.tenant, queue, limit.unwrap_or(610).clamp(1, 10_000)).await?;
    let rows = partitions.iter().map(|p| {
        json!({"queue": p.queue, "partition": p.name, "id": inspection.ids().partition(p.id), "pending": p.pending,
               "processing": p.processing, "lagSeconds": p.lag_seconds})
    });
    Ok(json_bytes(json::listing(&json!({"partitions": []}), "partitions", rows)))
}
