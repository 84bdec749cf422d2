//! Routes that set a consumer group's start time, move its cursors (seek) and delete it. See `docs/reference/protocol/groups.md`.

use axum::Json;
use axum::extract::{Path, RawQuery};
use axum::http::StatusCode;
use axum::response::IntoResponse;
use serde_json::{Map, Value, json};

use crate::broker::admin::group_use::Reports;
use crate::broker::admin::groups::{SeekTo, Unread};
use crate::broker::error::BrokerError;
use crate::http::error::{ApiError, ApiResult, ERROR, envelope};
use crate::http::json::whole;
use crate::http::request::audited::nothing_done;
use crate::http::request::body::CommandBody;
use crate::http::request::caller::Caller;
use crate::http::request::extract::{Query, check_name, object, time_of};
use crate::http::routes::parameters::{Kind, Parameter};
use crate::http::routes::{ABSENT, ResponseSpec, Route, route};
use crate::http::schema::models::{Described, Time, models, reply};
use crate::http::schema::{
    BOOLEAN, COUNT, FALSE, INTEGER, Schema, TEXT, TIME, TRUE, component, fields_of, one_of, optional, required,
};
use crate::http::state::AppState;

pub const ROUTES: &[Route] = &[
    route!(delete "/api/v1/consumer-groups/{group}" Admin Tenant "Delete a consumer group from all queues" => delete)
        .query(DELETE_QUERY)
        .returns(GroupDeleted::SCHEMA)
        .responses(&[IN_USE]),
    route!(delete "/api/v1/consumer-groups/{group}/queues/{queue}" Admin Tenant "Delete a consumer group from one queue" => delete_of_queue)
        .query(DELETE_QUERY)
        .returns(GroupDeleted::SCHEMA)
        .responses(&[IN_USE]),
    route!(post "/api/v1/consumer-groups/{group}/subscription" ReadWrite Tenant "Change a group's subscription timestamp" => subscription)
        .deletes()
        .audited()
        .body(SUBSCRIPTION_REQUEST)
        .returns(SubscriptionChanged::SCHEMA),
    route!(post "/api/v1/consumer-groups/{group}/queues/{queue}/seek" ReadWrite Tenant "Move a group's cursors on a queue" => seek_queue)
        .deletes()
        .audited()
        .body(SEEK_REQUEST)
        .returns(QUEUE_SEEK_RESPONSE)
        .responses(&[ABSENT])
        .errors(SEEK_ERROR),
    route!(post "/api/v1/consumer-groups/{group}/queues/{queue}/partitions/{partition}/seek" ReadWrite Tenant "Move a group's cursor on a partition" => seek_partition)
        .deletes()
        .audited()
        .optional_body(SEEK_REQUEST)
        .returns(PARTITION_SEEK_RESPONSE)
        .responses(&[ABSENT])
        .errors(SEEK_ERROR),
];

const SUBSCRIPTION_REQUEST: Schema = component(
    "SubscriptionRequest",
    "The new start of a consumer group.",
    &[required("subscriptionTimestamp", TIME, "")],
);

const SEEK_REQUEST: Schema = component(
    "SeekRequest",
    "Where a consumer group continues. Give one of `timestamp`, `offset` and `toEnd`.",
    &[
        optional("timestamp", TIME, "Continue with the first message stored at or after this time"),
        optional("offset", COUNT, "Continue with the message at this offset, on each partition that the seek covers"),
        optional("toEnd", BOOLEAN, "Skip all stored messages"),
        optional(
            "rewindOnly",
            BOOLEAN,
            "Keep the unread messages before the position, instead of skipping them. Also removes the dead letters of the messages that are delivered again; default false",
        ),
        optional(
            "dryRun",
            BOOLEAN,
            "Report how many messages would be redelivered or skipped, and change nothing; default false",
        ),
    ],
);

const SEEK_ERROR: Schema = component(
    "SeekError",
    "A seek that changed nothing.",
    &[
        fields_of(ERROR),
        optional("success", FALSE, ""),
        optional("dryRun", TRUE, ""),
        optional("consumerGroup", TEXT, ""),
        optional("queueName", TEXT, ""),
        optional("partitionsUpdated", INTEGER, "Always 0"),
    ],
);

const QUEUE_SEEK_RESPONSE: Schema = one_of(
    "QueueSeekResponse",
    "The result of the seek, or its preview with `dryRun`.",
    &[QueueSeekResult::SCHEMA, SeekPreview::SCHEMA],
);
const PARTITION_SEEK_RESPONSE: Schema = one_of(
    "PartitionSeekResponse",
    "The result of the seek, or its preview with `dryRun`.",
    &[PartitionSeekResult::SCHEMA, SeekPreview::SCHEMA],
);

models! {
    Serialize, "camelCase";

    /// The start of the group was changed.
    struct SubscriptionChanged<'a> {
        success: bool = TRUE,
        consumer_group: &'a str,
        /// The timestamp as it was sent.
        new_timestamp: &'a str,
        /// Number of queues on which the group is registered.
        rows_updated: usize,
    }

    /// The destination of a seek.
    struct SeekTarget {
        seek_to_end: bool,
        /// Null for a seek to the end or to an offset.
        target_timestamp: Option<Time>,
    }

    /// The group's cursors on the queue were moved.
    struct QueueSeekResult<'a> {
        success: bool = TRUE,
        consumer_group: &'a str,
        queue_name: &'a str,
        #[serde(flatten)]
        target: SeekTarget,
        partitions_updated: i64,
        /// Number of unread messages that were skipped.
        skipped: i64,
        /// With `rewindOnly`, the number of dead letters that were removed, because their messages are delivered again.
        #[serde(skip_serializing_if = "Option::is_none")]
        dead_letters_removed: Option<i64>,
    }

    /// The group's cursor on the partition was moved.
    struct PartitionSeekResult<'a> {
        success: bool = TRUE,
        consumer_group: &'a str,
        queue_name: &'a str,
        partition_name: &'a str,
        #[serde(flatten)]
        target: SeekTarget,
        updated: bool = TRUE,
        /// Number of unread messages that were skipped.
        skipped: i64,
        /// With `rewindOnly`, the number of dead letters that were removed, because their messages are delivered again.
        #[serde(skip_serializing_if = "Option::is_none")]
        dead_letters_removed: Option<i64>,
    }

    /// What a seek would do.
    struct SeekPreview {
        success: bool = TRUE,
        dry_run: bool = TRUE,
        #[serde(flatten)]
        target: SeekTarget,
        partitions: i64,
        /// Number of messages that would be delivered again.
        read_again: i64,
        /// Number of messages that would be skipped.
        skipped: i64,
        /// Number of unread messages before the position that `rewindOnly` would keep.
        unread_kept: i64,
        leases_ended: i64,
        /// With `rewindOnly`, the number of dead letters that would be removed.
        #[serde(skip_serializing_if = "Option::is_none")]
        dead_letters_removed: Option<i64>,
        /// Whether the group does not exist, so that the seek would create it.
        creates_group: bool,
        /// Always true. `regent seek` of release 0.8.0 refuses a rewind without it.
        supports_rewind_only: bool = TRUE,
        /// Whether the counts cover only some of the partitions.
        truncated: bool,
    }

    /// The group was deleted. An unknown group is not an error.
    struct GroupDeleted<'a> {
        success: bool = TRUE,
        /// Present in a dry run, which deletes nothing.
        #[serde(skip_serializing_if = "Option::is_none")]
        dry_run: Option<bool>,
        consumer_group: &'a str,
        /// Number of deleted cursors.
        deleted_partitions: i64,
        metadata_deleted: bool,
        #[serde(skip_serializing_if = "Option::is_none")]
        queue_name: Option<&'a str>,
    }
}

pub async fn subscription(state: AppState, caller: Caller, Path(group): Path<String>, body: CommandBody) -> ApiResult {
    check_name("group", &group)?;
    let body = object(&body)?;
    let missing = || ApiError::BadRequest("subscriptionTimestamp is required".to_owned());
    let text = text_of(&body, "subscriptionTimestamp")?.ok_or_else(missing)?;
    let admin = state.broker()?.group_admin();
    let at = time_of("subscriptionTimestamp", text)?;
    let rows = admin.move_subscription(caller.tenant, &group, at).await?;
    Ok(reply(&SubscriptionChanged { success: true, consumer_group: &group, new_timestamp: text, rows_updated: rows }))
}

pub async fn seek_queue(
    state: AppState,
    caller: Caller,
    Path((group, queue)): Path<(String, String)>,
    body: CommandBody,
) -> ApiResult {
    check_name("group", &group)?;
    check_name("queue", &queue)?;
    let no_destination = || ApiError::BadRequest("Must specify toEnd=true or a timestamp".to_owned());
    let to = destination(&body)?.ok_or_else(no_destination)?;
    let fields = object(&body)?;
    let (admin, unread) = (state.broker()?.group_admin(), unread_of(&fields, to)?);
    if flag_of(&fields, "dryRun")? {
        return preview(&state, caller, &group, &queue, None, to, unread).await.map(nothing_done);
    }
    if unread == Unread::Keep && !admin.exists(&group, caller.queue(&queue)).await? {
        return Ok(envelope(StatusCode::NOT_FOUND, NO_GROUP));
    }
    let Some(sought) = admin.seek(&group, caller.queue(&queue), None, to, unread).await? else {
        let body = json!({"success": false, "error": "Queue not found or has no partitions", "consumerGroup": group,
                          "queueName": queue, "partitionsUpdated": 0});
        return Ok((StatusCode::NOT_FOUND, Json(body)).into_response());
    };
    Ok(reply(&QueueSeekResult {
        success: true,
        consumer_group: &group,
        queue_name: &queue,
        target: seek_target(to),
        partitions_updated: sought.partitions,
        skipped: sought.skipped,
        dead_letters_removed: (unread == Unread::Keep).then_some(sought.letters),
    }))
}

/// Moves a group's cursor on one partition. The body `{}` means "seek to the end", because the Go client sends that.
pub async fn seek_partition(
    state: AppState,
    caller: Caller,
    Path((group, queue, partition)): Path<(String, String, String)>,
    body: CommandBody,
) -> ApiResult {
    check_name("group", &group)?;
    check_name("queue", &queue)?;
    check_name("partition", &partition)?;
    let to = destination(&body)?.unwrap_or(SeekTo::End);
    let fields = object(&body)?;
    let (admin, unread) = (state.broker()?.group_admin(), unread_of(&fields, to)?);
    if flag_of(&fields, "dryRun")? {
        return preview(&state, caller, &group, &queue, Some(&partition), to, unread).await.map(nothing_done);
    }
    if unread == Unread::Keep && !admin.exists(&group, caller.queue(&queue)).await? {
        return Ok(envelope(StatusCode::NOT_FOUND, NO_GROUP));
    }
    let Some(sought) = admin.seek(&group, caller.queue(&queue), Some(&partition), to, unread).await? else {
        let body = json!({"success": false, "error": "Partition not found"});
        return Ok((StatusCode::NOT_FOUND, Json(body)).into_response());
    };
    Ok(reply(&PartitionSeekResult {
        success: true,
        consumer_group: &group,
        queue_name: &queue,
        partition_name: &partition,
        target: seek_target(to),
        updated: true,
        skipped: sought.skipped,
        dead_letters_removed: (unread == Unread::Keep).then_some(sought.letters),
    }))
}

fn unread_of(body: &Map<String, Value>, to: SeekTo) -> ApiResult<Unread> {
    match (flag_of(body, "rewindOnly")?, to) {
        (false, _) => Ok(Unread::Skip),
        (true, SeekTo::End) => Err(ApiError::BadRequest(
            "rewindOnly needs a timestamp or an offset, because a seek to the end only skips; nothing was changed"
                .to_owned(),
        )),
        (true, _) => Ok(Unread::Keep),
    }
}

/// Reads a boolean field, which is false if it is absent or null.
fn flag_of(body: &Map<String, Value>, key: &str) -> ApiResult<bool> {
    match body.get(key) {
        None | Some(Value::Null) => Ok(false),
        Some(Value::Bool(flag)) => Ok(*flag),
        Some(_) => Err(ApiError::BadRequest(format!("{key} must be a boolean"))),
    }
}

async fn preview(
    state: &AppState,
    caller: Caller,
    group: &str,
    queue: &str,
    partition: Option<&str>,
    to: SeekTo,
    unread: Unread,
) -> ApiResult {
    let (broker, queue) = (state.broker()?, caller.queue(queue));
    let creates_group = !broker.group_admin().exists(group, queue).await?;
    if creates_group && unread == Unread::Keep {
        return Ok(envelope(StatusCode::NOT_FOUND, NO_GROUP));
    }
    let found = broker.console().preview_seek(group, queue, partition, to).await?;
    let Some(preview) = found.map(|preview| preview.with(unread)) else {
        let body = json!({"success": false, "dryRun": true, "error": "Queue or partition not found"});
        return Ok((StatusCode::NOT_FOUND, Json(body)).into_response());
    };
    Ok(reply(&SeekPreview {
        success: true,
        dry_run: true,
        target: seek_target(to),
        partitions: preview.partitions,
        read_again: preview.again,
        skipped: preview.skipped,
        unread_kept: preview.unread,
        leases_ended: preview.leases,
        dead_letters_removed: (unread == Unread::Keep).then_some(preview.letters),
        creates_group,
        supports_rewind_only: true,
        truncated: preview.is_cut,
    }))
}

pub async fn delete(
    state: AppState,
    caller: Caller,
    Path(group): Path<String>,
    RawQuery(query): RawQuery,
) -> ApiResult {
    delete_of(&state, caller, &group, None, query.as_deref()).await
}

pub async fn delete_of_queue(
    state: AppState,
    caller: Caller,
    Path((group, queue)): Path<(String, String)>,
    RawQuery(query): RawQuery,
) -> ApiResult {
    delete_of(&state, caller, &group, Some(&queue), query.as_deref()).await
}

async fn delete_of(
    state: &AppState,
    caller: Caller,
    group: &str,
    queue: Option<&str>,
    query: Option<&str>,
) -> ApiResult {
    check_name("group", group)?;
    queue.map_or(Ok(()), |queue| check_name("queue", queue))?;
    let (query, admin) = (Query::parse(query)?, state.broker()?.group_admin());
    let flag = |name: &str| query.boolean(name).map(|flag| flag.unwrap_or(query.given(name)));
    let (registration, is_dry_run) = (query.boolean("deleteMetadata")?.unwrap_or(true), flag("dryRun")?);
    let reports = if is_dry_run { Reports::Latest } else { Reports::Next };
    if flag("ifUnused")?
        && let Some(why) = admin.find_use(caller.tenant, group, queue, reports).await?
    {
        return Err(BrokerError::Conflict(format!("the consumer group is in use: {why}; nothing was deleted")).into());
    }
    let deleted = if is_dry_run { 0 } else { admin.delete(caller.tenant, group, queue, registration).await? };
    let response = reply(&GroupDeleted {
        success: true,
        dry_run: is_dry_run.then_some(true),
        consumer_group: group,
        deleted_partitions: deleted,
        metadata_deleted: registration && !is_dry_run,
        queue_name: queue,
    });
    Ok(if is_dry_run { nothing_done(response) } else { response })
}

/// Parses the position to seek to from a request body, if it names one. `toEnd: true` overrides a timestamp.
fn destination(body: &[u8]) -> ApiResult<Option<SeekTo>> {
    let body = object(body)?;
    let to_end = flag_of(&body, "toEnd")?;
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

fn seek_target(to: SeekTo) -> SeekTarget {
    let target_timestamp = if let SeekTo::Timestamp(at) = to { Some(Time::millis(at)) } else { None };
    SeekTarget { seek_to_end: matches!(to, SeekTo::End), target_timestamp }
}

/// Reads a string field. A blank string counts as absent.
fn text_of<'a>(body: &'a Map<String, Value>, key: &str) -> ApiResult<Option<&'a str>> {
    match body.get(key) {
        None | Some(Value::Null) => Ok(None),
        Some(Value::String(text)) => Ok(Some(text.as_str()).filter(|text| !text.trim().is_empty())),
        Some(_) => Err(ApiError::BadRequest(format!("{key} must be a string"))),
    }
}

const DELETE_QUERY: &[&[Parameter]] = &[&[
    Parameter::new("deleteMetadata", Kind::Boolean, "Also delete the group's stored start position; default true"),
    Parameter::new(
        "ifUnused",
        Kind::Boolean,
        "Refuse if the group holds a lease or has recently popped; default false",
    ),
    Parameter::new("dryRun", Kind::Boolean, "Only check whether the deletion would be refused"),
]];
const IN_USE: ResponseSpec = ResponseSpec::new("409", "With `ifUnused`, the group is in use");
const NO_GROUP: &str = "Consumer group not found on this queue";
