//! Middleware that records administrative requests and their results in the audit trail (see [`Route::is_audited`]).

use std::sync::{Arc, OnceLock};

use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::header;
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use chrono::Utc;
use percent_encoding::percent_decode_str;
use serde_json::{Map, Value};
use uuid::Uuid;

use crate::broker::admin::audit::{AuditEntry, Trail};
use crate::broker::concurrency::detached::run_to_completion;
use crate::broker::error::{BrokerError, BrokerResult};
use crate::http::access::Scope;
use crate::http::authentication::RequestIdentity;
use crate::http::error::ApiError;
use crate::http::routes::{Method, Route};
use crate::http::state::AppState;

/// The size limit for each part of an audit entry: the path, the query, the request body and the response.
const PART_BYTES_MAX: usize = 4096;
/// The size limit for one field of a request or response in an audit entry. Longer values are truncated.
const FIELD_BYTES_MAX: usize = 1024;
/// Request fields that identify the affected resource. They are added to the audit entry first, so that its size limit
/// never drops them.
const IDENTIFYING_FIELDS: [&str; 6] = ["queue", "consumerGroup", "group", "name", "partition", "enabled"];
/// Request fields that contain application data. They are never written to the audit trail.
const PAYLOAD_FIELDS: [&str; 4] = ["payload", "headers", "value", "data"];

type Fields = Map<String, Value>;

#[derive(Clone, Copy, Debug)]
struct NothingDone;

/// Excludes a response from the audit trail, because it only asks for confirmation or reports a dry run.
pub fn nothing_done(mut response: Response) -> Response {
    response.extensions_mut().insert(NothingDone);
    response
}

/// Captures a request's body for the audit trail. The body extractor finds it in the request's extensions.
#[derive(Clone, Debug)]
pub struct BodyRecorder {
    /// Whether the handler parses the body as a form instead of JSON. The audit entry must parse it the same way.
    is_form: bool,
    fields: Arc<OnceLock<Fields>>,
}

impl BodyRecorder {
    /// Parses the request body and keeps its fields for the audit entry.
    pub fn record(&self, body: &[u8]) {
        let unread = |_| Fields::from_iter([("…".to_owned(), "not a JSON object".into())]);
        let is_form = self.is_form || body.is_empty();
        self.fields.get_or_init(|| {
            recorded_fields(if is_form { form(body) } else { serde_json::from_slice(body).unwrap_or_else(unread) })
        });
    }
}

/// Runs the handler and writes an audit entry for the request. Both complete even if the client disconnects.
pub async fn audit(State((state, route)): State<(AppState, &'static Route)>, request: Request, next: Next) -> Response {
    run_to_completion(serve(state, route, request, next)).await.map_err(ApiError::from).into_response()
}

async fn serve(state: AppState, route: &Route, mut request: Request, next: Next) -> BrokerResult<Response> {
    let (witness, uri) = (BodyRecorder { is_form: route.is_page, fields: Arc::default() }, request.uri().clone());
    let identity = request.extensions().get::<RequestIdentity>().cloned().unwrap_or_default();
    request.extensions_mut().insert(witness.clone());
    let response = next.run(request).await;
    let is_nothing = response.status().is_client_error() || response.extensions().get::<NothingDone>().is_some();
    let Some(broker) = state.broker.get().filter(|_| !is_nothing) else { return Ok(response) };
    broker.problems().invalidate();
    // A repeated request may have found its work done, by a commit that has not reached the standby.
    let is_change = route.method != Method::Get && !response.status().is_server_error();
    let is_unconfirmed = is_change && broker.await_standby().await.is_err();
    let response = if is_unconfirmed { ApiError::from(BrokerError::OutcomeUnknown).into_response() } else { response };
    let (response, counts) = counts(response).await?;
    let parts = [
        ("query", recorded_fields(form(uri.query().unwrap_or_default().as_bytes()))),
        ("body", witness.fields.get().cloned().unwrap_or_default()),
        ("answer", counts),
    ];
    let path = percent_decode_str(uri.path()).decode_utf8_lossy().replace('\0', "%00");
    let entry = AuditEntry {
        id: Uuid::now_v7(),
        at: Utc::now(),
        status: response.status().as_u16().into(),
        broker: broker.audit().broker().to_owned(),
        subject: identity.token.and_then(|token| token.sub.as_deref().map(str::to_owned)),
        action: route.summary.to_owned(),
        request: format!("{} {}", route.method.into_str(), truncate(&path, PART_BYTES_MAX)),
        details: parts.into_iter().filter(|(_, fields)| !fields.is_empty()).collect::<Value>().to_string(),
    };
    let trail = if route.scope == Scope::Cell { Trail::Cell } else { Trail::Tenant(identity.tenant) };
    broker.audit().record(trail, entry).await;
    Ok(response)
}

/// Extracts the top-level numbers and booleans of a JSON response, such as the count of deleted rows.
async fn counts(response: Response) -> BrokerResult<(Response, Fields)> {
    if response.headers().get(header::CONTENT_TYPE).is_none_or(|kind| kind != "application/json") {
        return Ok((response, Fields::new()));
    }
    let (head, body) = response.into_parts();
    // No size limit is needed, because the body is already in memory.
    let body = axum::body::to_bytes(body, usize::MAX).await.map_err(|error| BrokerError::Failed(error.to_string()))?;
    let mut fields: Fields = serde_json::from_slice(&body).unwrap_or_default();
    fields.retain(|_, value| value.is_number() || value.is_boolean());
    Ok((Response::from_parts(head, Body::from(body)), recorded_fields(fields)))
}

/// Parses a URL-encoded form. The values of a repeated key become a list in reverse order, so that the value that
/// handlers use (the last) comes first.
fn form(text: &[u8]) -> Fields {
    let pairs: Vec<_> = form_urlencoded::parse(text).filter(|(_, value)| !value.is_empty()).collect();
    let mut fields = Fields::new();
    for (name, value) in pairs.into_iter().rev() {
        match fields.entry(name).or_insert(Value::Null) {
            none @ Value::Null => *none = value.into(),
            Value::Array(values) => values.push(value.into()),
            one => *one = Value::Array(vec![one.take(), value.into()]),
        }
    }
    fields
}

/// Reduces the fields of a request or response to what an audit entry may hold.
pub fn recorded_fields(fields: Fields) -> Fields {
    let mut fields: Vec<_> = fields.into_iter().filter(|(name, _)| !PAYLOAD_FIELDS.contains(&name.as_str())).collect();
    fields.sort_by_key(|(name, _)| {
        IDENTIFYING_FIELDS.iter().position(|naming| naming == name).unwrap_or(IDENTIFYING_FIELDS.len())
    });
    let (mut recorded, mut bytes) = (Fields::new(), 0);
    for (name, value) in fields {
        let text = value.to_string();
        bytes += name.len() + text.len().min(FIELD_BYTES_MAX);
        if bytes > PART_BYTES_MAX {
            recorded.insert("…".to_owned(), "further fields omitted".into());
            break;
        }
        recorded
            .insert(name, if text.len() > FIELD_BYTES_MAX { truncate(&text, FIELD_BYTES_MAX).into() } else { value });
    }
    recorded
}

fn truncate(text: &str, bytes_max: usize) -> String {
    let (start, rest) = text.split_at(text.floor_char_boundary(bytes_max));
    if rest.is_empty() { start.to_owned() } else { format!("{start}…") }
}
