//! Slows down clients that send many bad requests, to protect other clients. It is off unless `--bad-requests-max` is
//! set.
//!
//! Behind a gateway, correct and faulty programs can look like one client. A throttled client's routine requests
//! therefore run at full speed. Only administrative requests, and large requests on new connections, are paced. See
//! `docs/internals/decisions/failures.md`.

pub mod clients;
mod pacer;

use std::convert::Infallible;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use axum::body::HttpBody;
use axum::extract::{MatchedPath, Request};
use axum::http::{StatusCode, Version};
use axum::response::{IntoResponse, Response};
use futures_util::future::{BoxFuture, Either};
use metrics::counter;
use pin_project_lite::pin_project;
use tokio::time::sleep;
use tower::{Layer, Service, ServiceExt};

use crate::broker::error::BrokerError;
use crate::broker::limits::Charge;
use crate::http::access::{Access, Scope};
use crate::http::authentication::RequestIdentity;
use crate::http::error::ApiError;
use crate::http::request::drain::drain_body;
use crate::http::request::extract::Query;
use crate::http::{sqs, table};
use crate::metrics as names;
use crate::shutdown::Shutdown;
use clients::{ClientId, Clients, Pacers, Remote};

/// For a throttled client, a request with a longer body counts as large and is rate-limited.
const SMALL_BYTES_MAX: u64 = 256 << 10;
/// For a throttled client, a pop with a larger `batch` counts as large and is rate-limited.
const SMALL_BATCH_MAX: i64 = 1000;
/// The delay of error responses to a throttled client, which would otherwise retry immediately.
const REFUSAL_WAIT: Duration = Duration::from_secs(1);
/// The longest time that a throttled client's large request is delayed. It must be under five seconds, because clients
/// abandon a pop five seconds after its timeout.
const LARGE_WAIT_MAX: Duration = Duration::from_secs(3);
const ADMINISTRATION_WAIT_MAX: Duration = Duration::from_secs(10);
/// After an administrative request, a throttled client must wait this multiple of its duration before the next one.
const ADMINISTRATION_BACKOFF_FACTOR: u32 = 20;
/// An HTTP/2 request with a longer body is never kept waiting, as its unread body would stall the other streams.
const UNREAD_BYTES_MAX: u64 = 1 << 10;

/// The kinds of request that are rate-limited once a client is throttled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Costly {
    /// A request with a large body, or a pop of many messages, on a new connection (fewer than ten successful
    /// requests).
    Large,
    /// A request to a route that applications do not call in normal operation.
    Administration,
}

/// The throttling layer. It runs after authentication, which identifies the client.
#[derive(Clone)]
pub struct Throttle {
    pub shutdown: Shutdown,
    pub clients: Arc<Clients>,
}

impl Throttle {
    /// Counts a bad SQS request, and delays its response if the client is throttled. Such requests cannot be paced
    /// beforehand, because their client and action are known only once the body has been read.
    pub async fn after_sqs(self: Arc<Self>, remote: Arc<Remote>, mut response: Response) -> Response {
        let Some(sqs::BadRequest(identity)) = response.extensions_mut().remove() else { return response };
        let client = ClientId::new(&remote, identity.as_ref());
        self.clients.count_bad(client, Instant::now());
        if let Some(pacers) = self.clients.throttled(client, Instant::now) {
            counter!(names::HTTP_THROTTLED).increment(1);
            Visit { throttle: self, remote, client }.delay_refusal(&pacers).await;
        }
        response
    }
}

impl<S> Layer<S> for Throttle {
    type Service = Throttled<S>;

    fn layer(&self, inner: S) -> Throttled<S> {
        Throttled { inner, throttle: Arc::new(self.clone()) }
    }
}

#[derive(Clone)]
pub struct Throttled<S> {
    inner: S,
    throttle: Arc<Throttle>,
}

impl<S> Service<Request> for Throttled<S>
where
    S: Service<Request, Response = Response, Error = Infallible> + Clone + Send + 'static,
    S::Future: Send,
{
    type Response = Response;
    type Error = Infallible;
    type Future = Either<Counted<S::Future>, BoxFuture<'static, Result<Response, Infallible>>>;

    fn poll_ready(&mut self, task: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.inner.poll_ready(task)
    }

    fn call(&mut self, mut request: Request) -> Self::Future {
        let remote = request.extensions_mut().remove::<Arc<Remote>>().unwrap_or_default();
        let client = ClientId::new(&remote, request.extensions().get::<RequestIdentity>());
        let visit = Visit { throttle: self.throttle.clone(), remote, client };
        match self.throttle.clients.throttled(client, Instant::now) {
            None => Either::Left(Counted { visit, handler: self.inner.call(request) }),
            Some(pacers) => Either::Right(Box::pin(visit.serve_throttled(pacers, request, self.inner.clone()))),
        }
    }
}

/// Identifies the client of a request in progress.
struct Visit {
    throttle: Arc<Throttle>,
    remote: Arc<Remote>,
    client: ClientId,
}

impl Visit {
    /// Counts a response for throttling, and returns `true` if the request was bad (400 or 413). A 404 does not count,
    /// because it is cheap and clients use it to detect features.
    fn count_response(&self, status: StatusCode) -> bool {
        let is_bad = matches!(status, StatusCode::BAD_REQUEST | StatusCode::PAYLOAD_TOO_LARGE);
        if is_bad {
            self.throttle.clients.count_bad(self.client, Instant::now());
        } else if status.is_success() {
            self.remote.count_good();
        }
        is_bad
    }

    /// Classifies a throttled client's request, to select its rate limit. Returns `None` if the request is not limited.
    fn costly(&self, request: &Request) -> Option<Costly> {
        let path = request.extensions().get::<MatchedPath>()?.as_str();
        // axum serves HEAD with the GET handler.
        let method = if request.method() == "HEAD" { "GET" } else { request.method().as_str() };
        let route = table::all().find(|route| route.path == path && route.method.into_str() == method)?;
        // Never delay health probes, operators' cell-wide requests, or acks, since a late ack causes redeliveries.
        let is_for_operators = route.access == Access::Admin && route.scope == Scope::Cell;
        if route.access == Access::Public || is_for_operators || route.charge == Charge::Finishing {
            return None;
        }
        if !route.is_routine {
            return Some(Costly::Administration);
        }
        let batch = || Query::parse(request.uri().query()).and_then(|query| query.integer("batch"));
        let is_large = || {
            request.body().size_hint().lower() > SMALL_BYTES_MAX
                || batch().is_ok_and(|batch| batch > Some(SMALL_BATCH_MAX))
        };
        (!self.remote.is_established() && is_large()).then_some(Costly::Large)
    }

    /// Serves a request of a throttled client. All delays end when the shutdown begins.
    async fn serve_throttled<S>(
        self,
        pacers: Arc<Pacers>,
        mut request: Request,
        inner: S,
    ) -> Result<Response, Infallible>
    where
        S: Service<Request, Response = Response, Error = Infallible>,
    {
        let costly = self.costly(&request);
        if let Some(costly) = costly {
            counter!(names::HTTP_THROTTLED).increment(1);
            let (pacer, wait_max) = match costly {
                Costly::Large => (&pacers.large, LARGE_WAIT_MAX),
                Costly::Administration => (&pacers.administration, ADMINISTRATION_WAIT_MAX),
            };
            let can_wait = request.version() != Version::HTTP_2
                || request.body().size_hint().upper().is_some_and(|bytes| bytes <= UNREAD_BYTES_MAX);
            let permit = pacer.acquire(if can_wait { wait_max } else { Duration::ZERO });
            if self.throttle.shutdown.soft().run_until_cancelled(permit).await == Some(false) {
                drain_body(request.body_mut()).await;
                drop(request);
                self.delay_refusal(&pacers).await;
                let refusal = BrokerError::overloaded("this client has sent too many bad requests", 1);
                return Ok(ApiError::from(refusal).into_response());
            }
            if costly == Costly::Large {
                request = request.map(|body| pacer.clone().metered(body));
            }
        }
        let began = Instant::now();
        let response = inner.oneshot(request).await?;
        let is_bad = self.count_response(response.status());
        match costly {
            Some(Costly::Large) => pacers.large.charge(response.body().size_hint().lower()),
            Some(Costly::Administration) => {
                pacers.administration.delay_next(began.elapsed() * ADMINISTRATION_BACKOFF_FACTOR)
            }
            None if is_bad => counter!(names::HTTP_THROTTLED).increment(1),
            None => {}
        }
        if is_bad {
            self.delay_refusal(&pacers).await;
        }
        Ok(response)
    }

    /// Delays an error response, unless many are already delayed, because each one holds memory.
    async fn delay_refusal(&self, pacers: &Pacers) {
        if let Ok(_delayed) = pacers.refusals.try_acquire() {
            self.throttle.shutdown.soft().run_until_cancelled(sleep(REFUSAL_WAIT)).await;
        }
    }
}

pin_project! {
    /// The response future for a client that is not throttled. It counts bad requests, which can lead to throttling.
    pub struct Counted<F> {
        visit: Visit,
        #[pin]
        handler: F,
    }
}

impl<F: Future<Output = Result<Response, Infallible>>> Future for Counted<F> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, task: &mut Context<'_>) -> Poll<F::Output> {
        let this = self.project();
        let response = ready!(this.handler.poll(task))?;
        this.visit.count_response(response.status());
        Poll::Ready(Ok(response))
    }
}
