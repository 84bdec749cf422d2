//! Records what may explain a stall: what the database's sessions wait for, and whether the machine itself stands still.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow};
use sqlx::postgres::PgConnection;
use tokio::task::JoinHandle;

use super::stalls::{Evidence, Session, Span};
use crate::run::Run;
use crate::sample::postgres;

const SLEEP: Duration = Duration::from_millis(50);
const FLUSH_INTERVAL: Duration = Duration::from_millis(100);
const SESSION_INTERVAL: Duration = Duration::from_millis(250);
/// How long the last sample of the sessions may take.
const END_TIMEOUT: Duration = Duration::from_secs(30);

/// The checkpointer and the workers of autovacuum appear here while they work, so the server's log is not needed.
const SESSIONS: &str = "SELECT coalesce(backend_type, ''), coalesce(wait_event, 'CPU'), \
       left(regexp_replace(left(coalesce(query, ''), 300), '\\s+', ' ', 'g'), 90), \
       coalesce(extract(epoch FROM clock_timestamp() - query_start), 0)::float8 \
     FROM pg_stat_activity WHERE pid <> pg_backend_pid() AND backend_type IS NOT NULL \
       AND wait_event_type IS DISTINCT FROM 'Activity' AND state IS DISTINCT FROM 'idle'";

/// The threads and the task that record. They end with [`Watch::finish`], or when this is dropped.
pub(super) struct Watch {
    is_running: StopOnDrop,
    sleeper: thread::JoinHandle<(Vec<Span>, Vec<Span>)>,
    flusher: thread::JoinHandle<std::io::Result<Vec<Span>>>,
    sampler: JoinHandle<Vec<Session>>,
}

struct StopOnDrop(Arc<AtomicBool>);

impl Drop for StopOnDrop {
    fn drop(&mut self) {
        self.0.store(false, Relaxed);
    }
}

impl Watch {
    /// The flushed file is in the temporary directory, as is the embedded database.
    pub(super) async fn start(run: &Arc<Run>, database_url: &str) -> Result<Self> {
        let connection = postgres::connect(database_url).await.context("connect to watch the database's sessions")?;
        let path = std::env::temp_dir().join(format!("regent-load-{}-flushes", std::process::id()));
        let file = File::create_new(&path).with_context(|| format!("create {}", path.display()))?;
        std::fs::remove_file(&path).with_context(|| format!("remove {}", path.display()))?;
        let (began, is_running, run) = (Instant::now(), Arc::new(AtomicBool::new(true)), run.clone());
        let [sleeps, flushes, samples] = [(); 3].map(|()| is_running.clone());
        Ok(Self {
            is_running: StopOnDrop(is_running),
            sleeper: thread::spawn(move || sleep_repeatedly(&run, began, &sleeps)),
            flusher: thread::spawn(move || flush_repeatedly(&file, began, &flushes)),
            sampler: tokio::spawn(sample_sessions(connection, began, samples)),
        })
    }

    pub(super) async fn finish(self) -> Result<Evidence> {
        drop(self.is_running);
        let sampled = tokio::time::timeout(END_TIMEOUT, self.sampler).await;
        let sessions = sampled.context("the database does not list its sessions")??;
        let (deliveries, sleeps) = self.sleeper.join().map_err(|_| anyhow!("the sleeping thread panicked"))?;
        let flushes = self.flusher.join().map_err(|_| anyhow!("the flushing thread panicked"))?;
        Ok(Evidence { deliveries, sleeps, flushes: flushes.context("flush a file")?, sessions })
    }
}

/// Returns the slowest delivery that ended during each sleep, and the sleeps themselves.
fn sleep_repeatedly(run: &Run, began: Instant, is_running: &AtomicBool) -> (Vec<Span>, Vec<Span>) {
    let (mut deliveries, mut sleeps) = (Vec::new(), Vec::new());
    let mut from = began.elapsed().as_secs_f64();
    while is_running.load(Relaxed) {
        thread::sleep(SLEEP);
        let to = began.elapsed().as_secs_f64();
        deliveries.push(Span { from: to - run.figures.delivery.take_longest().as_secs_f64(), to });
        sleeps.push(Span { from, to });
        from = to;
    }
    (deliveries, sleeps)
}

fn flush_repeatedly(file: &File, began: Instant, is_running: &AtomicBool) -> std::io::Result<Vec<Span>> {
    let mut flushes = Vec::new();
    while is_running.load(Relaxed) {
        let from = began.elapsed().as_secs_f64();
        file.write_all_at(&from.to_le_bytes(), 0)?;
        file.sync_data()?;
        flushes.push(Span { from, to: began.elapsed().as_secs_f64() });
        thread::sleep(FLUSH_INTERVAL);
    }
    Ok(flushes)
}

/// An error ends only the sampling, because the figures of a long run are still of use.
async fn sample_sessions(mut connection: PgConnection, began: Instant, is_running: Arc<AtomicBool>) -> Vec<Session> {
    let mut sessions = Vec::new();
    while is_running.load(Relaxed) {
        let rows: Vec<(String, String, String, f64)> = match sqlx::query_as(SESSIONS).fetch_all(&mut connection).await {
            Ok(rows) => rows,
            Err(error) => {
                eprintln!("later stalls lack the database's sessions, which could not be listed: {error}");
                break;
            }
        };
        let at = began.elapsed().as_secs_f64();
        let session = |(kind, wait, statement, seconds)| Session { at, kind, wait, statement, seconds };
        sessions.extend(rows.into_iter().map(session));
        tokio::time::sleep(SESSION_INTERVAL).await;
    }
    postgres::close(connection).await;
    sessions
}
