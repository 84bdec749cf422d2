//! `POST /api/v1/ack` and `POST /api/v1/ack/batch`. See `docs/protocol/ack.md`.
//!
//! Both answer 200 with one element per item, whatever became of them; only a body that cannot be read is a 400, and
//! then nothing was applied.

use std::borrow::Cow;

use axum::extract::State;
use axum::http::header;
use axum::response::{IntoResponse, Response};

use super::error::ApiError;
use super::json;
use super::state::AppState;
use crate::broker::ack::{AckAnswer, AckError, Acked, meter};
use crate::broker::concurrency::long_work;
use crate::broker::concurrency::memory::{Held, Purpose};
use crate::broker::limits::Charge;
use crate::http::request::body::{AckBody, decode_within};
use crate::http::request::caller::{Caller, Credential};
use crate::http::request::extract::bad_json;

pub mod decode;
pub mod unknown_statuses;

use crate::http::routes::shapes::{array, boolean, integer, object, text};
use crate::http::routes::{Answer, BAD, Route, TOO_LARGE, route};
use decode::AckRequest;
use serde_json::Value;
use serde_json::json;

/// Its routes.
pub const ROUTES: &[Route] = &[
    route!(post "/api/v1/ack" ReadWrite Tenant "Acknowledge one message" => single)
        .timed()
        .charged(Charge::Finishing)
        .body(single_body)
        .answers(ANSWERS),
    route!(post "/api/v1/ack/batch" ReadWrite Tenant "Acknowledge a batch of messages" => batch)
        .timed()
        .charged(Charge::Finishing)
        .body(batch_body)
        .answers(ANSWERS),
];

/// Memory that an item costs, if its part of the body is worth less.
const ITEM_BYTES: usize = 512;

/// Handles `POST /api/v1/ack`.
pub async fn single(
    State(state): State<AppState>,
    caller: Caller,
    credential: Credential,
    body: AckBody,
) -> Result<Response, ApiError> {
    let request = long_work::on_bytes(body.bytes.len(), || decode::single(&body.bytes))
        .map_err(|error| bad_json(&body.bytes, &error))?;
    Ok(answer(&state, caller, credential.sub(), request, body.held).await)
}

/// Handles `POST /api/v1/ack/batch`.
pub async fn batch(
    State(state): State<AppState>,
    caller: Caller,
    credential: Credential,
    body: AckBody,
) -> Result<Response, ApiError> {
    let cost = |request: &AckRequest<'_>| request.items.len() * ITEM_BYTES;
    let decoded = decode_within(&state.memory, (Purpose::AckBody, body.held), &body.bytes, decode::batch, cost).await?;
    let (request, held) = decoded.map_err(|error| bad_json(&body.bytes, &error))?;
    Ok(answer(&state, caller, credential.sub(), request, held).await)
}

async fn answer(
    state: &AppState,
    caller: Caller,
    by: Option<&str>,
    AckRequest { group, ids, items, unknown }: AckRequest<'_>,
    read: Held,
) -> Response {
    state.unknown_statuses.record(caller.tenant, &group, &unknown);
    let (held, answers) = match (state.broker(), state.memory.try_take(Purpose::Ack, read.bytes())) {
        _ if items.is_empty() => (read, Vec::new()),
        (Ok(broker), Some(held)) => {
            // The next one can be read.
            drop(read);
            let answers = broker.ack(caller.tenant, by, &group, items, held.clone()).await;
            (held, answers)
        }
        // Too much is under way, or the database was not reached yet: that, too, is told per item.
        _ => {
            meter::refused(items.len());
            (read, vec![AckAnswer::refused(AckError::Pool); items.len()])
        }
    };
    ([(header::CONTENT_TYPE, "application/json")], held.keep(render(&ids, &answers))).into_response()
}

/// The response array; `ids` are echoed in request order.
fn render(ids: &[Cow<'_, str>], answers: &[AckAnswer]) -> Vec<u8> {
    const BYTES_PER_ITEM: usize = 160;
    let mut out = Vec::with_capacity(2 + answers.len() * BYTES_PER_ITEM);
    out.push(b'[');
    for (index, (id, answer)) in ids.iter().zip(answers).enumerate() {
        if index > 0 {
            out.push(b',');
        }
        let (success, dlq, noop) = match answer.outcome {
            Ok(Acked::Done { dlq }) => (true, dlq, false),
            Ok(Acked::Noop) => (true, false, true),
            Err(_) => (false, false, false),
        };
        out.extend_from_slice(b"{\"index\":");
        json::integer(&mut out, index as i64);
        out.extend_from_slice(b",\"transactionId\":");
        json::string(&mut out, id);
        flag(&mut out, ",\"success\":", success);
        out.extend_from_slice(b",\"error\":");
        match &answer.outcome {
            Ok(_) => out.extend_from_slice(b"null"),
            Err(error) => json::string(&mut out, &error.to_string()),
        }
        flag(&mut out, ",\"leaseReleased\":", answer.lease_released);
        flag(&mut out, ",\"dlq\":", dlq);
        flag(&mut out, ",\"noop\":", noop);
        if let Some(conflated) = answer.conflated {
            out.extend_from_slice(b",\"conflated\":");
            json::integer(&mut out, conflated);
        }
        out.push(b'}');
    }
    out.push(b']');
    out
}

fn flag(out: &mut Vec<u8>, key: &str, value: bool) {
    out.extend_from_slice(key.as_bytes());
    out.extend_from_slice(if value { b"true" } else { b"false" });
}

const ANSWERS: &[Answer] = &[
    Answer::new("200", "One result per item, in request order. The status is 200 even if every item failed")
        .of(results),
    BAD,
    TOO_LARGE,
];

/// One ack, alone or in a transaction.
pub fn item_shape() -> Value {
    object(
        &["transactionId", "partitionId"],
        json!({"transactionId": text("Transaction id of the message, from the pop response"), "partitionId": text("Partition id from the pop response"),
               "leaseId": text("Lease id from the pop response. If omitted, the lease is not checked"),
               "status": {"description": "`completed` (the default; also `success`, `acked`, `ok` or true), `retry` or `dlq`. \
                                          Any other value counts as `failed`", "type": ["string", "boolean", "null"]},
               "delayMs": integer("With `failed` or `retry`: milliseconds until the message is redelivered, at most 30 days. Replaces the queue's retry delay"),
               "error": {"type": ["string", "null"], "description": "Reason for the failure, stored with the dead letter"}}),
    )
}

fn single_body() -> Value {
    let mut one = item_shape();
    one["properties"]["consumerGroup"] = text("Consumer group. Omit it for messages that were popped without a group");
    one
}

fn batch_body() -> Value {
    let group = text("Consumer group. Omit it for messages that were popped without a group");
    object(&["acknowledgments"], json!({"consumerGroup": group, "acknowledgments": array(item_shape())}))
}

fn results() -> Value {
    array(object(
        &["index", "transactionId", "success", "error", "leaseReleased", "dlq", "noop"],
        json!({"index": integer("Position of the item in the request, starting at 0"), "transactionId": text("Transaction id from the request"),
               "success": boolean("Whether the acknowledgment was applied"),
               "error": {"type": ["string", "null"], "description": "Why the acknowledgment was not applied; null on success"},
               "leaseReleased": boolean("Whether this request released the lease"), "dlq": boolean("Whether this request moved the message to the dead-letter queue"),
               "noop": boolean("Whether the message had already been completed"),
               "conflated": integer("For a group with conflation, the number of older messages that this ack also completed")}),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::broker::ack::AckError;

    #[test]
    fn the_keys_come_in_the_order_of_the_specification() {
        let answers = [
            AckAnswer { outcome: Ok(Acked::Done { dlq: true }), lease_released: true, conflated: None },
            AckAnswer { outcome: Ok(Acked::Noop), lease_released: false, conflated: Some(9) },
            AckAnswer::refused(AckError::NotUuid("a\"b".into())),
        ];
        let ids = ["a", "", "\u{1}\""].map(Cow::Borrowed);
        let text = String::from_utf8_lossy(&render(&ids, &answers)).into_owned();
        assert_eq!(
            text,
            concat!(
                r#"[{"index":0,"transactionId":"a","success":true,"error":null,"leaseReleased":true,"dlq":true,"noop":false},"#,
                r#"{"index":1,"transactionId":"","success":true,"error":null,"leaseReleased":false,"dlq":false,"noop":true,"conflated":9},"#,
                r#"{"index":2,"transactionId":"\u0001\"","success":false,"error":"invalid input syntax for type uuid: \"a\"b\"","leaseReleased":false,"dlq":false,"noop":false}]"#,
            )
        );
        assert_eq!(render(&[], &[]), b"[]");
    }
}
