//! The tasks in the background. One that crashes is logged, counted and started again after a growing pause, until the end.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::future::Future;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::{FutureExt, TryFutureExt};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::metrics::{LOOP_PASSES, LOOP_RESTARTS, LOOP_RUNNING, PASS_RESULTS};
use crate::shutdown::Shutdown;

/// First pause before a crashed task is started again.
const RESTART_BACKOFF_MIN: Duration = Duration::from_millis(100);
/// Longest pause before a crashed task is started again.
const RESTART_BACKOFF_MAX: Duration = Duration::from_secs(30);
/// A task that ran this long before it crashed starts again with the shortest pause.
const HEALTHY_AFTER: Duration = Duration::from_secs(60);

/// Starts a task. Its type is erased so that the supervising code is compiled once, not once per task.
type StartTask = Box<dyn FnMut(CancellationToken) -> BoxFuture<'static, Result<(), String>> + Send>;

/// Runs background tasks and starts them again when they crash.
#[derive(Debug, Clone)]
pub struct Supervisor {
    /// Tells the tasks to end.
    stopping: CancellationToken,
    /// Drops those that did not.
    dropping: CancellationToken,
    tasks: TaskTracker,
    restarts: Arc<Mutex<BTreeMap<&'static str, u64>>>,
    running: Arc<Mutex<BTreeMap<&'static str, u64>>>,
}

impl Supervisor {
    /// A supervisor whose tasks run until [`Supervisor::stop`], or until `shutdown` is forced.
    pub fn new(shutdown: &Shutdown) -> Self {
        Self {
            stopping: CancellationToken::new(),
            dropping: shutdown.hard().child_token(),
            tasks: TaskTracker::new(),
            restarts: Arc::new(Mutex::new(BTreeMap::new())),
            running: Arc::new(Mutex::new(BTreeMap::new())),
        }
    }

    /// Runs `start(stop)` in the background under `name` (a constant: it becomes a metric label).
    ///
    /// The task is expected to run until `stop` is cancelled. Returning `Ok` ends it for good. Returning an error, or
    /// panicking, is logged and counted, and the task is started afresh after a pause of 0.1 s that doubles to 30 s and
    /// falls back once the task has run for a minute.
    pub fn spawn<F, Fut, E>(&self, name: &'static str, mut start: F)
    where
        F: FnMut(CancellationToken) -> Fut + Send + 'static,
        Fut: Future<Output = Result<(), E>> + Send + 'static,
        E: Display + Send + 'static,
    {
        self.supervise(name, Box::new(move |stop| start(stop).map_err(|error| error.to_string()).boxed()));
    }

    fn supervise(&self, name: &'static str, start: StartTask) {
        bump(&self.restarts, name, 0);
        bump(&self.running, name, 1);
        metrics::gauge!(LOOP_RUNNING, "loop" => name).increment(1.0);
        // Every series exists from the start, at zero.
        metrics::counter!(LOOP_RESTARTS, "loop" => name).increment(0);
        PASS_RESULTS
            .iter()
            .for_each(|result| metrics::counter!(LOOP_PASSES, "loop" => name, "result" => *result).increment(0));
        let this = self.clone();
        self.tasks.spawn(async move {
            tokio::select! {
                () = this.keep_running(name, start) => {}
                () = this.dropping.cancelled() => tracing::debug!(task = name, "background task dropped"),
            }
            metrics::gauge!(LOOP_RUNNING, "loop" => name).decrement(1.0);
            let mut running = this.running.lock();
            if let Some(count) = running.get_mut(name) {
                *count = count.saturating_sub(1);
            }
        });
    }

    /// [`Supervisor::spawn`] for what a handle does: `work(handle, stop)`.
    pub fn run<T, F, Fut, E>(&self, name: &'static str, handle: &T, work: F)
    where
        T: Clone + Send + 'static,
        F: Fn(T, CancellationToken) -> Fut + Send + 'static,
        Fut: Future<Output = Result<(), E>> + Send + 'static,
        E: Display + Send + 'static,
    {
        let handle = handle.clone();
        self.spawn(name, move |stop| work(handle.clone(), stop));
    }

    /// Lets a handle make one pass after the other, with a pause before each. A pass that fails is logged and counted, and the
    /// next one comes as planned; one that is under way when the tasks are told to end is dropped.
    pub fn repeat<T, F, Fut, E>(&self, name: &'static str, pause: Duration, handle: &T, pass: F)
    where
        T: Clone + Send + 'static,
        F: Fn(T) -> Fut + Clone + Send + 'static,
        Fut: Future<Output = Result<(), E>> + Send + 'static,
        E: Display + Send + 'static,
    {
        let handle = handle.clone();
        self.spawn(name, move |stop| {
            let (handle, pass) = (handle.clone(), pass.clone());
            async move {
                while stop.run_until_cancelled(sleep(pause)).await.is_some() {
                    let Some(done) = stop.run_until_cancelled(pass(handle.clone())).await else { break };
                    count_pass(name, done.is_ok());
                    if let Err(error) = done {
                        tracing::warn!(task = name, %error, "background task failed; it will run again at its next interval");
                    }
                }
                Ok::<(), E>(())
            }
        });
    }

    async fn keep_running(&self, name: &'static str, mut start: StartTask) {
        let mut backoff = RESTART_BACKOFF_MIN;
        loop {
            let started = Instant::now();
            let stop = self.stopping.clone();
            // Even the call that makes the future may panic; catch that as well.
            let made = std::panic::catch_unwind(AssertUnwindSafe(|| start(stop)));
            let caught = match made {
                Ok(task) => AssertUnwindSafe(task).catch_unwind().await,
                Err(panic) => Err(panic),
            };
            let failure = match caught {
                Ok(Ok(())) => return,
                Ok(Err(error)) => error,
                Err(panic) => format!("panic: {}", panic_text(panic.as_ref())),
            };
            if self.stopping.is_cancelled() {
                tracing::warn!(task = name, error = failure, "background task failed while stopping");
                return;
            }
            if started.elapsed() >= HEALTHY_AFTER {
                backoff = RESTART_BACKOFF_MIN;
            }
            let restarts = bump(&self.restarts, name, 1);
            metrics::counter!(LOOP_RESTARTS, "loop" => name).increment(1);
            let backoff_ms = u64::try_from(backoff.as_millis()).unwrap_or(u64::MAX);
            tracing::error!(
                task = name,
                error = failure,
                restarts,
                backoff_ms,
                "background task crashed, restarting it"
            );
            tokio::select! {
                () = sleep(backoff) => {}
                () = self.stopping.cancelled() => return,
            }
            backoff = (backoff * 2).min(RESTART_BACKOFF_MAX);
        }
    }

    /// How often each task was started again since boot. Every task appears, at zero if it never crashed.
    pub fn restarts(&self) -> BTreeMap<&'static str, u64> {
        self.restarts.lock().clone()
    }

    /// The names of the tasks that have not ended.
    pub fn running(&self) -> Vec<&'static str> {
        let running = self.running.lock();
        running.iter().filter(|(_, count)| **count > 0).map(|(name, _)| *name).collect()
    }

    /// Tells the tasks to end, waits up to `patience` for that, and drops those that have not. Returns their names.
    pub async fn stop(&self, patience: Duration) -> Vec<&'static str> {
        self.stopping.cancel();
        self.tasks.close();
        if timeout(patience, self.tasks.wait()).await.is_ok() {
            return Vec::new();
        }
        let late = self.running();
        tracing::warn!(tasks = ?late, "background tasks did not stop in time");
        self.dropping.cancel();
        self.tasks.wait().await;
        late
    }
}

/// A periodic task has made one pass.
pub fn count_pass(name: &'static str, done: bool) {
    let result = if done { "done" } else { "failed" };
    metrics::counter!(LOOP_PASSES, "loop" => name, "result" => result).increment(1);
}

fn bump(counts: &Mutex<BTreeMap<&'static str, u64>>, name: &'static str, by: u64) -> u64 {
    let mut counts = counts.lock();
    let count = counts.entry(name).or_insert(0);
    *count += by;
    *count
}

/// What a panic said, if it said it in text.
fn panic_text(panic: &(dyn std::any::Any + Send)) -> &str {
    if let Some(text) = panic.downcast_ref::<&str>() {
        text
    } else if let Some(text) = panic.downcast_ref::<String>() {
        text
    } else {
        "(not text)"
    }
}

#[cfg(test)]
mod tests;
