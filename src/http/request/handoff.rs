//! Detaches waiting long polls from their HTTP state to save memory. See `docs/internals/decisions/failures.md`.
//!
//! A pop that waits inside hyper and axum holds about 24 KB of buffers and futures, which adds up with 100,000
//! consumers. After a short wait (100 ms by default), the handler therefore puts the [`PopCall`] into the connection's
//! [`Handoff`]. The connection (`http/connection/server.rs`) drops everything but the socket, continues the pop and writes
//! the response itself. The request was authorized on arrival, and the call records what it may access.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use axum::body::HttpBody;
use axum::http::{Method, Request, Version, header};
use bytes::Bytes;
use parking_lot::Mutex;

use crate::broker::ack::undelivered::Undelivered;
use crate::broker::concurrency::memory::Held;
use crate::broker::pop::PopCall;
use crate::http::request::meter::UnderWay;
use crate::spans::RequestSpan;

/// The state that a connection shares with its pop handlers. Through it, a handler passes a waiting long poll to the
/// connection ("detaches" it), so that hyper's buffers can be freed.
#[derive(Clone, Debug, Default)]
pub struct Handoff {
    inner: Arc<Inner>,
}

#[derive(Debug, Default)]
struct Inner {
    /// hyper has not finished writing an earlier response, so its buffers must not be dropped yet.
    blocked: AtomicBool,
    /// The client has closed the connection, or it broke.
    ended: AtomicBool,
    /// The broker is closing the connection because it shuts down.
    aborted: AtomicBool,
    /// The number of successful writes before the connection ended.
    writes: AtomicU64,
    has_request: AtomicBool,
    state: Mutex<State>,
}

/// The body of a pop response, kept until all of it is written to the socket or the connection ends.
struct Outgoing {
    body: Vec<u8>,
    _held: Held,
    leases: Option<Undelivered>,
    handoff: Handoff,
    /// The connection's count of writes when this response was created.
    writes_before: u64,
}

impl AsRef<[u8]> for Outgoing {
    fn as_ref(&self) -> &[u8] {
        &self.body
    }
}

impl Drop for Outgoing {
    fn drop(&mut self) {
        let Some(leases) = self.leases.take() else { return };
        let Inner { ended, aborted, writes, .. } = &*self.handoff.inner;
        if !ended.load(Ordering::Relaxed) {
            leases.sent();
        } else if writes.load(Ordering::Relaxed) > self.writes_before && !aborted.load(Ordering::Relaxed) {
            leases.interrupted();
        } else {
            // The messages cannot have caused the disconnect, so the leases are released without a count.
            drop(leases);
        }
    }
}

/// The parts of a request that must survive when a long poll continues without its handler's future.
#[derive(Debug, Default)]
struct State {
    detached: Option<Box<PopCall>>,
    under_way: Option<UnderWay>,
    span: Option<RequestSpan>,
    /// The client sent `Connection: close`.
    is_last: bool,
}

impl Handoff {
    /// Adds this handle to the extensions of an HTTP/1.1 pop without a body. Only such requests can wait outside hyper.
    pub fn offer<B: HttpBody>(&self, request: &mut Request<B>) {
        self.inner.has_request.store(true, Ordering::Relaxed);
        let can_detach = request.method() == Method::GET
            && request.version() == Version::HTTP_11
            && request.uri().path().starts_with("/api/v1/pop")
            // A cross-origin request needs CORS headers, which only the router's layers add.
            && !request.headers().contains_key(header::ORIGIN)
            && request.body().is_end_stream();
        if can_detach {
            let mut options = request
                .headers()
                .get_all(header::CONNECTION)
                .iter()
                .flat_map(|value| value.as_bytes().split(|b| *b == b','));
            self.inner.state.lock().is_last = options.any(|option| option.trim_ascii().eq_ignore_ascii_case(b"close"));
            request.extensions_mut().insert(self.clone());
        }
    }

    /// Stores the request's latency measurement with the connection, because a long poll may outlive its handler.
    pub fn keep_meter(&self, under_way: UnderWay) {
        self.inner.state.lock().under_way = Some(under_way);
    }

    pub fn take_meter(&self) -> Option<UnderWay> {
        self.inner.state.lock().under_way.take()
    }

    /// Stores the request's trace span with the connection, because a long poll may outlive its handler.
    pub fn keep_span(&self, span: RequestSpan) {
        self.inner.state.lock().span = Some(span);
    }

    pub fn take_span(&self) -> Option<RequestSpan> {
        self.inner.state.lock().span.take()
    }

    /// Whether the client asked to close the connection after the response.
    pub fn is_last(&self) -> bool {
        self.inner.state.lock().is_last
    }

    /// Passes a waiting long poll to the connection task, which drops the calling future and continues the pop itself.
    /// If an earlier response is still being written, this returns the pop unchanged.
    pub async fn detach(&self, call: Box<PopCall>) -> Box<PopCall> {
        if self.inner.blocked.load(Ordering::Relaxed) {
            return call;
        }
        self.inner.state.lock().detached = Some(call);
        std::future::pending().await
    }

    /// Takes the long poll that a handler has passed to the connection, if there is one.
    pub fn take_detached(&self) -> Option<Box<PopCall>> {
        self.inner.state.lock().detached.take()
    }

    /// Wraps a pop's response body, so that its leases are released if the client disconnects before it is sent.
    pub fn deliver(&self, body: Vec<u8>, leases: Undelivered, held: Held) -> Bytes {
        let writes_before = self.inner.writes.load(Ordering::Relaxed);
        Bytes::from_owner(Outgoing { body, _held: held, leases: Some(leases), handoff: self.clone(), writes_before })
    }

    pub fn has_sent_request(&self) -> bool {
        self.inner.has_request.load(Ordering::Relaxed)
    }

    pub fn set_ended(&self) {
        self.inner.ended.store(true, Ordering::Relaxed);
    }

    /// Records that the broker ends the connection because it shuts down.
    pub fn set_aborted(&self) {
        self.inner.aborted.store(true, Ordering::Relaxed);
        self.set_ended();
    }

    /// Records that bytes were written to the socket.
    pub fn count_write(&self) {
        if !self.inner.ended.load(Ordering::Relaxed) {
            self.inner.writes.fetch_add(1, Ordering::Relaxed);
        }
    }

    pub fn set_blocked(&self, blocked: bool) {
        self.inner.blocked.store(blocked, Ordering::Relaxed);
    }
}
