//! Lets an export or a move clean up when it is told to stop.

use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::cli::output::CliResult;

/// Handlers for SIGINT and SIGTERM, which keep these signals from ending the process.
#[derive(Debug)]
pub struct Signals([Signal; 2]);

impl Signals {
    pub fn new() -> CliResult<Signals> {
        Ok(Signals([signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?]))
    }

    /// Runs `work` unless a signal arrives first.
    pub async fn unless_received<T>(&mut self, work: impl Future<Output = T>) -> Option<T> {
        let [interrupt, terminate] = &mut self.0;
        tokio::select! {
            result = work => Some(result),
            _ = interrupt.recv() => None,
            _ = terminate.recv() => None,
        }
    }
}
