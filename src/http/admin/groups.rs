//! Consumer groups, the operator's side: subscription, seek, delete. See `docs/protocol/groups.md`.

use axum::Json;
use axum::extract::{Path, RawQuery, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use serde_json::{Map, Value, json};

use crate::broker::admin::groups::SeekTo;
use crate::http::error::ApiError;
use crate::http::json::{instant, whole};
use crate::http::request::audited::nothing_done;
use crate::http::request::body::CommandBody;
use crate::http::request::caller::Caller;
use crate::http::request::extract::{Query, check_name, object, time_of};
use crate::http::routes::parameters::{Kind, Parameter};
use crate::http::routes::shapes::{self, boolean, text};
use crate::http::routes::{ABSENT, AWAY, Answer, BAD, Route, route};
use crate::http::state::AppState;

/// Its routes.
pub const ROUTES: &[Route] = &[
    route!(delete "/api/v1/consumer-groups/{group}" Admin Tenant "Delete a consumer group from all queues" => delete)
        .query(&[&[DELETE_METADATA]]),
    route!(delete "/api/v1/consumer-groups/{group}/queues/{queue}" Admin Tenant "Delete a consumer group from one queue" => delete_of_queue)
    .query(&[&[DELETE_METADATA]]),
    route!(post "/api/v1/consumer-groups/{group}/subscription" ReadWrite Tenant "Change a group's subscription timestamp" => subscription).audited()
    .body(subscription_body),
    route!(post "/api/v1/consumer-groups/{group}/queues/{queue}/seek" ReadWrite Tenant "Move a group's cursors on a queue" => seek_queue).audited()
    .body(destination_shape)
    .answers(&[Answer::new("200", "The result of the seek"), BAD, ABSENT, AWAY]),
    route!(post "/api/v1/consumer-groups/{group}/queues/{queue}/partitions/{partition}/seek" ReadWrite Tenant "Move a group's cursor on a partition" => seek_partition).audited()
    .optional_body(destination_shape)
    .answers(&[Answer::new("200", "The result of the seek"), BAD, ABSENT, AWAY]),
];

/// `POST /api/v1/consumer-groups/:group/subscription`.
pub async fn subscription(
    State(state): State<AppState>,
    caller: Caller,
    Path(group): Path<String>,
    body: CommandBody,
) -> Result<Response, ApiError> {
    check_name("group", &group)?;
    let body = object(&body)?;
    let missing = || ApiError::BadRequest("subscriptionTimestamp is required".to_owned());
    let text = text_of(&body, "subscriptionTimestamp")?.ok_or_else(missing)?;
    let admin = state.broker()?.group_admin();
    let at = time_of("subscriptionTimestamp", text)?;
    let rows = admin.move_subscription(caller.tenant, &group, at).await?;
    Ok(Json(json!({"success": true, "consumerGroup": group, "newTimestamp": text, "rowsUpdated": rows}))
        .into_response())
}

/// `POST /api/v1/consumer-groups/:group/queues/:queue/seek`.
pub async fn seek_queue(
    State(state): State<AppState>,
    caller: Caller,
    Path((group, queue)): Path<(String, String)>,
    body: CommandBody,
) -> Result<Response, ApiError> {
    check_name("group", &group)?;
    check_name("queue", &queue)?;
    let nowhere = || ApiError::BadRequest("Must specify toEnd=true or a timestamp".to_owned());
    let to = destination(&body)?.ok_or_else(nowhere)?;
    if is_dry(&body)? {
        return preview(&state, caller, &group, &queue, None, to).await.map(nothing_done);
    }
    let Some(partitions) = state.broker()?.group_admin().seek(&group, caller.queue(&queue), None, to).await? else {
        let body = json!({"success": false, "error": "Queue not found or has no partitions", "consumerGroup": group,
                          "queueName": queue, "partitionsUpdated": 0});
        return Ok((StatusCode::NOT_FOUND, Json(body)).into_response());
    };
    let (to_end, target) = echo(to);
    Ok(Json(json!({"success": true, "consumerGroup": group, "queueName": queue, "seekToEnd": to_end,
                   "targetTimestamp": target, "partitionsUpdated": partitions}))
    .into_response())
}

/// `POST /api/v1/consumer-groups/:group/queues/:queue/partitions/:partition/seek`. No destination means the end: the Go
/// client sends `{}` for it.
pub async fn seek_partition(
    State(state): State<AppState>,
    caller: Caller,
    Path((group, queue, partition)): Path<(String, String, String)>,
    body: CommandBody,
) -> Result<Response, ApiError> {
    check_name("group", &group)?;
    check_name("queue", &queue)?;
    check_name("partition", &partition)?;
    let to = destination(&body)?.unwrap_or(SeekTo::End);
    if is_dry(&body)? {
        return preview(&state, caller, &group, &queue, Some(&partition), to).await.map(nothing_done);
    }
    let sought = state.broker()?.group_admin().seek(&group, caller.queue(&queue), Some(&partition), to).await?;
    if sought.is_none() {
        let body = json!({"success": false, "error": "Partition not found"});
        return Ok((StatusCode::NOT_FOUND, Json(body)).into_response());
    }
    let (to_end, target) = echo(to);
    Ok(Json(json!({"success": true, "consumerGroup": group, "queueName": queue, "partitionName": partition,
                   "seekToEnd": to_end, "targetTimestamp": target, "updated": true}))
    .into_response())
}

/// Whether the caller only wants to know what a seek would do.
fn is_dry(body: &[u8]) -> Result<bool, ApiError> {
    match object(body)?.get("dryRun") {
        None | Some(Value::Null) => Ok(false),
        Some(Value::Bool(is_dry)) => Ok(*is_dry),
        Some(_) => Err(ApiError::BadRequest("dryRun must be a boolean".to_owned())),
    }
}

async fn preview(
    state: &AppState,
    caller: Caller,
    group: &str,
    queue: &str,
    partition: Option<&str>,
    to: SeekTo,
) -> Result<Response, ApiError> {
    let found = state.broker()?.console().preview_seek(group, caller.queue(queue), partition, to).await?;
    let Some(preview) = found else {
        let body = json!({"success": false, "dryRun": true, "error": "Queue or partition not found"});
        return Ok((StatusCode::NOT_FOUND, Json(body)).into_response());
    };
    let (to_end, target) = echo(to);
    Ok(Json(json!({"success": true, "dryRun": true, "seekToEnd": to_end, "targetTimestamp": target,
                   "partitions": preview.partitions, "readAgain": preview.again, "skipped": preview.skipped,
                   "leasesEnded": preview.leases, "truncated": preview.is_cut}))
    .into_response())
}

/// `DELETE /api/v1/consumer-groups/:group`.
pub async fn delete(
    State(state): State<AppState>,
    caller: Caller,
    Path(group): Path<String>,
    RawQuery(query): RawQuery,
) -> Result<Response, ApiError> {
    delete_of(&state, caller, &group, None, query.as_deref()).await
}

/// `DELETE /api/v1/consumer-groups/:group/queues/:queue`.
pub async fn delete_of_queue(
    State(state): State<AppState>,
    caller: Caller,
    Path((group, queue)): Path<(String, String)>,
    RawQuery(query): RawQuery,
) -> Result<Response, ApiError> {
    delete_of(&state, caller, &group, Some(&queue), query.as_deref()).await
}

async fn delete_of(
    state: &AppState,
    caller: Caller,
    group: &str,
    queue: Option<&str>,
    query: Option<&str>,
) -> Result<Response, ApiError> {
    check_name("group", group)?;
    if let Some(queue) = queue {
        check_name("queue", queue)?;
    }
    let registration = Query::parse(query)?.boolean("deleteMetadata")?.unwrap_or(true);
    let deleted = state.broker()?.group_admin().delete(caller.tenant, group, queue, registration).await?;
    let mut body = json!({"success": true, "consumerGroup": group, "deletedPartitions": deleted,
                          "metadataDeleted": registration});
    if let Some(queue) = queue {
        body["queueName"] = queue.into();
    }
    Ok(Json(body).into_response())
}

/// Where a seek goes; `None` if the body names nothing. `toEnd: true` beats a timestamp.
fn destination(body: &[u8]) -> Result<Option<SeekTo>, ApiError> {
    let body = object(body)?;
    let to_end = match body.get("toEnd") {
        None | Some(Value::Null) => false,
        Some(Value::Bool(to_end)) => *to_end,
        Some(_) => return Err(ApiError::BadRequest("toEnd must be a boolean".to_owned())),
    };
    if let Some(offset) = body.get("offset").filter(|offset| !offset.is_null()) {
        let is_alone = !to_end && text_of(&body, "timestamp")?.is_none();
        let offset = whole(offset).filter(|offset| *offset >= 0 && is_alone);
        let bad =
            || ApiError::BadRequest("offset must be a whole number from 0, without toEnd or timestamp".to_owned());
        return Ok(Some(SeekTo::Offset(offset.ok_or_else(bad)?.into())));
    }
    match text_of(&body, "timestamp")? {
        _ if to_end => Ok(Some(SeekTo::End)),
        None => Ok(None),
        Some(text) => Ok(Some(SeekTo::Timestamp(time_of("timestamp", text)?))),
    }
}

/// `seekToEnd` and `targetTimestamp`.
fn echo(to: SeekTo) -> (bool, Option<String>) {
    match to {
        SeekTo::End => (true, None),
        SeekTo::Offset(_) => (false, None),
        SeekTo::Timestamp(at) => (false, Some(instant(at))),
    }
}

/// A text; the empty one counts as absent.
fn text_of<'a>(body: &'a Map<String, Value>, key: &str) -> Result<Option<&'a str>, ApiError> {
    match body.get(key) {
        None | Some(Value::Null) => Ok(None),
        Some(Value::String(text)) => Ok(Some(text.as_str()).filter(|text| !text.trim().is_empty())),
        Some(_) => Err(ApiError::BadRequest(format!("{key} must be a string"))),
    }
}

const DELETE_METADATA: Parameter =
    Parameter::new("deleteMetadata", Kind::Boolean, "Also delete the group's stored start position; default true");

fn destination_shape() -> Value {
    shapes::object(
        &[],
        json!({"timestamp": text("Continue with the first message stored at or after this ISO-8601 time"),
               "offset": shapes::integer("Continue with the message at this offset, on each partition that the seek covers"),
               "toEnd": boolean("Skip all stored messages"),
               "dryRun": boolean("Report how many messages would be redelivered or skipped, and change nothing; default false")}),
    )
}

fn subscription_body() -> Value {
    shapes::object(
        &["subscriptionTimestamp"],
        json!({"subscriptionTimestamp": text("The new start time, in ISO-8601 format")}),
    )
}
