//! `POST /api/v1/lease/:leaseId/extend`.

use axum::Json;
use axum::extract::Path;
use axum::response::IntoResponse;
use serde_json::{Value, json};

use super::error::{ApiError, ApiResult};
use super::json::{timestamp, whole};
use super::state::AppState;
use crate::broker::ack::requests::Extended;
use crate::broker::limits::Charge;
use crate::http::access::Access;
use crate::http::permits;
use crate::http::request::body::CommandBody;
use crate::http::request::caller::{Caller, Credential};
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
const OTHER_LEASES_MAX: usize = 1000;

/// Extends a lease on all partitions where it has not expired. A missing or invalid `seconds` means 60.
pub async fn extend(
    state: AppState,
    caller: Caller,
    credential: Credential,
    Path(lease): Path<String>,
    body: CommandBody,
) -> ApiResult {
    let body: Value = serde_json::from_slice(&body).unwrap_or_default();
    let seconds = match &body["seconds"] {
        Value::String(text) => duration_of("seconds", text, Unit::Seconds).ok(),
        number => whole(number),
    };
    let seconds = seconds.unwrap_or(SECONDS_DEFAULT);
    let acks = state.broker()?.acks();
    let others = other_leases(&body["otherLeaseIds"])?;
    let leases = [&[lease.as_str()][..], others.as_deref().unwrap_or_default()].concat();
    if credential.is_restricted(Access::ReadWrite) {
        Box::pin(permits::check_leases(&state, caller, &credential, &leases)).await?;
    }
    if others.is_none() {
        let extension = acks.extend_lease(caller.tenant, &lease, seconds).await?;
        return Ok(Json(describe(&lease, &extension)).into_response());
    }
    let extensions = acks.extend_leases(caller.tenant, &leases, seconds).await?;
    let ids_of = |matches: fn(&Extended) -> bool| -> Value {
        leases.iter().zip(&extensions).filter(|(_, extension)| matches(extension)).map(|(id, _)| *id).collect()
    };
    let mut response = describe(&lease, extensions.first().unwrap_or(&Extended::default()));
    response["ended"] = ids_of(|extension| extension.renewed == 0 && !extension.is_locked);
    response["locked"] = ids_of(|extension| extension.is_locked);
    Ok(Json(response).into_response())
}

fn other_leases(given: &Value) -> ApiResult<Option<Vec<&str>>> {
    if given.is_null() {
        return Ok(None);
    }
    let ids = given.as_array().filter(|ids| ids.len() <= OTHER_LEASES_MAX);
    ids.and_then(|ids| ids.iter().map(Value::as_str).collect::<Option<Vec<_>>>()).map(Some).ok_or_else(|| {
        ApiError::BadRequest(format!("otherLeaseIds must be an array of at most {OTHER_LEASES_MAX} lease ids"))
    })
}

fn describe(lease: &str, extension: &Extended) -> Value {
    let expires_at = extension.expires_at.map(timestamp);
    json!({
        "leaseId": lease,
        "success": extension.renewed > 0,
        "renewed": extension.renewed,
        "newExpiresAt": expires_at,
        "expiresAt": expires_at,
        "lease_expires_at": expires_at,
    })
}
