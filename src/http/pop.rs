//! The three pop routes. See `docs/reference/protocol/pop.md`.

mod parameters;

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::extract::{Path, RawQuery};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use uuid::Uuid;

use super::error::{ApiError, ApiResult, custom_error};
use super::json;
use super::names::{POP, Place, UnknownName};
use super::state::AppState;
use crate::broker::Broker;
use crate::broker::ack::retries::AskedLimit;
use crate::broker::admin::maintenance::Mode;
use crate::broker::autopilot::Chosen;
use crate::broker::catalog::filter::{Filter, FilterError};
use crate::broker::catalog::groups::{Policy, Subscription};
use crate::broker::catalog::options::DELIVERIES_MAX;
use crate::broker::concurrency::long_work;
use crate::broker::error::BrokerError;
use crate::broker::messages::headers;
use crate::broker::messages::segment::Frame;
use crate::broker::pop::delivery::{Delivered, Run, response_bytes};
use crate::broker::pop::{
    BATCH_MAX, Delegated, Labels, PopCall, PopDelivery, PopRequest, Popped, Scope, Sizes, Unfinished, WorkerRules,
};
use crate::http::access::Access;
use crate::http::authentication::permissions::Action;
use crate::http::request::caller::{Caller, Credential};
use crate::http::request::extract::{Query, check_name, time_of};
use crate::http::request::handoff::Handoff;
use crate::http::routes::message_schemas::{POP_ERROR, POP_RESPONSES};
use crate::http::routes::parameters::LABELS;
use crate::http::routes::{Route, route};
use crate::ids::{Offset, QUEUE_MODE_GROUP, QueueName};
use crate::input::duration::Unit;
use crate::spans;
use parameters::POP_OPTIONS;

pub const ROUTES: &[Route] = &[
    route!(get "/api/v1/pop" ReadWrite Tenant "Pop from the queues of a namespace or task" => pop_labels)
        .timed()
        .query(&[LABELS, POP_OPTIONS])
        .responses(POP_RESPONSES)
        .errors(POP_ERROR),
    route!(get "/api/v1/pop/queue/{queue}" ReadWrite Tenant "Pop from any partition of a queue" => pop_queue)
        .timed()
        .query(&[POP_OPTIONS])
        .responses(POP_RESPONSES)
        .errors(POP_ERROR),
    route!(get "/api/v1/pop/queue/{queue}/partition/{partition}" ReadWrite Tenant "Pop from one partition" => pop_partition)
        .timed()
        .query(&[POP_OPTIONS])
        .responses(POP_RESPONSES)
        .errors(POP_ERROR),
];

const BATCH_DEFAULT: i64 = 200;

pub async fn pop_queue(
    state: AppState,
    caller: Caller,
    credential: Credential,
    handoff: Option<Extension<Handoff>>,
    Path(queue): Path<String>,
    query: Query,
) -> ApiResult {
    check_name("queue", &queue)?;
    begin(state, credential, handoff, Scope::Queue(caller.queue(&queue).to_owned()), query).await
}

pub async fn pop_partition(
    state: AppState,
    caller: Caller,
    credential: Credential,
    handoff: Option<Extension<Handoff>>,
    Path((queue, partition)): Path<(String, String)>,
    RawQuery(query): RawQuery,
) -> ApiResult {
    check_name("queue", &queue)?;
    check_name("partition", &partition)?;
    let query = Query::parse(query.as_deref())?;
    begin(state, credential, handoff, Scope::Partition(caller.queue(&queue).to_owned(), partition), query).await
}

/// Pops from all queues with the given `namespace` or `task` option. These options are tags for grouping queues.
pub async fn pop_labels(
    state: AppState,
    caller: Caller,
    credential: Credential,
    handoff: Option<Extension<Handoff>>,
    query: Query,
) -> ApiResult {
    let (namespace, task) = (query.name("namespace")?.map(str::to_owned), query.name("task")?.map(str::to_owned));
    if namespace.is_none() && task.is_none() {
        let body = serde_json::json!({"success": false, "error": "namespace or task is required", "messages": []});
        return Ok(custom_error("bad_request", StatusCode::BAD_REQUEST, body));
    }
    begin(state, credential, handoff, Scope::Labels(Labels { tenant: caller.tenant, namespace, task }), query).await
}

async fn begin(
    state: AppState,
    credential: Credential,
    handoff: Option<Extension<Handoff>>,
    scope: Scope,
    query: Query,
) -> ApiResult {
    check_names(&scope, &query)?;
    if let Some(refused) = refuse_conflation(&query)? {
        return Ok(refused);
    }
    let mut request = request_of(state.broker()?, scope, &query)?;
    request.is_restricted = credential.is_restricted(Access::ReadWrite);
    if let Scope::Queue(queue) | Scope::Partition(queue, _) = &request.scope {
        credential.require(Action::Consume(&request.group), &queue.name)?;
    }
    // Reject an unparsable `subscriptionFrom` only if this pop would create the group, whose start position is
    // permanent. Existing groups ignore the parameter.
    if let Some(Err(error)) = state.broker()?.unclear_start(&request).map(|text| time_of("subscriptionFrom", text))
        && !Box::pin(state.broker()?.is_registered(&request)).await?
    {
        return Err(error);
    }
    // A long poll must not outlast its token.
    request.timeout = request.timeout.min(credential.time_left());
    request.by = credential.sub().map(Into::into);
    // Free these now, because a long poll may wait for a long time.
    drop((query, credential));
    serve(state, handoff, Box::new(PopCall::new(request))).await
}

async fn serve(state: AppState, handoff: Option<Extension<Handoff>>, mut call: Box<PopCall>) -> ApiResult {
    let handoff = handoff.map(|Extension(handoff)| handoff);
    loop {
        if let Some(response) = try_pop(&state, &mut call, handoff.as_ref()).await? {
            return Ok(response);
        }
        let broker = state.broker()?;
        loop {
            tokio::select! {
                () = broker.pop_due(&call) => break,
                () = tokio::time::sleep(state.detach_after), if handoff.is_some() => {}
            }
            if let Some(handoff) = &handoff {
                call = handoff.detach(call).await;
            }
        }
    }
}

/// Makes one attempt to pop. Returns `None` if the long poll must keep waiting, in which case [`Broker::pop_due`]
/// signals when to try again.
pub async fn try_pop(state: &AppState, call: &mut PopCall, handoff: Option<&Handoff>) -> ApiResult<Option<Response>> {
    let broker = state.broker()?;
    let maintenance = broker.maintenance();
    let (is_interruptible, conflation) = (call.request.wait && !call.request.auto_ack, call.request.conflation);
    state.spool.fences().check(call.request.scope.tenant())?;
    if maintenance.is_on(Mode::Pop) {
        return paused(conflation).map(Some);
    }
    let mut popped = tokio::select! {
        popped = broker.pop(call) => popped?,
        // End the long poll if an operator pauses pops. Messages leased at that instant are redelivered after the lease
        // expires. An `autoAck` attempt must finish, because its ack may be committing.
        () = maintenance.pops_paused(), if is_interruptible => return paused(conflation).map(Some),
    };
    if let Some(unfinished) = popped.as_mut().and_then(|popped| popped.unfinished.as_mut())
        && has_spooled(state, &call.request.scope)
    {
        *unfinished = Unfinished::Arriving;
    }
    popped.map(|popped| respond(broker, &call.request, popped, handoff)).transpose()
}

/// Whether this broker's spool may hold messages for the pop. The spool does not know the labels of queues.
fn has_spooled(state: &AppState, scope: &Scope) -> bool {
    match scope {
        Scope::Queue(queue) | Scope::Partition(queue, _) => state.spool.backlog().holds_queue(queue),
        Scope::Labels(labels) => state.spool.backlog().holds_tenant(labels.tenant),
    }
}

fn respond(broker: &Broker, request: &PopRequest, popped: Popped, handoff: Option<&Handoff>) -> ApiResult {
    let Popped { delivery, policy, chosen, unfinished } = popped;
    if delivery.is_none() && unfinished.is_none() && policy == Policy::default() {
        return Ok(StatusCode::NO_CONTENT.into_response());
    }
    let bytes = delivery.as_ref().map_or(0, |delivery| response_bytes(&delivery.delivered, &request.group));
    if let Some(delivery) = delivery.as_ref().filter(|_| spans::is_on()) {
        let messages = delivery.delivered.iter().flat_map(|part| &part.runs).flat_map(Run::messages);
        let parents = messages.filter_map(|frame| headers::value(frame.headers?, spans::TRACEPARENT));
        long_work::on_bytes(bytes, || spans::link_delivered(parents, &request.group));
    }
    let mut body = long_work::on_bytes(bytes, || render(broker, request, delivery.as_ref(), policy, chosen));
    if let Some(unfinished) = unfinished {
        // The field goes before the closing brace.
        body.pop();
        json::string_after(&mut body, b",\"unfinished\":", unfinished.name());
        body.push(b'}');
    }
    let body = match delivery {
        None => body.into(),
        Some(PopDelivery { delivered, leases, mut held, .. }) => {
            // The messages are now in the response body. Free them, and keep memory reserved only for the body.
            drop(delivered);
            held.shrink(body.capacity());
            match handoff {
                Some(handoff) => handoff.deliver(body, leases, held),
                None => {
                    leases.sent();
                    held.keep(body)
                }
            }
        }
    };
    Ok(json::response(StatusCode::OK, body))
}

/// Builds the response while an operator has paused pops: a 204, or an empty batch if the client asked for conflation.
fn paused(conflation: Option<bool>) -> ApiResult {
    if conflation == Some(true) {
        let body = serde_json::json!({"messages": [], "paused": true, "conflation": true});
        return Ok(Json(body).into_response());
    }
    Ok(StatusCode::NO_CONTENT.into_response())
}

/// Refuses an unknown parameter whose loss would give the pop other messages, or another lease.
fn check_names(scope: &Scope, query: &Query) -> Result<(), UnknownName> {
    let mut unknown = query.names().filter(|name| POP_OPTIONS.iter().all(|option| option.name != *name));
    unknown.try_for_each(|name| match (name, scope) {
        ("queue", Scope::Labels(_)) => Err(Place::Query.refuse(name, Some("the path /api/v1/pop/queue/QUEUE"))),
        ("partition", Scope::Partition(_, partition)) if query.text(name) == Some(partition) => Ok(()),
        _ => POP.check(name),
    })
}

/// Returns a 400 if conflation is requested without a consumer group or together with `autoAck`.
fn refuse_conflation(query: &Query) -> ApiResult<Option<Response>> {
    if query.boolean("conflation")? != Some(true) {
        return Ok(None);
    }
    let error = if query.text("consumerGroup").is_none_or(|group| group == QUEUE_MODE_GROUP) {
        "conflation requires a consumerGroup"
    } else if query.boolean("autoAck")? == Some(true) {
        "conflation cannot be combined with autoAck"
    } else {
        return Ok(None);
    };
    let body = serde_json::json!({"success": false, "error": error, "messages": []});
    Ok(Some(custom_error("bad_request", StatusCode::BAD_REQUEST, body)))
}

fn request_of(broker: &Broker, scope: Scope, query: &Query) -> ApiResult<PopRequest> {
    let partitions = query.integer("partitions")?.map(|n| if n <= 0 { BATCH_MAX } else { n.min(BATCH_MAX) });
    let batch = query.integer("batch")?.filter(|n| *n > 0);
    let group = query.name("consumerGroup")?.unwrap_or(QUEUE_MODE_GROUP);
    let conflation = query.boolean("conflation")?;
    let asked = query.boolean("autopilot")? == Some(true);
    let is_adaptive =
        asked && matches!(scope, Scope::Queue(_)) && group != QUEUE_MODE_GROUP && conflation != Some(true);
    Ok(PopRequest {
        receive: None,
        scope,
        group: group.to_owned(),
        by: None,
        is_restricted: false,
        sizes: Sizes { batch: batch.unwrap_or(BATCH_DEFAULT).min(BATCH_MAX), partitions },
        delegated: Delegated {
            batch: asked && batch.is_none(),
            partitions: is_adaptive && partitions.is_none(),
            is_reported: is_adaptive && (batch.is_none() || partitions.is_none()),
        },
        auto_ack: query.boolean("autoAck")?.unwrap_or(false),
        wait: query.boolean("wait")?.unwrap_or(false),
        timeout: match query.duration("timeout", Unit::Milliseconds)? {
            None => broker.pop_timeout_default(),
            Some(ms) => Duration::from_millis(u64::try_from(ms).unwrap_or(0)),
        },
        lease_seconds: query.duration("leaseSeconds", Unit::Seconds)?.filter(|n| *n > 0),
        subscription: Subscription {
            mode: query.text("subscriptionMode").map(str::to_owned),
            from: query.text("subscriptionFrom").map(str::to_owned),
        },
        conflation,
        filter: filter_of(query, conflation)?,
        wants_details: query.boolean("details")?.unwrap_or(false),
        fallback_deliveries_max: deliveries_max("fallbackMaxDeliveries", query.integer("fallbackMaxDeliveries")?)?
            .unwrap_or(0),
        low_priority_batch: low_priority_batch(query)?,
        worker: WorkerRules {
            prefers_lease_time: query.boolean("preferLeaseTime")?.unwrap_or(false),
            is_conflation_strict: query.boolean("strictConflation")?.unwrap_or(false),
            guards_start: query.boolean("guardStart")?.unwrap_or(false),
            age: worker_age(query)?,
            keeps_order: query.boolean("keepOrder")?.unwrap_or(false),
            retry_limit: retry_limit(query)?,
            deliveries_max: deliveries_max("deliveryLimit", query.integer("deliveryLimit")?)?,
            reports_unfinished: query.boolean("reportUnfinished")?.unwrap_or(false),
            bytes_max: bytes_max(query)?,
        },
    })
}

fn filter_of(query: &Query, conflation: Option<bool>) -> Result<Option<Arc<Filter>>, BrokerError> {
    match query.text("where").map(Filter::parse).transpose()?.flatten() {
        Some(_) if conflation == Some(true) => Err(FilterError::Conflation.into()),
        filter => Ok(filter.map(Arc::new)),
    }
}

fn bytes_max(query: &Query) -> ApiResult<Option<usize>> {
    match query.integer("maxBytes")? {
        Some(given @ ..1) => Err(ApiError::BadRequest(format!("maxBytes must be 1 or more, got {given}"))),
        given => Ok(given.and_then(|bytes| usize::try_from(bytes).ok())),
    }
}

fn low_priority_batch(query: &Query) -> ApiResult<Option<i64>> {
    match query.integer("lowPriorityBatch")? {
        Some(given @ ..0) => Err(ApiError::BadRequest(format!("lowPriorityBatch must be 0 or more, got {given}"))),
        given => Ok(given),
    }
}

fn deliveries_max(name: &str, given: Option<i64>) -> ApiResult<Option<u16>> {
    let checked = |given: i64| {
        let limit = u16::try_from(given).ok().filter(|limit| i32::from(*limit) <= DELIVERIES_MAX);
        limit.ok_or_else(|| ApiError::BadRequest(format!("{name} must be from 0 to {DELIVERIES_MAX}, got {given}")))
    };
    given.map(checked).transpose()
}

fn retry_limit(query: &Query) -> ApiResult<Option<AskedLimit>> {
    let invalid = |text| ApiError::BadRequest(format!("retryLimit {}, got {text:?}", AskedLimit::EXPECTED));
    query.text("retryLimit").map(|text| AskedLimit::parse(text).ok_or_else(|| invalid(text))).transpose()
}

fn worker_age(query: &Query) -> ApiResult<Option<(Duration, Instant)>> {
    match query.integer("workerAgeMs")? {
        Some(given @ ..0) => Err(ApiError::BadRequest(format!("workerAgeMs must be 0 or more, got {given}"))),
        given => Ok(given.map(|ms| (Duration::from_millis(ms.unsigned_abs()), Instant::now()))),
    }
}

fn render_retry_limit(out: &mut Vec<u8>, limit: Option<i32>) {
    match limit {
        Some(limit) => json::integer_after(out, b",\"retryLimit\":", i64::from(limit)),
        None => out.extend_from_slice(b",\"retryLimit\":null"),
    }
}

/// Encodes the JSON body of a pop response.
pub fn render(
    broker: &Broker,
    request: &PopRequest,
    delivery: Option<&PopDelivery>,
    policy: Policy,
    chosen: Option<Chosen>,
) -> Vec<u8> {
    let delivered = delivery.map(|delivery| delivery.delivered.as_slice()).unwrap_or_default();
    let mut out = Vec::with_capacity(512 + response_bytes(delivered, &request.group));
    let queue = match &request.scope {
        Scope::Queue(queue) | Scope::Partition(queue, _) => queue.name.as_str(),
        Scope::Labels(_) => "",
    };
    let mut text = Uuid::encode_buffer();
    let lease =
        delivery.and_then(|delivery| delivery.lease).map_or("", |id| id.0.as_hyphenated().encode_lower(&mut text));
    json::string_after(&mut out, b"{\"success\":true,\"queue\":", queue);
    let first = delivered.first();
    json::string_after(&mut out, b",\"partition\":", first.map_or("", |d| d.span.claimed.name.as_str()));
    out.extend_from_slice(b",\"partitionId\":\"");
    if let Some(first) = first {
        json::uuid(&mut out, broker.ids().partition(first.span.claimed.partition));
    }
    out.extend_from_slice(b"\",\"leaseId\":\"");
    out.extend_from_slice(lease.as_bytes());
    json::string_after(&mut out, b"\",\"consumerGroup\":", &request.group);
    // Like the lease's id, its length precedes the messages, so that a client can renew it during a slow download.
    if let Some(first) = first.filter(|_| request.worker.prefers_lease_time && !request.auto_ack) {
        json::integer_after(&mut out, b",\"leaseSeconds\":", request.lease_seconds_on(&first.span.queue.options));
    }
    out.extend_from_slice(b",\"messages\":[");
    let (mut tail, mut is_first) = (Vec::with_capacity(256), true);
    for part in delivered {
        // The fields that all messages of a partition share are encoded once and then copied.
        tail.clear();
        render_tail(&mut tail, broker, request, part, lease);
        for run in &part.runs {
            render_run(&mut out, broker, part, run, request.wants_details, &tail, &mut is_first);
        }
    }
    let partitions = delivered.chunk_by(|a, b| a.span.claimed.partition == b.span.claimed.partition).count();
    json::integer_after(&mut out, b"],\"partitionsClaimed\":", partitions as i64);
    if let Some(first) = first.filter(|_| request.wants_details) {
        let is_unordered = first.span.claimed.lease_id.is_unordered();
        out.extend_from_slice(if is_unordered { b",\"ordered\":false" } else { b",\"ordered\":true" });
        let limits = delivered.iter().filter_map(|part| request.retry_limit(&part.span.queue.options, None));
        render_retry_limit(&mut out, limits.min());
        if matches!(request.scope, Scope::Labels(_)) {
            json::integer_after(&mut out, b",\"priority\":", i64::from(first.span.queue.options.priority));
        }
        if let Some(higher) = delivery.and_then(|delivery| delivery.higher_priority) {
            json::integer_after(&mut out, b",\"higherPriority\":", i64::from(higher));
        }
        if delivered.iter().any(|part| part.span.filter.is_some()) {
            out.extend_from_slice(b",\"filtered\":true");
        }
        if delivered.iter().all(|part| part.acks_may_wait) {
            out.extend_from_slice(b",\"acksMayWait\":true");
        }
    }
    if request.worker.bytes_max.is_some() && delivered.last().is_some_and(Delivered::is_truncated) {
        out.extend_from_slice(b",\"truncated\":true");
    }
    if policy.conflation {
        out.extend_from_slice(b",\"conflation\":true");
    }
    if policy.conflict {
        out.extend_from_slice(b",\"conflationConflict\":true");
    }
    if let Some(chosen) = chosen {
        json::integer_after(&mut out, b",\"autopilot\":{\"partitions\":", chosen.partitions);
        json::integer_after(&mut out, b",\"batch\":", chosen.batch);
        if let Some(wait) = chosen.wait_ms {
            json::integer_after(&mut out, b",\"waitMs\":", i64::try_from(wait).unwrap_or(i64::MAX));
        }
        out.push(b'}');
    }
    out.push(b'}');
    out
}

fn render_tail(tail: &mut Vec<u8>, broker: &Broker, request: &PopRequest, part: &Delivered, lease: &str) {
    let claimed = &part.span.claimed;
    tail.extend_from_slice(b",\"partitionId\":\"");
    json::uuid(tail, broker.ids().partition(claimed.partition));
    json::string_after(tail, b"\",\"partition\":", &claimed.name);
    tail.extend_from_slice(b",\"leaseId\":\"");
    tail.extend_from_slice(lease.as_bytes());
    json::string_after(tail, b"\",\"consumerGroup\":", &request.group);
    let (by_label, options) = (matches!(request.scope, Scope::Labels(_)), &part.span.queue.options);
    if by_label {
        json::string_after(tail, b",\"queue\":", &part.span.queue.name);
    }
    if request.wants_details {
        let limit = request.retry_limit(options, Some(&claimed.name));
        if by_label || limit != request.retry_limit(options, None) {
            render_retry_limit(tail, limit);
        }
    }
    let attempt = if request.auto_ack { 1 } else { claimed.attempt };
    json::integer_after(tail, b",\"deliveryAttempt\":", i64::from(attempt));
    tail.push(b'}');
}

fn render_run(
    out: &mut Vec<u8>,
    broker: &Broker,
    part: &Delivered,
    run: &Run,
    wants_details: bool,
    tail: &[u8],
    is_first: &mut bool,
) {
    let (queue, created_at) = (part.span.queue.qualified_name(), json::timestamp(run.created_at));
    let (mut offsets, needs_offsets) = (run.offsets(), wants_details || !part.follow_ups.is_empty());
    for frame in run.messages() {
        if !std::mem::take(is_first) {
            out.push(b',');
        }
        render_message(out, broker, queue, &frame, &created_at);
        if needs_offsets && let Some(offset) = offsets.next() {
            if let Some(count) = part.dead_letters_before(offset) {
                json::integer_after(out, b",\"deadLettersBefore\":", i64::from(count));
            }
            if wants_details {
                render_details(out, part, offset);
            }
        }
        out.extend_from_slice(tail);
    }
}

fn render_details(out: &mut Vec<u8>, part: &Delivered, offset: Offset) {
    json::integer_after(out, b",\"offset\":", offset.0);
    json::integer_after(out, b",\"attempt\":", i64::from(part.attempt_at(offset)));
    json::integer_after(out, b",\"failures\":", i64::from(part.failures_at(offset)));
    if part.attempt_at(offset) > 1 {
        out.extend_from_slice(b",\"suspect\":");
        out.extend_from_slice(if part.span.claimed.is_suspect { b"true" } else { b"false" });
    }
    if part.span.conflating {
        json::integer_after(out, b",\"skipped\":", offset.0 - part.span.claimed.first.0);
    }
}

fn render_message(out: &mut Vec<u8>, broker: &Broker, queue: QueueName<&str>, frame: &Frame<'_>, created_at: &str) {
    out.extend_from_slice(b"{\"id\":\"");
    json::uuid(out, frame.id);
    out.extend_from_slice(b"\",\"transactionId\":");
    json::string_or_uuid(out, frame.transaction_id, frame.id);
    out.extend_from_slice(b",\"traceId\":");
    json::optional_string(out, frame.trace_id);
    out.extend_from_slice(b",\"data\":");
    match broker.open_payload(queue, frame) {
        Some(opened) => out.extend_from_slice(&opened),
        None if frame.payload.is_empty() => out.extend_from_slice(b"null"),
        None => out.extend_from_slice(frame.payload),
    }
    json::headers(out, frame.headers);
    out.extend_from_slice(b",\"producerSub\":");
    json::optional_string(out, frame.producer_sub);
    out.extend_from_slice(b",\"createdAt\":\"");
    out.extend_from_slice(created_at.as_bytes());
    out.push(b'"');
}
