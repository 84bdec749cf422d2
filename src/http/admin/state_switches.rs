//! Switches that pause keys and timers, and the quotas of tenants, for all brokers of a database.

use axum::Json;
use axum::extract::{Path, State};
use axum::response::{IntoResponse, Response};
use serde_json::{Value, json};

use crate::broker::admin::maintenance::Mode;
use crate::broker::kv::quotas::Quota;
use crate::http::error::ApiError;
use crate::http::json::with_whole_numbers;
use crate::http::request::body::CommandBody;
use crate::http::routes::shapes::{boolean, integer, object};
use crate::http::routes::{Route, route};
use crate::http::state::AppState;
use crate::ids::TenantId;

/// Its routes.
pub const ROUTES: &[Route] = &[
    route!(get "/api/v1/system/kv-timers" Admin Cell "Show whether the key-value store and timers are paused" => state),
    route!(post "/api/v1/system/kv-timers" Admin Cell "Pause or resume the key-value store and timers" => switch).body(switches),
    route!(get "/api/v1/system/kv-timers/quotas/{tenant}" Admin Cell "Get a tenant's quota and usage of keys and timers" => quota),
    route!(put "/api/v1/system/kv-timers/quotas/{tenant}" Admin Cell "Set a tenant's quota for keys and timers" => grant)
        .body(quota_shape),
    route!(delete "/api/v1/system/kv-timers/quotas/{tenant}" Admin Cell "Remove a tenant's quota for keys and timers" => revoke),
];

/// Members of a request and of an answer, and the mode that is on when they are false.
const SWITCHES: [(&str, &str, Mode); 3] = [
    ("kv", "kvEnabled", Mode::Keys),
    ("timersSchedule", "timersScheduleEnabled", Mode::TimersSet),
    ("timersFire", "timersFireEnabled", Mode::TimersFire),
];

/// `GET /api/v1/system/kv-timers`: never an error; without a database the switches of this process.
pub async fn state(State(state): State<AppState>) -> Response {
    if let Some(broker) = state.broker.get()
        && let Err(error) = broker.maintenance().refresh().await
    {
        tracing::debug!(%error, "failed to read the pause settings of keys and timers");
    }
    Json(told(&state)).into_response()
}

/// `POST /api/v1/system/kv-timers`.
pub async fn switch(State(state): State<AppState>, body: CommandBody) -> Result<Response, ApiError> {
    let body: Value = serde_json::from_slice(&body).map_err(ApiError::bad_body)?;
    let mut modes = Vec::new();
    for (name, _, mode) in SWITCHES {
        match body.get(name) {
            None => {}
            Some(Value::Bool(enabled)) => modes.push((mode, !enabled)),
            Some(_) => return Err(ApiError::BadRequest(format!("{name} must be a boolean"))),
        }
    }
    if modes.is_empty() {
        return Err(ApiError::BadRequest("one of kv, timersSchedule, timersFire (boolean) is required".into()));
    }
    let mirrored = state.broker()?.maintenance().switch_all(&modes).await;
    let mut answer = told(&state);
    answer["mirrored"] = json!(mirrored);
    Ok(Json(answer).into_response())
}

/// `GET /api/v1/system/kv-timers/quotas/:tenant`.
pub async fn quota(State(state): State<AppState>, Path(tenant): Path<String>) -> Result<Response, ApiError> {
    let (tenant, quotas) = (tenant_of(&tenant)?, state.broker()?.kv_quotas());
    let (quota, usage) = (quotas.quota(tenant).await?, quotas.usage(tenant).await);
    Ok(Json(json!({"tenant": tenant.0, "quota": quota, "usage": usage})).into_response())
}

/// `PUT /api/v1/system/kv-timers/quotas/:tenant`.
pub async fn grant(state: State<AppState>, tenant: Path<String>, body: CommandBody) -> Result<Response, ApiError> {
    let new: Quota = serde_json::from_slice(&with_whole_numbers(&body)).map_err(ApiError::bad_body)?;
    if [new.max_rows, new.max_bytes, new.max_timers, new.max_horizon_seconds, new.max_queries]
        .into_iter()
        .flatten()
        .any(i64::is_negative)
    {
        return Err(ApiError::BadRequest("each limit must be 0 or greater, or null for no limit".into()));
    }
    state.broker()?.kv_quotas().grant(tenant_of(&tenant)?, Some(new)).await?;
    quota(state, tenant).await
}

/// `DELETE /api/v1/system/kv-timers/quotas/:tenant`. Its keys stay, and its timers fire.
pub async fn revoke(state: State<AppState>, tenant: Path<String>) -> Result<Response, ApiError> {
    state.broker()?.kv_quotas().grant(tenant_of(&tenant)?, None).await?;
    quota(state, tenant).await
}

fn tenant_of(text: &str) -> Result<TenantId, ApiError> {
    match text {
        "default" => Ok(TenantId::DEFAULT),
        text => {
            text.parse().map(TenantId).map_err(|_| ApiError::BadRequest("tenant must be a UUID, or default".into()))
        }
    }
}

fn quota_shape() -> Value {
    object(
        &[],
        json!({"maxRows": integer("Maximum number of keys; omit for no limit"), "maxBytes": integer("Maximum total size of the keys' values in bytes; omit for no limit"),
               "maxTimers": integer("Maximum number of pending timers; omit for no limit"), "maxHorizonSeconds": integer("How many seconds ahead a timer may be scheduled; omit for no tenant limit"),
               "maxQueries": integer("Maximum number of stream queries; omit for no limit")}),
    )
}

fn told(state: &AppState) -> Value {
    let quotas = state.broker.get().map(|broker| broker.kv_quotas().summary()).unwrap_or_default();
    let mut told =
        json!({"quotaTenants": quotas.tenants, "quotaAgeMs": quotas.age.as_millis() as u64, "quotaHot": quotas.hot});
    for (_, name, mode) in SWITCHES {
        told[name] = json!(!state.is_on(mode));
    }
    told
}

fn switches() -> Value {
    object(
        &[],
        json!({"kv": boolean("Whether keys and locks can be read and written"), "timersSchedule": boolean("Whether timers can be scheduled"),
               "timersFire": boolean("Whether due timers fire")}),
    )
}
