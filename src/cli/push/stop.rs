//! Stops `regent push` after SIGINT or SIGTERM, without losing what it has taken from a pipe.

use std::fs::File;
use std::future::pending;
use std::io::{self, Read};
use std::time::Duration;

use tokio::net::unix::pipe;
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;

use crate::cli::output::{CliResult, note};
use crate::cli::transfer::signals::Signals;

/// How long the command goes on after a signal. It must report its result before `docker stop` kills it at 10 seconds.
pub const STOP_TIMEOUT: Duration = Duration::from_secs(8);
/// How long a command that is stopping waits for the rest of a record.
const RECORD_TIMEOUT: Duration = Duration::from_millis(500);

#[derive(Clone, Debug, Default)]
pub struct Stop {
    /// Cancelled by the first signal.
    pub requested: CancellationToken,
    /// Cancelled [`STOP_TIMEOUT`] later.
    pub overdue: CancellationToken,
}

impl Stop {
    /// Starts to handle the signals. A second one changes nothing, because programs such as `timeout` send two.
    pub fn on_signal() -> CliResult<Stop> {
        let (mut signals, stop) = (Signals::new()?, Stop::default());
        let Stop { requested, overdue } = stop.clone();
        tokio::spawn(async move {
            signals.unless_received(pending::<()>()).await;
            requested.cancel();
            note(&format!("Stopping within {} s, after the records that have been read.", STOP_TIMEOUT.as_secs()));
            sleep(STOP_TIMEOUT).await;
            overdue.cancel();
        });
        Ok(stop)
    }

    /// Wraps a pipe or terminal, so that a signal ends its input.
    pub fn guard(&self, file: File) -> Stream {
        let (requested, closing) = (self.requested.clone(), CancellationToken::new());
        Stream { file, runtime: Handle::current(), requested, closing, phase: Phase::Open }
    }
}

/// A pipe or terminal that must be read outside the runtime's thread.
///
/// After a signal, it returns what the writer has already written, and then single bytes, so that its reader can finish
/// a record without taking part of the next. It then ends with an error, because a parser would take the text before a
/// normal end for a whole record.
pub struct Stream {
    file: File,
    runtime: Handle,
    requested: CancellationToken,
    /// Cancelled when the reader should stop after its current record.
    pub closing: CancellationToken,
    phase: Phase,
}

#[derive(Clone, Copy)]
enum Phase {
    Open,
    /// The writer's backlog has been read since the signal.
    Drained,
    Closing {
        deadline: Instant,
    },
}

impl Stream {
    /// Waits until a read will not block. A thread that is blocked in a read cannot be stopped, and would lose its bytes.
    async fn readable(&self) {
        // Other processes share the descriptor's flags, so it stays blocking. Only a new registration then tells whether
        // it still has data. Those that cannot be registered, such as `/dev/null`, never block.
        if let Ok(registered) = self.file.try_clone().and_then(pipe::Receiver::from_file_unchecked) {
            let _ = registered.readable().await;
        }
    }

    /// The timer runs in a task, because one that is polled from this thread panics when the runtime shuts down.
    async fn sleep_until(&self, deadline: Instant) {
        let _ = self.runtime.spawn(async move { sleep_until(deadline).await }).await;
    }

    /// Returns 0 if nothing arrives before the deadline.
    fn read_before(&mut self, deadline: Instant, out: &mut [u8]) -> io::Result<usize> {
        let wait = async {
            tokio::select! {
                biased;
                () = self.readable() => true,
                () = self.sleep_until(deadline) => false,
            }
        };
        if Instant::now() < deadline && self.runtime.block_on(wait) { self.file.read(out) } else { Ok(0) }
    }

    /// Whether a signal is why the input has ended. One that has also ended the writer may not have been handled yet.
    fn is_interrupted(&self) -> bool {
        self.runtime.block_on(self.sleep_until(Instant::now() + Duration::from_millis(1)));
        self.requested.is_cancelled()
    }
}

impl Read for Stream {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let (soon, one_byte) = (Instant::now() + RECORD_TIMEOUT, out.len().min(1));
        let length = match self.phase {
            Phase::Open if self.runtime.block_on(self.requested.run_until_cancelled(self.readable())).is_some() => {
                self.file.read(out)?
            }
            Phase::Open => {
                self.phase = Phase::Drained;
                self.read_before(soon, out)?
            }
            Phase::Drained => {
                self.phase = Phase::Closing { deadline: soon };
                self.closing.cancel();
                self.read_before(soon, &mut out[..one_byte])?
            }
            Phase::Closing { deadline } => self.read_before(deadline, &mut out[..one_byte])?,
        };
        if length == 0 && self.is_interrupted() {
            self.closing.cancel();
            return Err(io::Error::other("interrupted"));
        }
        Ok(length)
    }
}
