//! `GET /api/v1/system/doctor`: whether the set-up is safe and quick.

use axum::Json;
use axum::extract::State;
use axum::response::{IntoResponse, Response};
use serde_json::{Value, json};

use crate::http::error::ApiError;
use crate::http::routes::{Route, route};
use crate::http::state::AppState;

/// Its routes.
pub const ROUTES: &[Route] = &[
    route!(get "/api/v1/system/doctor" Admin Cell "Check the configuration for safety and performance problems" => doctor),
];

/// Looks at the database, the other brokers and this process.
pub async fn doctor(State(state): State<AppState>) -> Result<Response, ApiError> {
    let broker = state.broker()?;
    let findings = broker.console().examine(broker.peers()).await?;
    let findings: Vec<Value> = findings
        .into_iter()
        .map(|one| json!({"what": one.what, "verdict": one.verdict.name(), "found": one.found, "advice": one.advice}))
        .collect();
    let now = crate::http::json::instant(chrono::Utc::now());
    Ok(Json(json!({"version": env!("CARGO_PKG_VERSION"), "broker": broker.peers().name(), "now": now, "findings": findings}))
        .into_response())
}
