//! The process that runs the program of `regent consume --exec` for one message, and ends it in time.
//!
//! The command cannot do that itself, because it may be killed or suspended. It starts a copy of its own binary, with a
//! socket as standard input, and they exchange lines of JSON:
//!
//! 1. The supervisor starts its clock and sends `null`. The command starts its own clock when it reads that, so a time
//!    that it sends is never later for the supervisor than it meant.
//! 2. The command sends a [`Job`], and the supervisor responds with the program's process group.
//! 3. The command sends a new [`Deadline`] whenever it has extended the lease.
//! 4. The supervisor sends the [`Exit`] when the program and all its children are gone.
//!
//! The supervisor ends the program at its deadline, and when the command's end of the socket closes.

pub mod handle;
mod tree;

use std::io::{self, Write};
use std::os::fd::AsFd;
use std::time::Duration;

use nix::sys::signal::Signal;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::net::UnixStream;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, sleep};

use tree::Tree;

/// The only argument of a supervisor process.
pub const ARGUMENT: &str = "__supervise";
pub const SHELL: &str = "/bin/sh";
/// The time between SIGTERM and SIGKILL, if the lease lasts that long.
pub const GRACE: Duration = Duration::from_secs(5);
/// The time between SIGTERM and SIGKILL when the lease or the command has ended unexpectedly.
pub const SHORT_GRACE: Duration = Duration::from_millis(200);
/// How long children may run on after the program has exited, for example to flush its log.
const LINGER: Duration = Duration::from_secs(1);
/// How often the supervisor compares its clock with the deadline.
const TICK: Duration = Duration::from_millis(25);

/// When the program gets SIGTERM and SIGKILL. On the socket, these are durations on the supervisor's clock.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Deadline<T = Instant> {
    pub terminate: T,
    pub kill: T,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct Job {
    pub command: String,
    pub input: String,
    pub timeout: Option<Duration>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Exit {
    Code(i32),
    Signal(i32),
    TimedOut,
    /// The program was still running at its deadline.
    Terminated,
}

/// One end of the socket.
struct Channel(Lines<BufReader<UnixStream>>);

impl Channel {
    fn new(socket: std::os::unix::net::UnixStream) -> io::Result<Channel> {
        socket.set_nonblocking(true)?;
        Ok(Channel(BufReader::new(UnixStream::from_std(socket)?).lines()))
    }

    /// Sends a value. If the other process is gone, the next `receive` reports that.
    async fn send(&mut self, value: impl Serialize) {
        if let Ok(json) = serde_json::to_string(&value) {
            let _ = self.0.get_mut().write_all((json + "\n").as_bytes()).await;
        }
    }

    /// Receives a value. Cancelling this loses nothing.
    async fn receive<T: DeserializeOwned>(&mut self) -> io::Result<T> {
        Ok(serde_json::from_str(&self.0.next_line().await?.ok_or(io::ErrorKind::UnexpectedEof)?)?)
    }
}

/// The main function of the supervisor process.
pub async fn run() -> io::Result<()> {
    // systemd signals every process of a service that it stops. The supervisor must stay until the program is gone.
    let _ignored = [signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?];
    let mut child_exits = signal(SignalKind::child())?;
    let mut channel = Channel::new(io::stdin().as_fd().try_clone_to_owned()?.into())?;
    let clock = Instant::now();
    channel.send(()).await;
    let (job, mut deadline): (Job, Deadline<Duration>) = channel.receive().await?;
    if clock.elapsed() >= deadline.terminate {
        channel.send(None::<i32>).await;
        return Ok(());
    }
    let (mut tree, stdin) = Tree::spawn(&job.command)?;
    channel.send(tree.root.as_raw()).await;
    // The program is free to exit without reading its input.
    tokio::task::spawn_blocking(move || stdin.map(|mut stdin| stdin.write_all(job.input.as_bytes())));

    let mut time_limit = clock.elapsed().saturating_add(job.timeout.unwrap_or(Duration::MAX));
    let (mut terminated, mut is_connected) = (None::<(Duration, Exit)>, true);
    while !tree.reap() {
        let now = clock.elapsed();
        if tree.exit.is_some() {
            time_limit = time_limit.min(now + LINGER);
        }
        if terminated.is_none() && now >= deadline.terminate.min(time_limit) {
            let cause = if now >= time_limit { Exit::TimedOut } else { Exit::Terminated };
            terminated = Some((now, tree.exit.unwrap_or(cause)));
            tree.signal(Signal::SIGTERM);
        }
        // SIGKILL is repeated, because a process may fork while the tree is being read.
        if let Some((since, _)) = terminated.filter(|(since, _)| now + TICK >= deadline.kill.min(*since + GRACE)) {
            tree.signal(Signal::SIGKILL);
            if now > since + 2 * GRACE {
                return Err(io::Error::other(format!("cannot kill all processes of program {}", tree.root)));
            }
        }
        tokio::select! {
            next = channel.receive(), if is_connected => {
                is_connected = next.is_ok();
                deadline = next.unwrap_or(Deadline { terminate: now, kill: deadline.kill.min(now + SHORT_GRACE) });
            }
            _ = child_exits.recv() => {}
            () = sleep(TICK) => {}
        }
    }
    // `waitpid` cannot decode the status of a process that a real-time signal has killed.
    channel.send(terminated.map(|(_, exit)| exit).or(tree.exit).unwrap_or(Exit::Signal(0))).await;
    Ok(())
}
