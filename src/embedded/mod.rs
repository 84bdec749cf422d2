//! Starts and supervises a PostgreSQL server for a broker that has no external database.
//!
//! ```text
//! <data_dir>/regent.lock         ensures one broker per data directory
//!            postgres/           the cluster (or a link to it, see cluster.rs), with regent.conf and operator.conf
//!            postgres.log        the server's log, which is rotated to postgres.log.1
//!            postgres.password   the password of the role "regent" for loopback TCP
//!            encryption.key      the key that encrypts stored payloads
//!            database.kind       says that this directory uses the embedded database (app/database_kind.rs)
//!            ballast             disk space that is released when the disk is full
//!            run/                the Unix socket's directory (or a link to it, see socket.rs)
//!
//! starting -> ready --server exits--> down --backoff--> ready --stop()--> stopped
//! ```
//!
//! Invariants:
//!
//! - The broker locks the data directory before it reads anything there, and unlocks it only after PostgreSQL exits.
//! - A server that exits unexpectedly is restarted on the same socket, so the connection pools simply reconnect.
//! - Signals go only to processes that the broker has started, or has verified to belong to its cluster.

mod account;
mod ballast;
mod cluster;
mod error;
mod key;
mod lock;
mod memory;
mod port;
mod postmaster;
mod previous;
mod programs;
mod settings;
mod socket;
#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};
use tokio_util::sync::CancellationToken;

use crate::config::Config;
use account::Account;
use cluster::Cluster;
use error::Attempt;
pub use error::EmbeddedError;
pub use key::encryption_key;
pub use lock::DataDirLock;
use port::ReservedPort;
use postmaster::{Launch, Postmaster, Spawner};
use programs::Programs;
use socket::SocketDir;

/// The superuser role of the embedded cluster, which the broker connects as.
const ROLE: &str = "regent";
const DATABASE: &str = "regent";

/// The initial delay before an exited server is restarted. It doubles with each restart.
const RESTART_BACKOFF_MIN: Duration = Duration::from_millis(100);
const RESTART_BACKOFF_MAX: Duration = Duration::from_secs(10);
/// After the server has run this long, the restart delay is reset to its minimum.
const HEALTHY_AFTER: Duration = Duration::from_secs(60);
/// How often the server's log is checked for rotation.
const LOG_CHECK: Duration = Duration::from_secs(30);

/// A handle to the running embedded server. Dropping it without [`EmbeddedPostgres::stop`] starts the shutdown, but
/// does not wait for it.
#[derive(Debug)]
pub struct EmbeddedPostgres {
    url: String,
    tcp_url: String,
    cluster: PathBuf,
    stop: CancellationToken,
    shared: Arc<Shared>,
    stopped: watch::Receiver<Option<Ended>>,
}

/// The state that the [`Monitor`] task publishes to the [`EmbeddedPostgres`] handle.
#[derive(Debug, Default)]
struct Shared {
    /// The postmaster's process id, or 0 while the server is down.
    pid: AtomicU32,
    restarts: AtomicU64,
}

#[derive(Debug, Clone, Copy)]
enum Ended {
    Cleanly,
    Forcibly,
}

impl EmbeddedPostgres {
    /// Starts the server, and waits until it accepts connections. A background task then restarts it whenever it exits.
    ///
    /// Before that, this finds the PostgreSQL programs, stops processes left over from a crashed run, and creates the
    /// cluster if there is none. After an error, no server is left running.
    pub async fn start(config: &Config) -> Result<Self, EmbeddedError> {
        // On a full disk, not even the lock file could be written.
        ballast::adjust(&config.data_dir);
        let lock = DataDirLock::acquire(&config.data_dir)?;
        let data_dir = lock.dir().to_owned();
        ballast::adjust(&data_dir);
        let account = Account::choose()?;
        let cluster_dir = cluster::locate(&data_dir, &account)?;
        let programs = Programs::find(config.postgres.pg_bin_dir.as_deref(), cluster::version(&cluster_dir), &account)?;
        previous::stop_leftover_servers(&cluster_dir).await?;
        previous::kill_initializers(&cluster::staging_dir(&cluster_dir)).await?;
        let connections_max = config.postgres.connections_max();
        let cluster = {
            // This can block for a second or two while `initdb` runs.
            let (data_dir, programs, account) = (data_dir.clone(), programs.clone(), account.clone());
            let opened = tokio::task::spawn_blocking(move || {
                Cluster::open(cluster_dir, &data_dir, &programs, &account, connections_max)
            });
            opened.await.map_err(std::io::Error::other).attempt("open the cluster in", lock.dir())??
        };
        let socket_dir = SocketDir::prepare(&data_dir, &account)?;
        let plan = Launch {
            spawner: Spawner::new(&account).attempt("start a thread for", &cluster.path)?,
            port: ReservedPort::other_than(config.http.port).attempt("find a free port for", &cluster.path)?,
            account,
            programs,
            cluster: cluster.path,
            socket_dir: socket_dir.path().to_owned(),
            log: data_dir.join("postgres.log"),
        };
        let postmaster = plan.start().await?;
        let port = plan.port.number;
        let shared = Arc::new(Shared::default());
        shared.pid.store(postmaster.pid().unwrap_or(0), Ordering::Release);
        tracing::info!(
            cluster = %plan.cluster.display(), socket_dir = %plan.socket_dir.display(), port,
            pid = postmaster.pid(), version = plan.programs.major, account = plan.account.name,
            "embedded PostgreSQL is ready"
        );
        let escaped = utf8_percent_encode(&plan.socket_dir.to_string_lossy(), NON_ALPHANUMERIC).to_string();
        let (stop, (end, stopped)) = (CancellationToken::new(), watch::channel(None));
        let this = Self {
            url: format!("postgres://{ROLE}@localhost:{port}/{DATABASE}?host={escaped}&sslmode=disable"),
            tcp_url: format!("postgres://{ROLE}:{}@127.0.0.1:{port}/{DATABASE}", cluster.password),
            cluster: plan.cluster.clone(),
            stop: stop.clone(),
            shared: Arc::clone(&shared),
            stopped,
        };
        let monitor = Monitor { postmaster: Some(postmaster), plan, shared, stop, _socket_dir: socket_dir, lock };
        tokio::spawn(async move {
            let ended = monitor.run().await;
            end.send_replace(Some(ended));
        });
        Ok(this)
    }

    /// The connection URL for the private Unix socket. It has no password, because the server authenticates the OS
    /// user.
    pub fn url(&self) -> &str {
        &self.url
    }

    /// The connection URL for loopback TCP. It contains a password, so do not log it.
    pub fn tcp_url(&self) -> &str {
        &self.tcp_url
    }

    /// Returns PostgreSQL's data directory, which is not the same as the broker's.
    pub fn data_dir(&self) -> &Path {
        &self.cluster
    }

    /// The process id of the server, or `None` while it is down.
    pub fn postmaster_pid(&self) -> Option<u32> {
        Some(self.shared.pid.load(Ordering::Acquire)).filter(|pid| *pid != 0)
    }

    /// How many times the server was restarted after it exited unexpectedly.
    pub fn restarts(&self) -> u64 {
        self.shared.restarts.load(Ordering::Acquire)
    }

    /// Stops PostgreSQL, and waits until it has exited and the data directory is unlocked. This is idempotent.
    ///
    /// It escalates from a fast shutdown to an immediate one after 30 seconds, and to SIGKILL after another 10. After
    /// SIGKILL it returns [`EmbeddedError::Killed`], but committed data is still safe.
    pub async fn stop(&self) -> Result<(), EmbeddedError> {
        self.stop.cancel();
        let mut stopped = self.stopped.clone();
        let ended = stopped.wait_for(Option::is_some).await.ok().and_then(|ended| *ended);
        match ended {
            Some(Ended::Cleanly) => Ok(()),
            Some(Ended::Forcibly) | None => Err(EmbeddedError::Killed),
        }
    }
}

impl Drop for EmbeddedPostgres {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

/// The task that owns the server process, restarts it and finally stops it. `lock` must stay the last field, so that
/// it is dropped last.
struct Monitor {
    postmaster: Option<Postmaster>,
    plan: Launch,
    shared: Arc<Shared>,
    stop: CancellationToken,
    _socket_dir: SocketDir,
    lock: DataDirLock,
}

impl Monitor {
    async fn run(mut self) -> Ended {
        let mut backoff = RESTART_BACKOFF_MIN;
        let stop = self.stop.clone();
        loop {
            if let Some(postmaster) = self.postmaster.take() {
                let started = Instant::now();
                match self.watch(postmaster).await {
                    Some(ended) => return ended,
                    None if started.elapsed() >= HEALTHY_AFTER => backoff = RESTART_BACKOFF_MIN,
                    None => {}
                }
            }
            tokio::select! {
                () = sleep(backoff) => {}
                () = stop.cancelled() => return Ended::Cleanly,
            }
            backoff = (backoff * 2).min(RESTART_BACKOFF_MAX);
            tokio::select! {
                started = self.restart() => match started {
                    Ok(postmaster) => {
                        self.shared.pid.store(postmaster.pid().unwrap_or(0), Ordering::Release);
                        let restarts = self.shared.restarts.fetch_add(1, Ordering::AcqRel) + 1;
                        metrics::counter!(crate::metrics::POSTGRES_RESTARTS).increment(1);
                        tracing::info!(restarts, pid = postmaster.pid(), "embedded PostgreSQL is ready again");
                        self.postmaster = Some(postmaster);
                    }
                    Err(error) => tracing::error!(%error, "embedded PostgreSQL failed to start, retrying"),
                },
                // A stop request cancels the restart, which signals any half-started server to exit. Wait until it has.
                () = stop.cancelled() => {
                    return match previous::stop_leftover_servers(&self.plan.cluster).await {
                        Ok(()) => Ended::Cleanly,
                        Err(_) => Ended::Forcibly,
                    };
                }
            }
        }
    }

    /// Waits until PostgreSQL exits or a stop is requested. Returns how it shut down, or `None` if it exited
    /// unexpectedly.
    async fn watch(&self, mut postmaster: Postmaster) -> Option<Ended> {
        let mut log_check = interval(LOG_CHECK);
        log_check.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                ended = postmaster.ended() => {
                    self.shared.pid.store(0, Ordering::Release);
                    if self.stop.is_cancelled() {
                        return Some(Ended::Cleanly);
                    }
                    let status = ended.map_or_else(|error| error.to_string(), |status| status.to_string());
                    let log = self.plan.log.display();
                    tracing::error!(status, %log, "embedded PostgreSQL exited unexpectedly, restarting it");
                    return None;
                }
                () = self.stop.cancelled() => {
                    let stopped = postmaster.stop().await;
                    self.shared.pid.store(0, Ordering::Release);
                    tracing::info!("embedded PostgreSQL has stopped");
                    return Some(if stopped.is_ok() { Ended::Cleanly } else { Ended::Forcibly });
                }
                _ = log_check.tick() => {
                    ballast::adjust(self.lock.dir());
                    if let Err(error) = postmaster::rotate_log(&self.plan.log) {
                        tracing::warn!(%error, "cannot rotate the log of the embedded PostgreSQL");
                    }
                }
            }
        }
    }

    async fn restart(&self) -> Result<Postmaster, EmbeddedError> {
        // First stop the backends of the crashed server. PostgreSQL cannot restart while they hold its shared memory.
        previous::stop_leftover_servers(&self.plan.cluster).await?;
        ballast::adjust(self.lock.dir());
        self.plan.start().await
    }
}
