//! `POST /streams/v1/cycle`, which commits one step of a stream query: its state changes, output messages and ack. The
//! HTTP status is 200 even if the step was rolled back.

use std::sync::Arc;

use axum::http::header;
use axum::response::{IntoResponse, Response};
use serde_json::json;

use super::decode::{self, Ack, Request};
use super::{not_found, partition_of, query_of};
use crate::broker::ack::resolve::decision::AckStatus;
use crate::broker::ack::{AckItem, AckTarget, PresentedLease};
use crate::broker::concurrency::memory::Purpose;
use crate::broker::push::{Producer, PushItem};
use crate::broker::streams::cycle::{Cycle, CycleAck, CycleRefusal};
use crate::broker::transaction::{Bundle, BundleAck, Committed};
use crate::http::error::{ApiError, ApiResult, shortened};
use crate::http::json;
use crate::http::request::body::{MessageBody, RequestBody, decode_within};
use crate::http::request::caller::{Caller, Credential};
use crate::http::state::AppState;
use crate::ids::{LeaseId, TransactionHash};
use crate::metrics as names;

/// The minimum memory to reserve for each state operation or output message.
const OPERATION_BYTES: usize = 1024;

pub async fn cycle(state: AppState, caller: Caller, credential: Credential, body: MessageBody) -> ApiResult {
    let response = respond(&state, caller, credential.sub(), body).await;
    match &response {
        Ok(_) => {}
        Err(ApiError::BadRequest(_)) => count("bad_request"),
        Err(_) => count("unavailable"),
    }
    response
}

fn count(outcome: &'static str) {
    metrics::counter!(names::STREAM_CYCLES, "outcome" => outcome).increment(1);
}

async fn respond(state: &AppState, caller: Caller, sub: Option<&str>, body: MessageBody) -> ApiResult {
    let RequestBody { bytes, held, .. } = body;
    let cost = |request: &Request<'_>| (request.operations() + request.pushes().count()) * OPERATION_BYTES;
    let (request, held) =
        decode_within(&state.memory, (Purpose::Request, held), &bytes, decode::decode, cost).await??;
    if let Some(ack) = &request.ack {
        state.record_unknown_statuses(caller.tenant, &request.group, &ack.unknown);
    }
    let broker = state.broker()?;
    let cycle = partition_of(broker, &request.partition).ok_or(CycleRefusal::PartitionNotFound).and_then(|partition| {
        let ack = request.ack.as_ref().map(|ack| ack.kind);
        let is_tenant_full = broker.limits().of(caller.tenant).is_some_and(|limited| limited.is_full());
        Ok(Arc::new(Cycle {
            query: query_of(&request.query),
            partition,
            changes: request.changes()?,
            ack,
            is_tenant_full,
        }))
    });
    let done = match cycle {
        Err(refusal) => Err(refusal),
        Ok(cycle) => {
            let acks: Vec<BundleAck> = request.ack.iter().map(|ack| bundle_ack(&request, ack)).collect();
            let (pushes, state_ops) = (request.pushes().collect(), Arc::default());
            let bundle = Bundle { pushes, acks: &acks, hints: &[], state_ops: &state_ops, cycle: Some(&cycle) };
            crate::http::push::link_traces(&bundle.pushes);
            let done = broker.cycles().commit(&bundle, Producer { tenant: caller.tenant, sub, held: &held }).await?;
            done.map(|committed| render(&request, &bundle.pushes, &committed))
        }
    };
    count(done.as_ref().map_or_else(CycleRefusal::reason, |_| "committed"));
    Ok(match done {
        Ok(body) => ([(header::CONTENT_TYPE, "application/json")], held.keep(body)).into_response(),
        Err(CycleRefusal::PartitionNotFound) if broker.has_tenants() => not_found(),
        Err(refusal) => rolled_back(&request, &refusal),
    })
}

fn bundle_ack(request: &Request<'_>, ack: &Ack<'_>) -> BundleAck {
    let item = AckItem {
        target: AckTarget::parse(&request.partition),
        // Unlike an ordinary ack, a stream query's ack must give its lease id. A missing id is treated as a wrong one.
        lease: LeaseId::parse(&ack.lease).map_or(PresentedLease::Foreign, PresentedLease::Id),
        transaction: (!ack.transaction.is_empty()).then(|| TransactionHash::of(&ack.transaction)),
        offset: None,
        status: AckStatus::Completed,
        reason: None,
        delay: None,
        limit: Default::default(),
        keeps_lease: false,
        has_started: None,
        is_probe: false,
    };
    BundleAck { group: Arc::from(&*request.group), item }
}

fn rolled_back(request: &Request<'_>, refusal: &CycleRefusal) -> Response {
    if refusal.reason() == "state_too_large" {
        tracing::warn!(query = %request.query, partition = %request.partition, %refusal, "rejected a stream cycle");
    }
    let body = json!({
        "success": false, "query_id": request.query, "partition_id": request.partition, "queueName": "",
        "state_ops_applied": 0, "push_results": [], "ack_result": null,
        "reason": refusal.reason(), "error": shortened(&refusal.to_string()),
    });
    axum::Json(body).into_response()
}

fn render(request: &Request<'_>, pushes: &[PushItem<'_>], committed: &Committed) -> Vec<u8> {
    const BYTES_PER_PUSH: usize = 96;
    let mut out = Vec::with_capacity(320 + pushes.len() * BYTES_PER_PUSH);
    json::string_after(&mut out, b"{\"success\":true,\"query_id\":", &request.query);
    json::string_after(&mut out, b",\"partition_id\":", &request.partition);
    json::string_after(&mut out, b",\"queueName\":", &committed.state_results.cycle.queue);
    json::integer_after(&mut out, b",\"state_ops_applied\":", request.operations() as i64);
    out.extend_from_slice(b",\"push_results\":");
    json::array(&mut out, pushes.iter().zip(&committed.pushes), |out, (item, pushed)| {
        json::string_after(out, b"{\"queue\":", item.queue);
        json::string_after(out, b",\"partition\":", item.partition);
        match pushed.offset {
            Some(offset) => json::integer_after(out, b",\"status\":\"queued\",\"baseOffset\":", offset.0),
            None => out.extend_from_slice(b",\"status\":\"duplicate\""),
        }
        out.push(b'}');
    });
    out.extend_from_slice(b",\"ack_result\":");
    let ack = request.ack.as_ref().map(|ack| {
        let is_released = !matches!(ack.kind, CycleAck::Prefix(_));
        json!({"success": true, "count": committed.state_results.cycle.completed, "lease_released": is_released, "dlq": false})
    });
    json::value(&mut out, &ack.unwrap_or_default());
    out.push(b'}');
    out
}
