//! Broker errors on the wire: status, envelope `{"error": …}`, `Retry-After`. See `docs/protocol/errors.md`.

use std::borrow::Cow;

use axum::Json;
use axum::http::{HeaderValue, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use serde_json::{Value, json};

use crate::broker::error::BrokerError;

/// An error answer.
#[derive(Debug)]
pub enum ApiError {
    /// 400 with a text that names the field.
    BadRequest(String),
    /// The body is longer than its route takes. Plain text, as where the announced length alone is refused.
    TooLarge,
    /// Whatever the domain says.
    Broker(BrokerError),
}

impl ApiError {
    /// A body that does not parse.
    pub fn bad_body(why: impl std::fmt::Display) -> ApiError {
        ApiError::BadRequest(format!("bad body: {why}"))
    }
}

impl From<BrokerError> for ApiError {
    fn from(error: BrokerError) -> ApiError {
        ApiError::Broker(error)
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let error = match self {
            ApiError::BadRequest(text) => {
                count("bad_request");
                return envelope(StatusCode::BAD_REQUEST, &text);
            }
            ApiError::TooLarge => {
                count("bad_request");
                let told = (StatusCode::PAYLOAD_TOO_LARGE, [(header::CONNECTION, "close")], "request body too large");
                return told.into_response();
            }
            ApiError::Broker(error) => error,
        };
        count(kind(&error));
        match &error {
            BrokerError::Invalid(text) => envelope(StatusCode::BAD_REQUEST, text),
            BrokerError::Overloaded { retry_after_seconds, .. } => {
                let body = json!({"error": error.to_string(), "code": "rate_limited"});
                retry_after((StatusCode::TOO_MANY_REQUESTS, Json(body)).into_response(), *retry_after_seconds)
            }
            BrokerError::BodyIncomplete => {
                let body = json!({"error": error.to_string(), "code": "rate_limited"});
                retry_after((StatusCode::TOO_MANY_REQUESTS, Json(body)).into_response(), 1)
            }
            BrokerError::Limited { reason, most, retry_after_seconds } => {
                let body = json!({"error": error.to_string(), "code": "rate_limited", "reason": reason, "limit": most});
                retry_after((StatusCode::TOO_MANY_REQUESTS, Json(body)).into_response(), *retry_after_seconds)
            }
            BrokerError::NoDatabase(source) => {
                tracing::warn!(%source, "request failed because the database is unreachable or temporarily unavailable");
                retry_after(envelope(StatusCode::SERVICE_UNAVAILABLE, &error.to_string()), 1)
            }
            BrokerError::NotYet | BrokerError::Stopping | BrokerError::OutcomeUnknown => {
                retry_after(envelope(StatusCode::SERVICE_UNAVAILABLE, &error.to_string()), 1)
            }
            BrokerError::Failed(text) => {
                tracing::error!(error = text, "request failed");
                // SDK consume loops go on after a failed pop only if the text says "connection".
                envelope(StatusCode::INTERNAL_SERVER_ERROR, &format!("database connection error: {text}"))
            }
        }
    }
}

/// Counts a request that was refused or failed as a whole.
pub(super) fn count(kind: &'static str) {
    metrics::counter!(crate::metrics::ERRORS, "kind" => kind).increment(1);
}

/// How it is counted.
pub(super) fn kind(error: &BrokerError) -> &'static str {
    match error {
        BrokerError::Invalid(_) | BrokerError::BodyIncomplete => "bad_request",
        BrokerError::Overloaded { .. } => "overloaded",
        BrokerError::NoDatabase(_) | BrokerError::OutcomeUnknown => "no_database",
        BrokerError::Limited { .. } => "limited",
        BrokerError::NotYet => "not_booted",
        BrokerError::Failed(_) => "failed",
        BrokerError::Stopping => "stopping",
    }
}

/// A refusal or failure with a body of its own.
pub fn told(kind: &'static str, status: StatusCode, body: Value) -> Response {
    count(kind);
    (status, Json(body)).into_response()
}

/// `{"error": text}` with a status.
pub fn envelope(status: StatusCode, text: &str) -> Response {
    (status, Json(json!({ "error": shortened(text) }))).into_response()
}

/// Shortens an error message, which may quote input of any length.
pub(super) fn shortened(text: &str) -> Cow<'_, str> {
    const MESSAGE_BYTES_MAX: usize = 8 << 10;
    let (start, rest) = text.split_at(text.floor_char_boundary(MESSAGE_BYTES_MAX));
    if rest.is_empty() { start.into() } else { format!("{start}…").into() }
}

/// The answer for a path or method that does not exist.
pub async fn no_such_route(uri: Uri) -> Response {
    // Still a 404, by which clients recognise a broker without this feature.
    if uri.path().starts_with("/api/v1/ephemeral/") || uri.path() == "/api/v1/system/ephemeral" {
        let error = "Regent does not support ephemeral queues; use an ordinary queue with a short retention instead";
        return (StatusCode::NOT_FOUND, Json(json!({"error": error, "code": "ephemeral_unsupported"}))).into_response();
    }
    (StatusCode::NOT_FOUND, Json(json!({"error": "Not Found", "code": "no_such_route"}))).into_response()
}

/// Adds the header.
pub(super) fn retry_after(mut response: Response, seconds: u32) -> Response {
    response.headers_mut().insert(header::RETRY_AFTER, HeaderValue::from(seconds));
    response
}
