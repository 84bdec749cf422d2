//! Runs the broker's background tasks. A task that fails or panics is logged, counted and restarted with exponential
//! backoff.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::future::Future;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::{FutureExt, TryFutureExt};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::metrics::{LOOP_PASSES, LOOP_RESTARTS, LOOP_RUNNING, PASS_RESULTS};
use crate::pinning;
use crate::shutdown::Shutdown;

/// The initial delay before a crashed task is restarted. It doubles with each crash.
const RESTART_BACKOFF_MIN: Duration = Duration::from_millis(100);
const RESTART_BACKOFF_MAX: Duration = Duration::from_secs(30);
/// If a task ran this long before it crashed, its restart delay is reset to the minimum.
const HEALTHY_AFTER: Duration = Duration::from_secs(60);

/// A closure that starts a background task. It is boxed so that the restart loop is compiled only once.
type StartTask = Box<dyn FnMut(CancellationToken) -> BoxFuture<'static, Result<(), String>> + Send>;

/// A closure that starts one pass of a periodic task.
type StartPass = Box<dyn FnMut() -> BoxFuture<'static, Result<(), String>> + Send>;

/// The callers of [`Supervisor::run_now`] that wait for the next pass of one periodic task.
#[derive(Debug, Default)]
struct PassRequests {
    arrived: Notify,
    waiting: Mutex<Vec<oneshot::Sender<Result<(), String>>>>,
}

/// Runs background tasks, and restarts them when they crash.
#[derive(Debug, Clone)]
pub struct Supervisor {
    /// This token is cancelled to ask the tasks to stop.
    stopping: CancellationToken,
    /// This token is cancelled to drop the tasks that have not stopped in time.
    dropping: CancellationToken,
    tasks: TaskTracker,
    restarts: Arc<Mutex<BTreeMap<&'static str, u64>>>,
    running: Arc<Mutex<BTreeMap<&'static str, u64>>>,
    periodic: Arc<Mutex<BTreeMap<&'static str, Arc<PassRequests>>>>,
}

impl Supervisor {
    /// Creates a supervisor whose tasks run until [`Supervisor::stop`] is called, or until `shutdown` is forced.
    pub fn new(shutdown: &Shutdown) -> Self {
        Self {
            stopping: CancellationToken::new(),
            dropping: shutdown.hard().child_token(),
            tasks: TaskTracker::new(),
            restarts: Arc::new(Mutex::new(BTreeMap::new())),
            running: Arc::new(Mutex::new(BTreeMap::new())),
            periodic: Arc::default(),
        }
    }

    /// Runs `start(stop)` as a background task. `name` becomes a metric label.
    ///
    /// The task should run until `stop` is cancelled. If it returns `Ok`, it is not restarted. An error or panic is
    /// logged and counted, and the task is restarted after a delay. That delay doubles from 0.1 to 30 seconds, and is
    /// reset once the task has run for a minute.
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
        // Create the task's metric series now, so that they start at zero.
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

    /// Like [`Supervisor::spawn`], but each start calls `work` with a clone of `handle` and the stop token.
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

    /// Runs `pass` repeatedly with a clone of `handle`, waiting for `interval` before each run. A failed run is logged
    /// and counted, and does not change the schedule. A run in progress at shutdown is dropped.
    pub fn repeat<T, F, Fut, E>(&self, name: &'static str, interval: Duration, handle: &T, pass: F)
    where
        T: Clone + Send + 'static,
        F: Fn(T) -> Fut + Clone + Send + 'static,
        Fut: Future<Output = Result<(), E>> + Send + 'static,
        E: Display + Send + 'static,
    {
        let handle = handle.clone();
        let start_pass = move || pass(handle.clone()).map_err(|error| error.to_string()).boxed();
        let requests = Arc::<PassRequests>::default();
        self.periodic.lock().insert(name, requests.clone());
        self.supervise(
            name,
            Box::new(move |stop| repeat(name, interval, requests.clone(), Box::new(start_pass.clone()), stop).boxed()),
        );
    }

    /// Makes a task of [`Supervisor::repeat`] start a pass without waiting for its interval, and returns the result of
    /// that pass. A pass that is already running ends first. Returns `None` if there is no such task, or if it has stopped.
    pub async fn run_now(&self, name: &str) -> Option<Result<(), String>> {
        let requests = self.periodic.lock().get(name)?.clone();
        let (sender, result) = oneshot::channel();
        requests.waiting.lock().push(sender);
        requests.arrived.notify_one();
        self.stopping.run_until_cancelled(result).await?.ok()
    }

    /// Like [`Supervisor::run_now`], but does not wait for the pass.
    pub fn wake(&self, name: &str) {
        if let Some(requests) = self.periodic.lock().get(name) {
            requests.arrived.notify_one();
        }
    }

    async fn keep_running(&self, name: &'static str, mut start: StartTask) {
        let mut backoff = RESTART_BACKOFF_MIN;
        loop {
            let started = Instant::now();
            let stop = self.stopping.clone();
            // Catch panics both while creating the future and while polling it.
            let created = std::panic::catch_unwind(AssertUnwindSafe(|| start(stop)));
            let caught = match created {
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

    /// The number of restarts of each task since startup, including 0 for tasks that never crashed.
    pub fn restarts(&self) -> BTreeMap<&'static str, u64> {
        self.restarts.lock().clone()
    }

    /// The names of the tasks that have not ended.
    pub fn running(&self) -> Vec<&'static str> {
        let running = self.running.lock();
        running.iter().filter(|(_, count)| **count > 0).map(|(name, _)| *name).collect()
    }

    /// Asks the tasks to stop, and waits up to `grace`. Then drops any that are still running, and returns their names.
    pub async fn stop(&self, grace: Duration) -> Vec<&'static str> {
        self.stopping.cancel();
        self.tasks.close();
        if timeout(grace, self.tasks.wait()).await.is_ok() {
            return Vec::new();
        }
        let late = self.running();
        tracing::warn!(tasks = ?late, "background tasks did not stop in time");
        self.dropping.cancel();
        self.tasks.wait().await;
        late
    }
}

async fn repeat(
    name: &'static str,
    interval: Duration,
    requests: Arc<PassRequests>,
    mut start_pass: StartPass,
    stop: CancellationToken,
) -> Result<(), String> {
    while stop.run_until_cancelled(timeout(interval, requests.arrived.notified())).await.is_some() {
        let waiting = std::mem::take(&mut *requests.waiting.lock());
        let Some(done) = stop.run_until_cancelled(pinning::scope(None, start_pass())).await else { break };
        count_pass(name, done.is_ok());
        if let Err(error) = &done {
            tracing::warn!(task = name, %error, "background task failed; it will run again at its next interval");
        }
        for caller in waiting {
            let _ = caller.send(done.clone());
        }
    }
    Ok(())
}

/// Counts one run of a periodic task in the metrics, as successful (`done`) or failed.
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

/// Returns a panic's message, if its payload is a string.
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
