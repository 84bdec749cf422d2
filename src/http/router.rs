//! Builds the axum router from the route table, and puts the middleware around it.

use std::convert::Infallible;
use std::sync::Arc;

use axum::Router;
use axum::extract::Request;
use axum::http::{HeaderName, HeaderValue, Method, header};
use axum::middleware::{from_fn, from_fn_with_state};
use axum::response::Response;
use axum::routing::on;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use tower::Service;
use tower_http::cors::CorsLayer;

use crate::http::authentication::tenants::TENANT_HEADER;
use crate::http::error::no_such_route;
use crate::http::middleware::entry::Entry;
use crate::http::middleware::fenced::Fenced;
use crate::http::middleware::origin::Origins;
use crate::http::middleware::traced::trace;
use crate::http::request::audited::audit;
use crate::http::request::response_memory::charge;
use crate::http::state::AppState;
use crate::http::throttle::Throttle;
use crate::http::throttle::clients::{Clients, Remote};
use crate::http::{sqs, table};
use crate::spans;

type SqsHandler = Arc<dyn Fn(Request) -> BoxFuture<'static, Result<Response, Infallible>> + Send + Sync>;

/// Sends SQS requests to their handler, and all others to the router. Cloning is cheap.
#[derive(Clone)]
pub struct Routes {
    router: Router,
    sqs: Option<SqsHandler>,
}

impl Routes {
    pub fn serve(&self, request: Request) -> BoxFuture<'static, Result<Response, Infallible>> {
        match &self.sqs {
            Some(serve) if sqs::is_request(&request, table::has_prefix) => serve(request),
            _ => self.router.clone().call(request).boxed(),
        }
    }
}

/// Builds the routes for connections from this machine (`over_loopback`) or from other machines.
pub fn build(state: AppState, clients: &Arc<Clients>, over_loopback: bool) -> Routes {
    let body_bytes_max = state.body_bytes_max;
    let origins = Origins { over_loopback, allowed: state.allowed_hosts.clone() };
    let throttle = clients.is_on().then(|| Throttle { shutdown: state.shutdown.clone(), clients: clients.clone() });
    let sqs =
        state.sqs.sqs_enabled.then(|| sqs_handler(state.clone(), origins.clone(), throttle.clone().map(Arc::new)));
    let entry = Entry { body_bytes_max, origins, guard: state.guard.clone() };
    let router = handlers(&state).fallback(no_such_route).method_not_allowed_fallback(no_such_route);
    let router = match throttle {
        Some(throttle) => router.layer(throttle),
        None => router,
    };
    let router = router.layer(entry);
    let router = match cors(&state.cors_origins) {
        Some(cors) => router.layer(cors),
        None => router,
    };
    // The tracing layer is added only when enabled, so that it costs nothing otherwise.
    let router = if spans::is_on() { router.layer(from_fn(trace)) } else { router };
    Routes { router: router.with_state(state), sqs }
}

fn sqs_handler(state: AppState, origins: Origins, throttle: Option<Arc<Throttle>>) -> SqsHandler {
    Arc::new(move |mut request: Request| {
        let (remote, objection) = (request.extensions_mut().remove::<Arc<Remote>>(), origins.objection(&request));
        let response = sqs::respond(state.clone(), request, objection);
        match throttle.clone().zip(remote) {
            Some((throttle, remote)) => {
                response.then(move |response| throttle.after_sqs(remote, response)).map(Ok).boxed()
            }
            None => response.map(Ok).boxed(),
        }
    })
}

fn handlers(state: &AppState) -> Router<AppState> {
    table::all().fold(Router::new(), |router, route| {
        let mut handler = on(route.method.filter(), Fenced(route));
        if route.is_read_only() {
            handler = handler.route_layer(from_fn_with_state(state.clone(), charge));
        }
        if route.is_audited() {
            handler = handler.route_layer(from_fn_with_state((state.clone(), route), audit));
        }
        // axum routes HEAD to the GET handler, but a HEAD request must not lease messages.
        router.route(route.path, if route.is_pop() { handler.head(no_such_route) } else { handler })
    })
}

/// Builds the CORS layer for these origins, or returns `None` if there are none.
fn cors(origins: &[String]) -> Option<CorsLayer> {
    let origins: Vec<HeaderValue> = origins.iter().filter_map(|origin| origin.parse().ok()).collect();
    let layer = CorsLayer::new()
        .allow_methods([Method::GET, Method::POST, Method::PUT, Method::DELETE])
        .allow_headers([
            header::AUTHORIZATION,
            header::CONTENT_TYPE,
            header::CONTENT_ENCODING,
            HeaderName::from_static(TENANT_HEADER),
        ])
        .expose_headers([header::RETRY_AFTER]);
    (!origins.is_empty()).then(|| layer.allow_origin(origins))
}
