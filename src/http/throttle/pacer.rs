//! Lets requests begin one after the other, with a pause for each and for the bytes that it moves.

use std::ops::Range;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::body::{Body, HttpBody};
use bytes::Bytes;
use hyper::body::{Frame, SizeHint};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep_until, timeout};

/// Bodies and answers together.
const BYTES_PER_SECOND: f64 = (2 << 20) as f64;
/// Requests that may wait.
pub const WAITING_MAX: usize = 256;

/// See the module. Nothing is held during a request: one that hangs keeps nobody waiting.
#[derive(Debug)]
pub struct Pacer {
    pause: Range<Duration>,
    next_turn: Mutex<Instant>,
    waiting: Semaphore,
    /// Held by who is next; tokio hands it on in the order of asking.
    first: tokio::sync::Mutex<()>,
}

impl Pacer {
    /// With this much time from one turn to the next. It has an end: one huge request must not lock out who shares its address.
    pub fn new(pause: Range<Duration>) -> Arc<Pacer> {
        Arc::new(Pacer {
            pause,
            next_turn: Mutex::new(Instant::now()),
            waiting: Semaphore::new(WAITING_MAX),
            first: ().into(),
        })
    }

    /// Waits for a turn; `false` if too many wait, or none came in time.
    pub async fn turn(&self, patience: Duration) -> bool {
        let Ok(_waiting) = self.waiting.try_acquire() else { return false };
        let turn = async {
            let _first = self.first.lock().await;
            // It moves while the bytes of earlier requests come.
            while self.next_turn() > Instant::now() {
                sleep_until(self.next_turn()).await;
            }
            self.put_off(self.pause.start);
        };
        timeout(patience, turn).await.is_ok()
    }

    /// Puts the next turn off for so many bytes.
    pub fn charge(&self, bytes: u64) {
        self.put_off(Duration::from_secs_f64(bytes as f64 / BYTES_PER_SECOND));
    }

    /// A body that is charged for as it comes: its announced length may be a lie.
    pub fn metered(self: Arc<Pacer>, body: Body) -> Body {
        Body::new(Metered { body, pacer: self })
    }

    /// Puts the next turn off.
    pub fn put_off(&self, by: Duration) {
        let (mut next_turn, now) = (self.next_turn.lock(), Instant::now());
        *next_turn = (now.max(*next_turn) + by).min(now + self.pause.end);
    }

    fn next_turn(&self) -> Instant {
        *self.next_turn.lock()
    }
}

/// (`BodyExt::map_frame` hides how long a body is.)
struct Metered {
    body: Body,
    pacer: Arc<Pacer>,
}

impl HttpBody for Metered {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(mut self: Pin<&mut Self>, task: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(task)?);
        if let Some(data) = frame.as_ref().and_then(Frame::data_ref) {
            self.pacer.charge(data.len() as u64);
        }
        Poll::Ready(frame.map(Ok))
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use tokio::task::unconstrained;

    use super::*;

    const PAUSE_MAX: Duration = Duration::from_secs(2);

    #[tokio::test]
    async fn no_request_puts_the_next_turn_far_off() {
        let pacer = Pacer::new(Duration::ZERO..PAUSE_MAX);
        let before = Instant::now();
        (0..3).for_each(|_| pacer.charge(64 << 20));
        assert!((before + PAUSE_MAX..=Instant::now() + PAUSE_MAX).contains(&pacer.next_turn()));
    }

    #[tokio::test]
    async fn only_so_many_wait_and_who_leaves_takes_no_turn() {
        let (pacer, hour) = (Pacer::new(PAUSE_MAX / 2..PAUSE_MAX), Duration::from_secs(3600));
        let first = pacer.first.lock().await;
        let mut waiting: Vec<_> = (0..WAITING_MAX).map(|_| Box::pin(pacer.turn(hour))).collect();
        assert!(waiting.iter_mut().all(|turn| unconstrained(turn).now_or_never().is_none()));
        assert_eq!(pacer.turn(hour).now_or_never(), Some(false));
        drop((waiting, first));
        assert!(pacer.turn(Duration::ZERO).await);
    }
}
