//! Converts errors to HTTP responses with an `{"error": …}` body and `Retry-After`. See `docs/reference/protocol/errors.md`.

use std::borrow::Cow;

use axum::Json;
use axum::http::{HeaderValue, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use serde_json::Value;

use crate::broker::error::{BrokerError, DISK_SPACE, Fence, MAX_STORED_BYTES};
use crate::http::names::UnknownName;
use crate::http::schema::Schema;
use crate::http::schema::models::{Described, models, reply};

models! {
    Serialize, "camelCase";

    /// A request that was rejected or that failed.
    struct ErrorResponse<'a> {
        /// The reason. Its wording can change, unless the protocol reference lists it.
        error: &'a str,
        /// An identifier for some errors, such as `rate_limited` or `no_such_route`.
        #[serde(skip_serializing_if = "Option::is_none")]
        code: Option<&'a str>,
        /// An identifier for the cause, such as the limit that was reached.
        #[serde(skip_serializing_if = "Option::is_none")]
        reason: Option<&'a str>,
        /// The value of the limit that was reached.
        #[serde(skip_serializing_if = "Option::is_none")]
        limit: Option<i64>,
        /// With `missing_permission`: the permission that the token lacks, or the role if no permission allows the request.
        #[serde(skip_serializing_if = "Option::is_none")]
        permission: Option<&'a str>,
    }
}

pub const ERROR: Schema = ErrorResponse::SCHEMA;

/// The size limit that a request body has exceeded, in bytes.
#[derive(Clone, Copy, Debug, thiserror::Error)]
pub enum BodyLimit {
    #[error("request body too large: the broker accepts at most {0} bytes (--body-bytes-max)")]
    Broker(usize),
    #[error("request body too large: this route accepts at most {0} bytes")]
    Route(usize),
}

#[derive(Debug)]
pub enum ApiError {
    /// A 400. The message names the invalid field.
    BadRequest(String),
    /// A 413 in plain text, for a body that exceeds the route's limit.
    TooLarge(BodyLimit),
    Forbidden(Forbidden),
    Broker(BrokerError),
}

/// A 403 for a request that its token does not allow.
#[derive(Debug, thiserror::Error)]
pub enum Forbidden {
    /// The token has no permissions, and its role is not enough.
    #[error("Insufficient permissions")]
    Role,
    /// Holds the permission or the role that would allow the request.
    #[error("Insufficient permissions: the token lacks {0}")]
    Missing(String),
}

/// The result of a handler, or of one of its steps.
pub type ApiResult<T = Response> = Result<T, ApiError>;

impl ApiError {
    pub fn missing(permission: &(impl std::fmt::Display + ?Sized)) -> ApiError {
        ApiError::Forbidden(Forbidden::Missing(permission.to_string()))
    }

    /// Returns the 400 for a body that cannot be parsed.
    pub fn bad_body(why: impl std::fmt::Display) -> ApiError {
        ApiError::BadRequest(format!("bad body: {why}"))
    }
}

impl From<BrokerError> for ApiError {
    fn from(error: BrokerError) -> ApiError {
        ApiError::Broker(error)
    }
}

impl From<UnknownName> for ApiError {
    fn from(error: UnknownName) -> ApiError {
        ApiError::BadRequest(error.to_string())
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let error = match self {
            ApiError::BadRequest(text) => {
                count("bad_request");
                return envelope(StatusCode::BAD_REQUEST, &text);
            }
            ApiError::TooLarge(limit) => {
                count("bad_request");
                let response = (StatusCode::PAYLOAD_TOO_LARGE, [(header::CONNECTION, "close")], limit.to_string());
                return response.into_response();
            }
            ApiError::Forbidden(why) => return forbidden(&why),
            ApiError::Broker(error) => error,
        };
        count(kind(&error));
        match &error {
            BrokerError::Conflict(text) => envelope(StatusCode::CONFLICT, text),
            BrokerError::FilterMismatch { text, stored } => {
                let body = serde_json::json!({"error": text, "code": "filter_mismatch", "where": stored});
                (StatusCode::CONFLICT, Json(body)).into_response()
            }
            BrokerError::SearchIncomplete(why) => coded(StatusCode::NOT_FOUND, why, "search_incomplete"),
            BrokerError::Invalid(text) => envelope(StatusCode::BAD_REQUEST, text),
            BrokerError::Overloaded { retry_after_seconds, .. } => rate_limited(&error, None, *retry_after_seconds),
            BrokerError::BodyIncomplete => rate_limited(&error, None, 1),
            BrokerError::Limited { reason, most, retry_after_seconds, .. } => {
                rate_limited(&error, Some((reason, *most)), *retry_after_seconds)
            }
            BrokerError::Fenced(fence) => fenced(*fence),
            BrokerError::NoDatabase(source) => {
                tracing::warn!(%source, "request failed because the database is unreachable or temporarily unavailable");
                retry_after(envelope(StatusCode::SERVICE_UNAVAILABLE, &error.to_string()), 1)
            }
            BrokerError::NotConnectedYet
            | BrokerError::CutOff
            | BrokerError::MissingKey
            | BrokerError::Stopping
            | BrokerError::OutcomeUnknown => {
                retry_after(envelope(StatusCode::SERVICE_UNAVAILABLE, &error.to_string()), 1)
            }
            BrokerError::Failed(text) => {
                tracing::error!(error = text, "request failed");
                // Keep the word "connection" in this message. Without it, the SDKs' consume loops stop after a failed
                // pop.
                envelope(StatusCode::INTERNAL_SERVER_ERROR, &format!("database connection error: {text}"))
            }
        }
    }
}

fn forbidden(why: &Forbidden) -> Response {
    count("forbidden");
    let permission = if let Forbidden::Missing(permission) = why { Some(permission.as_str()) } else { None };
    let code = permission.map(|_| "missing_permission");
    let body = ErrorResponse { error: &why.to_string(), code, reason: None, limit: None, permission };
    (StatusCode::FORBIDDEN, reply(&body)).into_response()
}

/// A `429`, with the name and value of the limit if one was reached.
fn rate_limited(error: &BrokerError, limit: Option<(&str, i64)>, seconds: u32) -> Response {
    let (reason, limit) = limit.unzip();
    // Slowing down does not help against a full queue or disk, so these have their own codes.
    let code = reason.filter(|reason| matches!(*reason, DISK_SPACE | MAX_STORED_BYTES)).unwrap_or("rate_limited");
    let body = ErrorResponse { error: &error.to_string(), code: Some(code), reason, limit, permission: None };
    retry_after((StatusCode::TOO_MANY_REQUESTS, reply(&body)).into_response(), seconds)
}

/// Rejects a request of a tenant that is moving to another cell (429) or has moved (421). The 429 has the code
/// `rate_limited`, because clients recognize no other.
pub(super) fn fenced(fence: Fence) -> Response {
    let error = &fence.to_string();
    if fence == Fence::Moved {
        return coded(StatusCode::MISDIRECTED_REQUEST, error, "tenant_moved");
    }
    let body = ErrorResponse {
        error,
        code: Some("rate_limited"),
        reason: Some("tenant_moving"),
        limit: None,
        permission: None,
    };
    retry_after((StatusCode::TOO_MANY_REQUESTS, reply(&body)).into_response(), 1)
}

/// Counts a request that was refused or failed as a whole.
pub(super) fn count(kind: &'static str) {
    metrics::counter!(crate::metrics::ERRORS, "kind" => kind).increment(1);
}

/// Returns the `kind` label under which the error metric counts `error`.
pub(super) fn kind(error: &BrokerError) -> &'static str {
    match error {
        BrokerError::Conflict(_)
        | BrokerError::FilterMismatch { .. }
        | BrokerError::Invalid(_)
        | BrokerError::SearchIncomplete(_)
        | BrokerError::BodyIncomplete => "bad_request",
        BrokerError::Overloaded { .. } => "overloaded",
        BrokerError::NoDatabase(_) | BrokerError::CutOff | BrokerError::OutcomeUnknown => "no_database",
        BrokerError::Limited { .. } => "limited",
        BrokerError::Fenced(_) => "fenced",
        BrokerError::NotConnectedYet => "not_booted",
        BrokerError::Failed(_) | BrokerError::MissingKey => "failed",
        BrokerError::Stopping => "stopping",
    }
}

/// Counts an error under `kind`, and returns a response with a custom JSON body.
pub fn custom_error(kind: &'static str, status: StatusCode, body: Value) -> Response {
    count(kind);
    (status, Json(body)).into_response()
}

/// Builds a response with the body `{"error": text}`.
pub fn envelope(status: StatusCode, text: &str) -> Response {
    (status, reply(&ErrorResponse { error: &shortened(text), code: None, reason: None, limit: None, permission: None }))
        .into_response()
}

/// Builds an error response whose body includes a machine-readable `code`.
pub fn coded(status: StatusCode, error: &str, code: &str) -> Response {
    (status, reply(&ErrorResponse { error, code: Some(code), reason: None, limit: None, permission: None }))
        .into_response()
}

/// Shortens an error message, which may quote input of any length.
pub(super) fn shortened(text: &str) -> Cow<'_, str> {
    const MESSAGE_BYTES_MAX: usize = 8 << 10;
    let (start, rest) = text.split_at(text.floor_char_boundary(MESSAGE_BYTES_MAX));
    if rest.is_empty() { start.into() } else { format!("{start}…").into() }
}

/// The 404 handler for an unknown path or method.
pub async fn no_such_route(uri: Uri) -> Response {
    // The status stays 404, because that is how clients detect that ephemeral queues are unsupported.
    if uri.path().starts_with("/api/v1/ephemeral/") || uri.path() == "/api/v1/system/ephemeral" {
        let error = "Regent does not support ephemeral queues; use an ordinary queue with a short retention instead";
        return coded(StatusCode::NOT_FOUND, error, "ephemeral_unsupported");
    }
    coded(StatusCode::NOT_FOUND, "Not Found", "no_such_route")
}

pub(super) fn retry_after(mut response: Response, seconds: u32) -> Response {
    response.headers_mut().insert(header::RETRY_AFTER, HeaderValue::from(seconds));
    response
}
