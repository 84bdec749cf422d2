//! Sends push, pop and ack requests directly to their handlers, bypassing axum's router to save CPU time.
//!
//! The router clones and boxes a service for each of its layers, on every request. Bypassing requests still pass the
//! checks in [`Entry`], so their responses do not differ. The bypass is off when CORS, tracing or client throttling is
//! enabled, because those are layers of the router. SQS requests always bypass it.

use std::convert::Infallible;
use std::sync::{Arc, LazyLock};
use std::task::{Context, Poll};

use axum::Router;
use axum::extract::Request;
use axum::handler::Handler;
use axum::response::Response;
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Either, Map};
use tower::Service;

use super::entry::Entry;
use super::fenced::Fenced;
use crate::http::paths::{direct_path, is_direct};
use crate::http::routes::Route;
use crate::http::state::AppState;
use crate::http::{sqs, table};
use crate::pinning::Scoped;

static ROUTES: LazyLock<Vec<&'static Route>> =
    LazyLock::new(|| table::all().filter(|route| is_direct(route.path)).collect());

pub type SqsHandler = Box<dyn Fn(Request) -> BoxFuture<'static, Result<Response, Infallible>> + Send + Sync>;

/// Dispatches requests to their handlers. Cloning is cheap.
#[derive(Clone)]
pub struct Routes {
    router: Router,
    bypass: Arc<(Entry, AppState, SqsHandler)>,
    /// Whether push, pop and ack bypass the router. False if it has a CORS, tracing or throttling layer.
    is_direct: bool,
}

impl Routes {
    /// Creates a dispatcher that sends every request of the native API through `router`.
    pub fn routed(router: Router, entry: Entry, state: AppState, sqs: SqsHandler) -> Routes {
        Routes { is_direct: false, ..Routes::direct(router, entry, state, sqs) }
    }

    /// Creates a dispatcher in which push, pop and ack bypass `router`. They pass only the checks in `entry`, so the
    /// router must have no other middleware.
    pub fn direct(router: Router, entry: Entry, state: AppState, sqs: SqsHandler) -> Routes {
        Routes { router, bypass: Arc::new((entry, state, sqs)), is_direct: true }
    }

    pub fn serve(&self, request: Request) -> impl Future<Output = Result<Response, Infallible>> + Send + use<> {
        let route = direct_path(&request).and_then(|path| ROUTES.iter().find(|route| route.path == path));
        let (entry, state, serve_sqs) = &*self.bypass;
        match route {
            Some(route) if self.is_direct => Either::Left(entry.enter(&mut Direct(route, state.clone()), request)),
            _ if state.sqs.sqs_enabled && sqs::is_request(&request, table::has_prefix) => {
                Either::Right(serve_sqs(request))
            }
            _ => Either::Right(self.router.clone().call(request).boxed()),
        }
    }
}

/// Adapts the handler of a route to a tower service.
#[derive(Clone)]
struct Direct(&'static Route, AppState);

impl Service<Request> for Direct {
    type Response = Response;
    type Error = Infallible;
    type Future = Map<Scoped<BoxFuture<'static, Response>>, fn(Response) -> Result<Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request) -> Self::Future {
        Fenced(self.0).call(request, self.1.clone()).map(Ok)
    }
}
