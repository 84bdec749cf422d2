//! Rejects the requests of a tenant that is moving or has moved to another cell, before they reach PostgreSQL.

use axum::extract::Request;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use futures_util::future::BoxFuture;

use crate::http::access::{Access, Scope};
use crate::http::authentication::RequestIdentity;
use crate::http::authentication::refusal::Refusal;
use crate::http::error::ApiError;
use crate::http::permits;
use crate::http::request::caller::Credential;
use crate::http::request::drain::drain_body;
use crate::http::request::safeguards;
use crate::http::routes::{Method, Route};
use crate::http::state::AppState;
use crate::pinning::{self, Scoped};

/// Wraps the handler of a route, and rejects the requests of tenants that are moving or have moved to another cell. It also
/// applies the [`safeguards`] of deleting routes, and checks the target of a request that has only permissions.
#[derive(Clone, Copy, Debug)]
pub struct Fenced(pub &'static Route);

impl axum::handler::Handler<(), AppState> for Fenced {
    type Future = Scoped<BoxFuture<'static, Response>>;

    fn call(self, request: Request, state: AppState) -> Self::Future {
        // Every request passes here, so this is also where it becomes a job.
        let token = request.extensions().get::<RequestIdentity>().and_then(|identity| identity.token.as_ref());
        let handled = match token.filter(|token| !token.roles.allow(self.0.access)).cloned() {
            Some(token) => self.handle_restricted(token.into(), request, state),
            None => self.handle(request, state),
        };
        pinning::scope(None, handled)
    }
}

impl Fenced {
    fn handle_restricted(
        self,
        credential: Credential,
        mut request: Request,
        state: AppState,
    ) -> BoxFuture<'static, Response> {
        let (route, guard) = (self.0, state.guard.clone());
        let handled: BoxFuture<'static, Response> = match permits::check_target(&credential, route, request.uri()) {
            Ok(()) => self.handle(request, state),
            Err(error) => Box::pin(async move {
                drain_body(request.body_mut()).await;
                error.into_response()
            }),
        };
        Box::pin(async move {
            let response = handled.await;
            if let Some(guard) = guard.filter(|_| response.status() == StatusCode::FORBIDDEN) {
                guard.note_refusal_on(&route.access_rule(), Refusal::Forbidden);
            }
            response
        })
    }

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
