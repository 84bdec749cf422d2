//! Limits by tenant: an operator sets them, a tenant sees its own. See `docs/security.md`.

use std::collections::BTreeMap;

use axum::Json;
use axum::extract::{Path, State};
use serde_json::{Map, Value, json};

use crate::broker::limits::Allowance;
use crate::http::authentication::tenants;
use crate::http::error::ApiError;
use crate::http::json::with_whole_numbers;
use crate::http::request::body::CommandBody;
use crate::http::request::caller::Caller;
use crate::http::routes::shapes::{integer, object};
use crate::http::routes::{Route, route};
use crate::http::state::AppState;

/// Its routes.
pub const ROUTES: &[Route] = &[
    route!(get "/api/v1/limits" ReadOnly Tenant "Get the tenant's limits and current usage" => own),
    route!(get "/api/v1/system/limits" Admin Cell "List the limits of all tenants" => all),
    route!(put "/api/v1/system/limits/{tenant}" Admin Cell "Set the limits of a tenant" => set).body(allowance),
];

/// `GET /api/v1/limits`.
pub async fn own(State(state): State<AppState>, caller: Caller) -> Result<Json<Value>, ApiError> {
    let Some(limited) = state.broker()?.limits().of(caller.tenant) else {
        return Ok(Json(json!({"limits": Allowance::default(), "used": null})));
    };
    let (queues, parked, bytes) = limited.usage().await?;
    let used = json!({"storedBytes": bytes, "queues": queues, "parkedPops": parked});
    Ok(Json(json!({"limits": limited.allowance, "used": used})))
}

/// `GET /api/v1/system/limits`.
pub async fn all(State(state): State<AppState>) -> Result<Json<Value>, ApiError> {
    let (usual, own) = state.broker()?.limits().all().await?;
    let tenants: BTreeMap<_, _> = own.iter().map(|(tenant, allowance)| (tenant.0, allowance)).collect();
    Ok(Json(json!({"default": usual, "tenants": tenants})))
}

/// `PUT /api/v1/system/limits/:tenant`.
pub async fn set(
    State(state): State<AppState>,
    Path(tenant): Path<String>,
    body: CommandBody,
) -> Result<Json<Value>, ApiError> {
    let tenant = tenants::parse(&tenant).ok_or_else(|| ApiError::BadRequest("tenant must be a UUID".into()))?;
    let fields: Map<String, Value> = serde_json::from_slice(&with_whole_numbers(&body)).map_err(ApiError::bad_body)?;
    let allowance: Allowance = serde_json::from_value(fields.into()).map_err(ApiError::bad_body)?;
    state.broker()?.limits().set(tenant, allowance).await?;
    Ok(Json(json!({"tenant": tenant.0, "limits": allowance})))
}

fn allowance() -> Value {
    object(
        &[],
        json!({"requestsPerSecond": integer("Maximum requests per second, per broker. Any omitted limit uses the broker's configured default"),
               "messagesPerSecond": integer("Maximum messages pushed or scheduled as timers per second, per broker"),
               "storedBytes": integer("Maximum total size of the tenant's stored messages, in bytes"), "queues": integer("Maximum number of queues"),
               "parkedPops": integer("Maximum number of concurrent long-polling pops, per broker")}),
    )
}
