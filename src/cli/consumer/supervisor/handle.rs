//! The command's side of a supervisor process.

use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::Stdio;

use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use tokio::process::{Child, ChildStderr, Command};
use tokio::sync::watch;
use tokio::time::Instant;

use super::{ARGUMENT, Channel, Deadline, Exit, Job};

/// On Linux, this is the running binary even after an upgrade has replaced its file.
const OWN_BINARY: &str = "/proc/self/exe";

/// A running supervisor. Dropping it closes the socket, which ends the program.
pub struct Supervisor {
    process: Child,
    channel: Channel,
}

impl Supervisor {
    /// Starts a supervisor whose program gets these variables. Also returns the program's standard error.
    pub fn spawn(variables: &[(&str, &str)]) -> io::Result<(Supervisor, Option<ChildStderr>)> {
        let (ours, theirs) = UnixStream::pair()?;
        let binary = if Path::new(OWN_BINARY).exists() { OWN_BINARY.into() } else { std::env::current_exe()? };
        let mut process = Command::new(binary)
            .arg(ARGUMENT)
            .envs(variables.iter().copied())
            .stdin(OwnedFd::from(theirs))
            .stderr(Stdio::piped())
            // Signals for the command's process group, such as Ctrl-C and Ctrl-Z, must not reach the supervisor.
            .process_group(0)
            .spawn()?;
        let stderr = process.stderr.take();
        Ok((Supervisor { process, channel: Channel::new(ours)? }, stderr))
    }

    /// Runs the job, and returns when the program and its children are gone.
    pub async fn run(mut self, job: Job, mut deadline: watch::Receiver<Deadline>) -> io::Result<Exit> {
        self.channel.receive::<()>().await?;
        let clock = Instant::now();
        let current = |deadline: &mut watch::Receiver<Deadline>| {
            let Deadline { terminate, kill } = *deadline.borrow_and_update();
            Deadline { terminate: terminate.duration_since(clock), kill: kill.duration_since(clock) }
        };
        self.channel.send((job, current(&mut deadline))).await;
        let Some(group) = self.channel.receive::<Option<i32>>().await? else { return Ok(Exit::Terminated) };
        let exit = loop {
            tokio::select! {
                exit = self.channel.receive() => break exit,
                Ok(()) = deadline.changed() => self.channel.send(current(&mut deadline)).await,
            }
        };
        if exit.is_err() {
            // The supervisor itself has died.
            let _ = killpg(Pid::from_raw(group), Signal::SIGKILL);
        }
        self.process.wait().await?;
        exit
    }
}
