//! Stops the PostgreSQL processes that a crashed broker has left running.
//!
//! Invariant: a process is signalled only after checking that it is a PostgreSQL program that uses this broker's
//! cluster. The caller holds the lock on the data directory, so no running broker owns such a process.

use std::fs;
#[cfg(target_os = "linux")]
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::time::Duration;

use nix::errno::Errno;
use nix::sys::signal::{Signal, kill, killpg};
use nix::unistd::Pid;
use tokio::time::{Instant, sleep};

use super::error::{Attempt, EmbeddedError};

/// The timeout for PostgreSQL's "fast" shutdown.
const FAST_STOP: Duration = Duration::from_secs(20);
/// The timeout for PostgreSQL's "immediate" shutdown.
const IMMEDIATE_STOP: Duration = Duration::from_secs(10);

/// Stops every server process that still runs on `cluster`, and removes a pid file that refers to an unrelated process.
pub(super) async fn stop_leftover_servers(cluster: &Path) -> Result<(), EmbeddedError> {
    let pid_file = cluster.join("postmaster.pid");
    let postmaster = first_line_pid(&pid_file);
    let running = servers(cluster);
    if !running.is_empty() {
        tracing::warn!(pids = ?running, "stopping PostgreSQL processes left over from a previous run");
        // Signal only the postmaster at first. Backends exit by themselves once they notice that it is gone.
        signal_servers(cluster, Signal::SIGINT, |pid| Some(pid) == postmaster);
        if !wait_until_gone(cluster, FAST_STOP).await {
            signal_servers(cluster, Signal::SIGQUIT, |_| true);
            if !wait_until_gone(cluster, IMMEDIATE_STOP).await {
                return Err(EmbeddedError::StillRunning { pids: servers(cluster), path: cluster.to_owned() });
            }
        }
    }
    // If the pid in `postmaster.pid` now belongs to an unrelated process, remove the file, or PostgreSQL would refuse
    // to start. If the pid is dead, keep the file, so that PostgreSQL runs its own safety checks.
    if let Some(pid) = first_line_pid(&pid_file)
        && kill(Pid::from_raw(pid), None) != Err(Errno::ESRCH)
    {
        tracing::warn!(pid, "removing a stale postmaster.pid: its process is not this cluster's PostgreSQL server");
        fs::remove_file(&pid_file).attempt("remove", &pid_file)?;
    }
    Ok(())
}

/// Kills any `initdb` processes that a crashed broker has left running in the directory `unfinished`.
pub(super) async fn kill_initializers(unfinished: &Path) -> Result<(), EmbeddedError> {
    let deadline = Instant::now() + IMMEDIATE_STOP;
    loop {
        let initializers = initializers(unfinished);
        if initializers.is_empty() {
            return Ok(());
        }
        if Instant::now() >= deadline {
            return Err(EmbeddedError::StillRunning { pids: initializers, path: unfinished.to_owned() });
        }
        tracing::warn!(pids = ?initializers, "stopping an unfinished cluster initialization left over from a previous run");
        for pid in initializers {
            // `initdb` leads a process group, which includes the servers that it runs.
            let _ = killpg(Pid::from_raw(pid), Signal::SIGKILL);
            let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
        }
        sleep(Duration::from_millis(50)).await;
    }
}

/// Reads the process id from a `postmaster.pid` file.
pub(super) fn first_line_pid(pid_file: &Path) -> Option<i32> {
    let text = fs::read_to_string(pid_file).ok()?;
    // In single-user mode, PostgreSQL writes its pid as a negative number. Pids 0 and 1 cannot be the server's.
    text.lines().next()?.trim().parse::<i32>().ok().map(i32::abs).filter(|pid| *pid > 1)
}

fn signal_servers(cluster: &Path, signal: Signal, which: impl Fn(i32) -> bool) {
    for pid in servers(cluster).into_iter().filter(|pid| which(*pid)) {
        let _ = kill(Pid::from_raw(pid), signal);
    }
}

async fn wait_until_gone(cluster: &Path, limit: Duration) -> bool {
    let deadline = Instant::now() + limit;
    while !servers(cluster).is_empty() {
        if Instant::now() >= deadline {
            return false;
        }
        sleep(Duration::from_millis(50)).await;
    }
    true
}

/// Returns the ids of the server processes (postmaster and backends) whose working directory is `cluster`.
#[cfg(target_os = "linux")]
pub(super) fn servers(cluster: &Path) -> Vec<i32> {
    let processes = fs::read_dir("/proc").into_iter().flatten().flatten();
    processes
        .filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok().filter(|pid| *pid > 1))
        .filter(|pid| {
            let process = Path::new("/proc").join(pid.to_string());
            fs::read_link(process.join("cwd")).is_ok_and(|cwd| cwd == cluster)
                && fs::read(process.join("cmdline")).is_ok_and(|command| is_server(&command) || is_dying(&command))
        })
        .collect()
}

/// Returns the ids of the processes that are initializing a cluster in this directory: `initdb` and its single-user
/// servers.
#[cfg(target_os = "linux")]
fn initializers(unfinished: &Path) -> Vec<i32> {
    let is_named = |pid: &i32| {
        let command = fs::read(Path::new("/proc").join(pid.to_string()).join("cmdline")).unwrap_or_default();
        let mut words = command.split(|byte| *byte == 0);
        let program = words.next().unwrap_or_default();
        (program.ends_with(b"/initdb") || is_server(program))
            && words.any(|word| word == unfinished.as_os_str().as_bytes())
    };
    let processes = fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = processes.filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok().filter(|pid| *pid > 1));
    let mut initializers: Vec<i32> = pids.filter(is_named).collect();
    initializers.extend(servers(unfinished));
    initializers.sort_unstable();
    initializers.dedup();
    initializers
}

/// Returns the ids of the processes that are initializing a cluster in this directory: `initdb` and its single-user
/// servers.
#[cfg(not(target_os = "linux"))]
fn initializers(unfinished: &Path) -> Vec<i32> {
    servers(unfinished)
}

/// Returns the ids of the PostgreSQL processes whose command line names `cluster`.
#[cfg(not(target_os = "linux"))]
pub(super) fn servers(cluster: &Path) -> Vec<i32> {
    let Ok(output) = std::process::Command::new("ps").args(["-axo", "pid=,command="]).output() else {
        return Vec::new();
    };
    let start = format!(" -D {} ", cluster.display());
    let text = String::from_utf8_lossy_owned(output.stdout);
    let is_ours = |line: &&str| line.contains("/postgres ") || line.contains("/initdb ");
    let lines = text.lines().filter(is_ours).filter(|line| line.contains(&start));
    lines.filter_map(|line| line.split_whitespace().next()?.parse().ok()).collect()
}

/// Whether a command line is that of a PostgreSQL server: `/usr/lib/.../postgres -D ...` or `postgres: checkpointer`.
#[cfg(target_os = "linux")]
fn is_server(command: &[u8]) -> bool {
    let first = command.split(|byte| *byte == 0 || *byte == b' ').next().unwrap_or_default();
    let name = first.rsplit(|byte| *byte == b'/').next().unwrap_or_default();
    matches!(name.trim_suffix(b":"), b"postgres" | b"postmaster")
}

/// Whether a process is exiting. Such a process has an empty command line, but may hold its shared memory for a few
/// more milliseconds, which would prevent a new server from starting.
#[cfg(target_os = "linux")]
fn is_dying(command: &[u8]) -> bool {
    command.is_empty()
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn only_postgres_counts_as_a_server() {
        assert!(is_server(b"/usr/lib/postgresql/15/bin/postgres\0-D\0/x\0"));
        assert!(is_server(b"postgres: checkpointer \0\0"));
        assert!(!is_server(b"vim\0postgres\0"));
        assert!(!is_server(b""));
    }
}
