//! The processes of another broker, on loopback, with their files in a temporary directory.

use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use tempfile::TempDir;
use tokio::process::{Child, Command};

use crate::sample::proc;

const READY_TIMEOUT: Duration = Duration::from_secs(120);

/// Killed and removed when it is dropped.
pub struct Server {
    children: Vec<Child>,
    /// For its files.
    pub dir: TempDir,
}

impl Server {
    /// The directory, and no process yet.
    pub fn new() -> Result<Server> {
        Ok(Server { children: Vec::new(), dir: TempDir::with_prefix("regent-compare-")? })
    }

    /// Starts a program and waits until it listens.
    pub async fn spawn(&mut self, command: &mut Command, port: u16) -> Result<()> {
        let path = self.dir.path().join("output.log");
        let log = std::fs::File::options().create(true).append(true).open(&path)?;
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).kill_on_drop(true);
        let program = command.as_std().get_program().to_owned();
        let (mut child, begun) = (command.spawn().with_context(|| format!("start {program:?}"))?, Instant::now());
        while proc::listener_on(port).is_none() {
            let may_come = child.try_wait()?.is_none() && begun.elapsed() < READY_TIMEOUT;
            ensure!(may_come, "{program:?} does not listen:\n{}", std::fs::read_to_string(&path)?);
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        self.children.push(child);
        Ok(())
    }

    /// CPU seconds of its processes and of their children.
    pub fn cpu_seconds(&self) -> Option<f64> {
        self.children.iter().map(|child| proc::family_cpu_seconds(child.id()?.try_into().ok()?)).sum()
    }

    /// The memory of its processes, without their children.
    pub fn resident_bytes(&self) -> Option<u64> {
        self.children.iter().map(|child| proc::rss_bytes(child.id()?.try_into().ok()?)).sum()
    }

    /// Kills them and waits for that.
    pub async fn stop(mut self) -> Result<()> {
        while let Some(mut child) = self.children.pop() {
            child.kill().await?;
        }
        Ok(self.dir.close()?)
    }
}
