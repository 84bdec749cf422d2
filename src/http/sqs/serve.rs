//! Takes an SQS request through authentication, decoding, limits, its action, the audit trail and the metrics.

use std::sync::{Arc, LazyLock};

use axum::body::Body;
use axum::extract::{FromRequest, Request};
use axum::http::request::Parts;
use axum::http::{Method, StatusCode};
use axum::response::Response;
use chrono::Utc;
use opentelemetry_http::HeaderExtractor;
use serde_json::json;
use strum::VariantArray;
use uuid::Uuid;

use super::access::signature::Signature;
use super::action::Action;
use super::call::{Call, is_queue_name};
use super::error::{Fault, SqsError, SqsResult, too_long};
use super::wire::output::Output;
use super::wire::params::Params;
use super::wire::response::Responder;
use super::wire::{self, Fields, Protocol, TARGET_HEADER, VALUES_MAX};
use super::{content, permissions, queues, receipts, receive, redrive, send, tags};
use crate::broker::admin::audit::{AuditEntry, Trail};
use crate::broker::concurrency::detached::run_to_completion;
use crate::broker::concurrency::long_work;
use crate::broker::concurrency::memory::Purpose;
use crate::broker::error::BrokerError;
use crate::broker::limits::Charge;
use crate::http::access::Access;
use crate::http::access::Scope;
use crate::http::authentication::tenants::Tenants;
use crate::http::authentication::{LIMITED_WAITS, RequestIdentity};
use crate::http::error::{ApiError, count, shortened};
use crate::http::request::audited::recorded_fields;
use crate::http::request::body::{Kind, RequestBody};
use crate::http::request::drain::drain_body;
use crate::http::request::meter::{RouteMeter, UnderWay};
use crate::http::state::AppState;
use crate::{pinning, spans};

/// The `route` label of each action in the request metrics. The series appear with the first SQS request.
static LABELS: LazyLock<Vec<String>> =
    LazyLock::new(|| Action::VARIANTS.iter().map(|action| format!("sqs:{}", action.into_str())).collect());
static METERS: LazyLock<Vec<RouteMeter>> = LazyLock::new(|| {
    LABELS.iter().zip(Action::VARIANTS).map(|(label, action)| RouteMeter::new(label, action.is_on_messages())).collect()
});
/// The metrics of requests that were refused before their action was known.
static UNDECODED: LazyLock<RouteMeter> = LazyLock::new(|| RouteMeter::new("sqs", false));

struct SqsBody;

impl Kind for SqsBody {
    const PURPOSE: Purpose = Purpose::Request;
    /// Those of a push, and the decoded and re-encoded text.
    const COPIES: usize = 8;
    /// Some SDKs write a character of one byte as an escape of six.
    const BYTES_MAX: usize = 7 * content::BYTES_MAX;
    const CHECKS_UTF8: bool = true;

    fn cost(bytes: usize) -> usize {
        const DECODED_VALUE_BYTES: usize = 128;
        bytes * Self::COPIES + (bytes / 2).min(VALUES_MAX) * DECODED_VALUE_BYTES
    }
}

/// Whether a request belongs to the SQS protocol. A request to the native API is ruled out by one comparison.
///
/// Gateways grant access by path, so SQS is never served below a first segment for which `is_routed` holds, nor on a path
/// with `..` or escapes, which a gateway could resolve to another route.
pub fn is_request(request: &Request, is_routed: impl Fn(&str) -> bool) -> bool {
    let path = request.uri().path().strip_prefix('/').unwrap_or("*");
    let mut segments = path.split('/').filter(|segment| !segment.is_empty());
    if path.starts_with("api/") || !segments.clone().all(is_queue_name) {
        return false;
    }
    let first = segments.next();
    let is_own_path = first.is_none_or(|first| first == "queue" || first.bytes().all(|byte| byte.is_ascii_digit()));
    if request.method() == Method::POST {
        return is_own_path || request.headers().contains_key(TARGET_HEADER) && !first.is_some_and(is_routed);
    }
    let has_action = |query: &str| query.split('&').any(|pair| pair.starts_with("Action="));
    is_own_path && request.method() == Method::GET && request.uri().query().is_some_and(has_action)
}

/// Marks the response to a request that counts towards the throttle. It has no identity if the request was unreadable.
#[derive(Clone, Debug)]
pub struct BadRequest(pub Option<RequestIdentity>);

/// `objection` is the reason, if any, why the request's origin or host is not allowed.
pub async fn respond(state: AppState, request: Request, objection: Option<String>) -> Response {
    let protocol = if request.headers().contains_key(TARGET_HEADER) { Protocol::Json } else { Protocol::Query };
    let responder = Responder { protocol, request_id: Uuid::new_v4() };
    let refuse = |error: SqsError, identity: Option<RequestIdentity>| {
        error.counted_as.into_iter().for_each(count);
        let mut response = responder.failure(&error);
        if error.fault.is_bad_request() {
            response.extensions_mut().insert(BadRequest(identity));
        }
        response
    };
    if let Some(why) = objection {
        return refuse(Fault::AccessDenied.because(why), None);
    }
    let call = match read(state, responder, request).await {
        Ok(call) => call,
        Err(error) => {
            UnderWay::start(&UNDECODED).finish(error.fault.status());
            return refuse(error, None);
        }
    };
    let under_way = UnderWay::start(&METERS[call.action as usize]);
    let span =
        spans::request(call.head.method.as_str(), &LABELS[call.action as usize], &HeaderExtractor(&call.head.headers));
    let identity = call.identity.clone();
    let work = Box::pin(pinning::scope(None, run(call)));
    let result = match &span {
        Some(span) => span.around(work).await,
        None => work.await,
    };
    let response = result.unwrap_or_else(|error| refuse(error, Some(identity)));
    if let Some(span) = span {
        span.record_status(response.status().as_u16());
    }
    under_way.finish(response.status());
    response
}

/// Authenticates and decodes a request. The body is parsed only after its signature is verified.
async fn read(state: AppState, responder: Responder, request: Request) -> SqsResult<Call> {
    let (head, mut body) = request.into_parts();
    let authenticates = state.guard.as_ref().is_some_and(|guard| guard.authenticates());
    let signature =
        authenticates.then(|| Signature::read(&head, state.sqs.sqs_secret.as_ref(), Utc::now().timestamp()));
    let signature = match signature.transpose() {
        Ok(signature) => signature,
        Err(error) => {
            note_refusal(&state, &error);
            drain_body(&mut body).await;
            return Err(error);
        }
    };
    let body = read_body(&state, &head, body).await?;
    let token =
        long_work::on_bytes(body.len(), || signature.map(|signature| signature.verify(&head, &body)).transpose())
            .inspect_err(|error| note_refusal(&state, error))?;
    let tenant = match &state.guard {
        Some(guard) => guard.tenant_of_key(&head.headers, token.as_ref()),
        None => Tenants::One.resolve(&head.headers, None, Scope::Tenant),
    };
    let tenant = tenant.map_err(|refusal| Fault::AccessDenied.because(refusal.to_string()))?;
    let (action, fields) = long_work::on_bytes(body.len(), || decode(&head, &body))?;
    let identity = RequestIdentity { tenant, token: token.map(Arc::new) };
    Ok(Call { state, identity, action, responder, head, fields, held: body.held })
}

/// Counts a request with a bad or expired key for the list of problems.
fn note_refusal(state: &AppState, error: &SqsError) {
    let reason = match error.fault {
        Fault::InvalidClientTokenId => "The access key is invalid or has expired.",
        Fault::SignatureDoesNotMatch => "The signature is wrong or outdated.",
        _ => return,
    };
    if let Ok(broker) = state.broker() {
        broker.problems().refused_tokens().record(reason.to_owned(), "SQS");
    }
}

async fn read_body(state: &AppState, head: &Parts, body: Body) -> SqsResult<RequestBody<SqsBody>> {
    let mut request = Request::new(body);
    *request.version_mut() = head.version;
    let is_batch = || head.headers.get(TARGET_HEADER).is_some_and(|target| target.as_bytes().ends_with(b"Batch"));
    let mut body = RequestBody::<SqsBody>::from_request(request, state).await.map_err(|error| match error {
        ApiError::TooLarge(limit) if is_batch() => Fault::BatchRequestTooLong.because(limit.to_string()),
        ApiError::TooLarge(_) => too_long(content::BYTES_MAX.min(state.body_bytes_max)),
        error => error.into(),
    })?;
    if let Some(query) = head.uri.query() {
        let bytes = SqsBody::cost(body.len() + query.len());
        body.held = state.memory.cover(body.held, Purpose::Request, bytes).await?;
    }
    Ok(body)
}

fn decode(head: &Parts, body: &[u8]) -> SqsResult<(Action, Fields)> {
    let unknown =
        |name: &str| Fault::InvalidAction.because(format!("The action {name} is not valid for this endpoint."));
    if let Some(target) = head.headers.get(TARGET_HEADER) {
        let target = target.to_str().unwrap_or_default();
        let action = target.strip_prefix("AmazonSQS.").and_then(|name| name.parse::<Action>().ok());
        return Ok((action.ok_or_else(|| unknown(target))?, wire::json::decode(body)?));
    }
    let fields = wire::query::decode(head.uri.query().unwrap_or_default(), body)?;
    let name = Params(&fields).required("Action")?;
    let action = name.parse::<Action>().map_err(|_| unknown(name))?;
    Ok((action, fields))
}

async fn run(call: Call) -> SqsResult<Response> {
    let (action, tenant) = (call.action, call.identity.tenant);
    if call.identity.token.as_ref().is_some_and(|token| !token.roles.allow(action.access())) {
        return Err(Fault::AccessDenied.because(format!(
            "{} needs the role {}.",
            action.into_str(),
            action.access().into_str()
        )));
    }
    call.state.spool.fences().check(tenant)?;
    let counted = call.state.broker()?.limits().of(tenant).map_or(Ok(()), |limited| limited.request(action.charge()));
    if let Err(error) = counted {
        // A refused delete would only cause a redelivery, so it is delayed instead. Others free their memory first.
        let delayed = (action.charge() == Charge::Finishing).then_some(call);
        tokio::time::sleep(rand::random_range(LIMITED_WAITS)).await;
        return perform(delayed.ok_or(error)?).await;
    }
    if action.is_audited() {
        return Box::pin(run_to_completion(async move { Ok(perform_audited(call).await) })).await?;
    }
    perform(call).await
}

async fn perform_audited(call: Call) -> SqsResult<Response> {
    let (state, trail) = (call.state.clone(), Trail::Tenant(call.identity.tenant));
    let broker = state.broker()?;
    // The parameters of a presigned URL would let a reader of the trail repeat the request. The queue comes
    // first, so that the size limit of an entry never drops it.
    let mut fields: Vec<_> = call.fields.clone().into_iter().filter(|(name, _)| !name.starts_with("X-Amz-")).collect();
    fields.sort_by_key(|(name, _)| !["QueueUrl", "QueueName", "SourceArn", "DestinationArn"].contains(&name.as_str()));
    let mut entry = AuditEntry {
        id: Uuid::now_v7(),
        at: Utc::now(),
        status: StatusCode::OK.as_u16().into(),
        broker: broker.audit().broker().to_owned(),
        subject: call.subject().map(str::to_owned),
        action: format!("SQS {}", call.action.into_str()),
        request: format!("{} {}", call.head.method, shortened(call.head.uri.path())),
        details: json!({ "body": recorded_fields(fields.into_iter().collect()) }).to_string(),
    };
    let mut result = perform(call).await;
    // A repeated request may have found its work done, by a commit that has not reached the standby.
    let is_done = result.is_ok();
    if is_done && broker.await_standby().await.is_err() {
        result = Err(BrokerError::OutcomeUnknown.into());
    }
    let status = result.as_ref().map_or_else(|error| error.fault.status(), Response::status);
    if !status.is_client_error() {
        entry.status = status.as_u16().into();
        broker.audit().record(trail, entry).await;
    }
    result
}

/// Runs the action. Each future is boxed, so that a long poll takes only the memory of its own.
async fn perform(call: Call) -> SqsResult<Response> {
    let nothing = |()| None::<Output>;
    let output = match call.action {
        Action::ReceiveMessage => return Box::pin(receive::respond(call)).await,
        Action::SendMessage => Box::pin(send::single(&call)).await.map(Some),
        Action::SendMessageBatch => Box::pin(send::batch(&call)).await.map(Some),
        Action::DeleteMessage | Action::ChangeMessageVisibility => Box::pin(receipts::single(&call)).await.map(nothing),
        Action::DeleteMessageBatch | Action::ChangeMessageVisibilityBatch => {
            Box::pin(receipts::batch(&call)).await.map(Some)
        }
        Action::CreateQueue => Box::pin(queues::create(&call)).await.map(Some),
        Action::GetQueueUrl => Box::pin(queues::url(&call)).await.map(Some),
        Action::ListQueues => Box::pin(queues::list(&call)).await.map(Some),
        Action::ListDeadLetterSourceQueues => Box::pin(queues::list_sources(&call)).await.map(Some),
        Action::GetQueueAttributes => Box::pin(queues::get_attributes(&call)).await.map(Some),
        Action::SetQueueAttributes => Box::pin(queues::set_attributes(&call)).await.map(nothing),
        Action::DeleteQueue => Box::pin(queues::delete(&call)).await.map(nothing),
        Action::PurgeQueue => Box::pin(queues::purge(&call)).await.map(nothing),
        Action::TagQueue => Box::pin(tags::add(&call)).await.map(nothing),
        Action::UntagQueue => Box::pin(tags::remove(&call)).await.map(nothing),
        Action::ListQueueTags => Box::pin(tags::list(&call)).await.map(Some),
        Action::AddPermission => Box::pin(permissions::add(&call)).await.map(nothing),
        Action::RemovePermission => Box::pin(permissions::remove(&call)).await.map(nothing),
        Action::StartMessageMoveTask => Box::pin(redrive::start(&call)).await.map(Some),
        Action::ListMessageMoveTasks => Box::pin(redrive::list(&call)).await.map(Some),
        Action::CancelMessageMoveTask => Box::pin(redrive::cancel(&call)).await.map(Some),
    };
    let body = call.responder.encode(call.action, output?);
    if call.action.access() != Access::ReadOnly {
        return Ok(call.responder.response(body));
    }
    // Only reads have large responses, and only they can still be refused for lack of memory.
    let held = call.state.memory.cover(call.held, Purpose::Request, body.capacity()).await?;
    Ok(call.responder.response(held.keep(body)))
}
