//! The body of a request, as long as its client goes on sending. (`tower_http`'s `TimeoutBody` hides how long it is.)

use std::future::Future;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::BoxError;
use axum::body::HttpBody;
use bytes::Bytes;
use hyper::body::{Frame, Incoming, SizeHint};
use pin_project_lite::pin_project;
use tokio::time::{Instant, Sleep, sleep};

/// What must come in time, unless the body ends before: a byte now and then keeps nobody waiting for ever.
const STEP_BYTES: usize = 64 << 10;

pin_project! {
    /// Fails when too little has come for too long.
    #[derive(Debug)]
    pub struct SteadyBody {
        #[pin]
        body: Incoming,
        patience: Duration,
        // Of this step. Time counts only while the broker waits for the client.
        bytes: usize,
        time_left: Duration,
        #[pin]
        deadline: Option<Sleep>,
    }
}

impl SteadyBody {
    /// `patience`: longest wait for the next 64 KiB.
    pub fn new(body: Incoming, patience: Duration) -> SteadyBody {
        SteadyBody { body, patience, bytes: 0, time_left: patience, deadline: None }
    }
}

impl HttpBody for SteadyBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(self: Pin<&mut Self>, task: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let mut this = self.project();
        if let Poll::Ready(frame) = this.body.poll_frame(task) {
            *this.bytes += frame.iter().flatten().filter_map(Frame::data_ref).map(Bytes::len).sum::<usize>();
            if *this.bytes >= STEP_BYTES {
                (*this.bytes, *this.time_left) = (0, *this.patience);
            } else if let Some(deadline) = this.deadline.as_ref().as_pin_ref() {
                *this.time_left = deadline.deadline().saturating_duration_since(Instant::now());
            }
            this.deadline.set(None);
            return Poll::Ready(frame.map(|frame| frame.map_err(BoxError::from)));
        }
        if this.deadline.is_none() {
            this.deadline.set(Some(sleep(*this.time_left)));
        }
        let Some(deadline) = this.deadline.as_mut().as_pin_mut() else { return Poll::Pending };
        deadline.poll(task).map(|()| Some(Err(io::Error::from(io::ErrorKind::TimedOut).into())))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
