//! The end of the process, in stages.
//!
//! ```text
//! running --SIGTERM, SIGINT--> leaving: not ready, serves on --a moment later--> soft: accept nothing new, answer the rest
//!    any of them --second signal--> hard: drop everything
//! ```
//!
//! Invariants: the stages come in this order and are never taken back. Background tasks go on until after the last answer
//! ([`crate::supervisor`]): what still has to be answered needs them.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use std::time::Duration;

use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

/// The stages of the end. Cheap to clone; all clones see the same.
#[derive(Debug, Clone, Default)]
pub struct Shutdown {
    leaving: Arc<AtomicBool>,
    soft: CancellationToken,
    hard: CancellationToken,
}

impl Shutdown {
    /// A process that is running.
    pub fn new() -> Self {
        Self::default()
    }

    /// Whether clients should go elsewhere from now on.
    pub fn is_leaving(&self) -> bool {
        self.leaving.load(Ordering::Relaxed)
    }

    /// Cancelled when draining begins: accept nothing new, answer what has come.
    pub fn soft(&self) -> &CancellationToken {
        &self.soft
    }

    /// Cancelled when patience is over: drop what is in flight.
    pub fn hard(&self) -> &CancellationToken {
        &self.hard
    }

    /// Waits for `event`, which can only happen after the shutdown has begun. Until then it is polled only once, to register the
    /// task: polling a token takes a lock that all connections share.
    pub async fn cheaply(&self, event: impl Future<Output = ()>) {
        let (mut event, mut is_registered) = (pin!(event), false);
        poll_fn(|task| {
            let is_needless = std::mem::replace(&mut is_registered, true) && !self.is_leaving();
            if is_needless { Poll::Pending } else { event.as_mut().poll(task) }
        })
        .await;
    }

    /// Begins to drain. Idempotent.
    pub fn begin(&self) {
        self.leaving.store(true, Ordering::Relaxed);
        self.soft.cancel();
    }

    /// Gives up draining. Idempotent; implies [`Shutdown::begin`].
    pub fn force(&self) {
        self.begin();
        self.hard.cancel();
    }

    /// From now on SIGTERM and SIGINT (Ctrl-C) begin the shutdown: clients are told to leave, and `delay` later it drains. A second
    /// signal forces it, whoever began it.
    ///
    /// # Errors
    /// The signal handlers could not be installed.
    pub fn listen_for_signals(&self, delay: Duration) -> std::io::Result<()> {
        let mut term = signal(SignalKind::terminate())?;
        let mut int = signal(SignalKind::interrupt())?;
        let shutdown = self.clone();
        tokio::spawn(async move {
            tokio::select! {
                name = next_signal(&mut term, &mut int) => {
                    tracing::info!(signal = name, "signal received, draining in-flight requests");
                }
                () = shutdown.soft.cancelled() => {}
            }
            shutdown.leaving.store(true, Ordering::Relaxed);
            let drained = async {
                sleep(delay).await;
                shutdown.begin();
                std::future::pending::<()>().await;
            };
            tokio::select! {
                name = next_signal(&mut term, &mut int) => {
                    tracing::warn!(signal = name, "second signal received, exiting immediately");
                }
                () = drained => {}
            }
            shutdown.force();
        });
        Ok(())
    }
}

async fn next_signal(term: &mut Signal, int: &mut Signal) -> &'static str {
    tokio::select! {
        _ = term.recv() => "SIGTERM",
        _ = int.recv() => "SIGINT",
    }
}
