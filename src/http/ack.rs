//! `POST /api/v1/ack` and `POST /api/v1/ack/batch`. See `docs/reference/protocol/ack.md`.
//!
//! Both return 200 with one result per item, even if items failed. A body that cannot be decoded gets a 400, and none
//! of it is applied.

use std::borrow::Cow;

use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};

use super::error::{ApiError, ApiResult};
use super::json;
use super::state::AppState;
use crate::broker::ack::{AckError, AckItemResult, Acked, meter};
use crate::broker::concurrency::long_work;
use crate::broker::concurrency::memory::{Held, Purpose};
use crate::broker::error::BrokerError;
use crate::broker::limits::Charge;
use crate::http::access::Access;
use crate::http::permits;
use crate::http::request::body::{AckBody, decode_within};
use crate::http::request::caller::{Caller, Credential};
use crate::http::request::extract::bad_json;

pub mod decode;

use crate::http::routes::message_schemas::{ACK_BATCH_REQUEST, ACK_REQUEST, ACK_RESPONSES};
use crate::http::routes::{Route, route};
use decode::AckRequest;

pub const ROUTES: &[Route] = &[
    route!(post "/api/v1/ack" ReadWrite Tenant "Acknowledge one message" => single)
        .timed()
        .charged(Charge::Finishing)
        .body(ACK_REQUEST)
        .responses(ACK_RESPONSES),
    route!(post "/api/v1/ack/batch" ReadWrite Tenant "Acknowledge a batch of messages" => batch)
        .timed()
        .charged(Charge::Finishing)
        .body(ACK_BATCH_REQUEST)
        .responses(ACK_RESPONSES),
];

/// The minimum memory to reserve for each item of a batch.
const ITEM_BYTES: usize = 512;

pub async fn single(state: AppState, caller: Caller, credential: Credential, body: AckBody) -> ApiResult {
    let request = long_work::on_bytes(body.bytes.len(), || decode::single(&body.bytes))
        .map_err(|error| bad_json(&body.bytes, &error))?;
    Ok(respond(&state, caller, &credential, request, body.held).await)
}

pub async fn batch(state: AppState, caller: Caller, credential: Credential, body: AckBody) -> ApiResult {
    let cost = |request: &AckRequest<'_>| request.items.len() * ITEM_BYTES;
    let decoded = decode_within(&state.memory, (Purpose::AckBody, body.held), &body.bytes, decode::batch, cost).await?;
    let (request, held) = decoded.map_err(|error| bad_json(&body.bytes, &error))?;
    Ok(respond(&state, caller, &credential, request, held).await)
}

async fn respond(
    state: &AppState,
    caller: Caller,
    credential: &Credential,
    AckRequest { group, ids, items, unknown, .. }: AckRequest<'_>,
    read: Held,
) -> Response {
    if credential.is_restricted(Access::ReadWrite) {
        let acks = items.iter().map(|item| (&*group, item)).collect();
        if let Err(error) = Box::pin(permits::check_acks(state, caller, credential, acks)).await {
            return error.into_response();
        }
    }
    state.record_unknown_statuses(caller.tenant, &group, &unknown);
    let (held, results) = match (state.broker(), state.memory.try_take(Purpose::Ack, read.bytes())) {
        _ if items.is_empty() => (read, Vec::new()),
        (Ok(broker), Some(held)) => {
            // The acks now have their own memory reservation, so release the one for reading the request body.
            drop(read);
            let results = broker.acks().ack(caller.tenant, credential.sub(), &group, items, held.clone()).await;
            (held, results)
        }
        // The memory budget is exhausted or the database has not been reached yet. Fail each item.
        _ => {
            meter::refused(items.len());
            (read, vec![AckItemResult::refused(AckError::Pool); items.len()])
        }
    };
    // A tenant that is being moved to another cell rejects acks. If no ack was applied, fail the whole request so it
    // can be resent.
    let fence = results.iter().find_map(|answer| match answer.outcome {
        Err(AckError::Fenced(fence)) => Some(fence),
        _ => None,
    });
    if let Some(fence) = fence.filter(|_| results.iter().all(|answer| answer.outcome.is_err())) {
        return ApiError::from(BrokerError::Fenced(fence)).into_response();
    }
    json::response(StatusCode::OK, held.keep(render(&ids, &results)))
}

/// Encodes the response array. `ids` are the transaction ids to echo, in request order.
fn render(ids: &[Cow<'_, str>], results: &[AckItemResult]) -> Vec<u8> {
    const BYTES_PER_ITEM: usize = 160;
    let mut out = Vec::with_capacity(2 + results.len() * BYTES_PER_ITEM);
    json::array(&mut out, ids.iter().zip(results).enumerate(), |out, (index, (id, answer))| {
        let (success, dlq, noop) = match answer.outcome {
            Ok(Acked::Done { dlq }) => (true, dlq, false),
            Ok(Acked::Noop) => (true, false, true),
            Err(_) => (false, false, false),
        };
        json::integer_after(out, b"{\"index\":", index as i64);
        json::string_after(out, b",\"transactionId\":", id);
        flag(out, ",\"success\":", success);
        out.extend_from_slice(b",\"error\":");
        json::optional_string(out, answer.outcome.as_ref().err().map(ToString::to_string).as_deref());
        if let Err(error) = &answer.outcome {
            json::string_after(out, b",\"code\":", error.code());
        }
        flag(out, ",\"leaseReleased\":", answer.lease_released);
        flag(out, ",\"dlq\":", dlq);
        flag(out, ",\"noop\":", noop);
        if let Some(conflated) = answer.conflated {
            json::integer_after(out, b",\"conflated\":", conflated);
        }
        out.push(b'}');
    });
    out
}

fn flag(out: &mut Vec<u8>, key: &str, value: bool) {
    out.extend_from_slice(key.as_bytes());
    out.extend_from_slice(if value { b"true" } else { b"false" });
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::broker::ack::AckError;

    #[test]
    fn the_keys_come_in_a_fixed_order() {
        let answers = [
            AckItemResult { outcome: Ok(Acked::Done { dlq: true }), lease_released: true, conflated: None },
            AckItemResult { outcome: Ok(Acked::Noop), lease_released: false, conflated: Some(9) },
            AckItemResult::refused(AckError::NotUuid("a\"b".into())),
        ];
        let ids = ["a", "", "\u{1}\""].map(Cow::Borrowed);
        let text = String::from_utf8_lossy_owned(render(&ids, &answers));
        assert_eq!(
            text,
            concat!(
                r#"[{"index":0,"transactionId":"a","success":true,"error":null,"leaseReleased":true,"dlq":true,"noop":false},"#,
                r#"{"index":1,"transactionId":"","success":true,"error":null,"leaseReleased":false,"dlq":false,"noop":true,"conflated":9},"#,
                r#"{"index":2,"transactionId":"\u0001\"","success":false,"error":"invalid input syntax for type uuid: \"a\"b\"","code":"rejected","leaseReleased":false,"dlq":false,"noop":false}]"#,
            )
        );
        assert_eq!(render(&[], &[]), b"[]");
    }
}
