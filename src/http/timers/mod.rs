//! The timer routes (`docs/reference/protocol/timers.md`). A 200 means that the request was processed, and `status` gives each
//! operation's outcome.

pub mod decode;
pub(super) mod schemas;

use std::sync::Arc;

use axum::Json;
use axum::extract::Path;
use axum::http::{HeaderName, StatusCode};
use axum::response::{IntoResponse, Response};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Map, Value, json};
use uuid::Uuid;

use crate::broker::concurrency::memory::{Held, Purpose};
use crate::broker::error::BrokerError;
use crate::broker::push::Producer;
use crate::broker::timers::{Operation, Status, TimerName, TimerResult, TimerRow};
use crate::broker::transaction::{self, StateOperations};
use crate::config::TimersConfig;
use crate::http::access::Access;
use crate::http::error::{ApiError, ApiResult, count};
use crate::http::json::timestamp;
use crate::http::kv::decode::{Refused, TOO_LARGE};
use crate::http::kv::denial::denied;
use crate::http::kv::schemas::STATE_ERROR;
use crate::http::kv::{LIMITED, StateResult, broker_error_response, state_error_response, working_bytes};
use crate::http::names::check_declared;
use crate::http::permits;
use crate::http::request::body::MessageBody;
use crate::http::request::caller::{Caller, Credential};
use crate::http::request::extract::Query;
use crate::http::request::response_memory::reserved_json;
use crate::http::routes::parameters::{Kind, Parameter};
use crate::http::routes::{Route, route};
use crate::http::schema::models::{Described, Time, encode, models, reply};
use crate::http::schema::{FALSE, HEADERS, Schema, TRUE, one_of};
use crate::http::state::AppState;

const TXN: &[Parameter] =
    &[Parameter::new("txn", Kind::Text, "Transaction id to echo in the response if the timer does not exist")];
const LISTING: &[Parameter] = &[
    Parameter::new(
        "mode",
        Kind::OneOf(&["list", "count"]),
        "`list` (default) returns a page of timers; `count` returns their number",
    ),
    Parameter::new("prefix", Kind::Text, "Include only timers whose key starts with this prefix"),
    Parameter::new("after", Kind::Text, "Start after this key; pass `nextAfter` from the previous page"),
    Parameter::new("limit", Kind::Integer, "Maximum number of timers to return; default 100, at most 1000"),
];

pub const ROUTES: &[Route] = &[
    route!(post "/api/v1/timers" WriteOnly Tenant "Schedule and cancel timers atomically" => call)
        .deletes_by_content()
        .timed()
        .body(schemas::REQUEST)
        .returns(schemas::RESULTS)
        .responses(LIMITED)
        .errors(STATE_ERROR),
    route!(get "/api/v1/timers/{queue}" ReadOnly Tenant "List or count the pending timers of a queue" => list)
        .routine()
        .query(&[LISTING])
        .returns(LIST_RESPONSE)
        .errors(STATE_ERROR),
    route!(get "/api/v1/timers/{queue}/{*timer}" ReadOnly Tenant "Get a pending timer" => peek)
        .routine()
        .returns(GET_RESPONSE)
        .errors(STATE_ERROR),
    route!(delete "/api/v1/timers/{queue}/{*timer}" ReadWrite Tenant "Cancel a timer" => cancel)
        .routine()
        .query(&[TXN])
        .returns(schemas::RESULT)
        .errors(STATE_ERROR),
];

const LIST_RESPONSE: Schema = one_of(
    "TimerListResponse",
    "A page of timers, or their number with `mode=count`.",
    &[TimerPage::SCHEMA, TimerCount::SCHEMA],
);
const GET_RESPONSE: Schema = one_of(
    "TimerGetResponse",
    "The timer, if it is pending. Check `found`.",
    &[TimerFound::SCHEMA, TimerNotFound::SCHEMA],
);

models! {
    Serialize, "camelCase";

    /// A pending timer.
    struct Timer<'a> {
        queue: &'a str,
        timer_key: &'a str,
        partition: &'a str,
        /// When the timer fires next.
        deliver_at: Time,
        /// Transaction id of the message.
        txn: &'a str,
        message_id: Uuid,
        payload_zstd: bool,
        encrypted: bool,
        /// Subject of the token that scheduled the timer.
        producer_sub: Option<&'a str>,
        /// Number of failed attempts to fire.
        attempts: i32,
        last_error: Option<&'a str>,
        claimed: bool = FALSE,
        created_at: Time,
        updated_at: Time,
        /// The payload in base64. Absent in a listing.
        #[serde(skip_serializing_if = "Option::is_none")]
        payload: Option<String>,
        #[serde(skip_serializing_if = "Option::is_none")]
        repeat: Option<Value> = schemas::REPEAT,
        #[serde(skip_serializing_if = "Option::is_none")]
        headers: Option<Value> = HEADERS,
    }

    /// The requested timer.
    struct TimerFound<'a> {
        found: bool = TRUE,
        #[serde(flatten)]
        timer: Timer<'a>,
    }

    /// The timer has fired, was cancelled, or never existed.
    struct TimerNotFound<'a> {
        found: bool = FALSE,
        queue: &'a str,
        timer_key: &'a str,
    }

    /// One page of the timers of a queue, sorted by key.
    struct TimerPage<'a> {
        rows: Vec<Timer<'a>>,
        /// Whether there are more timers.
        truncated: bool,
        /// Pass this as `after` to get the next page.
        next_after: Option<&'a str>,
    }

    /// The number of timers whose key starts with the prefix.
    struct TimerCount {
        count: i64,
    }
}

pub async fn call(
    state: AppState,
    caller: Caller,
    credential: Credential,
    body: ApiResult<MessageBody>,
) -> StateResult {
    let body = body.map_err(api_error_response)?;
    let mut operations = operations(&body, &state.state_limits.timers).map_err(refuse)?;
    if credential.is_restricted(Access::ReadWrite) {
        permits::restrict_timers(&credential, &mut operations).map_err(api_error_response)?;
    }
    let (results, held) = execute(&state, caller, &credential, operations, body.held).await?;
    Ok(reserved_json(json!({"results": results}).to_string().into_bytes(), held))
}

pub async fn cancel(
    state: AppState,
    caller: Caller,
    credential: Credential,
    Path((queue, key)): Path<(String, String)>,
    query: ApiResult<Query>,
) -> StateResult {
    let query = query.map_err(api_error_response)?;
    let txn = query.text("txn").map(str::to_owned);
    let name = name(queue, key).map_err(refuse)?;
    let held = state.memory.take(Purpose::Request, 1024).await.map_err(fail)?;
    let (results, _) =
        execute(&state, caller, &credential, vec![Operation::Cancel { name, txn, kind: None, owner: None }], held)
            .await?;
    Ok(Json(results.into_iter().next()).into_response())
}

pub async fn peek(state: AppState, caller: Caller, Path((queue, key)): Path<(String, String)>) -> StateResult {
    let name = name(queue, key).map_err(refuse)?;
    // The stored payload, its base64 form and the response together need up to four times the payload's size.
    let held =
        state.memory.take(Purpose::Request, 4 * state.state_limits.timers.payload_bytes_max).await.map_err(fail)?;
    let timers = state.broker().map_err(api_error_response)?.timers();
    let Some(timer) = timers.find(caller.tenant, &name).await.map_err(fail)? else {
        return Ok(reply(&TimerNotFound { found: false, queue: &name.queue, timer_key: &name.key }));
    };
    let timer = to_model(&timer, Some(STANDARD.encode(&timer.message.payload)));
    Ok(reserved_json(encode(&TimerFound { found: true, timer }), held))
}

/// Lists a page of a queue's timers, or counts them if `mode=count`.
pub async fn list(state: AppState, caller: Caller, Path(queue): Path<String>, query: ApiResult<Query>) -> StateResult {
    let query = query.map_err(api_error_response)?;
    let broker = state.broker().map_err(api_error_response)?.timers();
    let wrong = |reason, detail: &str| refuse(Refused { reason, detail: detail.into() });
    let after = query.text("after").unwrap_or_default();
    if after.contains('\0') || queue.contains('\0') {
        return Err(wrong(decode::BAD, "names must not contain NUL characters"));
    }
    match query.text("mode") {
        None | Some("list") => {}
        Some("count") => {
            if query.given("after") || query.given("limit") {
                return Err(wrong("timers_count_no_paging", "after and limit cannot be used with mode=count"));
            }
            return match query.text("prefix") {
                None => Err(wrong("timers_count_prefix_required", "mode=count requires a non-empty prefix")),
                Some(prefix) if prefix.len() > 128 || prefix.contains('\0') => Err(wrong(
                    "timers_count_prefix_invalid",
                    "prefix must be at most 128 bytes long and must not contain NUL characters",
                )),
                Some(prefix) => {
                    Ok(reply(&TimerCount { count: broker.count(caller.tenant, &queue, prefix).await.map_err(fail)? }))
                }
            };
        }
        Some(_) => return Err(wrong("timers_read_mode_unknown", "mode must be list or count")),
    }
    let limit =
        usize::try_from(query.integer("limit").map_err(api_error_response)?.unwrap_or(100).clamp(1, 1000)).unwrap_or(1);
    let prefix = query.name("prefix").map_err(api_error_response)?.unwrap_or_default();
    let (rows, truncated) = broker.page(caller.tenant, &queue, prefix, after, limit).await.map_err(fail)?;
    let next_after = rows.last().filter(|_| truncated).map(|timer| timer.name.key.as_str());
    Ok(reply(&TimerPage { rows: rows.iter().map(|timer| to_model(timer, None)).collect(), truncated, next_after }))
}

fn name(queue: String, key: String) -> Result<TimerName, Refused> {
    if queue.contains('\0') || key.contains('\0') {
        return Err(Refused { reason: decode::BAD, detail: "names must not contain NUL characters".into() });
    }
    decode::name(queue, key)
}

fn to_model(timer: &TimerRow, payload: Option<String>) -> Timer<'_> {
    let TimerRow { name, message, .. } = timer;
    let parsed = |stored: &Option<String>| serde_json::from_str(stored.as_deref()?).ok();
    Timer {
        queue: &name.queue,
        timer_key: &name.key,
        partition: &message.partition,
        deliver_at: Time::micros(timer.deliver_at),
        txn: &message.txn,
        message_id: message.message_id,
        payload_zstd: message.is_zstd,
        encrypted: message.is_encrypted || message.came_encrypted,
        producer_sub: message.producer_sub.as_deref(),
        attempts: timer.attempts,
        last_error: timer.last_error.as_deref(),
        claimed: false,
        created_at: Time::micros(timer.created_at),
        updated_at: Time::micros(timer.updated_at),
        payload,
        repeat: parsed(&message.repeat),
        headers: parsed(&message.headers),
    }
}

fn operations(body: &[u8], limits: &TimersConfig) -> Result<Vec<Operation>, Refused> {
    check_declared(body, Some(schemas::REQUEST)).map_err(|error| decode::bad(error.to_string()))?;
    let elements = crate::http::json::operations(body);
    let elements = elements.map_err(|error| decode::bad(error.to_string()))?;
    decode::operations(&elements, limits)
}

async fn execute(
    state: &AppState,
    caller: Caller,
    credential: &Credential,
    operations: Vec<Operation>,
    held: Held,
) -> Result<(Vec<Value>, Held), Response> {
    let broker = state.broker().map_err(api_error_response)?;
    let state_ops = Arc::new(StateOperations { kv: Vec::new(), timers: operations });
    let demand = state_ops.demand_alone();
    if let Err(denial) = broker.admission().admit_state(caller.tenant, demand).await.map_err(fail)? {
        let hint = (HeaderName::from_static("x-queen-timers-hint"), "DELETE /api/v1/timers/:queue/*timerKey");
        return Err(([hint], denied(denial, demand)).into_response());
    }
    let bytes = working_bytes(&state_ops, &state.state_limits.keys);
    let held = state.memory.cover(held, Purpose::Request, bytes).await.map_err(fail)?;
    let producer = Producer { tenant: caller.tenant, sub: credential.sub(), held: &held };
    let outcomes = match broker.change_timers(&state_ops, producer).await {
        Ok(Ok(outcomes)) => outcomes,
        Ok(Err(transaction::Refusal::ForeignTimer)) => {
            return Err(credential.lacks_role(Access::ReadWrite).into_response());
        }
        Ok(Err(refusal @ transaction::Refusal::TimerKind(_))) => {
            return Err(refuse(Refused { reason: refusal.reason(), detail: refusal.to_string() }));
        }
        Ok(Err(refusal)) => return Err(fail(BrokerError::Failed(refusal.to_string()))),
        Err(error) => return Err(fail(error)),
    };
    let results = state_ops.timers.iter().zip(&outcomes);
    Ok((results.map(|(operation, answer)| Value::Object(element(operation, answer))).collect(), held))
}

/// Builds the JSON result of one timer operation.
pub fn element(operation: &Operation, answer: &TimerResult) -> Map<String, Value> {
    let TimerName { queue, key } = operation.name();
    let mut members = Map::new();
    members.insert("ok".into(), json!(answer.status != Status::Absent));
    members.insert("status".into(), json!(answer.status.into_str()));
    members.insert("queue".into(), json!(queue));
    members.insert("timerKey".into(), json!(key));
    if let Some(txn) = &answer.txn {
        members.insert("txn".into(), json!(txn));
    }
    if let Some((message_id, deliver_at)) = answer.set {
        members.insert("messageId".into(), json!(message_id));
        members.insert("deliverAt".into(), json!(timestamp(deliver_at)));
    }
    members
}

fn refuse(error: Refused) -> Response {
    count("bad_request");
    let (status, code) = match error.reason {
        TOO_LARGE => (StatusCode::PAYLOAD_TOO_LARGE, TOO_LARGE),
        decode::TOO_FAR => (StatusCode::FORBIDDEN, decode::TOO_FAR),
        reason => (StatusCode::BAD_REQUEST, reason),
    };
    state_error_response(status, code, error.reason, &error.detail)
}

fn api_error_response(error: ApiError) -> Response {
    match error {
        ApiError::Broker(error) => fail(error),
        ApiError::BadRequest(detail) => refuse(Refused { reason: decode::BAD, detail }),
        error => error.into_response(),
    }
}

fn fail(error: BrokerError) -> Response {
    broker_error_response(&error, decode::BAD, "timers")
}
