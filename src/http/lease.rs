//! `POST /api/v1/lease/:leaseId/extend`.

use axum::Json;
use axum::extract::{Path, State};
use axum::response::{IntoResponse, Response};
use serde_json::{Value, json};

use super::error::ApiError;
use super::json::{timestamp, whole};
use super::state::AppState;
use crate::broker::limits::Charge;
use crate::http::request::body::CommandBody;
use crate::http::request::caller::Caller;
use crate::http::request::extract::duration_of;
use crate::http::routes::shapes::{boolean, integer, object, text};
use crate::http::routes::{AWAY, Answer, Route, route};
use crate::input::duration::Unit;

/// Its routes.
pub const ROUTES: &[Route] = &[route!(post "/api/v1/lease/{lease}/extend" ReadWrite Tenant "Extend a lease" => extend)
    .timed()
    .charged(Charge::Finishing)
    .optional_body(extension)
    .answers(&[
        Answer::new("200", "The result. Check `success`: the status is 200 even if the lease has already ended")
            .of(extended),
        AWAY,
    ])];

const SECONDS_DEFAULT: i64 = 60;

/// Extends every live row of the lease. Any text is accepted as the body; only a valid `seconds` counts.
pub async fn extend(
    State(state): State<AppState>,
    caller: Caller,
    Path(lease): Path<String>,
    body: CommandBody,
) -> Result<Response, ApiError> {
    let body: Value = serde_json::from_slice(&body).unwrap_or_default();
    let seconds = match &body["seconds"] {
        Value::String(text) => duration_of("seconds", text, Unit::Seconds).ok(),
        number => whole(number),
    };
    let seconds = seconds.unwrap_or(SECONDS_DEFAULT);
    let extension = state.broker()?.extend_lease(caller.tenant, &lease, seconds).await?;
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

fn extension() -> Value {
    object(&[], json!({"seconds": integer("Seconds from now until the lease expires; default 60, at least 1")}))
}

fn extended() -> Value {
    object(
        &["leaseId", "success", "renewed"],
        json!({"leaseId": text("The lease id from the request"), "success": boolean("Whether the lease was extended on at least one partition"),
               "renewed": integer("Number of partitions on which the lease was extended"),
               "newExpiresAt": {"type": ["string", "null"], "description": "Earliest expiry among the lease's partitions; also returned as `expiresAt`"}}),
    )
}
