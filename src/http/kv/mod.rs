//! The key-value routes (`docs/reference/protocol/kv.md`). A 200 means that the request was processed, and the body gives each
//! operation's outcome.

pub mod decode;
pub mod denial;
mod lock_bodies;
pub mod locks;
pub mod render;
pub(super) mod schemas;

use std::sync::Arc;

use axum::extract::{Path, RawQuery};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use serde_json::json;

use crate::broker::Broker;
use crate::broker::concurrency::memory::{Held, Purpose};
use crate::broker::error::BrokerError;
use crate::broker::kv::quotas::Demand;
use crate::broker::kv::{Change, KeyResult, Operation, PAGE_KEYS_FACTOR, PAGE_ROW_BYTES, Write};
use crate::broker::push::Producer;
use crate::broker::transaction::{Refusal, StateOperations};
use crate::config::KeysConfig;
use crate::http::error::{ApiError, ApiResult, count, kind, retry_after, shortened};
use crate::http::json;
use crate::http::names::check_declared;
use crate::http::request::body::MessageBody;
use crate::http::request::caller::Caller;
use crate::http::request::response_memory::reserved_json;
use crate::http::routes::{ResponseSpec as RouteResponse, Route, route};
use crate::http::schema::models::{Described, models, reply};
use crate::http::state::AppState;
use crate::ids::{ESCAPED_MAX, NAME_BYTES_MAX};
use decode::{Refused, RequestKind};
use schemas::STATE_ERROR;

/// The result of a handler for keys, locks or timers. These routes have their own error body, so an error is already a response.
pub type StateResult = Result<Response, Response>;

/// The 413 response, for the OpenAPI description of routes that accept keys, values or payloads.
pub const LIMITED: &[RouteResponse] = &[RouteResponse::new("413", "A key, a value or the whole body is too large")];

pub const ROUTES: &[Route] = &[
    route!(post "/api/v1/kv" ReadWrite Tenant "Read and write several keys atomically" => call)
        .deletes_by_content()
        .timed()
        .body(schemas::REQUEST)
        .returns(schemas::RESPONSE)
        .responses(LIMITED)
        .errors(STATE_ERROR),
    route!(get "/api/v1/kv/{ns}/{*key}" ReadOnly Tenant "Read a key" => get)
        .routine()
        .returns(schemas::GET_RESULT)
        .responses(LIMITED)
        .errors(STATE_ERROR),
    route!(put "/api/v1/kv/{ns}/{*key}" ReadWrite Tenant "Write a key" => put)
        .routine()
        .body(schemas::PUT_REQUEST)
        .returns(schemas::WRITE_RESPONSE)
        .responses(LIMITED)
        .errors(STATE_ERROR),
    route!(delete "/api/v1/kv/{ns}/{*key}" ReadWrite Tenant "Delete a key" => delete)
        .routine()
        .optional_body(schemas::DELETE_REQUEST)
        .returns(schemas::WRITE_RESPONSE)
        .responses(LIMITED)
        .errors(STATE_ERROR),
    route!(get "/api/v1/resources/kv/namespaces" ReadOnly Tenant "List key-value namespaces" => namespaces)
        .returns(KvNamespaces::SCHEMA)
        .errors(STATE_ERROR),
    route!(post "/api/v1/resources/kv/list" ReadOnly Tenant "List the keys of a namespace, optionally including expired keys" => list)
        .body(schemas::LIST_REQUEST)
        .returns(schemas::PAGE)
        .errors(STATE_ERROR),
];

models! {
    Serialize, "camelCase";

    /// The namespaces that have keys.
    struct KvNamespaces {
        namespaces: Vec<KvNamespace>,
    }

    /// A namespace and its number of keys.
    struct KvNamespace {
        namespace: String,
        keys: i64,
    }
}

pub async fn call(state: AppState, caller: Caller, body: ApiResult<MessageBody>) -> StateResult {
    let body = body.map_err(api_error_response)?;
    let operations = operations(&body, &state.state_limits.keys).map_err(refuse)?;
    let (operations, results, held) = execute(&state, caller, operations, body.held).await?;
    let mut out = b"{\"results\":".to_vec();
    let results = operations.iter().zip(&results).enumerate();
    json::array(&mut out, results, |out, (nth, (operation, answer))| element(out, nth, operation, answer));
    out.push(b'}');
    Ok(reserved_json(out, held))
}

pub async fn get(
    state: AppState,
    caller: Caller,
    Path((ns, key)): Path<(String, String)>,
    RawQuery(query): RawQuery,
) -> StateResult {
    let held = state.memory.take(Purpose::Request, 1024).await.map_err(fail)?;
    let operation = decode::path_operation("get", &ns, &key, b"", &state.state_limits.keys);
    execute_one(&state, caller, operation, query, held).await
}

pub async fn put(
    state: AppState,
    caller: Caller,
    Path((ns, key)): Path<(String, String)>,
    RawQuery(query): RawQuery,
    body: ApiResult<MessageBody>,
) -> StateResult {
    let body = body.map_err(api_error_response)?;
    let operation = decode::path_operation("put", &ns, &key, &body, &state.state_limits.keys);
    execute_one(&state, caller, operation, query, body.held).await
}

pub async fn delete(
    state: AppState,
    caller: Caller,
    Path((ns, key)): Path<(String, String)>,
    RawQuery(query): RawQuery,
    body: ApiResult<MessageBody>,
) -> StateResult {
    let body = body.map_err(api_error_response)?;
    let operation = decode::path_operation("delete", &ns, &key, &body, &state.state_limits.keys);
    execute_one(&state, caller, operation, query, body.held).await
}

pub async fn namespaces(state: AppState, caller: Caller, RawQuery(query): RawQuery) -> StateResult {
    no_query(query).map_err(refuse)?;
    let found = admit(&state, caller, Demand::READ).await?.keys().namespaces(caller.tenant).await.map_err(fail)?;
    let namespaces = found.into_iter().map(|(namespace, keys)| KvNamespace { namespace, keys }).collect();
    Ok(reply(&KvNamespaces { namespaces }))
}

pub async fn list(
    state: AppState,
    caller: Caller,
    RawQuery(query): RawQuery,
    body: ApiResult<MessageBody>,
) -> StateResult {
    let body = body.map_err(api_error_response)?;
    let range = no_query(query).and_then(|()| decode::list_request(&body, &state.state_limits.keys)).map_err(refuse)?;
    let bytes = 2 * state.state_limits.keys.read_bytes_max;
    let held = state.memory.cover(body.held, Purpose::Request, bytes).await.map_err(fail)?;
    let page = admit(&state, caller, Demand::READ).await?.keys().page(caller.tenant, &range).await.map_err(fail)?;
    let mut out = b"{".to_vec();
    render::page(&mut out, &page, true);
    json::integer_after(&mut out, b",\"bytes\":", page.bytes as i64);
    out.push(b'}');
    Ok(reserved_json(out, held))
}

/// Estimates the bytes of memory needed to run key-value and timer operations, in addition to the request body.
pub fn working_bytes(state_ops: &StateOperations, limits: &KeysConfig) -> usize {
    let of = |operation: &Operation| match operation {
        Operation::Write(Write { change: Change::Put { expect: None, .. }, .. }) => 0,
        // A write that is not applied returns the current value.
        Operation::Get(_) | Operation::Write(_) => limits.value_bytes_max,
        Operation::GetMany(names) => limits.read_bytes_max.min(names.len() * limits.value_bytes_max),
        Operation::GetPrefix(_) => limits.read_bytes_max,
    };
    let read = state_ops.kv.iter().map(of).sum::<usize>();
    let read = read.min(2 * limits.read_bytes_max + state_ops.kv.len() * limits.value_bytes_max);
    // Each timer operation needs memory for its decompressed payload, and for the transaction id that a cancel returns.
    let timers = state_ops.timers.iter().map(|operation| operation.unpacked_bytes() + ESCAPED_MAX * NAME_BYTES_MAX);
    let row_bytes = PAGE_ROW_BYTES + ESCAPED_MAX * limits.key_bytes_max;
    let pages = state_ops.kv.iter().map(|operation| match operation {
        Operation::GetPrefix(range) => range.limit * row_bytes,
        _ => 0,
    });
    // Cap the estimate: once `getPrefix` operations have read `keys_max` bytes of keys, each further one returns a
    // single row.
    let keys_max = PAGE_KEYS_FACTOR * limits.read_bytes_max + pages.clone().max().unwrap_or(0);
    let keys = pages.sum::<usize>().min(keys_max + state_ops.kv.len() * row_bytes);
    2 * (read + keys + timers.sum::<usize>())
}

fn operations(body: &[u8], limits: &KeysConfig) -> Result<Vec<Operation>, Refused> {
    check_declared(body, Some(schemas::REQUEST))?;
    let elements = json::operations(body);
    let elements = elements.map_err(|error| Refused { reason: decode::BAD, detail: error.to_string() })?;
    decode::operations(&elements, RequestKind::Call, limits)
}

/// Rejects any query string, so that keys and prefixes passed there do not end up in access logs.
fn no_query(query: Option<String>) -> Result<(), Refused> {
    let detail = "this route does not accept a query string".to_owned();
    if query.is_some() { Err(Refused { reason: "kv_no_query_string", detail }) } else { Ok(()) }
}

/// Runs a single operation and returns its result without the `results` array.
async fn execute_one(
    state: &AppState,
    caller: Caller,
    operation: Result<Operation, Refused>,
    query: Option<String>,
    held: Held,
) -> StateResult {
    let operation = no_query(query).and(operation).map_err(refuse)?;
    let (operations, results, held) = execute(state, caller, vec![operation], held).await?;
    let (Some(operation), Some(result)) = (operations.first(), results.first()) else {
        return Err(fail(BrokerError::Failed("the operation returned no result".into())));
    };
    let mut out = Vec::new();
    element(&mut out, 0, operation, result);
    let response = reserved_json(out, held);
    Ok(match result {
        KeyResult::Row(Some(row)) => ([(header::ETAG, format!("\"{}\"", row.version))], response).into_response(),
        _ => response,
    })
}

/// Checks that the tenant may use the key-value store as `demand` describes, then returns the broker. Fails if the
/// feature is paused or not enabled for the tenant, or if a rate limit or quota is reached.
async fn admit(state: &AppState, caller: Caller, demand: Demand) -> Result<&Broker, Response> {
    let broker = state.broker().map_err(api_error_response)?;
    let admitted = broker.admission().admit_state(caller.tenant, demand).await.map_err(fail)?;
    admitted.map(|()| broker).map_err(|denial| denial::denied(denial, demand))
}

async fn execute(
    state: &AppState,
    caller: Caller,
    operations: Vec<Operation>,
    held: Held,
) -> Result<(Vec<Operation>, Vec<KeyResult>, Held), Response> {
    let state_ops = Arc::new(StateOperations { kv: operations, timers: Vec::new() });
    let broker = admit(state, caller, Demand { keys: true, ..state_ops.demand_alone() }).await?;
    let bytes = working_bytes(&state_ops, &state.state_limits.keys);
    let held = state.memory.cover(held, Purpose::Request, bytes).await.map_err(fail)?;
    let producer = Producer { tenant: caller.tenant, sub: None, held: &held };
    let done = broker.change_keys(&state_ops, producer).await;
    let results = match done {
        Ok(Ok(results)) => results,
        Ok(Err(Refusal::Precondition(lost))) => {
            let mut out = b"{\"ok\":false,\"reason\":\"kv_precondition\",".to_vec();
            render::lost(&mut out, &lost, lost.nth);
            out.push(b'}');
            return Err(reserved_json(out, held));
        }
        Ok(Err(refusal)) => return Err(fail(BrokerError::Failed(refusal.to_string()))),
        Err(error) => return Err(fail(error)),
    };
    // The broker has finished with the operations, so this is normally the last `Arc` and nothing is cloned.
    let operations = Arc::try_unwrap(state_ops).map_or_else(|state_ops| state_ops.kv.clone(), |state_ops| state_ops.kv);
    Ok((operations, results, held))
}

fn element(out: &mut Vec<u8>, nth: usize, operation: &Operation, answer: &KeyResult) {
    json::integer_after(out, b"{\"index\":", nth as i64);
    out.push(b',');
    render::members(out, operation, answer);
    out.push(b'}');
}

fn refuse(error: Refused) -> Response {
    count("bad_request");
    let (status, code) = match error.reason {
        decode::TOO_LARGE => (StatusCode::PAYLOAD_TOO_LARGE, decode::TOO_LARGE),
        "kv_no_query_string" => (StatusCode::BAD_REQUEST, "kv_no_query_string"),
        _ => (StatusCode::BAD_REQUEST, decode::BAD),
    };
    state_error_response(status, code, error.reason, &error.detail)
}

/// Builds the error response of the key, lock and timer routes, which has the fields `error`, `reason` and `detail`.
pub fn state_error_response(status: StatusCode, error: &str, reason: &str, detail: &str) -> Response {
    (status, axum::Json(json!({"error": error, "reason": reason, "detail": shortened(detail)}))).into_response()
}

fn api_error_response(error: ApiError) -> Response {
    match error {
        ApiError::Broker(error) => fail(error),
        ApiError::BadRequest(detail) => refuse(Refused { reason: decode::BAD, detail }),
        error => error.into_response(),
    }
}

fn fail(error: BrokerError) -> Response {
    broker_error_response(&error, decode::BAD, "kv")
}

/// Converts a broker error to the response of a key-value or timer route. `bad` is the error code for invalid input.
/// Server errors get the code `{prefix}_error` or `{prefix}_unavailable`.
pub fn broker_error_response(error: &BrokerError, bad: &str, prefix: &str) -> Response {
    count(kind(error));
    let detail = error.to_string();
    let rate_limited = |reason: &str, seconds: u32| {
        retry_after(state_error_response(StatusCode::TOO_MANY_REQUESTS, "rate_limited", reason, &detail), seconds)
    };
    match error {
        BrokerError::Invalid(_) => state_error_response(StatusCode::BAD_REQUEST, bad, bad, &detail),
        BrokerError::Conflict(_) => state_error_response(StatusCode::CONFLICT, bad, bad, &detail),
        BrokerError::Limited { reason, retry_after_seconds, .. } => rate_limited(reason, *retry_after_seconds),
        BrokerError::Overloaded { retry_after_seconds, .. } => rate_limited("rate_limited", *retry_after_seconds),
        BrokerError::Fenced(fence) => super::error::fenced(*fence),
        BrokerError::BodyIncomplete => rate_limited("rate_limited", 1),
        BrokerError::Failed(_) => {
            tracing::error!(error = detail, "a key-value or timer request failed");
            let code = format!("{prefix}_error");
            state_error_response(StatusCode::INTERNAL_SERVER_ERROR, &code, &code, &detail)
        }
        _ => {
            let code = format!("{prefix}_unavailable");
            retry_after(state_error_response(StatusCode::SERVICE_UNAVAILABLE, &code, &code, &detail), 1)
        }
    }
}
