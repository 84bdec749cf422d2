//! Futures that run to completion even if their caller is cancelled, for example because the client disconnects.

use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use tokio::runtime::Handle;

use crate::broker::error::{BrokerError, BrokerResult};
use crate::pinning;

/// Runs `work` to completion even if the caller is cancelled. Use it for a database change that must be followed by
/// cache invalidation or peer notifications.
pub async fn run_to_completion<T: Send + 'static>(
    work: impl Future<Output = BrokerResult<T>> + Send + 'static,
) -> BrokerResult<T> {
    Detached::new(work).await.unwrap_or_else(|error| Err(BrokerError::Failed(error.to_string())))
}

/// The error that a [`Detached`] future returns if it panicked. The panic hook has already reported the panic.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("an internal task panicked")]
pub struct Panicked;

/// A future that runs in its caller's task while it is awaited, and moves to a new task if it is dropped early.
///
/// Spawning a task for every call would cost two extra wake-ups, although few calls are ever cancelled.
#[must_use = "it runs when it is awaited or dropped"]
pub struct Detached<T: Send + 'static> {
    /// The future is boxed so that the compiler does not have to prove `Send` for it again at every use.
    work: Option<BoxFuture<'static, std::thread::Result<T>>>,
}

impl<T: Send + 'static> Detached<T> {
    /// Wraps a future that has not been polled yet. Any state that it shares must remain usable if it panics midway.
    pub fn new(work: impl Future<Output = T> + Send + 'static) -> Detached<T> {
        let work = pinning::scope(pinning::pinned(), work);
        Detached { work: Some(Box::pin(std::panic::AssertUnwindSafe(work).catch_unwind())) }
    }
}

impl<T: Send + 'static> Future for Detached<T> {
    type Output = Result<T, Panicked>;

    fn poll(mut self: Pin<&mut Self>, task: &mut Context<'_>) -> Poll<Self::Output> {
        // Polling again after completion returns an error instead of panicking.
        let Some(work) = &mut self.work else { return Poll::Ready(Err(Panicked)) };
        let ended = std::task::ready!(work.as_mut().poll(task));
        self.work = None;
        Poll::Ready(ended.map_err(|_| Panicked))
    }
}

impl<T: Send + 'static> Drop for Detached<T> {
    fn drop(&mut self) {
        let Some(work) = self.work.take() else { return };
        // If there is no runtime, the process is exiting, so the work is dropped.
        if let Ok(runtime) = Handle::try_current() {
            // Boxing gives all work the same type, so that tokio's task code is compiled only once.
            runtime.spawn(work.map(drop).boxed());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn work_continues_after_the_caller_is_cancelled() {
        let (begin, begun) = oneshot::channel::<()>();
        let (ended, end) = oneshot::channel();
        let mut work = Box::pin(Detached::new(async move {
            let _ = begun.await;
            let _ = ended.send(1);
        }));
        assert!(futures_util::poll!(work.as_mut()).is_pending());
        drop(work);
        assert!(begin.send(()).is_ok(), "it was dropped with its caller");
        assert_eq!(tokio::time::timeout(Duration::from_secs(10), end).await, Ok(Ok(1)));
    }

    #[tokio::test]
    async fn work_runs_even_if_it_is_never_awaited() {
        let (ended, end) = oneshot::channel();
        drop(Detached::new(async move { ended.send(2) }));
        assert_eq!(tokio::time::timeout(Duration::from_secs(10), end).await, Ok(Ok(2)));
    }

    #[tokio::test]
    async fn the_result_or_the_panic_is_returned() {
        assert_eq!(Detached::new(async { 3 }).await.ok(), Some(3));
        let broken = Detached::new(async { assert_eq!(1, 2, "as planned") }).await;
        assert!(broken.is_err());
    }
}
