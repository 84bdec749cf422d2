//! Who asks, for pages that want to know what they can offer.

use axum::Json;
use axum::extract::State;
use axum::http::{HeaderMap, header};
use axum::response::{IntoResponse, Response};
use serde_json::{Value, json};

use crate::http::authentication::token::{Binding, Token};
use crate::http::error::told;
use crate::http::routes::{Answer, Route, route};
use crate::http::state::AppState;

/// Its routes.
pub const ROUTES: &[Route] = &[route!(get "/auth/me" Public Cell "Get the identity of the caller" => me).answers(&[
    Answer::new(
        "200",
        "The caller's tenant and roles, most privileged first. Without authentication every caller is `admin`",
    ),
    Answer::new("401", "The token is missing or invalid. `error` gives the reason"),
])];

/// `GET /auth/me`.
pub async fn me(State(state): State<AppState>, headers: HeaderMap) -> Response {
    let shown = match &state.guard {
        None => Ok(None),
        Some(guard) => guard.identify(headers.get(header::AUTHORIZATION)).await,
    };
    match shown {
        Ok(token) => Json(identity(token.as_deref())).into_response(),
        Err(refusal) => {
            told("unauthorized", refusal.status(), json!({"error": refusal.to_string(), "code": "auth_required"}))
        }
    }
}

fn identity(token: Option<&Token>) -> Value {
    let roles = token.map_or(vec!["admin"], |token| token.roles.names());
    let role = roles.first();
    let tenant = token.and_then(|token| token.binding).map(|binding| match binding {
        Binding::One(tenant) => tenant.0.to_string(),
        Binding::All => "*".to_owned(),
    });
    json!({
        "standalone": true,
        "user": token.and_then(|token| token.sub.as_deref()),
        "role": role,
        "roles": roles,
        "tenant": tenant,
        "clusters": [{"id": "local", "name": "local", "role": role}],
    })
}
