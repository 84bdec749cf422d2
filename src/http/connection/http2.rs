//! Serves HTTP/2 connections. Unlike with HTTP/1, a waiting long poll stays inside hyper, because all streams share one
//! set of buffers.
//!
//! Flow control lets a client stall a response while its socket keeps reading, so TCP timeouts do not notice. An unsent
//! response holds memory, so responses are sent in pieces, and the connection is closed if a piece waits too long.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::body::{Body, HttpBody};
use axum::http::{Request, header};
use axum::response::IntoResponse;
use bytes::Bytes;
use hyper::body::{Frame, Incoming};
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::net::TcpStream;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::{Instant, sleep, sleep_until};
use tokio_rustls::server::TlsStream;

use super::HEAD_BYTES_MAX;
use super::steady_body::SteadyBody;
use crate::broker::concurrency::memory::Held;
use crate::broker::error::BrokerError;
use crate::http::error::ApiResult;
use crate::http::router::Routes;
use crate::http::state::AppState;
use crate::http::throttle::clients::Remote;

/// The protocol id of HTTP/2 in the TLS handshake.
pub const ALPN: &[u8] = b"h2";

/// The limit on concurrent streams. It is high because a client at the limit queues further requests, possibly
/// including the push that its long polls are waiting for.
const STREAMS_MAX: u32 = 2048;
/// A stream's flow-control window. It is a quarter of the connection's, so one unread body cannot block the rest.
const WINDOW_BYTES: u32 = 256 << 10;
/// The memory overhead of a request, excluding its headers.
const STREAM_BYTES: usize = 8 << 10;
/// The maximum size of a request body's first frame, which is buffered before the handler reserves memory.
const FRAME_BYTES: u64 = 16 << 10;
/// The request memory that each connection may use without drawing on the broker-wide budget, so that other clients
/// cannot starve it.
const OWN_BYTES: usize = 64 << 10;
/// The memory limit for all requests of a connection. Header compression lets a client send very large headers cheaply.
const CONNECTION_BYTES_MAX: usize = STREAMS_MAX as usize * 2 * STREAM_BYTES;
/// Responses are sent in pieces of at most this size.
const PIECE_BYTES: usize = 64 << 10;
/// How long an idle client may take to close the connection after a GOAWAY frame.
const GOAWAY_TIMEOUT: Duration = Duration::from_secs(1);

/// Tracks the open requests and unsent response data of one HTTP/2 connection, to detect idle clients and slow readers.
#[derive(Default)]
struct Traffic {
    /// The number of [`Mark`] guards created so far, which is also the id of the latest one.
    created: u64,
    /// The number of open requests and unsent response pieces. The connection is idle if this is zero.
    marks: usize,
    /// For each piece of a response that the client has not read yet: its id, and since when it has been waiting.
    unsent: BTreeMap<u64, Instant>,
    /// When `unsent` last became non-empty, and how many bytes the client has read since.
    sending: Option<(Instant, usize)>,
}

/// A guard that registers a request or an unsent piece of a response in [`Traffic`] until it is dropped.
struct Mark {
    traffic: watch::Sender<Traffic>,
    number: u64,
    /// The bytes to count as sent when this mark is dropped.
    bytes: usize,
}

impl Mark {
    fn new(traffic: &watch::Sender<Traffic>, waits_for_client: bool) -> Mark {
        let mut number = 0;
        traffic.send_modify(|traffic| {
            traffic.created += 1;
            traffic.marks += 1;
            number = traffic.created;
            if waits_for_client {
                let now = Instant::now();
                traffic.unsent.insert(number, now);
                traffic.sending.get_or_insert((now, 0));
            }
        });
        Mark { traffic: traffic.clone(), number, bytes: 0 }
    }
}

impl Drop for Mark {
    fn drop(&mut self) {
        self.traffic.send_modify(|traffic| {
            traffic.marks -= 1;
            traffic.unsent.remove(&self.number);
            let sending = traffic.sending.filter(|_| !traffic.unsent.is_empty());
            traffic.sending = sending.map(|(since, bytes)| (since, bytes.saturating_add(self.bytes)));
        });
    }
}

/// Serves an HTTP/2 connection until the client closes it, it times out, or the broker stops. An idle connection is
/// also closed to admit a new client at the connection limit, and a slow reader is closed when other requests wait for
/// memory.
pub async fn serve(session: Box<TlsStream<TcpStream>>, remote: &Arc<Remote>, router: &Routes, state: &AppState) {
    let (traffic, mut seen) = watch::channel(Traffic::default());
    let budget = Arc::new(Semaphore::new(CONNECTION_BYTES_MAX));
    let service = service_fn(|request: Request<Incoming>| {
        let mut request = request.map(|body| Body::new(SteadyBody::new(body, state.timeouts.busy)));
        request.extensions_mut().insert(remote.clone());
        // HTTP/2 sends the host as `:authority`, but the middleware reads the `Host` header.
        if let Some(host) = request.uri().authority().and_then(|host| host.as_str().parse().ok()) {
            request.headers_mut().insert(header::HOST, host);
        }
        let (served, shutdown) = (Mark::new(&traffic, false), state.shutdown.clone());
        let held = reserve(&request, &budget, state);
        let response = held.map(|held| (held, router.serve(request)));
        async move {
            let response = match response {
                Ok((_held, response)) => response.await?,
                Err(refusal) => refusal.into_response(),
            };
            if shutdown.hard().is_cancelled() {
                // A forced shutdown may have interrupted the handler, so this response may misreport what was stored.
                // Never send it.
                std::future::pending::<()>().await;
            }
            let unsent = Some(Mark::new(&served.traffic, true));
            Ok::<_, Infallible>(response.map(|body| Pieces { body, rest: Bytes::new(), served, unsent }))
        }
    });
    let served = http2::Builder::new(TokioExecutor::new())
        .max_concurrent_streams(STREAMS_MAX)
        .max_header_list_size(HEAD_BYTES_MAX as u32)
        .max_send_buf_size(PIECE_BYTES)
        .initial_stream_window_size(WINDOW_BYTES)
        .initial_connection_window_size(4 * WINDOW_BYTES)
        .serve_connection(TokioIo::new(session), service);
    let (mut served, mut is_closing) = (pin!(served), false);
    loop {
        let (has_asked, is_idle, unsent, sending) = {
            let traffic = seen.borrow_and_update();
            (traffic.created > 0, traffic.marks == 0, traffic.unsent.values().next().copied(), traffic.sending)
        };
        let silence_max = if has_asked { state.timeouts.idle } else { state.timeouts.busy };
        let (since, bytes) = sending.unwrap_or_else(|| (Instant::now(), 0));
        tokio::select! {
            biased;
            ended = &mut served => {
                if let Err(error) = ended {
                    tracing::trace!(%error, "connection ended");
                }
                return;
            }
            () = state.shutdown.soft().cancelled(), if !is_closing => {}
            () = sleep_until(unsent.unwrap_or(since) + state.timeouts.busy), if unsent.is_some() => return,
            () = state.memory.slow_client_eviction(since, bytes), if sending.is_some() => return,
            _ = seen.changed() => continue,
            () = sleep(GOAWAY_TIMEOUT), if is_idle && is_closing => return,
            () = sleep(silence_max), if is_idle && !is_closing => {}
            // The connection limit is reached and a new client is waiting, so close this idle connection immediately.
            () = state.connection_slots.needed(has_asked), if is_idle => return,
        }
        is_closing = true;
        served.as_mut().graceful_shutdown();
    }
}

/// Reserves memory for a request's headers and first body frame. It always counts against this connection's `budget`.
/// Once the connection uses more than [`OWN_BYTES`], it also counts against the broker-wide budget.
fn reserve(
    request: &Request<Body>,
    budget: &Arc<Semaphore>,
    state: &AppState,
) -> ApiResult<(OwnedSemaphorePermit, Option<Held>)> {
    let piece = request.body().size_hint().upper().unwrap_or(FRAME_BYTES).min(FRAME_BYTES) as usize;
    let bytes = STREAM_BYTES + 2 * head_bytes(request) + piece;
    let taken = budget.clone().try_acquire_many_owned(u32::try_from(bytes).unwrap_or(u32::MAX));
    let taken = taken.map_err(|_| BrokerError::overloaded("too many requests on this connection", 1))?;
    let is_own = CONNECTION_BYTES_MAX - budget.available_permits() <= OWN_BYTES;
    Ok((taken, if is_own { None } else { Some(state.hold_waiting(bytes)?) }))
}

fn head_bytes(request: &Request<Body>) -> usize {
    let target = request.uri().path_and_query().map_or(0, |target| target.as_str().len());
    target + request.headers().iter().map(|(name, value)| 32 + name.as_str().len() + value.len()).sum::<usize>()
}

/// A response body that is split into pieces, so that a stalled client can be detected.
struct Pieces {
    body: Body,
    rest: Bytes,
    served: Mark,
    /// Records that this response is waiting for the client to read. It is released when hyper asks for the next piece.
    unsent: Option<Mark>,
}

struct Piece {
    bytes: Bytes,
    _unsent: Mark,
}

impl AsRef<[u8]> for Piece {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl HttpBody for Pieces {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(mut self: Pin<&mut Self>, task: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        // Hold the old `unsent` guard until the new one exists. A gap would restart the measurement of how fast the
        // client reads.
        let _before = self.unsent.take();
        if self.rest.is_empty() {
            match ready!(Pin::new(&mut self.body).poll_frame(task)?).map(Frame::into_data) {
                Some(Ok(data)) => self.rest = data,
                Some(Err(trailers)) => return Poll::Ready(Some(Ok(trailers))),
                None => return Poll::Ready(None),
            }
        }
        let length = self.rest.len().min(PIECE_BYTES);
        let mut unsent = Mark::new(&self.served.traffic, true);
        unsent.bytes = length;
        let piece = Piece { bytes: self.rest.split_to(length), _unsent: unsent };
        self.unsent = Some(Mark::new(&self.served.traffic, true));
        Poll::Ready(Some(Ok(Frame::data(Bytes::from_owner(piece)))))
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_empty() && self.body.is_end_stream()
    }
}
