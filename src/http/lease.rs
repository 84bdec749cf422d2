//! `POST /api/v1/lease/:leaseId/extend`.

use axum::Json;
use axum::extract::Path;
use axum::response::IntoResponse;
use serde_json::{Value, json};

use super::error::ApiResult;
use super::json::{timestamp, whole};
use super::state::AppState;
use crate::broker::limits::Charge;
use crate::http::request::body::CommandBody;
use crate::http::request::caller::Caller;
use crate::http::request::extract::duration_of;
use crate::http::routes::message_schemas::{EXTEND_REQUEST, EXTEND_RESPONSE};
use crate::http::routes::{Route, route};
use crate::input::duration::Unit;

pub const ROUTES: &[Route] = &[route!(post "/api/v1/lease/{lease}/extend" ReadWrite Tenant "Extend a lease" => extend)
    .timed()
    .charged(Charge::Finishing)
    .optional_body(EXTEND_REQUEST)
    .returns(EXTEND_RESPONSE)];

const SECONDS_DEFAULT: i64 = 60;

/// Extends a lease on all partitions where it has not expired. A missing or invalid `seconds` means 60.
pub async fn extend(state: AppState, caller: Caller, Path(lease): Path<String>, body: CommandBody) -> ApiResult {
    let body: Value = serde_json::from_slice(&body).unwrap_or_default();
    let seconds = match &body["seconds"] {
        Value::String(text) => duration_of("seconds", text, Unit::Seconds).ok(),
        number => whole(number),
    };
    let seconds = seconds.unwrap_or(SECONDS_DEFAULT);
    let extension = state.broker()?.acks().extend_lease(caller.tenant, &lease, seconds).await?;
    let expires_at = extension.expires_at.map(timestamp);
    Ok(Json(json!({
        "leaseId": lease,
        "success": extension.renewed > 0,
        "renewed": extension.renewed,
        "newExpiresAt": expires_at,
        "expiresAt": expires_at,
        "lease_expires_at": expires_at,
    }))
    .into_response())
}
