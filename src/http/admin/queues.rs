//! `POST /api/v1/configure` and `DELETE /api/v1/resources/queues/:queue`. See `docs/protocol/queues.md`.

use axum::Json;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use serde_json::{Map, Value, json};

use crate::broker::QueueSwitch;
use crate::broker::catalog::options::{self, ConfigureError, ConfigureRequest};
use crate::broker::inspect::history::SECONDS_MAX;
use crate::http::error::{ApiError, envelope, told};
use crate::http::json::whole;
use crate::http::request::body::CommandBody;
use crate::http::request::caller::Caller;
use crate::http::request::extract::{Query, bad_json, check_name};
use crate::http::routes::parameters::{Kind, Parameter};
use crate::http::routes::shapes::{boolean, integer, object, text};
use crate::http::routes::{AWAY, Answer, BAD, Route, route};
use crate::http::state::AppState;

/// Its routes.
pub const ROUTES: &[Route] = &[
    route!(post "/api/v1/configure" ReadWrite Tenant "Create a queue or set its options" => configure)
        .audited()
        .body(configuration)
        .answers(&[Answer::new("200", "The stored options"), BAD, AWAY]),
    route!(delete "/api/v1/resources/queues/{queue}" Admin Tenant "Delete a queue with its messages, groups, dead letters and timers" => delete),
    route!(delete "/api/v1/resources/queues" Admin Tenant "Delete a queue whose name cannot be part of a path, such as the empty name" => delete_named)
        .query(&[&[Parameter::new("name", Kind::Text, "Name of the queue. It is required, but may be empty")]]),
    route!(post "/api/v1/resources/queues/{queue}/pause" ReadWrite Tenant "Pause delivery from a queue; pushes are still accepted" => pause).audited(),
    route!(post "/api/v1/resources/queues/{queue}/resume" ReadWrite Tenant "Resume delivery from a paused queue" => resume).audited(),
    route!(post "/api/v1/resources/queues/{queue}/history" ReadWrite Tenant "Record the deliveries and acknowledgements of a queue's messages" => history).audited()
        .body(|| object(&["seconds"], json!({"seconds": integer("Seconds to keep the records, up to 90 days; 0 turns recording off")}))),
];

/// Creates a queue or rewrites its options; answers what is stored now.
pub async fn configure(State(state): State<AppState>, caller: Caller, body: CommandBody) -> Result<Response, ApiError> {
    let body: Map<String, Value> = serde_json::from_slice(&body).map_err(|error| bad_json(&body, &error))?;
    let mut request = match ConfigureRequest::parse(body) {
        Ok(request) => request,
        Err(error) => {
            let mut body = json!({"error": error.to_string()});
            if let ConfigureError::Option { name, .. } = error {
                body["invalid"] = name.into();
            }
            return Ok(told("bad_request", StatusCode::BAD_REQUEST, body));
        }
    };
    check_name("queue", &request.queue)?;
    let ignored = std::mem::take(&mut request.ignored);
    let queue = state.broker()?.configure(caller.tenant, request).await?;
    let mut body = json!({
        "configured": true,
        "queueId": state.broker()?.ids().queue(queue.id),
        "partitionId": null,
        "queue": queue.name,
        "namespace": queue.options.namespace,
        "task": queue.options.task,
        "storage": "segments",
        "options": options::echo(&queue),
    });
    if !ignored.is_empty() {
        body["ignored"] = ignored.iter().map(|field| field.name.as_str()).collect();
        body["warnings"] = ignored.iter().map(|field| field.warning.as_str()).collect();
    }
    Ok(Json(body).into_response())
}

/// Removes a queue and everything keyed to it. An unknown queue is no error: clients delete before they create.
pub async fn delete(
    State(state): State<AppState>,
    caller: Caller,
    Path(queue): Path<String>,
) -> Result<Response, ApiError> {
    check_name("queue", &queue)?;
    let body = if state.broker()?.delete_queue(caller.queue(&queue)).await? {
        json!({"deleted": true, "queue": queue, "existed": true})
    } else {
        json!({"deleted": false, "queue": queue, "existed": false,
               "message": "Queue not found, nothing was deleted"})
    };
    Ok(Json(body).into_response())
}

/// Like [`delete`], with the name in the query string. A push can create a queue whose name is empty.
pub async fn delete_named(state: State<AppState>, caller: Caller, query: Query) -> Result<Response, ApiError> {
    if !query.given("name") {
        return Err(ApiError::BadRequest("name is required".to_owned()));
    }
    delete(state, caller, Path(query.text("name").unwrap_or_default().to_owned())).await
}

/// From now on pops get nothing. Leases that are out can be acknowledged.
pub async fn pause(
    State(state): State<AppState>,
    caller: Caller,
    Path(queue): Path<String>,
) -> Result<Response, ApiError> {
    switch(&state, caller, &queue, QueueSwitch::Paused(true)).await
}

/// Pops that wait are served.
pub async fn resume(
    State(state): State<AppState>,
    caller: Caller,
    Path(queue): Path<String>,
) -> Result<Response, ApiError> {
    switch(&state, caller, &queue, QueueSwitch::Paused(false)).await
}

/// Holds for what happens from now on.
pub async fn history(
    State(state): State<AppState>,
    caller: Caller,
    Path(queue): Path<String>,
    body: CommandBody,
) -> Result<Response, ApiError> {
    let body: Value = serde_json::from_slice(&body).map_err(|error| bad_json(&body, &error))?;
    switch(&state, caller, &queue, history_for(whole(&body["seconds"]))?).await
}

/// The switch for a number that a client sent.
pub fn history_for(seconds: Option<i64>) -> Result<QueueSwitch, ApiError> {
    let seconds = seconds.and_then(|seconds| i32::try_from(seconds).ok()).filter(|s| (0..=SECONDS_MAX).contains(s));
    seconds
        .map(QueueSwitch::History)
        .ok_or_else(|| ApiError::BadRequest(format!("seconds must be from 0 to {SECONDS_MAX}")))
}

async fn switch(state: &AppState, caller: Caller, queue: &str, switch: QueueSwitch) -> Result<Response, ApiError> {
    check_name("queue", queue)?;
    if !state.broker()?.switch_queue(caller.queue(queue), switch).await? {
        return Ok(envelope(StatusCode::NOT_FOUND, "Queue not found"));
    }
    let body = match switch {
        QueueSwitch::Paused(is_paused) => json!({"queue": queue, "paused": is_paused}),
        QueueSwitch::History(seconds) => json!({"queue": queue, "historySeconds": seconds}),
    };
    Ok(Json(body).into_response())
}

fn configuration() -> Value {
    let options = object(
        &[],
        json!({"namespace": text("Namespace label, for pops across queues"), "task": text("Task label, for pops across queues"), "leaseTime": integer("Lease duration in seconds; default 300"),
               "retryLimit": integer("How many times a failed message is retried; default 3"),
               "retryDelay": integer("Milliseconds before a failed message is redelivered; default 0"),
               "retryBackoff": {"type": "number", "description": "Multiplies `retryDelay` after each failure; from 1 to 100, default 1"},
               "retryDelayMax": integer("Longest retry delay in milliseconds; default 0 (no limit)"),
               "maxDeliveries": integer("Deliveries without an ack after which a message becomes a dead letter; at most 1000, default 0 (off)"),
               "deadLetterQueue": boolean("Keep messages that have used up their retries as dead letters; default true"),
               "dlqAfterMaxRetries": boolean("Like `deadLetterQueue`; dead letters are kept unless both are false; default true"),
               "delayedProcessing": integer("Seconds before a message is delivered; default 0"),
               "windowBuffer": integer("Seconds that a partition collects messages before delivering them; default 0"),
               "minPopWaitTime": integer("Milliseconds that a long poll waits for a full batch; at most 60000, default 0"),
               "retentionEnabled": boolean("Enables `retentionSeconds` and `completedRetentionSeconds`; default false"),
               "retentionSeconds": integer("Delete messages older than this, consumed or not; default 0 (never)"),
               "completedRetentionSeconds": integer("Delete messages older than this that all groups have consumed; default 0 (never)"),
               "maxWaitTimeSeconds": integer("Delete messages older than this, even without `retentionEnabled`; default 0 (never)"),
               "encryptionEnabled": boolean("Encrypt payloads at rest; default false"),
               "dedupWindowSeconds": integer("Seconds in which a repeated transaction id is a duplicate; default 3600, 0 is off"),
               "retentionSinkHold": text("If not empty, retention keeps messages for at least `retentionSinkHoldMaxSeconds`"),
               "retentionSinkHoldMaxSeconds": integer("Minimum retention in seconds while `retentionSinkHold` is set; default 604800"),
               "priority": integer("Stored for compatibility; has no effect"), "ttl": integer("Stored for compatibility; has no effect"),
               "maxSize": integer("Stored for compatibility; has no effect")}),
    );
    object(
        &["queue"],
        json!({"queue": text("Name of the queue"), "namespace": text("Namespace label, for pops across queues"), "task": text("Task label, for pops across queues"), "options": options,
               "mode": {"type": "string", "enum": ["replace", "merge"],
                        "description": "`replace` (the default) resets omitted options to their defaults; `merge` keeps them"}}),
    )
}
