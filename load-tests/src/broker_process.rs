//! A broker that this tool starts, kills and restarts. Only processes started here are ever signalled, and the
//! postmaster of a data directory that the caller named.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::process::{Child, Command};

use crate::client::{Connection, Endpoint, Request};
use crate::ports::free_port;
use crate::sample::proc;

/// The first start may have to create a database.
const READY_TIMEOUT: Duration = Duration::from_secs(180);
const EXIT_TIMEOUT: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(20);

/// Command, port and directory of a broker, and the process while it runs.
pub struct BrokerProcess {
    command: String,
    port: u16,
    dir: PathBuf,
    temporary: bool,
    child: Option<Child>,
}

impl BrokerProcess {
    /// Prepares a broker; `{port}` and `{dir}` of the command are filled in.
    pub fn prepare(command: &str, dir: Option<&Path>) -> Result<Self> {
        let port = free_port().context("find a free port")?;
        let temporary = dir.is_none();
        let dir = match dir {
            Some(dir) => dir.to_path_buf(),
            None => std::env::temp_dir().join(format!("regent-load-{}-{port}", std::process::id())),
        };
        std::fs::create_dir_all(&dir).with_context(|| format!("create {}", dir.display()))?;
        let dir = dir.canonicalize()?;
        let command = command.replace("{port}", &port.to_string()).replace("{dir}", &dir.display().to_string());
        Ok(Self { command, port, dir, temporary, child: None })
    }

    /// Where it listens.
    pub fn endpoint(&self) -> Arc<Endpoint> {
        Arc::new(Endpoint::local(self.port))
    }

    /// Its process, while it runs.
    pub fn pid(&self) -> Option<i32> {
        self.child.as_ref().and_then(Child::id).and_then(|pid| i32::try_from(pid).ok())
    }

    /// The data directory of a PostgreSQL below the broker's own directory, if one runs there.
    pub fn pg_data_dir(&self) -> Option<PathBuf> {
        proc::find_data_dir(&self.dir, 2)
    }

    /// The postmaster of the PostgreSQL that the broker runs.
    pub fn postmaster(&self) -> Result<proc::PostmasterFile> {
        let file = self.pg_data_dir().and_then(|dir| proc::read_postmaster_file(&dir));
        file.context("the broker runs no database of its own")
    }

    /// How others reach the PostgreSQL that it runs.
    pub fn embedded_url(&self) -> Result<String> {
        let port = self.postmaster()?.port;
        let password = std::fs::read_to_string(self.dir.join("postgres.password")).context("read its password")?;
        Ok(format!("postgres://regent:{}@127.0.0.1:{port}/regent?sslmode=disable", password.trim()))
    }

    /// Starts it without waiting until it serves. An empty value in `environment` unsets the variable.
    pub fn spawn(&mut self, environment: &[(&str, &str)]) -> Result<()> {
        let mut words = self.command.split_ascii_whitespace();
        let program = words.next().context("--broker-cmd is empty")?;
        let log = std::fs::OpenOptions::new().create(true).append(true).open(self.dir.join("broker.log"))?;
        let mut command = Command::new(program);
        // The broker would refuse an empty URL.
        for (name, value) in environment {
            _ = if value.is_empty() { command.env_remove(name) } else { command.env(name, value) };
        }
        // This variable would override the scenario's choice of database.
        if environment.iter().any(|(name, _)| *name == "DATABASE_URL") {
            command.env_remove("REGENT_DATABASE_URL");
        }
        let child = command
            .args(words)
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .kill_on_drop(true)
            .spawn()
            .with_context(|| format!("start {}", self.command))?;
        self.child = Some(child);
        Ok(())
    }

    /// Starts it and waits until `/health` says 200.
    pub async fn start(&mut self, environment: &[(&str, &str)]) -> Result<Duration> {
        let begun = Instant::now();
        self.spawn(environment)?;
        self.wait_ready().await?;
        Ok(begun.elapsed())
    }

    /// Starts it with an embedded PostgreSQL, even if the environment names another database.
    pub async fn start_with_own_database(&mut self) -> Result<()> {
        self.start(&[("DATABASE_URL", "")]).await?;
        self.postmaster().map(drop)
    }

    /// Waits until `/health` says 200.
    pub async fn wait_ready(&mut self) -> Result<()> {
        let mut connection = Connection::new(self.endpoint(), 0);
        let request = Request::get(connection.endpoint(), "/health");
        let deadline = Instant::now() + READY_TIMEOUT;
        loop {
            if let Ok(head) = connection.call(&request, Duration::from_secs(2)).await
                && head.status == 200
            {
                return Ok(());
            }
            if let Some(status) = self.child.as_mut().map(Child::try_wait).transpose()?.flatten() {
                bail!("the broker ended with {status}; see {}", self.dir.join("broker.log").display());
            }
            if Instant::now() > deadline {
                bail!("the broker is not ready after {READY_TIMEOUT:?}; see {}", self.dir.join("broker.log").display());
            }
            tokio::time::sleep(POLL).await;
        }
    }

    /// `kill -9`, by process id.
    pub async fn kill(&mut self) -> Result<()> {
        if let Some(mut child) = self.child.take() {
            child.kill().await.context("kill the broker")?;
        }
        Ok(())
    }

    /// Stops it where it stands (SIGSTOP), or lets it go on.
    pub fn pause(&self, paused: bool) -> Result<()> {
        let signal = if paused { Signal::SIGSTOP } else { Signal::SIGCONT };
        self.pid().map_or(Ok(()), |pid| kill(Pid::from_raw(pid), signal).context("pause the broker"))
    }

    /// SIGTERM, then waits until it is gone.
    pub async fn stop(&mut self) -> Result<()> {
        let Some(pid) = self.pid() else { return Ok(()) };
        self.pause(false)?;
        kill(Pid::from_raw(pid), Signal::SIGTERM).context("stop the broker")?;
        if let Some(child) = self.child.as_mut()
            && tokio::time::timeout(EXIT_TIMEOUT, child.wait()).await.is_err()
        {
            eprintln!("the broker did not end within {EXIT_TIMEOUT:?}: killed");
            return self.kill().await;
        }
        self.child = None;
        Ok(())
    }

    /// Stops it and removes its directory if that was a temporary one and nothing asked to look at it.
    pub async fn finish(&mut self, keep: bool) -> Result<()> {
        self.stop().await?;
        if self.temporary && !keep {
            // A database that outlives its broker would lose its files under it.
            if self.pg_data_dir().is_none() {
                std::fs::remove_dir_all(&self.dir).ok();
            }
        } else {
            eprintln!("broker directory kept: {}", self.dir.display());
        }
        Ok(())
    }
}

/// `kill -9` of the postmaster of a data directory, after making sure that the process is that postmaster.
pub fn kill_postmaster(data_dir: &Path) -> Result<()> {
    let file = proc::read_postmaster_file(data_dir).context("no postmaster runs there")?;
    let its_dir = proc::data_dir_of(file.pid).context("the postmaster's directory cannot be read")?;
    if its_dir != data_dir.canonicalize()? {
        bail!("process {} does not serve {}", file.pid, data_dir.display());
    }
    kill(Pid::from_raw(file.pid), Signal::SIGKILL).context("kill the postmaster")
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::io::ErrorKind;
    use std::net::{Ipv4Addr, SocketAddr, TcpListener};

    use super::*;

    #[test]
    fn the_port_stays_reserved_until_the_broker_listens_and_after_it_has_stopped() {
        let dir = tempfile::tempdir().unwrap();
        let broker = BrokerProcess::prepare("regent --port {port}", Some(dir.path())).unwrap();
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, broker.port));
        let take = || tokio::net::TcpSocket::new_v4().unwrap().bind(address).map_err(|error| error.kind());
        assert_eq!(take(), Err(ErrorKind::AddrInUse));
        drop(TcpListener::bind(address).unwrap());
        assert_eq!(take(), Err(ErrorKind::AddrInUse));
    }
}
