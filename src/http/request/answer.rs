//! Answers hold memory until they are sent.
//!
//! A handler that can tell how long its answer may be takes memory before it reads, and answers with [`kept`]. Around all routes that
//! only look stands [`charge`], so that none is forgotten.

use axum::Extension;
use axum::body::{Body, HttpBody};
use axum::extract::State;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use http_body_util::BodyExt;

use crate::broker::concurrency::memory::{Held, Purpose};
use crate::broker::error::BrokerError;
use crate::http::error::ApiError;
use crate::http::state::AppState;

/// An answer of no more counts with its connection: the socket takes it at once.
const FREE_BYTES_MAX: usize = 64 << 10;

/// Marks an answer that has its memory.
#[derive(Clone, Copy)]
struct Paid;

/// An answer that keeps as much of `held` as it takes.
pub fn kept(body: Vec<u8>, mut held: Held) -> Response {
    let paid = (body.len() > FREE_BYTES_MAX).then_some(Extension(Paid));
    held.shrink(body.capacity());
    (paid, Body::from(held.keep(body))).into_response()
}

/// The same for JSON.
pub fn kept_json(body: Vec<u8>, held: Held) -> Response {
    ([(header::CONTENT_TYPE, "application/json")], kept(body, held)).into_response()
}

/// Takes memory for a long answer that has none. Streams take theirs piece by piece.
///
/// # Errors
/// 429 if there is none at once: an answer that waited would be outside the budget meanwhile.
pub async fn charge(State(state): State<AppState>, answer: Response) -> Result<Response, ApiError> {
    let bytes = answer.body().size_hint().exact().map_or(0, |bytes| bytes as usize);
    if bytes <= FREE_BYTES_MAX || answer.extensions().get::<Paid>().is_some() {
        return Ok(answer);
    }
    // Behind large pushes there is never any at once.
    let held = state.memory.try_take(Purpose::Request, bytes).map_or_else(|| state.hold_waiting(bytes), Ok)?;
    let (head, body) = answer.into_parts();
    let body = body.collect().await.map_err(|error| BrokerError::Failed(error.to_string()))?;
    let mut body = Vec::from(body.to_bytes());
    body.shrink_to_fit();
    Ok(Response::from_parts(head, held.keep(body).into()))
}
