//! Accepts connections and serves each one until its client disconnects or the broker shuts down.

use std::future::Future;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use axum::http::{HeaderValue, Request, header};
use axum::response::{IntoResponse, Response};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use socket2::{SockRef, TcpKeepalive};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;
use tokio_rustls::server::TlsStream;
use tokio_util::either::Either;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::broker::pop::PopCall;
use crate::http::connection::send_timeout::set_send_timeout;
use crate::http::connection::steady_body::SteadyBody;
use crate::http::connection::tls::Tls;
use crate::http::connection::wire::Wire;
use crate::http::connection::{HEAD_BYTES_MAX, http2, listener};
use crate::http::middleware::metered::Metered;
use crate::http::request::handoff::Handoff;
use crate::http::router::Routes;
use crate::http::state::AppState;
use crate::http::throttle::clients::{Clients, Remote};
use crate::http::{pop, router};
use crate::shutdown::Shutdown;

/// How long a stopping broker waits for another request on a connection that it has already served.
const NEXT_REQUEST_MAX: Duration = Duration::from_millis(20);
/// How long a stopping broker waits for the first request on a new connection, which is probably on its way.
const FIRST_REQUEST_MAX: Duration = Duration::from_secs(1);

/// Starts the server. Its task ends when the last connection has ended after a shutdown.
pub fn spawn(listener: TcpListener, tls: Option<Arc<Tls>>, state: AppState) -> JoinHandle<()> {
    tokio::spawn(serve(listener, tls, state))
}

/// Serves until the shutdown begins, then waits for open connections. Those that outlast the drain timeout are closed.
async fn serve(listener: TcpListener, tls: Option<Arc<Tls>>, state: AppState) {
    let clients = Arc::new(Clients::new(state.bad_requests_max));
    // Build one router for loopback connections and one for all others. Connections share them.
    let [from_elsewhere, from_here] = [false, true].map(|local| router::build(state.clone(), &clients, local));
    if let Err(error) = detect_dead_clients(&listener, state.timeouts.busy) {
        tracing::warn!(%error, "could not enable TCP keepalive; connections of unreachable clients may stay open");
    }
    let (connections, cut) = (TaskTracker::new(), CancellationToken::new());
    listener::accept_until(listener, &state.connection_slots, state.shutdown.soft(), |stream, slot| {
        if let Err(error) = stream.set_nodelay(true) {
            tracing::debug!(%error, "could not set TCP_NODELAY");
        }
        let is_local = stream.local_addr().is_ok_and(|address| address.ip().to_canonical().is_loopback());
        let router = if is_local { &from_here } else { &from_elsewhere };
        let (router, tls, state, cut) = (router.clone(), tls.clone(), state.clone(), cut.clone());
        connections.spawn(async move {
            let (_slot, handoff) = (slot, Handoff::default());
            let shutdown = state.shutdown.clone();
            let mut served = pin!(connection(stream, tls, router, state, handoff.clone()));
            tokio::select! {
                () = &mut served => {}
                // Record the disconnect first, so that dropping an unsent pop response releases its leases.
                () = shutdown.wait_cheaply(cut.cancelled()) => handoff.set_aborted(),
            }
        });
    })
    .await;
    connections.close();
    if tokio::time::timeout(state.drain_max, connections.wait()).await.is_err() {
        tracing::warn!(clients = connections.len(), "timed out waiting for open connections to finish; closing them");
        cut.cancel();
        connections.wait().await;
    }
}

/// Enables TCP keepalive and the send timeout, to detect unreachable clients. Accepted sockets inherit both.
fn detect_dead_clients(listener: &TcpListener, send_timeout: Duration) -> std::io::Result<()> {
    let often = Duration::from_secs(15);
    let keepalive = TcpKeepalive::new().with_time(Duration::from_secs(60)).with_interval(often).with_retries(4);
    let socket = SockRef::from(listener);
    socket.set_tcp_keepalive(&keepalive)?;
    set_send_timeout(&socket, Some(send_timeout))
}

/// Serves one client connection. While the client is idle or waiting in a long poll, hyper's state is dropped and only
/// the socket is kept, to save memory.
async fn connection(stream: TcpStream, tls: Option<Arc<Tls>>, router: Routes, state: AppState, handoff: Handoff) {
    let remote = Remote::new(stream.peer_addr().ok().map(|address| address.ip()));
    let socket = match &tls {
        None => Either::Left(stream),
        // Boxed, because the handshake's future is large.
        Some(tls) => match Box::pin(handshake(tls, stream, &state, &handoff)).await {
            Some(session) if session.get_ref().1.alpn_protocol() == Some(http2::ALPN) => {
                return Box::pin(http2::serve(session, &remote, &router, &state)).await;
            }
            Some(session) => Either::Right(session),
            None => return,
        },
    };
    let mut wire = Wire::new(socket, handoff.clone(), state.memory.clone());
    let mut is_slow = false;
    while wire.has_unread() || wait_for_request(&wire, &state, &handoff).await {
        // hyper's state is boxed, so that it is freed while the connection is idle.
        let Some((back, pop)) = Box::pin(serve_requests(wire, &remote, &router, &handoff, &state)).await else {
            return;
        };
        wire = back;
        match pop {
            Some(pop) => {
                let Some(response) = resume_pop(&state, &handoff, &wire, pop).await else { return };
                // Send nothing if the client has gone, or if a forced shutdown may have interrupted the pop and made
                // the response wrong.
                if wire.is_closed() || state.shutdown.hard().is_cancelled() {
                    // Record the disconnect first, so that dropping the unsent pop response releases its leases.
                    handoff.set_ended();
                    return;
                }
                if response.status().is_success() {
                    remote.count_good();
                }
                let is_last = handoff.is_last() || state.shutdown.is_leaving();
                if wire.write_response(response, is_last).await.is_err() || is_last {
                    return;
                }
            }
            // hyper's read timeout expired in the middle of the request headers. The request may have started just
            // before the timeout, so close the connection only the second time that this happens.
            None if wire.has_unread() && std::mem::replace(&mut is_slow, true) => return,
            None => {}
        }
    }
}

/// Performs the TLS handshake. Returns `None` if it fails or times out.
async fn handshake(
    tls: &Tls,
    stream: TcpStream,
    state: &AppState,
    handoff: &Handoff,
) -> Option<Box<TlsStream<TcpStream>>> {
    let handshake = tokio::select! {
        handshake = tls.accept(stream) => handshake,
        () = tokio::time::sleep(state.timeouts.busy) => return None,
        () = state.connection_slots.needed(false) => return None,
        () = stops_waiting(&state.shutdown, handoff) => return None,
    };
    handshake.map(Box::new).inspect_err(|error| tracing::debug!(%error, "TLS handshake with a client failed")).ok()
}

/// Waits for the client to send data. Returns `false` on a disconnect, timeout or shutdown, or if this idle connection
/// must close to admit a new client at the connection limit.
async fn wait_for_request(wire: &Wire, state: &AppState, handoff: &Handoff) -> bool {
    let has_asked = handoff.has_sent_request();
    let timeout = if has_asked { state.timeouts.idle } else { state.timeouts.busy };
    tokio::select! {
        biased;
        speaks = wire.wait_for_data() => speaks,
        () = tokio::time::sleep(timeout) => false,
        () = state.connection_slots.needed(has_asked) => false,
        () = stops_waiting(&state.shutdown, handoff) => false,
    }
}

/// Resolves shortly after the shutdown has begun. The delay lets a request that is already on its way arrive.
async fn stops_waiting(shutdown: &Shutdown, handoff: &Handoff) {
    shutdown.wait_cheaply(shutdown.soft().cancelled()).await;
    tokio::time::sleep(if handoff.has_sent_request() { NEXT_REQUEST_MAX } else { FIRST_REQUEST_MAX }).await;
}

/// Serves HTTP/1 requests with hyper. Returns the socket when the client goes idle, or when a long poll continues
/// outside hyper; in that case it also returns the pop. Returns `None` if the connection has ended.
async fn serve_requests(
    wire: Wire,
    remote: &Arc<Remote>,
    router: &Routes,
    handoff: &Handoff,
    state: &AppState,
) -> Option<(Wire, Option<Box<PopCall>>)> {
    let shutdown = &state.shutdown;
    let service = service_fn(|request: Request<Incoming>| {
        let mut request = request.map(|body| SteadyBody::boxed(body, state.timeouts.busy));
        if state.bad_requests_max > 0 {
            request.extensions_mut().insert(remote.clone());
        }
        handoff.offer(&mut request);
        let response = router.serve(request);
        async move {
            let mut response = response.await;
            if shutdown.is_leaving() {
                if shutdown.hard().is_cancelled() {
                    // Never send this response. The forced shutdown may have interrupted the request, so the response
                    // may not match what was stored.
                    std::future::pending::<()>().await;
                }
                if let Ok(response) = &mut response {
                    response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
                }
            }
            response
        }
    });
    let mut served = http1::Builder::new()
        .timer(TokioTimer::new())
        // This timeout starts at the end of the previous response, so it also detects idle connections.
        .header_read_timeout(state.timeouts.busy)
        .max_buf_size(HEAD_BYTES_MAX)
        .serve_connection(TokioIo::new(wire), service);
    let pop = tokio::select! {
        biased;
        left = drive_connection(&mut served, handoff) => left,
        () = stops_waiting(shutdown, handoff) => {
            // Closes the connection now, or after the request in progress.
            Pin::new(&mut served).graceful_shutdown();
            drive_connection(&mut served, handoff).await
        }
    }?;
    let parts = served.into_parts();
    let mut wire = parts.io.into_inner();
    wire.put_back(&parts.read_buf);
    Some((wire, pop))
}

/// Polls hyper's connection future. Returns `None` if the connection ends, `Some(None)` if the client goes idle, and
/// `Some(Some(pop))` if a long-polling pop asks to continue outside hyper to save memory.
async fn drive_connection(
    served: &mut (impl Future<Output = hyper::Result<()>> + Unpin),
    handoff: &Handoff,
) -> Option<Option<Box<PopCall>>> {
    std::future::poll_fn(|context| match Pin::new(&mut *served).poll(context) {
        Poll::Ready(Err(error)) if error.is_timeout() => Poll::Ready(Some(None)),
        Poll::Ready(ended) => {
            if let Err(error) = ended {
                tracing::trace!(%error, "connection ended");
            }
            Poll::Ready(None)
        }
        Poll::Pending => handoff.take_detached().map_or(Poll::Pending, |pop| Poll::Ready(Some(Some(pop)))),
    })
    .await
}

/// Runs a long-polling pop that was taken out of hyper to save memory, until it has a response. Returns `None` if the
/// client disconnects.
async fn resume_pop(state: &AppState, handoff: &Handoff, wire: &Wire, mut pop: Box<PopCall>) -> Option<Response> {
    let broker = state.broker().ok()?;
    let span = handoff.take_span();
    wire.set_write_timeout(None);
    let response = loop {
        tokio::select! {
            () = broker.pop_due(&pop) => {}
            () = wire.hung_up() => return None,
        }
        if wire.is_closed() {
            return None;
        }
        // Boxed, so that the future's memory is freed while the pop waits.
        let attempt = Box::pin(async {
            let attempt = pop::try_pop(state, &mut pop, Some(handoff));
            match &span {
                Some(span) => span.around(attempt).await,
                None => attempt.await,
            }
        });
        let result = tokio::select! {
            result = attempt => result,
            () = wire.hung_up() => return None,
        };
        match result {
            Ok(None) => {}
            Ok(Some(response)) => break response,
            Err(error) => break error.into_response(),
        }
    };
    wire.set_write_timeout(Some(state.timeouts.busy));
    if let Some(span) = span {
        span.record_status(response.status().as_u16());
    }
    Metered::InHandoff(handoff.clone()).finish(response.status());
    Some(response)
}
