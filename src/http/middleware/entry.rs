//! The first middleware of every request. It records metrics, checks the origin, body size, token and path, and applies
//! the tenant's limits.
//!
//! This is one service with a hand-written future, because each `middleware::from_fn` would box a future and clone a
//! boxed service per request.

use std::convert::Infallible;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use axum::extract::Request;
use axum::http::{HeaderValue, header};
use axum::response::{IntoResponse, Response};
use pin_project_lite::pin_project;
use tower::{Layer, Service, ServiceExt};

use crate::http::access::Scope;
use crate::http::authentication::refusal::Refusal;
use crate::http::authentication::tenants::Tenants;
use crate::http::authentication::{AdmissionError, Guard, LIMITED_WAITS};
use crate::http::console::sign_in;
use crate::http::error::{ApiError, BodyLimit};
use crate::http::middleware::metered::Metered;
use crate::http::middleware::origin::Origins;
use crate::http::request::drain::drain_body;
use crate::http::request::extract;

#[derive(Clone, Debug)]
pub struct Entry {
    pub body_bytes_max: usize,
    pub origins: Origins,
    /// `None` if neither authentication nor tenancy is enabled.
    pub guard: Option<Arc<Guard>>,
}

impl<S> Layer<S> for Entry {
    type Service = Entered<S>;

    fn layer(&self, inner: S) -> Entered<S> {
        Entered { inner, entry: self.clone() }
    }
}

impl Entry {
    /// Rejects a cross-site request, a tenant that no guard would read, or an excessive `Content-Length`. These checks precede
    /// authentication.
    fn refuse(&self, request: &Request) -> Option<Response> {
        if let Some(refusal) = self.origins.refuse(request) {
            return Some(refusal);
        }
        if self.guard.is_none()
            && let Err(refusal) = Tenants::One.resolve(request.headers(), None, Scope::Tenant)
        {
            return Some(refusal.into_response());
        }
        let announced = request.headers().get(header::CONTENT_LENGTH);
        let announced = announced.and_then(|value| value.to_str().ok()).and_then(|text| text.parse::<u64>().ok());
        announced
            .is_some_and(|bytes| bytes > self.body_bytes_max as u64)
            .then(|| ApiError::TooLarge(BodyLimit::Broker(self.body_bytes_max)).into_response())
    }
}

/// Rejects a path with invalid percent escapes.
fn refuse_path(request: &Request) -> Option<Response> {
    let path = request.uri().path();
    if !path.contains('%') {
        return None;
    }
    // Check here to return a JSON error. axum's extractors would reject the path with a plain-text one.
    let why = if !extract::escapes_are_whole(path) {
        "invalid percent escape in the path"
    } else if percent_encoding::percent_decode_str(path).decode_utf8().is_err() {
        "the path is not UTF-8 after its percent escapes are decoded"
    } else {
        return None;
    };
    Some(ApiError::BadRequest(why.into()).into_response())
}

#[derive(Clone, Debug)]
pub struct Entered<S> {
    inner: S,
    entry: Entry,
}

impl<S> Service<Request> for Entered<S>
where
    S: Service<Request, Response = Response, Error = Infallible> + Clone + Send + 'static,
    S::Future: Send,
{
    type Response = Response;
    type Error = Infallible;
    type Future = EntryFuture<S::Future>;

    fn poll_ready(&mut self, task: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.inner.poll_ready(task)
    }

    fn call(&mut self, request: Request) -> Self::Future {
        let meter = Some(Metered::start(&request));
        EntryFuture { meter, is_get: request.method().is_safe(), stage: self.entry.admit(&mut self.inner, request) }
    }
}

impl Entry {
    /// Checks the request's origin, size, token and path, and then passes it to `inner`.
    fn admit<S>(&self, inner: &mut S, mut request: Request) -> Stage<S::Future>
    where
        S: Service<Request, Response = Response, Error = Infallible> + Clone + Send + 'static,
        S::Future: Send,
    {
        if let Some(refusal) = self.refuse(&request) {
            return Stage::Refused { refusal: Some(refusal) };
        }
        if let Some(guard) = &self.guard
            && let Err(cause) = guard.admit(&mut request)
        {
            return Stage::Later { future: Box::pin(handle_unadmitted(guard.clone(), cause, request, inner.clone())) };
        }
        match refuse_path(&request) {
            Some(refusal) => Stage::Refused { refusal: Some(refusal) },
            None => Stage::Handled { handler: inner.call(request) },
        }
    }
}

/// Handles a request that failed authentication or hit a tenant limit. A token with an unknown key id is checked again
/// after the signing keys are refetched. A request over a limit is delayed and then rejected. Requests that finish work
/// in progress, such as acks, are only delayed.
async fn handle_unadmitted<S>(
    guard: Arc<Guard>,
    cause: AdmissionError,
    mut request: Request,
    inner: S,
) -> Result<Response, Infallible>
where
    S: Service<Request, Response = Response, Error = Infallible>,
{
    let admitted = match cause {
        AdmissionError::Refused(Refusal::UnknownKey | Refusal::KeysUnavailable) if guard.read_keys().await => {
            guard.admit(&mut request)
        }
        cause => Err(cause),
    };
    if matches!(admitted, Err(AdmissionError::Limited(_) | AdmissionError::Slowed)) {
        tokio::time::sleep(rand::random_range(LIMITED_WAITS)).await;
    }
    let refusal = match admitted {
        Ok(()) | Err(AdmissionError::Slowed) => match refuse_path(&request) {
            Some(refusal) => refusal,
            None => return inner.oneshot(request).await,
        },
        Err(AdmissionError::Limited(error)) => ApiError::from(error).into_response(),
        Err(AdmissionError::Refused(refusal)) if guard.wants_html(&request) => {
            sign_in::form_for_refusal(&guard, refusal, &request)
        }
        Err(AdmissionError::NeedsRole(_)) if guard.wants_html(&request) => {
            sign_in::form_for_refusal(&guard, Refusal::Forbidden, &request)
        }
        Err(AdmissionError::NeedsRole(access)) => {
            guard.note_refusal(&request, Refusal::Forbidden);
            ApiError::missing(access.role()).into_response()
        }
        Err(AdmissionError::Refused(refusal)) => {
            guard.note_refusal(&request, refusal);
            refusal.into_response()
        }
    };
    // Drain the body, because a client that is still sending does not read the response.
    drain_body(request.body_mut()).await;
    Ok(refusal)
}

pin_project! {
    pub struct EntryFuture<F> {
        meter: Option<Metered>,
        is_get: bool,
        #[pin]
        stage: Stage<F>,
    }
}

pin_project! {
    #[project = StageProjection]
    enum Stage<F> {
        Refused { refusal: Option<Response> },
        /// The request failed authentication or hit a limit. Boxed, because it is large and rare.
        Later { future: Pin<Box<dyn Future<Output = Result<Response, Infallible>> + Send>> },
        Handled { #[pin] handler: F },
    }
}

impl<F: Future<Output = Result<Response, Infallible>>> Future for EntryFuture<F> {
    type Output = Result<Response, Infallible>;

    fn poll(self: Pin<&mut Self>, task: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.project();
        let mut response = match this.stage.project() {
            StageProjection::Refused { refusal } => match refusal.take() {
                Some(refusal) => refusal,
                // The future was polled after it completed.
                None => return Poll::Pending,
            },
            StageProjection::Later { future } => ready!(future.as_mut().poll(task))?,
            StageProjection::Handled { handler } => ready!(handler.poll(task))?,
        };
        if *this.is_get {
            // Forbid caching of GET responses. A pop is a GET, and a caching proxy would deliver its messages again.
            response.headers_mut().entry(header::CACHE_CONTROL).or_insert(HeaderValue::from_static("no-store"));
        }
        if let Some(meter) = this.meter.take() {
            meter.finish(response.status());
        }
        Poll::Ready(Ok(response))
    }
}
