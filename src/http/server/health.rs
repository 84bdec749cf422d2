//! Liveness and readiness.

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use serde_json::json;

use crate::http::routes::{Answer, Route, route};
use crate::http::state::AppState;

/// Its routes.
pub const ROUTES: &[Route] = &[
    route!(get "/health" Public Cell "Check that the broker can reach its database" => health).answers(PROBE),
    route!(get "/status" ReadOnly Cell "Check that the broker process is running" => status).routine(),
    route!(get "/livez" Public Cell "Liveness probe: the broker process is running" => live),
    route!(get "/readyz" Public Cell "Readiness probe: the broker has booted and is not stopping" => ready)
        .answers(PROBE),
];

const PROBE: &[Answer] = &[Answer::new("200", "The check passed"), Answer::new("503", "The check failed")];

/// Said by a broker that other machines can reach and that asks nobody who they are.
pub const OPEN: &str =
    "anyone who can reach this port can read, change and delete all data, because JWT_ENABLED is off";

/// What clients of this protocol know the engine as.
const ENGINE: &str = "segments-rust";

/// `GET /health`: a real database round trip. 503 without a database, and from the moment that this broker was told to
/// stop, though it serves on in both cases.
pub async fn health(State(state): State<AppState>) -> Response {
    let database = if reaches_primary(&state).await { "connected" } else { "disconnected" };
    let is_ready = database == "connected" && !state.shutdown.is_leaving();
    let (status, word) =
        if is_ready { (StatusCode::OK, "healthy") } else { (StatusCode::SERVICE_UNAVAILABLE, "unhealthy") };
    let mut body =
        json!({"status": word, "database": database, "engine": ENGINE, "version": env!("CARGO_PKG_VERSION")});
    if state.is_open {
        body["warning"] = OPEN.into();
    }
    (status, Json(body)).into_response()
}

async fn reaches_primary(state: &AppState) -> bool {
    let Ok(broker) = state.broker() else { return false };
    broker.console().reaches_primary().await
}

/// `GET /status`: the process lives; no database.
pub async fn status() -> Response {
    Json(json!({"status": "ok", "engine": ENGINE})).into_response()
}

/// `GET /livez`: like `/status`, but it needs no token, because a probe has none.
async fn live() -> Response {
    status().await
}

/// `GET /readyz`. It ignores the database: all brokers lose that together, and pushes must still reach their disk spools.
async fn ready(State(state): State<AppState>) -> Response {
    let (status, word) = match state.broker.get() {
        _ if state.shutdown.is_leaving() => (StatusCode::SERVICE_UNAVAILABLE, "stopping"),
        None => (StatusCode::SERVICE_UNAVAILABLE, "booting"),
        Some(_) => (StatusCode::OK, "ready"),
    };
    (status, Json(json!({ "status": word }))).into_response()
}
