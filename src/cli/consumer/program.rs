//! Runs the program of `regent consume --exec` for one message.

use std::os::fd::AsFd;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::time::Duration;

use tokio::io::{AsyncReadExt, Interest};
use tokio::net::unix::pipe;
use tokio::process::{ChildStderr, Command};
use tokio::sync::watch;
use tokio::time::timeout;

use super::Message;
use super::needed_files::{is_literal, needed_files};
use super::supervisor::handle::Supervisor;
use super::supervisor::{Deadline, Exit, Job, SHELL};
use crate::cli::output::{CliResult, Failure, escape_controls};

/// The number of bytes that Linux reads from the start of a script to find its `#!` line.
const SHEBANG_BYTES_MAX: u64 = 256;
/// How long to wait for the state of standard output. A pipe that is merely full reports none.
const PROBE_TIMEOUT: Duration = Duration::from_millis(20);
/// How long to read standard error after the program has exited. A background process may keep the pipe open.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// How many bytes from the end of the program's standard error are kept, to report why it failed.
const STDERR_TAIL_BYTES: usize = 1024;

/// A shell command that processes one message per run.
#[derive(Debug)]
pub struct Program<'a> {
    command: &'a str,
    /// The queue of a message that does not name its own.
    queue: &'a str,
    /// Whether a payload that is a JSON string is passed without its quotes and escapes.
    is_text: bool,
    timeout: Option<Duration>,
    /// The files that the command names and needs. While one is missing, a failure is not the message's fault.
    files: Vec<PathBuf>,
}

/// The result of running the program for one message.
#[derive(Debug)]
pub enum Ended {
    Succeeded,
    Failed { reason: String, by_signal: bool },
    Cancelled,
}

impl<'a> Program<'a> {
    pub fn new(command: &'a str, queue: &'a str, is_text: bool, timeout: Option<Duration>) -> Program<'a> {
        Program { command, queue, is_text, timeout, files: needed_files(command) }
    }

    fn missing_file(&self) -> Option<String> {
        self.files.iter().find(|file| !file.exists()).map(|file| file.display().to_string())
    }

    /// Checks that the program exists. A mistyped name would otherwise turn the whole queue into dead letters.
    pub async fn check(&self) -> CliResult {
        let name =
            self.command.split_whitespace().next().ok_or_else(|| Failure::Usage("--exec is empty".to_owned()))?;
        if let Some(file) = self.missing_file() {
            return Err(Failure::Usage(format!("--exec: {file} was not found")));
        }
        if !is_literal(name) {
            return Ok(());
        }
        let exists = if name.contains('/') {
            std::fs::metadata(name).is_ok_and(|file| file.is_file() && file.permissions().mode() & 0o111 != 0)
        } else {
            Command::new(SHELL).args(["-c", r#"command -v -- "$0""#, name]).output().await?.status.success()
        };
        if !exists {
            return Err(Failure::Usage(format!("--exec: {name} was not found, or is not executable")));
        }
        let mut start = Vec::new();
        if name.contains('/')
            && let Ok(file) = tokio::fs::File::open(name).await
        {
            file.take(SHEBANG_BYTES_MAX).read_to_end(&mut start).await?;
        }
        match shebang_fault(&String::from_utf8_lossy(&start)) {
            Some(fault) => Err(Failure::Usage(format!("--exec: {name} cannot run, because {fault}"))),
            None => Ok(()),
        }
    }

    /// Runs the program until it exits, times out or reaches its deadline. An error means that it could not run, for a
    /// reason that would also fail every other message.
    pub async fn run(&self, message: &Message, deadline: watch::Receiver<Deadline>) -> CliResult<Ended> {
        let headers = message.headers.as_ref().map_or_else(|| "{}".to_owned(), ToString::to_string);
        let (supervisor, stderr) = Supervisor::spawn(&[
            ("REGENT_MESSAGE_QUEUE", message.queue.as_deref().unwrap_or(self.queue)),
            ("REGENT_MESSAGE_PARTITION", &message.partition),
            ("REGENT_MESSAGE_ID", message.id()),
            ("REGENT_MESSAGE_TIME", &message.created_at),
            ("REGENT_MESSAGE_ATTEMPT", &message.attempt.to_string()),
            ("REGENT_MESSAGE_HEADERS", &headers),
            ("REGENT_MESSAGE_DEAD_LETTERS_BEFORE", &message.dead_letters_before.unwrap_or(0).to_string()),
        ])
        .map_err(|error| cannot_run(&error.to_string()))?;
        let json = message.data.get();
        let text = self.is_text.then(|| serde_json::from_str::<String>(json).ok()).flatten();
        let input = format!("{}\n", text.as_deref().unwrap_or(json));
        let job = Job { command: self.command.to_owned(), input, timeout: self.timeout };
        let mut tail = Vec::new();
        let exit = {
            let mut copy = pin!(copy_errors(stderr, &mut tail));
            let mut exit = pin!(supervisor.run(job, deadline));
            tokio::select! {
                () = &mut copy => exit.await,
                exit = &mut exit => {
                    let _ = timeout(DRAIN_TIMEOUT, copy).await;
                    exit
                }
            }
        };
        let exit = exit.map_err(|error| cannot_run(&format!("its supervisor process has ended: {error}")))?;
        let (cause, by_signal) = match exit {
            Exit::Code(0) => return Ok(Ended::Succeeded),
            Exit::Terminated => return Ok(Ended::Cancelled),
            // When a signal kills a shell's child, the shell exits with 128 plus the signal number.
            Exit::Code(code) => (format!("exit code {code}"), code > 128),
            Exit::Signal(signal) => (format!("killed by signal {signal}"), true),
            Exit::TimedOut => (format!("timed out after {:?}", self.timeout.unwrap_or_default()), false),
        };
        let reason = match String::from_utf8_lossy(&tail).lines().map(str::trim).rfind(|line| !line.is_empty()) {
            Some(last) => format!("{cause}: {}", escape_controls(last)),
            None => cause,
        };
        if let Some(file) = self.missing_file() {
            return Err(cannot_run(&format!("{file} no longer exists")));
        }
        // Shells, `env` and the dynamic linker use these codes for "not executable" and "not found".
        if matches!(exit, Exit::Code(126 | 127)) {
            let id = escape_controls(message.id());
            let advice = format!("If message {id} itself is the cause, append `|| exit 1` to --exec to fail it.");
            return Err(cannot_run(&reason).and(&advice));
        }
        if is_output_closed().await { Err(Failure::Closed) } else { Ok(Ended::Failed { reason, by_signal }) }
    }
}

fn cannot_run(why: &str) -> Failure {
    Failure::Failed(format!("Stopped, because the program cannot run ({why}). The message will be delivered again."))
}

/// Whether the reader of standard output has gone, as after `| head`. Every program that prints would then fail.
async fn is_output_closed() -> bool {
    let Ok(copy) = std::io::stdout().as_fd().try_clone_to_owned() else { return false };
    // The checked constructor would make the pipe non-blocking, for the programs too.
    let Ok(output) = pipe::Sender::from_owned_fd_unchecked(copy) else { return false };
    matches!(timeout(PROBE_TIMEOUT, output.ready(Interest::WRITABLE)).await, Ok(Ok(state)) if state.is_write_closed())
}

/// Checks the `#!` line at the start of a script, and returns the reason if it prevents the script from running.
fn shebang_fault(start: &str) -> Option<String> {
    let (line, _) = start.strip_prefix("#!")?.split_once('\n')?;
    // A carriage return breaks the `#!` line, unless it follows an option, where the interpreter may accept it.
    if line.ends_with('\r') && !line.contains(" -") {
        return Some("it has Windows line ends. Save it with LF line ends".to_owned());
    }
    let interpreter = line.split_whitespace().next()?;
    (!Path::new(interpreter).exists()).then(|| format!("its interpreter {interpreter} does not exist"))
}

/// Forwards the program's standard error to this process's standard error, and keeps the last bytes in `tail`.
async fn copy_errors(stderr: Option<ChildStderr>, tail: &mut Vec<u8>) {
    let Some(mut stderr) = stderr else { return };
    let mut chunk = vec![0; 8192];
    while let Ok(length @ 1..) = stderr.read(&mut chunk).await {
        tail.extend_from_slice(&chunk[..length]);
        tail.drain(..tail.len().saturating_sub(STDERR_TAIL_BYTES));
        let bytes = chunk[..length].to_vec();
        // A slow reader of our standard error must not block the thread that extends leases.
        let _ = tokio::task::spawn_blocking(move || std::io::Write::write_all(&mut std::io::stderr(), &bytes)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_script_that_cannot_start_is_recognised() {
        for (start, cause) in
            [("#!/usr/bin/env python3\r\n", "line ends"), ("#! /no/such/shell -e\n", "/no/such/shell")]
        {
            assert!(shebang_fault(start).is_some_and(|fault| fault.contains(cause)), "{start}");
        }
        for start in ["#!/bin/sh\ncat\r\n", "\x7fELF", "cat\n", ""] {
            assert_eq!(shebang_fault(start), None, "{start}");
        }
    }
}
