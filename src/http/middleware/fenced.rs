//! Rejects the requests of a tenant that is moving or has moved to another cell, before they reach PostgreSQL.

use axum::extract::Request;
use axum::response::{IntoResponse, Response};
use futures_util::future::BoxFuture;

use crate::http::access::{Access, Scope};
use crate::http::authentication::RequestIdentity;
use crate::http::error::ApiError;
use crate::http::request::drain::drain_body;
use crate::http::request::safeguards;
use crate::http::routes::{Method, Route};
use crate::http::state::AppState;
use crate::pinning::{self, Scoped};

/// Wraps the handler of a route, and rejects the requests of tenants that are moving or have moved to another cell. It also
/// applies the [`safeguards`] of deleting routes.
#[derive(Clone, Copy, Debug)]
pub struct Fenced(pub &'static Route);

impl axum::handler::Handler<(), AppState> for Fenced {
    type Future = Scoped<BoxFuture<'static, Response>>;

    fn call(self, request: Request, state: AppState) -> Self::Future {
        // Every request passes here, so this is also where it becomes a job.
        pinning::scope(None, self.handle(request, state))
    }
}

impl Fenced {
    fn handle(self, mut request: Request, state: AppState) -> BoxFuture<'static, Response> {
        let route = self.0;
        // A moved tenant's console pages stay readable, because operators navigate through them to the cell-wide pages.
        let is_exempt = route.scope == Scope::Cell
            || route.access == Access::Public
            || route.is_page && route.method == Method::Get;
        if !is_exempt && state.spool.fences().any() {
            let tenant = request.extensions().get::<RequestIdentity>().map(|asker| asker.tenant).unwrap_or_default();
            if let Err(error) = state.spool.fences().check(tenant) {
                return Box::pin(async move {
                    drain_body(request.body_mut()).await;
                    ApiError::from(error).into_response()
                });
            }
        }
        if safeguards::applies(route, &request) {
            return Box::pin(async move {
                match safeguards::check(route, request, &state).await {
                    Ok(request) => route.handler.0(request, state).await,
                    Err(error) => error.into_response(),
                }
            });
        }
        route.handler.0(request, state)
    }
}
