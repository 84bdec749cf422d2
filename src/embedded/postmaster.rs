//! Starts and stops the postmaster, PostgreSQL's main server process.
//!
//! Invariant: signals go only to a child that has not been reaped, so its process id cannot have been reused.

use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{Read, Seek, SeekFrom};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::process::{Child, Command};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, timeout};

use super::account::Account;
use super::error::{Attempt, EmbeddedError};
use super::port::ReservedPort;
use super::previous::first_line_pid;
use super::programs::Programs;
use super::settings::DURABLE;

/// How long startup may take, including a crash recovery that replays up to 16 GB of WAL.
const START_TIMEOUT: Duration = Duration::from_mins(20);
/// The timeout for PostgreSQL's "fast" shutdown, which writes a checkpoint.
const FAST_STOP: Duration = Duration::from_secs(30);
/// The timeout for PostgreSQL's "immediate" shutdown.
const IMMEDIATE_STOP: Duration = Duration::from_secs(10);
/// The size above which the server's log is rotated.
const LOG_BYTES_MAX: u64 = 16 * 1024 * 1024;
/// The maximum length of the log excerpt in an error message.
const TAIL_BYTES_MAX: u64 = 2_000;

/// The parameters for starting the server, which are reused for every restart.
#[derive(Debug)]
pub(super) struct Launch {
    pub(super) account: Account,
    pub(super) programs: Programs,
    pub(super) cluster: PathBuf,
    pub(super) socket_dir: PathBuf,
    pub(super) port: ReservedPort,
    pub(super) log: PathBuf,
    pub(super) spawner: Spawner,
}

/// A running server. Dropping it signals the server to stop, but does not wait for that.
#[derive(Debug)]
pub(super) struct Postmaster {
    child: Child,
}

impl Launch {
    /// Starts the server and waits until it accepts connections.
    pub(super) async fn start(&self) -> Result<Postmaster, EmbeddedError> {
        let log = open_log(&self.log)?;
        let log_start = log.metadata().map(|found| found.len()).unwrap_or(0);
        let child = self.spawner.spawn(self.command(log)?).await.attempt("start", &self.programs.postgres())?;
        let mut postmaster = Postmaster { child };
        let deadline = Instant::now() + START_TIMEOUT;
        loop {
            if postmaster.is_ready(&self.cluster) {
                return Ok(postmaster);
            }
            if let Ok(Some(status)) = postmaster.child.try_wait() {
                let tail = log_tail(&self.log, log_start);
                return Err(EmbeddedError::DidNotStart { status: status.to_string(), log: self.log.clone(), tail });
            }
            if Instant::now() >= deadline {
                return Err(EmbeddedError::NotReady { seconds: START_TIMEOUT.as_secs(), log: self.log.clone() });
            }
            sleep(Duration::from_millis(20)).await;
        }
    }

    fn command(&self, log: File) -> Result<Command, EmbeddedError> {
        let out = log.try_clone().attempt("open", &self.log)?;
        let mut command = if self.spawner.dies_with_us {
            let mut command = self.account.command("setpriv");
            command.args(["--pdeathsig", "INT", "--"]).arg(self.programs.postgres());
            command
        } else {
            self.account.command(self.programs.postgres())
        };
        // If another process has taken the TCP port, start without TCP. Choosing a new port is not an option: the port
        // is part of the name of the Unix socket that the broker's pools connect to.
        let listen = if self.port.is_free() { "127.0.0.1" } else { "" };
        if listen.is_empty() {
            tracing::warn!(
                port = self.port.number,
                "the TCP port is in use; the embedded PostgreSQL listens only on its Unix socket"
            );
        }
        command.arg("-D").arg(&self.cluster).args(["-p", &self.port.number.to_string()]);
        command.args(["-c", &format!("listen_addresses={listen}"), "-c", "unix_socket_permissions=0700"]);
        command.args(["-c", &format!("unix_socket_directories={}", self.socket_dir.display())]);
        command.args(DURABLE.iter().flat_map(|setting| ["-c", setting]));
        command.stdout(Stdio::from(out)).stderr(Stdio::from(log));
        Ok(Command::from(command))
    }
}

impl Postmaster {
    pub(super) fn pid(&self) -> Option<u32> {
        self.child.id()
    }

    /// Waits until the process has exited. This is cancel-safe.
    pub(super) async fn ended(&mut self) -> std::io::Result<ExitStatus> {
        self.child.wait().await
    }

    /// Stops the server. It tries a fast shutdown, then an immediate one, and finally kills the process.
    pub(super) async fn stop(mut self) -> Result<(), EmbeddedError> {
        for (signal, limit) in [(Signal::SIGINT, FAST_STOP), (Signal::SIGQUIT, IMMEDIATE_STOP)] {
            self.signal(signal);
            if timeout(limit, self.child.wait()).await.is_ok() {
                return Ok(());
            }
            tracing::warn!(%signal, "the embedded PostgreSQL did not stop in time");
        }
        let _ = self.child.kill().await;
        Err(EmbeddedError::Killed)
    }

    fn signal(&self, signal: Signal) {
        // The child has no id once it has been reaped.
        if let Some(pid) = self.child.id().and_then(|pid| i32::try_from(pid).ok()) {
            let _ = kill(Pid::from_raw(pid), signal);
        }
    }

    /// Whether this server accepts connections, according to the status in the eighth line of its pid file.
    fn is_ready(&self, cluster: &Path) -> bool {
        let pid_file = cluster.join("postmaster.pid");
        let ours = first_line_pid(&pid_file).and_then(|pid| u32::try_from(pid).ok()) == self.child.id();
        ours && fs::read_to_string(&pid_file).is_ok_and(|text| text.lines().nth(7).map(str::trim) == Some("ready"))
    }
}

impl Drop for Postmaster {
    fn drop(&mut self) {
        self.signal(Signal::SIGINT);
    }
}

/// Spawns PostgreSQL from one dedicated, long-lived thread.
///
/// PostgreSQL runs under `setpriv --pdeathsig`, so that it stops even if the broker is killed. The kernel sends that
/// signal when the spawning *thread* exits, so a Tokio thread, which can exit early, must not spawn it.
#[derive(Debug)]
pub(super) struct Spawner {
    requests: mpsc::UnboundedSender<Request>,
    dies_with_us: bool,
}

type Request = (Command, oneshot::Sender<std::io::Result<Child>>);

impl Spawner {
    /// Starts the thread. This must be called inside a Tokio runtime.
    pub(super) fn new(account: &Account) -> std::io::Result<Self> {
        let (requests, mut incoming) = mpsc::unbounded_channel::<Request>();
        let runtime = tokio::runtime::Handle::current();
        std::thread::Builder::new().name("regent-postgres".into()).spawn(move || {
            let _inside = runtime.enter();
            while let Some((mut command, reply)) = incoming.blocking_recv() {
                let _ = reply.send(command.spawn());
            }
        })?;
        let mut probe = account.command("setpriv");
        probe.args(["--pdeathsig", "INT", "--", "true"]).stdout(Stdio::null()).stderr(Stdio::null());
        let dies_with_us = probe.status().is_ok_and(|status| status.success());
        Ok(Self { requests, dies_with_us })
    }

    async fn spawn(&self, command: Command) -> std::io::Result<Child> {
        let (reply, child) = oneshot::channel();
        let gone = || std::io::Error::other("the thread that starts PostgreSQL has exited");
        self.requests.send((command, reply)).map_err(|_| gone())?;
        child.await.map_err(|_| gone())?
    }
}

/// Opens the log for appending. Only its owner may read it, because PostgreSQL quotes failed statements with their payloads.
fn open_log(path: &Path) -> Result<File, EmbeddedError> {
    for log in [path, path.with_added_extension("1").as_path()] {
        // The log may be a link to a device such as /dev/null, whose mode must not change.
        if fs::metadata(log).is_ok_and(|found| found.is_file() && found.permissions().mode() & 0o077 != 0) {
            fs::set_permissions(log, Permissions::from_mode(0o600)).attempt("change the permissions of", log)?;
        }
    }
    rotate_log(path)?;
    OpenOptions::new().create(true).append(true).mode(0o600).open(path).attempt("open", path)
}

/// Rotates the log to `<name>.1` if it exceeds [`LOG_BYTES_MAX`]. The server keeps the file open, so it is copied and
/// truncated instead of renamed. A line written between those two steps is lost.
pub(super) fn rotate_log(path: &Path) -> Result<(), EmbeddedError> {
    if fs::metadata(path).map(|found| found.len()).unwrap_or(0) <= LOG_BYTES_MAX {
        return Ok(());
    }
    // The copy gets the mode of the log.
    fs::copy(path, path.with_added_extension("1")).attempt("copy", path)?;
    OpenOptions::new().write(true).open(path).and_then(|file| file.set_len(0)).attempt("truncate", path)
}

/// Returns the last lines that PostgreSQL has logged after the byte offset `start`, for an error message.
fn log_tail(path: &Path, start: u64) -> String {
    let read = || -> std::io::Result<Vec<u8>> {
        let mut file = File::open(path)?;
        let end = file.metadata()?.len();
        file.seek(SeekFrom::Start(start.max(end.saturating_sub(TAIL_BYTES_MAX)).min(end)))?;
        let mut bytes = Vec::new();
        file.take(TAIL_BYTES_MAX).read_to_end(&mut bytes)?;
        Ok(bytes)
    };
    String::from_utf8_lossy(&read().unwrap_or_default()).trim().to_owned()
}
