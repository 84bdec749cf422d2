//! `GET /auth/me`, which returns the caller's roles and tenant, so that a user interface can decide which actions to
//! offer.

use axum::extract::State;
use axum::http::{HeaderMap, header};
use axum::response::{IntoResponse, Response};
use serde_json::json;

use crate::http::authentication::refusal::Refusal;
use crate::http::authentication::token::{Binding, Token};
use crate::http::error::custom_error;
use crate::http::routes::{Route, route};
use crate::http::schema::models::{Described, models, reply};
use crate::http::schema::{Schema, TRUE, array, nullable, words};
use crate::http::state::AppState;

pub const ROUTES: &[Route] =
    &[route!(get "/auth/me" Public Cell "Get the identity of the caller" => me).returns(Identity::SCHEMA)];

const ROLE: Schema = words(&["admin", "read-write", "read-only", "write-only"]);

models! {
    Serialize, "camelCase";

    /// The caller's tenant and roles. Without authentication every caller is `admin`.
    struct Identity<'a> {
        standalone: bool = TRUE,
        /// Subject of the token.
        user: Option<&'a str>,
        /// The most privileged role.
        role: Option<&'a str> = nullable(&ROLE),
        roles: Vec<&'a str> = array(&ROLE),
        /// What the token may do beyond its roles, such as `push:orders`.
        #[serde(skip_serializing_if = "Option::is_none")]
        permissions: Option<Vec<String>>,
        /// The tenant that the token names; `*` for all tenants.
        tenant: Option<String>,
        /// False if the broker ignores the tenant header, and serves only the default tenant.
        multi_tenant: bool,
        /// Always one entry.
        clusters: Vec<Cluster<'a>>,
    }

    /// The caller's role in this deployment.
    struct Cluster<'a> {
        id: &'a str,
        name: &'a str,
        role: Option<&'a str> = nullable(&ROLE),
    }
}

pub async fn me(State(state): State<AppState>, headers: HeaderMap) -> Response {
    let shown = match &state.guard {
        None => Ok(None),
        Some(guard) => guard.identify(headers.get(header::AUTHORIZATION)).await,
    };
    match shown {
        Ok(token) => reply(&identity(token.as_deref(), state.guard.as_ref().is_some_and(|guard| guard.has_tenants()))),
        Err(refusal @ Refusal::KeysUnavailable) => refusal.into_response(),
        Err(refusal) => custom_error(
            "unauthorized",
            refusal.status(),
            json!({"error": refusal.to_string(), "code": "auth_required"}),
        ),
    }
}

fn identity(token: Option<&Token>, multi_tenant: bool) -> Identity<'_> {
    let roles = token.map_or(vec!["admin"], |token| token.roles.names());
    let role = roles.first().copied();
    let tenant = token.and_then(|token| token.binding).map(|binding| match binding {
        Binding::One(tenant) => tenant.0.to_string(),
        Binding::All => "*".to_owned(),
    });
    let clusters = vec![Cluster { id: "local", name: "local", role }];
    Identity {
        standalone: true,
        user: token.and_then(|token| token.sub.as_deref()),
        role,
        roles,
        permissions: token.map(|token| token.permissions.texts()).filter(|texts| !texts.is_empty()),
        tenant,
        multi_tenant,
        clusters,
    }
}
