//! Routes that create, configure, pause and delete queues. See `docs/reference/protocol/queues.md`.

use axum::Json;
use axum::extract::Path;
use axum::http::StatusCode;
use axum::response::IntoResponse;
use serde_json::{Map, Value, json};

use crate::broker::ack::history::SECONDS_MAX;
use crate::broker::admin::queues::QueueSwitch;
use crate::broker::catalog::options::{self, ConfigureError, ConfigureRequest};
use crate::http::access::Access;
use crate::http::error::{ApiError, ApiResult, custom_error, envelope};
use crate::http::json::whole;
use crate::http::names::{Place, is_spelling_of};
use crate::http::permits;
use crate::http::request::audited::nothing_done;
use crate::http::request::body::CommandBody;
use crate::http::request::caller::{Caller, Credential};
use crate::http::request::extract::{Query, bad_json, check_name};
use crate::http::routes::ResponseSpec;
use crate::http::routes::parameters::{Kind, Parameter};
use crate::http::routes::queue_schemas as schemas;
use crate::http::routes::{ABSENT, Route, route};
use crate::http::state::AppState;

const CONFLICT: ResponseSpec = ResponseSpec::new("409", "The queue's present use forbids the change");
const ENCRYPTION_KEPT: &str =
    "encryptionEnabled stays true; to turn encryption off, send false with \"mode\": \"merge\"";

pub const ROUTES: &[Route] = &[
    route!(post "/api/v1/configure" ReadWrite Tenant "Create a queue or set its options" => configure)
        .deletes_by_content()
        .audited()
        .body(schemas::CONFIGURE_REQUEST)
        .returns(schemas::CONFIGURE_RESPONSE)
        .responses(&[CONFLICT])
        .errors(schemas::CONFIGURE_ERROR),
    route!(delete "/api/v1/resources/queues/{queue}" Admin Tenant "Delete a queue with its messages, groups, dead letters and timers" => delete)
        .returns(schemas::DELETED),
    route!(delete "/api/v1/resources/queues" Admin Tenant "Delete a queue whose name cannot be part of a path, such as the empty name" => delete_named)
        .query(&[&[Parameter::new("name", Kind::Text, "Name of the queue, which may be empty").required()]])
        .returns(schemas::DELETED),
    route!(post "/api/v1/resources/queues/{queue}/pause" ReadWrite Tenant "Pause delivery from a queue; pushes are still accepted" => pause)
        .deletes()
        .audited()
        .returns(schemas::PAUSED)
        .responses(&[ABSENT]),
    route!(post "/api/v1/resources/queues/{queue}/resume" ReadWrite Tenant "Resume delivery from a paused queue" => resume)
        .deletes()
        .audited()
        .returns(schemas::PAUSED)
        .responses(&[ABSENT]),
    route!(post "/api/v1/consumer-groups/{group}/queues/{queue}/pause" ReadWrite Tenant "Pause delivery from a queue to one consumer group" => pause_group)
        .deletes()
        .audited()
        .returns(schemas::PAUSED)
        .responses(&[ABSENT, CONFLICT]),
    route!(post "/api/v1/consumer-groups/{group}/queues/{queue}/resume" ReadWrite Tenant "Resume delivery from a queue to one consumer group" => resume_group)
        .deletes()
        .audited()
        .returns(schemas::PAUSED)
        .responses(&[ABSENT]),
    route!(post "/api/v1/resources/queues/{queue}/history" ReadWrite Tenant "Record the deliveries and acknowledgements of a queue's messages" => history)
        .audited()
        .body(schemas::HISTORY_REQUEST)
        .returns(schemas::HISTORY)
        .responses(&[ABSENT]),
];

/// Creates a queue or changes its options, and returns the stored options.
pub async fn configure(state: AppState, caller: Caller, credential: Credential, body: CommandBody) -> ApiResult {
    let body: Map<String, Value> = serde_json::from_slice(&body).map_err(|error| bad_json(&body, &error))?;
    // Other unknown fields are only reported, but an option can start to delete messages.
    for (name, value) in body.iter().chain(body.get("options").and_then(Value::as_object).into_iter().flatten()) {
        if is_spelling_of(name, "dryRun") && !matches!(value, Value::Null | Value::Bool(false)) {
            return Err(Place::Body.refuse(name, None::<&str>).into());
        }
    }
    let mut request = match ConfigureRequest::parse(body) {
        Ok(request) => request,
        Err(error) => {
            let mut body = json!({"error": error.to_string()});
            if let ConfigureError::Option { name, .. } = error {
                body["invalid"] = name.into();
            }
            return Ok(custom_error("bad_request", StatusCode::BAD_REQUEST, body));
        }
    };
    check_name("queue", &request.queue)?;
    let ignored = std::mem::take(&mut request.ignored);
    let declines_encryption = request.declines_encryption();
    let unchanged = if credential.is_restricted(Access::ReadWrite) {
        permits::check_declaration(&state, caller, &credential, &request).await?
    } else {
        None
    };
    let queue = match &unchanged {
        Some(queue) => queue.clone(),
        None => state.broker()?.queue_admin().configure(caller.tenant, request).await?,
    };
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
    }
    let conflicts = options::conflicts::warnings(&queue.options);
    let kept = (declines_encryption && queue.options.encryption_enabled).then(|| ENCRYPTION_KEPT.to_owned());
    let warnings: Vec<String> = ignored.into_iter().map(|field| field.warning).chain(conflicts).chain(kept).collect();
    if !warnings.is_empty() {
        body["warnings"] = warnings.into();
    }
    let response = Json(body).into_response();
    Ok(if unchanged.is_some() { nothing_done(response) } else { response })
}

/// Deletes a queue with all its data. An unknown queue is not an error, because clients delete a queue before they
/// create it.
pub async fn delete(state: AppState, caller: Caller, Path(queue): Path<String>) -> ApiResult {
    check_name("queue", &queue)?;
    let body = if state.broker()?.queue_admin().delete(caller.queue(&queue)).await? {
        json!({"deleted": true, "queue": queue, "existed": true})
    } else {
        json!({"deleted": false, "queue": queue, "existed": false,
               "message": "Queue not found, nothing was deleted"})
    };
    Ok(Json(body).into_response())
}

/// Deletes the queue named in the query string. A URL path cannot express the empty name, which a queue may have.
pub async fn delete_named(state: AppState, caller: Caller, query: Query) -> ApiResult {
    if !query.given("name") {
        return Err(ApiError::BadRequest("name is required".to_owned()));
    }
    delete(state, caller, Path(query.text("name").unwrap_or_default().to_owned())).await
}

/// Pauses a queue, so that pops return no messages. Messages that are already leased can still be acknowledged.
pub async fn pause(state: AppState, caller: Caller, Path(queue): Path<String>) -> ApiResult {
    switch(&state, caller, &queue, QueueSwitch::Paused(true)).await
}

pub async fn resume(state: AppState, caller: Caller, Path(queue): Path<String>) -> ApiResult {
    switch(&state, caller, &queue, QueueSwitch::Paused(false)).await
}

pub async fn pause_group(state: AppState, caller: Caller, Path((group, queue)): Path<(String, String)>) -> ApiResult {
    check_name("group", &group)?;
    switch(&state, caller, &queue, QueueSwitch::GroupPaused(group, true)).await
}

pub async fn resume_group(state: AppState, caller: Caller, Path((group, queue)): Path<(String, String)>) -> ApiResult {
    check_name("group", &group)?;
    switch(&state, caller, &queue, QueueSwitch::GroupPaused(group, false)).await
}

/// Sets how long a queue keeps a log of each message's deliveries and acks. It applies only to future events.
pub async fn history(state: AppState, caller: Caller, Path(queue): Path<String>, body: CommandBody) -> ApiResult {
    let body: Value = serde_json::from_slice(&body).map_err(|error| bad_json(&body, &error))?;
    switch(&state, caller, &queue, history_for(whole(&body["seconds"]))?).await
}

/// Validates for how many seconds a client wants a queue to keep its log of deliveries and acks.
pub fn history_for(seconds: Option<i64>) -> ApiResult<QueueSwitch> {
    let seconds = seconds.and_then(|seconds| i32::try_from(seconds).ok()).filter(|s| (0..=SECONDS_MAX).contains(s));
    seconds
        .map(QueueSwitch::History)
        .ok_or_else(|| ApiError::BadRequest(format!("seconds must be from 0 to {SECONDS_MAX}")))
}

async fn switch(state: &AppState, caller: Caller, queue: &str, switch: QueueSwitch) -> ApiResult {
    check_name("queue", queue)?;
    if !state.broker()?.queue_admin().switch(caller.queue(queue), switch.clone()).await? {
        let is_of_group = matches!(switch, QueueSwitch::GroupPaused(..));
        return Ok(envelope(
            StatusCode::NOT_FOUND,
            if is_of_group { "Consumer group not found on this queue" } else { "Queue not found" },
        ));
    }
    let body = match switch {
        QueueSwitch::GroupPaused(group, is_paused) => {
            json!({"queue": queue, "consumerGroup": group, "paused": is_paused})
        }
        QueueSwitch::Paused(is_paused) => json!({"queue": queue, "paused": is_paused}),
        QueueSwitch::History(seconds) => json!({"queue": queue, "historySeconds": seconds}),
    };
    Ok(Json(body).into_response())
}
