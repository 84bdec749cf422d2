//! `POST /api/v1/transaction`. See `docs/reference/protocol/transaction.md`, which also defines the response envelope.
//!
//! A 200 means that the request was processed. The body says whether it was committed or rolled back.

use std::sync::Arc;

use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use serde_json::json;
use uuid::Uuid;

use super::error::{ApiError, ApiResult, count, kind, retry_after, shortened};
use super::state::AppState;
use super::{json, kv, permits, timers};
use crate::broker::concurrency::memory::{Held, Purpose};
use crate::broker::error::BrokerError;
use crate::broker::kv::FailedWrite;
use crate::broker::kv::quotas::Denial;
use crate::broker::push::Producer;
use crate::broker::timers::{Status, TimerResult};
use crate::broker::transaction::meter::meter;
use crate::broker::transaction::{Bundle, Committed, Refusal};
use crate::http::access::Access;
use crate::http::request::body::{MessageBody, RequestBody, decode_within};
use crate::http::request::caller::{Caller, Credential};

pub mod decode;
mod schemas;

use crate::http::routes::{Route, route};
use decode::{Request, Slot};
use schemas::{REQUEST, RESPONSE, TRANSACTION_ERROR};

pub const ROUTES: &[Route] = &[
    route!(post "/api/v1/transaction" ReadWrite Tenant "Push, acknowledge, write keys and schedule timers atomically" => transact)
        .deletes_by_content()
        .timed()
        .body(REQUEST)
        .returns(RESPONSE)
        .errors(TRANSACTION_ERROR),
];

/// Decoding errors that start with one of these codes are reported as a rollback (200) instead of a 400.
const ROLLED_BACK: [&str; 2] = ["payload_too_large", "timer_horizon_exceeded"];

/// The minimum memory to reserve for each operation.
const OPERATION_BYTES: usize = 1024;

/// Runs a transaction, and returns one result per operation.
pub async fn transact(
    state: AppState,
    caller: Caller,
    credential: Credential,
    body: ApiResult<MessageBody>,
) -> Response {
    let RequestBody { bytes, held, .. } = match body {
        Ok(body) => body,
        Err(ApiError::Broker(error)) => return error_response(&error),
        Err(ApiError::BadRequest(text)) => {
            count("bad_request");
            meter().record_outcome("bad_request");
            return failure(StatusCode::BAD_REQUEST, "bad_request", &text);
        }
        Err(error) => return error.into_response(),
    };
    let cost = |request: &Request<'_>| {
        request.slots.len() * OPERATION_BYTES + kv::working_bytes(&request.state_ops, &state.state_limits.keys)
    };
    let decode = |body| decode::decode(body, &state.state_limits);
    let (mut request, held) = match decode_within(&state.memory, (Purpose::Request, held), &bytes, decode, cost).await {
        Ok(Ok(decoded)) => decoded,
        Err(error) => return error_response(&error),
        Ok(Err(text)) => {
            // An oversized value or a timer too far in the future is a rollback (200). Other decoding errors are a 400.
            let refusal = ROLLED_BACK.into_iter().find(|reason| text.starts_with(reason));
            let status = if refusal.is_some() { StatusCode::OK } else { StatusCode::BAD_REQUEST };
            count("bad_request");
            meter().record_outcome("bad_request");
            return failure(status, refusal.unwrap_or("bad_request"), &text);
        }
    };
    if credential.is_restricted(Access::ReadWrite)
        && let Err(error) = Box::pin(restrict(&state, caller, &credential, &mut request)).await
    {
        return error.into_response();
    }
    state.record_unknown_statuses(caller.tenant, request.first_group(), &request.unknown);
    if let Some(broker) = state.broker.get() {
        let demand = request.state_ops.demand();
        match broker.admission().admit_state(caller.tenant, demand).await {
            Ok(Ok(())) => {}
            Ok(Err(denial @ Denial::TooFar(_))) => {
                let reason = timers::decode::TOO_FAR;
                return failure(StatusCode::OK, reason, &format!("{reason}: {denial}"));
            }
            Ok(Err(denial)) => return kv::denial::denied(denial, demand),
            Err(error) => return error_response(&error),
        }
    } else if !request.slots.is_empty() {
        return error_response(&BrokerError::NotConnectedYet);
    }
    let bundle = request.bundle();
    if request.slots.is_empty() {
        return success(&request, &bundle, &Committed::default(), held);
    }
    super::push::link_traces(&bundle.pushes);
    let producer = Producer { tenant: caller.tenant, sub: credential.sub(), held: &held };
    let done = match state.broker.get() {
        Some(broker) => broker.transact(&bundle, producer).await,
        None => Err(BrokerError::NotConnectedYet),
    };
    match done {
        Ok(Ok(committed)) => success(&request, &bundle, &committed, held),
        Ok(Err(Refusal::Precondition(lost))) => lost_precondition(&request, &lost, held),
        Ok(Err(Refusal::ForeignTimer)) => credential.lacks_role(Access::ReadWrite).into_response(),
        Ok(Err(refusal)) => failure(StatusCode::OK, refusal.reason(), &refusal.to_string()),
        Err(error) => error_response(&error),
    }
}

/// Checks each operation against the token's permissions. No permission allows keys.
async fn restrict(
    state: &AppState,
    caller: Caller,
    credential: &Credential,
    request: &mut Request<'_>,
) -> ApiResult<()> {
    match Arc::get_mut(&mut request.state_ops) {
        Some(operations) if operations.kv.is_empty() => permits::restrict_timers(credential, &mut operations.timers)?,
        _ => return Err(credential.lacks_role(Access::ReadWrite)),
    }
    let bundle = request.bundle();
    permits::check_pushes(credential, bundle.pushes.iter().map(|item| item.queue))?;
    let acks = bundle.acks.iter().map(|ack| (&*ack.group, &ack.item)).collect();
    permits::check_acks(state, caller, credential, acks).await
}

/// Builds the rollback response for a `required` key-value write that failed, with the key's current value.
fn lost_precondition(request: &Request<'_>, lost: &FailedWrite, held: Held) -> Response {
    let failed = request.slots.iter().position(|slot| *slot == Slot::Kv(lost.nth)).unwrap_or_default();
    let mut out = b"{\"transactionId\":\"".to_vec();
    json::uuid(&mut out, Uuid::now_v7());
    out.extend_from_slice(
        b"\",\"success\":false,\"ok\":false,\"reason\":\"kv_precondition\",\"error\":\"kv_precondition_failed\",\"results\":[],",
    );
    kv::render::lost(&mut out, lost, failed);
    out.push(b'}');
    (StatusCode::OK, [(header::CONTENT_TYPE, "application/json")], held.keep(out)).into_response()
}

fn error_response(error: &BrokerError) -> Response {
    count(kind(error));
    let (status, seconds) = match error {
        BrokerError::Overloaded { retry_after_seconds, .. } => {
            (StatusCode::TOO_MANY_REQUESTS, Some(*retry_after_seconds))
        }
        BrokerError::Limited { reason, retry_after_seconds, .. } => {
            let response = failure(StatusCode::TOO_MANY_REQUESTS, reason, &error.to_string());
            return retry_after(response, *retry_after_seconds);
        }
        BrokerError::Fenced(fence) => return super::error::fenced(*fence),
        BrokerError::BodyIncomplete => (StatusCode::TOO_MANY_REQUESTS, Some(1)),
        BrokerError::Invalid(text) => return failure(StatusCode::BAD_REQUEST, "bad_request", text),
        BrokerError::Conflict(text) | BrokerError::FilterMismatch { text, .. } => {
            return failure(StatusCode::CONFLICT, "bad_request", text);
        }
        BrokerError::Failed(_) | BrokerError::SearchIncomplete(_) => (StatusCode::OK, None),
        BrokerError::NoDatabase(_)
        | BrokerError::NotConnectedYet
        | BrokerError::CutOff
        | BrokerError::MissingKey
        | BrokerError::Stopping
        | BrokerError::OutcomeUnknown => (StatusCode::SERVICE_UNAVAILABLE, Some(1)),
    };
    tracing::warn!(%error, "could not run a transaction");
    let response = failure(status, "db_error", &error.to_string());
    match seconds {
        Some(seconds) => retry_after(response, seconds),
        None => response,
    }
}

fn failure(status: StatusCode, reason: &str, error: &str) -> Response {
    let id = Uuid::now_v7();
    let body =
        json!({"transactionId": id, "success": false, "reason": reason, "error": shortened(error), "results": []});
    (status, axum::Json(body)).into_response()
}

fn success(request: &Request<'_>, bundle: &Bundle<'_>, committed: &Committed, held: Held) -> Response {
    let body = held.keep(render(Uuid::now_v7(), request, bundle, committed));
    (StatusCode::OK, [(header::CONTENT_TYPE, "application/json")], body).into_response()
}

fn render(id: Uuid, request: &Request<'_>, bundle: &Bundle<'_>, committed: &Committed) -> Vec<u8> {
    const BYTES_PER_SLOT: usize = 192;
    let mut out = Vec::with_capacity(96 + request.slots.len() * BYTES_PER_SLOT);
    out.extend_from_slice(b"{\"transactionId\":\"");
    json::uuid(&mut out, id);
    out.extend_from_slice(b"\",\"success\":true,\"results\":");
    json::array(&mut out, request.slots.iter().enumerate(), |out, (index, slot)| {
        json::integer_after(out, b"{\"index\":", index as i64);
        match slot {
            Slot::Push(nth) => push_slot(out, bundle, committed, *nth),
            Slot::Delayed(nth) => delayed_slot(out, request, committed, *nth),
            Slot::Ack(nth) => ack_slot(out, request, committed, *nth),
            Slot::Kv(nth) => kv_slot(out, request, committed, *nth),
            Slot::Timer(nth) => timer_slot(out, request, committed, *nth),
        }
        out.push(b'}');
    });
    out.push(b'}');
    out
}

fn push_slot(out: &mut Vec<u8>, bundle: &Bundle<'_>, committed: &Committed, nth: usize) {
    let (Some(item), Some(pushed)) = (bundle.pushes.get(nth), committed.pushes.get(nth)) else { return };
    out.extend_from_slice(b",\"type\":\"push\",\"success\":true,\"transactionId\":");
    json::string_or_uuid(out, item.transaction_id, pushed.minted_id);
    out.extend_from_slice(b",\"messageId\":\"");
    json::uuid(out, pushed.message_id);
    json::string_after(out, b"\",\"queueName\":", item.queue);
    if pushed.duplicate {
        out.extend_from_slice(b",\"duplicate\":true");
    }
}

fn delayed_slot(out: &mut Vec<u8>, request: &Request<'_>, committed: &Committed, nth: usize) {
    let timer = request.state_ops.timers.get(nth).zip(committed.state_results.timers.get(nth));
    let Some((operation, TimerResult { txn: Some(txn), set: Some((id, _)), status })) = timer else { return };
    json::string_after(out, b",\"type\":\"push\",\"success\":true,\"transactionId\":", txn);
    out.extend_from_slice(b",\"messageId\":\"");
    json::uuid(out, *id);
    json::string_after(out, b"\",\"queueName\":", &operation.name().queue);
    if matches!(status, Status::Duplicate(_)) {
        out.extend_from_slice(b",\"duplicate\":true");
    }
}

fn ack_slot(out: &mut Vec<u8>, request: &Request<'_>, committed: &Committed, nth: usize) {
    let (Some(id), Some(dlq)) = (request.ack_ids.get(nth), committed.dead_lettered.get(nth)) else { return };
    json::string_after(out, b",\"type\":\"ack\",\"success\":true,\"transactionId\":", id);
    out.extend_from_slice(b",\"error\":null,\"dlq\":");
    out.extend_from_slice(if *dlq { b"true" } else { b"false" });
}

fn kv_slot(out: &mut Vec<u8>, request: &Request<'_>, committed: &Committed, nth: usize) {
    let (Some(operation), Some(answer)) = (request.state_ops.kv.get(nth), committed.state_results.kv.get(nth)) else {
        return;
    };
    json::integer_after(out, b",\"opIndex\":", nth as i64);
    out.extend_from_slice(b",\"type\":\"kv\",");
    kv::render::members(out, operation, answer);
}

fn timer_slot(out: &mut Vec<u8>, request: &Request<'_>, committed: &Committed, nth: usize) {
    let (timers, answers) = (&request.state_ops.timers, &committed.state_results.timers);
    let (Some(operation), Some(answer)) = (timers.get(nth), answers.get(nth)) else { return };
    json::integer_after(out, b",\"opIndex\":", nth as i64);
    out.extend_from_slice(b",\"type\":\"timer\"");
    for (name, value) in timers::element(operation, answer) {
        out.push(b',');
        json::string(out, &name);
        out.push(b':');
        out.extend_from_slice(value.to_string().as_bytes());
    }
}
