//! Routes that list, delete, replay and purge dead letters. See `docs/reference/protocol/dead-letters.md`.

use axum::Json;
use axum::extract::Path;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use serde_json::{Map, Value, json};
use uuid::Uuid;

use crate::broker::Broker;
use crate::broker::dead_letters::{
    Deletion, Destination, LIST_ROWS_MAX, LetterListing, LetterSelector, ListRequest, ListedLetter, ReplayError,
    ReplayResult, Replayed,
};
use crate::http::admin::maintenance;
use crate::http::error::{ApiError, ApiResult, ERROR, custom_error};
use crate::http::inspect::status::{Pagination, paging};
use crate::http::json;
use crate::http::request::body::CommandBody;
use crate::http::request::caller::Caller;
use crate::http::request::extract::{Query, check_name, object};
use crate::http::request::response_memory::reserved_json;
use crate::http::routes::parameters::{CONSUMER_GROUP, Kind, PAGING, Parameter, QUEUE, QUEUE_REQUIRED};
use crate::http::routes::{ABSENT, ResponseSpec, Route, route};
use crate::http::schema::models::{Described, models, reply};
use crate::http::schema::{
    ANY, BOOLEAN, FALSE, HEADERS, INTEGER, NULL, Schema, TEXT, TIME, TRUE, array, component, fields_of, nullable,
    optional, required, words,
};
use crate::http::state::AppState;
use crate::ids::Offset;

pub const ROUTES: &[Route] = &[
    route!(delete "/api/v1/messages/{partition}/{transaction}" ReadWrite Tenant "Delete the dead letters of one message" => delete)
        .audited()
        .returns(MessageDeadLettersDeleted::SCHEMA)
        .responses(&[ABSENT])
        .errors(LETTER_ERROR),
    route!(post "/api/v1/messages/{partition}/{transaction}/retry" ReadWrite Tenant "Replay the newest dead letter of one message" => retry)
        .deletes()
        .audited()
        .optional_body(RETRY_REQUEST)
        .returns(DeadLetterReplayed::SCHEMA)
        .responses(&[ABSENT, CANNOT_REPLAY])
        .errors(LETTER_ERROR),
    route!(get "/api/v1/dlq" ReadOnly Tenant "List dead letters, newest first" => list)
        .query(&[&[QUEUE, CONSUMER_GROUP, PARTITION], PAGING])
        .returns(PAGE),
    route!(delete "/api/v1/dlq" Admin Tenant "Delete the dead letters of a queue" => purge)
        .query(&[&[QUEUE_REQUIRED, CONSUMER_GROUP, PARTITION]])
        .returns(DeadLettersPurged::SCHEMA),
    route!(post "/api/v1/dlq/{id}/replay" ReadWrite Tenant "Replay one dead letter" => replay)
        .deletes()
        .audited()
        .optional_body(REPLAY_REQUEST)
        .returns(DeadLetterReplayed::SCHEMA)
        .responses(&[ABSENT, CANNOT_REPLAY])
        .errors(LETTER_ERROR),
];

pub(super) const PARTITION: Parameter = Parameter::new("partition", Kind::Text, "Filter by partition name");

const CANNOT_REPLAY: ResponseSpec =
    ResponseSpec::new("409", "The dead letter belongs to a timer, or the group that would receive it does not exist");

const RETRY_REQUEST: Schema = component(
    "RetryRequest",
    "How to replay a dead letter.",
    &[optional(
        "onlyFailedGroup",
        BOOLEAN,
        "Deliver the message only to the consumer group that failed to process it; default false",
    )],
);

const REPLAY_REQUEST: Schema = component(
    "ReplayRequest",
    "How and where to replay a dead letter.",
    &[
        optional("queue", TEXT, "Destination queue; defaults to the message's original queue"),
        optional("partition", TEXT, "Destination partition; defaults to the message's original partition"),
        optional(
            "onlyFailedGroup",
            BOOLEAN,
            "Deliver the message only to the consumer group that failed to process it; default true, unless `queue` \
             names another queue",
        ),
    ],
);

pub(super) const LETTER_ERROR: Schema = component(
    "DeadLetterError",
    "A dead letter that was not replayed or deleted.",
    &[
        fields_of(ERROR),
        optional("success", FALSE, ""),
        optional("result", words(&["gone", "timer", "maintenance"]), ""),
        optional("dlqRowRemoved", nullable(&FALSE), "Null if it is unknown whether the replay was committed"),
        optional("dlqId", TEXT, "From the request"),
        optional("partitionId", TEXT, "From the request"),
        optional("transactionId", TEXT, "From the request"),
        optional("message", TEXT, "A longer explanation"),
        optional("truncated", TRUE, "Present if the search among the dead letters of replays gave up"),
    ],
);

const LETTER: Schema = component(
    "DeadLetter",
    "A message that a consumer group failed to process.",
    &[
        required("id", TEXT, "Id of the dead letter"),
        required("transactionId", TEXT, ""),
        optional("originalTransactionId", TEXT, "The id that the producer gave; present if the message was a replay"),
        required("partitionId", TEXT, ""),
        required("queue", TEXT, ""),
        required("partition", TEXT, ""),
        required("consumerGroup", TEXT, ""),
        required("errorMessage", TEXT, ""),
        required("createdAt", TIME, "Same as `failedAt`"),
        required("failedAt", TIME, ""),
        required("retryCount", INTEGER, ""),
        required("producerSub", NULL, ""),
        required("data", ANY, "The payload"),
        optional("headers", HEADERS, ""),
        optional("isEncrypted", TRUE, "Present if the payload is stored encrypted"),
    ],
);

const PAGE: Schema = component(
    "DeadLetterPage",
    "Dead letters, newest first.",
    &[
        required("messages", array(&LETTER), ""),
        required("pagination", Pagination::SCHEMA, ""),
        required("total", INTEGER, "Number of dead letters on this page"),
        optional("truncated", TRUE, "Present if the page ended at the size limit"),
    ],
);

models! {
    Serialize, "camelCase";

    /// The dead letters were deleted.
    struct DeadLettersPurged<'a> {
        success: bool = TRUE,
        deleted: i64,
        queue: &'a str,
        consumer_group: Option<&'a str>,
        #[serde(skip_serializing_if = "Option::is_none")]
        partition: Option<&'a str>,
    }

    /// The dead letters of the message were deleted.
    struct MessageDeadLettersDeleted<'a> {
        success: bool = TRUE,
        partition_id: &'a str,
        transaction_id: &'a str,
        message: &'a str,
    }

    /// The result of a replay.
    struct DeadLetterReplayed<'a> {
        success: bool = TRUE,
        /// `duplicate` means that the dead letter had been replayed before, and `superseded` that its group uses conflation and the partition has a later message. In both cases it is kept.
        result: &'a str = words(&["moved", "duplicate", "superseded"]),
        queue: &'a str,
        partition: &'a str,
        consumer_group: &'a str,
        dlq_id: Uuid,
        original_transaction_id: &'a str,
        replayed_as: ReplayedMessage<'a>,
        dlq_row_removed: bool,
        #[serde(skip_serializing_if = "std::ops::Not::not")]
        only_failed_group: bool,
    }

    /// The message that a replay pushed.
    struct ReplayedMessage<'a> {
        index: i32,
        /// The nil UUID if nothing was stored.
        #[serde(rename = "message_id")]
        message_id: Uuid,
        #[serde(rename = "transaction_id")]
        transaction_id: &'a str,
        queue_name: &'a str,
        status: &'a str = words(&["queued", "duplicate", "superseded"]),
        /// -1 if the dead letter is superseded.
        offset: i64,
    }
}

const LIST_ROWS_DEFAULT: i64 = 100;
const ONLY_FAILED_GROUP: &str = "onlyFailedGroup";
const ONLY_DEAD_LETTERS: &str = "no dead letter at this address; only dead letters can be deleted or replayed";

pub async fn list(state: AppState, caller: Caller, query: Query) -> ApiResult {
    let (limit, offset) = paging(&query, LIST_ROWS_DEFAULT, LIST_ROWS_MAX)?;
    let request = ListRequest {
        tenant: caller.tenant,
        queue: query.name("queue")?.map(str::to_owned),
        group: query.name("consumerGroup")?.map(str::to_owned),
        partition: query.name("partition")?.map(str::to_owned),
        limit,
        offset,
    };
    let broker = state.broker()?;
    let LetterListing { letters: rows, is_truncated, held } = broker.dead_letters().list(&request).await?;
    let mut out = Vec::with_capacity(256 + rows.iter().map(|row| row.response_bytes() + 512).sum::<usize>());
    out.extend_from_slice(b"{\"messages\":");
    json::array(&mut out, rows.iter(), |out, row| render_row(out, broker, row));
    json::integer_after(&mut out, b",\"pagination\":{\"limit\":", request.limit);
    json::integer_after(&mut out, b",\"offset\":", request.offset);
    json::integer_after(&mut out, b"},\"total\":", rows.len() as i64);
    if is_truncated {
        out.extend_from_slice(b",\"truncated\":true");
    }
    out.push(b'}');
    Ok(reserved_json(out, held))
}

fn render_row(out: &mut Vec<u8>, broker: &Broker, letter: &ListedLetter) {
    let ListedLetter { row, was_encrypted } = letter;
    let filed = json::instant(row.failed_at);
    json::string_after(out, b"{\"id\":", &row.id.to_string());
    json::string_after(out, b",\"transactionId\":", &row.transaction_id);
    if let Some(original) = letter.original_id() {
        json::string_after(out, b",\"originalTransactionId\":", &original);
    }
    json::string_after(out, b",\"partitionId\":", &broker.ids().partition(row.partition).to_string());
    json::string_after(out, b",\"queue\":", &row.queue_name);
    json::string_after(out, b",\"partition\":", &row.partition_name);
    json::string_after(out, b",\"consumerGroup\":", &row.group_name);
    json::string_after(out, b",\"errorMessage\":", &row.reason);
    json::string_after(out, b",\"createdAt\":", &filed);
    json::string_after(out, b",\"failedAt\":", &filed);
    json::integer_after(out, b",\"retryCount\":", i64::from(row.retry_count));
    out.extend_from_slice(b",\"producerSub\":null,\"data\":");
    out.extend_from_slice(if row.payload.is_empty() { b"null" } else { &row.payload });
    json::headers(out, row.headers.as_deref());
    if *was_encrypted {
        out.extend_from_slice(b",\"isEncrypted\":true");
    }
    out.push(b'}');
}

pub async fn purge(state: AppState, caller: Caller, query: Query) -> ApiResult {
    let queue = query.name("queue")?.ok_or_else(|| ApiError::BadRequest("queue is required".to_owned()))?;
    let group = query.name("consumerGroup")?;
    let partition = query.name("partition")?;
    if partition.is_none() && query.given("partition") {
        return Err(empty_filter("partition"));
    }
    let deleted = state.broker()?.dead_letters().purge(caller.queue(queue), group, partition).await?;
    Ok(reply(&DeadLettersPurged { success: true, deleted, queue, consumer_group: group, partition }))
}

/// The 400 error for a request to replay or delete dead letters in which the filter `field` is empty or blank.
pub fn empty_filter(field: &str) -> ApiError {
    ApiError::BadRequest(format!("{field} must not be empty or blank; omit it if you do not want this filter"))
}

/// Deletes the dead letters of a message and of its replays. The message itself stays in its partition.
pub async fn delete(
    state: AppState,
    caller: Caller,
    Path((partition, transaction)): Path<(String, String)>,
) -> ApiResult {
    match state.broker()?.dead_letters().delete(caller.tenant, &partition, &transaction).await? {
        Deletion::Done => {}
        Deletion::Absent => return Ok(message_not_found(&partition, &transaction)),
        Deletion::SearchCut => return Ok(search_cut(&partition, &transaction)),
    }
    let message = "Message deleted successfully";
    Ok(reply(&MessageDeadLettersDeleted {
        success: true,
        partition_id: &partition,
        transaction_id: &transaction,
        message,
    }))
}

/// Replays the newest dead letter of a message. Every field of the request body except `onlyFailedGroup` is ignored.
pub async fn retry(
    state: AppState,
    caller: Caller,
    Path((partition, transaction)): Path<(String, String)>,
    body: CommandBody,
) -> ApiResult {
    // Some clients send an arbitrary body, so parse it only if it mentions `onlyFailedGroup`. In that case invalid JSON
    // is an error, because ignoring the option would replay the message to all consumer groups.
    let has_field = body.windows(ONLY_FAILED_GROUP.len()).any(|window| window == ONLY_FAILED_GROUP.as_bytes());
    let chosen = if has_field { only_failed_group(object(&body)?.get(ONLY_FAILED_GROUP))? } else { None };
    // Queen MQ's clients expect this route to deliver to all groups.
    let to = Destination { only_failed_group: chosen.or(Some(false)), ..Destination::default() };
    if state.spool.maintenance() {
        return Ok(maintenance::no_replay());
    }
    let wanted = LetterSelector::Message(partition.clone(), transaction.clone());
    match state.broker()?.dead_letters().replay(caller.tenant, &wanted, &to).await {
        Err(ReplayError::Gone) => Ok(message_not_found(&partition, &transaction)),
        Err(ReplayError::SearchCut) => Ok(search_cut(&partition, &transaction)),
        Err(error @ ReplayError::Lookup(_)) => {
            Ok(custom_error("failed", StatusCode::INTERNAL_SERVER_ERROR, json!({"error": error.to_string()})))
        }
        other => replay_response(other),
    }
}

pub async fn replay(state: AppState, caller: Caller, Path(id): Path<String>, body: CommandBody) -> ApiResult {
    let to = destination_of(&body)?;
    if state.spool.maintenance() {
        return Ok(maintenance::no_replay());
    }
    match state.broker()?.dead_letters().replay(caller.tenant, &LetterSelector::Id(id.clone()), &to).await {
        Err(error @ ReplayError::Gone) => {
            let body = json!({"success": false, "result": "gone", "dlqId": id, "error": error.to_string(),
                              "message": "no dead letter with this id; it may have been replayed or deleted"});
            Ok((StatusCode::NOT_FOUND, Json(body)).into_response())
        }
        other => replay_response(other),
    }
}

fn destination_of(body: &[u8]) -> ApiResult<Destination> {
    let body = object(body)?;
    Ok(Destination {
        queue: name_of(&body, "queue")?,
        partition: name_of(&body, "partition")?,
        only_failed_group: only_failed_group(body.get(ONLY_FAILED_GROUP))?,
    })
}

pub(super) fn only_failed_group(value: Option<&Value>) -> ApiResult<Option<bool>> {
    match value {
        None | Some(Value::Null) => Ok(None),
        Some(Value::Bool(flag)) => Ok(Some(*flag)),
        Some(_) => Err(ApiError::BadRequest(format!("{ONLY_FAILED_GROUP} must be true or false"))),
    }
}

fn name_of(body: &Map<String, Value>, key: &str) -> ApiResult<Option<String>> {
    let name = match body.get(key) {
        None | Some(Value::Null) => return Ok(None),
        Some(Value::String(name)) => name.trim(),
        Some(_) => return Err(ApiError::BadRequest(format!("{key} must be a string"))),
    };
    if name.is_empty() {
        return Err(ApiError::BadRequest(format!("{key} must not be blank")));
    }
    check_name(key, name)?;
    Ok(Some(name.to_owned()))
}

fn replay_response(replayed: Result<Replayed, ReplayError>) -> ApiResult {
    let replayed = match replayed {
        Ok(replayed) => replayed,
        Err(ReplayError::Broker(error)) => return Err(error.into()),
        Err(error) => return Ok(refusal(&error)),
    };
    let moved = matches!(replayed.result, ReplayResult::Moved { .. });
    let (message_id, offset) = match replayed.result {
        ReplayResult::Moved { message_id, offset } => (message_id, offset),
        ReplayResult::Duplicate(offset) => (Uuid::nil(), offset),
        ReplayResult::Superseded => (Uuid::nil(), Offset::NONE),
    };
    Ok(reply(&DeadLetterReplayed {
        success: true,
        result: replayed.result.name(),
        queue: &replayed.queue,
        partition: &replayed.partition,
        consumer_group: &replayed.group_name,
        dlq_id: replayed.letter,
        original_transaction_id: &replayed.original_transaction_id,
        replayed_as: ReplayedMessage {
            index: 0,
            message_id,
            transaction_id: &replayed.transaction_id,
            queue_name: &replayed.queue,
            status: if moved { "queued" } else { replayed.result.name() },
            offset: offset.0,
        },
        dlq_row_removed: moved,
        only_failed_group: replayed.only_failed_group,
    }))
}

/// Builds the HTTP response for a dead letter that could not be replayed. If the replay may have been committed despite
/// the error, `dlqRowRemoved` is null, which makes clients print a warning.
fn refusal(error: &ReplayError) -> Response {
    let mut body = json!({"success": false, "dlqRowRemoved": false, "error": error.to_string()});
    let (kind, status) = match error {
        ReplayError::Timer => {
            body["result"] = "timer".into();
            ("bad_request", StatusCode::CONFLICT)
        }
        ReplayError::NoGroup { .. } => ("bad_request", StatusCode::CONFLICT),
        ReplayError::Unknown(_) => {
            body["dlqRowRemoved"] = Value::Null;
            ("failed", StatusCode::INTERNAL_SERVER_ERROR)
        }
        _ => ("failed", StatusCode::INTERNAL_SERVER_ERROR),
    };
    tracing::warn!(%error, "could not replay a dead letter");
    custom_error(kind, status, body)
}

fn search_cut(partition: &str, transaction: &str) -> Response {
    let body = json!({"success": false, "partitionId": partition, "transactionId": transaction,
                      "error": ReplayError::SearchCut.to_string(), "truncated": true});
    (StatusCode::NOT_FOUND, Json(body)).into_response()
}

fn message_not_found(partition: &str, transaction: &str) -> Response {
    let body = json!({"success": false, "partitionId": partition, "transactionId": transaction,
                      "error": "Message not found", "message": ONLY_DEAD_LETTERS});
    (StatusCode::NOT_FOUND, Json(body)).into_response()
}
